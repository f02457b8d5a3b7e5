# The routing table that publish calls use to find the subject and the state of a stream's partitions.
#
# Uses: plain

@cython.final
cdef class StreamRoute:
    """The route of publishes to a stream.

    A route with an empty name stands for a NATS subject, regardless of the streams that record it. `plain` is given
    for a stream with `nats-plain`, and `key_subjects` for one that takes keys from its subjects.
    """

    def __init__(
        self, bytes name, bytes subject, int partitions, bint check_offsets, bint internal=False,
        PlainNatsRoute plain=None, bint keyed=False, key_subjects=(), bint is_copied=True,
        bytes stream_id=bytes(16), str group="", bint has_grown=False,
    ):
        assert len(stream_id) == 16, "the stream id must be a 16-byte UUID"
        self.stream_id = stream_id
        self.group = group
        self.has_grown = has_grown
        self.keyed = keyed
        self.key_subjects = b"".join([each + b" " for each in key_subjects]) or None
        self.plain = plain
        self.is_copied = is_copied
        self.marks = plain.mark if plain is not None and self.is_copied else None
        self.name = name
        self.quota_owner = name.decode()
        self.subject = subject
        self.partitions = partitions
        self.check_offsets = check_offsets
        self.internal = internal
        self.lanes = [None] * partitions
        self.appenders = {}
        self.in_nats = set()

    def __dealloc__(self):
        free(self.flags)

    cdef bytes subject_of(self, int partition):
        return b"%s.%d" % (self.subject, partition) if partition and self.key_subjects is None else self.subject

    cdef inline uint8_t flags_of(self, int partition) noexcept:
        return self.flags[partition] if self.flags != NULL else 0

    def mark(self, int partition, *, bint readonly, bint waiting) -> None:
        """Set the state of a partition. Publish calls that have cached this route see the change too."""
        if not 0 <= partition < self.partitions:
            raise IndexError(f"stream {self.name!r} has no partition {partition}; it has {self.partitions} partitions")
        if self.flags == NULL:
            if not readonly and not waiting:
                return
            self.flags = <uint8_t*> calloc(self.partitions, 1)
            if self.flags == NULL:
                raise MemoryError
        self.flags[partition] = (ROUTE_READONLY if readonly else 0) | (ROUTE_WAITING if waiting else 0)


cdef class RouteTable:
    """The routes of all streams by name. Calls keep the route that they used last, until `version` changes.

    `retentions` maps a stream name to its retention in ns; if it is None, retention is unlimited.
    """

    def __init__(self):
        self.routes = {}
        self.routes_by_id = {}
        self.version = 1

    def put(self, StreamRoute route) -> None:
        cdef StreamRoute before = self.routes.get(route.name)
        if before is not None and before.stream_id == route.stream_id:
            route.acked = before.acked
            before.lanes += route.lanes[len(before.lanes):]
            route.lanes = before.lanes
            route.appenders = before.appenders
            route.in_nats = before.in_nats
        self.remove(route.name)
        self.routes[route.name] = self.routes_by_id[route.stream_id] = route
        self.version += 1

    def remove(self, bytes name) -> None:
        cdef StreamRoute route = self.routes.pop(name, None)
        if route is not None:
            self.routes_by_id.pop(route.stream_id, None)
        self.version += 1

    def get(self, bytes name):
        return self.routes.get(name)

    def touch(self) -> None:
        """Invalidate the routes and permissions that publish calls have cached."""
        self.version += 1


@cython.final
cdef class PermittedRoutes:
    """A cache of the routes that a caller may use, which all publish calls with the same credentials share.

    It needs no size limit, because it holds only streams that exist.
    """

    def __cinit__(self):
        self.routes = {}

    cdef dict current(self, RouteTable table):
        if self.version != table.version:
            self.routes.clear()
            self.version = table.version
        return self.routes
