# The epoll loop of the poller (poller.py). Included by _wire.pyx.
#
# A pass of Trio's run loop costs more than a single message, and the next message often follows soon. So after handling
# its events, the loop waits for more, unless Trio has a task to run, an expired deadline or a call from a thread. It
# cannot see Trio's own sockets, nor threads that finish while it waits. So it also returns after IDLE_NS without an
# event, and after SLICE_NS in any case. If waits time out, it backs off and leaves the waiting to Trio.
#
# Waking a processor takes about as long as storing a message. So while a publisher sends each message right after the
# last ack, the poller spins before it sleeps, and yields to other processes meanwhile. After a spin without an event it
# sleeps at once, for twice as many waits as the last time. So other publishers and slow disks cost little. Events undo
# that only slowly: a leader gets the reports of its followers soon, also if the next message is far away.

cdef extern from "native/wire/poll.h" nogil:
    int POLL_POSSIBLE
    int POLL_READ, POLL_WRITE
    ctypedef struct PollEvent:
        int fd, ready
    int poll_create()
    int poll_change(int set, int fd, int before, int after)
    int poll_wait(int set, PollEvent* found, long ns)
    long long poll_now()
    int sched_yield()

cdef enum:
    IDLE_NS = 2000000
    SLICE_NS = 5000000
    QUIET_NS = 100000  # the calls of `Turn.at_rest` are made after so long without an event
    # The longest spins: for a publisher, for another server, and for a sync. They cover the answer of a process that
    # has to be woken first. Otherwise two that have begun to sleep would never spin for each other again.
    SPIN_NS = 200000
    REPLICA_SPIN_NS = 600000
    SYNC_SPIN_NS = 400000
    LONGEST_BACKOFF = 63
    # A spin that ends so much too late has lost its processor to a busy process, which a sleeping poller would have
    # preempted. Up to so many waits follow without a spin. At first they are few, because the host of a virtual
    # machine also takes a processor now and then, and sleeping does not help against that.
    DISPLACED_NS = 1000000
    DISPLACED_BACKOFF = 255

POLLER_POSSIBLE = bool(POLL_POSSIBLE)
"""Whether this system supports `EpollLoop`."""


cdef struct Backoff:
    int left     # waits without a spin
    int waits    # how many they were after the last spin in vain; each event that a spin finds makes it smaller
    int penalty  # how many they will be after the next spin that is displaced


