# Where the messages for each stream go, as publish calls need to know it. Included by _wire.pyx.

cdef enum:
    # Of a partition, in StreamRoute.flags.
    ROUTE_READONLY = 1
    ROUTE_WAITING = 2


cdef class StreamRoute:
    """The route of publishes to a stream.

    `subject` is the base subject. The subject of partition N > 0 is `subject.N`. With `check_offsets`, the stream has
    optimistic concurrency control, and a publish has to request an ack. A partition may be readonly. It may also be
    paused or still opening: then a message would be lost, and the publisher has to wait. An `internal` stream only
    accepts messages of the servers, which do not use this route. `acked` says whether a message was acked since NATS
    last refused one. `sinks` has those of the partitions that this server leads, which may take messages directly.
    With `plain`, NATS subscribers get plain copies, and the envelopes go to private subjects.

    A route without a name leads to a subject, whichever streams record it.
    """

    cdef readonly bytes name
    cdef readonly bytes subject
    cdef readonly int partitions
    cdef readonly bint check_offsets
    cdef readonly bint internal
    cdef readonly dict sinks
    cdef readonly PlainRoute plain
    cdef bytes marks    # for plain copies; None if subscribers get envelopes
    cdef list prefixes  # without a name: those of the private subjects, if there are marks
    cdef str quota_owner
    cdef bint acked
    cdef uint8_t* flags  # of each partition; NULL as long as none has any

    def __init__(
        self, bytes name, bytes subject, int partitions, bint check_offsets, bint internal=False, PlainRoute plain=None,
    ):
        self.plain = plain
        self.marks = None if plain is None else plain.mark
        self.name = name
        self.quota_owner = name.decode()
        self.subject = subject
        self.partitions = partitions
        self.check_offsets = check_offsets
        self.internal = internal
        self.sinks = {}

    def __dealloc__(self):
        free(self.flags)

    cdef int partition_of(self, bytes subject) except -2:
        """Return the partition with this subject, or -1."""
        cdef const uint8_t* p = <const uint8_t*> PyBytes_AS_STRING(subject)
        cdef size_t length = len(self.subject)
        cdef uint64_t number = 0
        if not subject.startswith(self.subject):
            return -1
        if <size_t> len(subject) == length:
            return 0
        if p[length] != 46 or p[length + 1] == 48:
            return -1
        if get_decimal(p + length + 1, len(subject) - length - 1, &number) < 0:
            return -1
        if number >= <uint64_t> self.partitions:
            return -1
        return <int> number

    def mark(self, int partition, *, bint readonly, bint waiting) -> None:
        """Change the state of a partition, also for calls that already know the route."""
        if not 0 <= partition < self.partitions:
            raise IndexError(f"{self.name!r} has {self.partitions} partitions, not {partition}")
        if self.flags == NULL:
            if not readonly and not waiting:
                return
            self.flags = <uint8_t*> calloc(self.partitions, 1)
            if self.flags == NULL:
                raise MemoryError
        self.flags[partition] = (ROUTE_READONLY if readonly else 0) | (ROUTE_WAITING if waiting else 0)


cdef class RouteTable:
    """The routes of all streams by name. Calls keep the route that they used last, until `version` changes.

    `copies` has the copies of messages that were stored directly. They leave before later messages.
    `retentions` returns for the name of a stream how long it keeps messages, in ns. Without it, that is for ever.
    """

    cdef public object retentions
    cdef dict routes
    cdef CopyQueue copies
    cdef readonly uint64_t version

    def __init__(self, CopyQueue copies=None):
        self.routes = {}
        self.copies = copies
        self.version = 1

    def put(self, StreamRoute route) -> None:
        """Add or replace the route of a stream."""
        cdef StreamRoute before = self.routes.get(route.name)
        if before is not None:
            route.acked = before.acked
            route.sinks = before.sinks
        self.routes[route.name] = route
        self.version += 1

    def remove(self, bytes name) -> None:
        """Remove the route of a stream."""
        self.routes.pop(name, None)
        self.version += 1

    def get(self, bytes name):
        """Return the route of a stream, or None."""
        return self.routes.get(name)

    def touch(self) -> None:
        """Let every call request its routes and permissions again."""
        self.version += 1