cdef class EpollLoop:
    """Calls the readers of all sockets that have data, and the writers of those that have room again.

    Attributes:
        syncing: whether a file is being synced. Its end takes longer than an answer of NATS.
        may_spin: whether it may wait without sleeping.
        spins: how often it has done so.
    """

    cdef int set
    cdef dict readers  # by descriptor: the two callbacks, and the turn
    cdef dict writers  # by descriptor
    cdef dict resting  # the turns that have calls for the end of `run`
    cdef public bint syncing
    cdef public bint may_spin
    cdef readonly uint64_t spins
    cdef bint lingers  # a turn of this run has called `linger`
    cdef bint direct   # a message was stored directly since the last spin without an event
    cdef Backoff for_requests, for_syncs, for_sleeps

    def __cinit__(self):
        self.readers = {}
        self.writers = {}
        self.resting = {}
        self.set = poll_create()
        if self.set < 0:
            raise OSError(errno, os.strerror(errno))

    def __dealloc__(self):
        self.close()

    def close(self) -> None:
        if self.set >= 0:
            close_file(self.set)
            self.set = -1

    def fileno(self) -> int:
        """Return a descriptor that is readable when the loop has events."""
        return self.set

    def add(self, int fd, on_readable, Turn turn not None, on_end) -> None:
        """Call `on_readable` whenever the descriptor is readable, until it returns False or raises.

        Each call is in a `turn`. When the descriptor was removed, `on_end` gets the exception, or None.
        """
        assert fd not in self.readers, "a descriptor has one reader"
        if poll_change(self.set, fd, self.interest(fd), self.interest(fd) | POLL_READ) < 0:
            raise OSError(errno, os.strerror(errno))
        self.readers[fd] = (on_readable, turn, on_end)

    def remove(self, int fd) -> None:
        """Remove the reader of a descriptor."""
        poll_change(self.set, fd, self.interest(fd), self.interest(fd) & ~POLL_READ)
        del self.readers[fd]

    def set_writer(self, int fd, on_writable) -> None:
        """Call `on_writable` once when the descriptor is writable. None removes the writer, if there is one."""
        cdef int before = self.interest(fd)
        if on_writable is not None:
            if poll_change(self.set, fd, before, before | POLL_WRITE) < 0:
                raise OSError(errno, os.strerror(errno))
            self.writers[fd] = on_writable
        elif self.writers.pop(fd, None) is not None:
            poll_change(self.set, fd, before, before & ~POLL_WRITE)

    cdef int interest(self, fd) except -1:
        return (POLL_READ if fd in self.readers else 0) | (POLL_WRITE if fd in self.writers else 0)

    def run(self, idle_seconds) -> None:
        """Handle the present events, and further ones while Trio has nothing to do.

        `idle_seconds` returns for how long that is so. If it is None, only the present events are handled.
        """
        cdef PollEvent[64] events
        cdef long long until = poll_now() + SLICE_NS
        cdef int count = poll_wait(self.set, events, 0)
        cdef double idle
        self.lingers = False
        while count or self.resting:
            self.dispatch(events, count)
            if self.syncing or not count:
                self.rest()  # during a sync there is time, and it is done before the acks that wait for the disk
            if idle_seconds is None or poll_now() >= until or (idle := idle_seconds()) <= 0:
                break
            count = self.wait(events, <long> min(idle * 1e9, IDLE_NS), len(self.resting) > 0 and not self.lingers)
        self.rest()

    cdef int wait(self, PollEvent* events, long ns, bint briefly) noexcept:
        """Wait for at most `ns` after any spin, if that has paid off. Returns the number of events."""
        cdef int count = 0
        with nogil:
            if self.may_spin:
                count = self.spin_if_useful(events)
            if not count:
                count = poll_wait(self.set, events, min(ns, QUIET_NS)) if briefly else self.sleep(events, ns)
        return count

    cdef int sleep(self, PollEvent* events, long ns) noexcept nogil:
        cdef int count
        if self.for_sleeps.left:
            self.for_sleeps.left -= 1
            return poll_wait(self.set, events, 0)
        count = poll_wait(self.set, events, ns)
        if count:
            self.for_sleeps.waits = self.for_sleeps.waits * 7 // 8
        elif ns == IDLE_NS:  # the first timeout is free: it is also how every burst ends
            self.for_sleeps.left = self.for_sleeps.waits
            self.for_sleeps.waits = min(2 * self.for_sleeps.waits + 1, LONGEST_BACKOFF)
        return count

    cdef int spin_if_useful(self, PollEvent* events) noexcept nogil:
        """Spin for what is expected next, if that comes soon. Returns the number of events."""
        if not self.syncing:
            if self.lingers:
                return self.spin(events, REPLICA_SPIN_NS, &self.for_requests)
            if self.direct:
                return self.spin(events, SPIN_NS, &self.for_requests)
        elif self.direct and not self.lingers and not self.for_requests.waits:
            return self.spin(events, SYNC_SPIN_NS, &self.for_syncs)
        return 0

    cdef int spin(self, PollEvent* events, long ns, Backoff* backoff) noexcept nogil:
        """Wait for events without sleeping, if that has paid off. Returns their number."""
        cdef int count
        cdef long long late, until
        if backoff.left:
            backoff.left -= 1
            return 0
        until = poll_now() + ns
        while True:
            count = poll_wait(self.set, events, 0)
            late = poll_now() - until
            if count or late >= 0:
                break
            sched_yield()
        if late >= DISPLACED_NS:
            backoff.left = backoff.penalty
            backoff.penalty = min(4 * backoff.penalty + 3, DISPLACED_BACKOFF)
        elif count:
            backoff.penalty = backoff.penalty * 7 // 8
            backoff.waits = backoff.waits * 7 // 8
        else:
            backoff.left = backoff.waits = min(2 * backoff.waits + 1, LONGEST_BACKOFF)
            self.direct = False
        self.spins += 1
        return count

    cdef int rest(self) except -1:
        """Make the calls of `Turn.at_rest`."""
        cdef Turn turn
        if self.resting:
            resting, self.resting = self.resting, {}
            for turn in resting:
                turn.rest()
        return 0

    cdef int dispatch(self, PollEvent* events, int count) except -1:
        """Call the writers and readers for these events. The readers share one turn."""
        cdef int i
        cdef Turn turn
        cdef list turns = []
        try:
            for i in range(count):
                fd = <object> events[i].fd
                if events[i].ready & POLL_WRITE and (writer := self.writers.get(fd)) is not None:
                    self.set_writer(fd, None)
                    writer()
                reader = self.readers.get(fd)
                if reader is None or not events[i].ready & POLL_READ:
                    continue
                turn = reader[1]
                if not turn.is_open:
                    turn.begin()
                    turn.polled, turn.lingers = True, False
                    turns.append(turn)
                error = None
                try:
                    if reader[0]():
                        continue
                except Exception as raised:
                    error = raised
                if self.readers.get(fd) is reader:  # otherwise it has removed itself
                    self.remove(fd)
                    reader[2](error)
        finally:
            for turn in turns:
                self.direct |= turn.stored
                turn.polled = False
                turn.end()
                self.lingers |= turn.lingers
                if turn.resting:
                    self.resting[turn] = None
        return 0
