# The rounds of the poller (poller.py). Included by _wire.pyx.
#
# A pass of Trio's run loop costs more than a single message, and the next message often follows soon. So after a round,
# the poller waits for its own sockets and for Trio's together. It returns when Trio has something to do: at once for a
# task or an event, and within LOOK_NS and a wait for a timer. It also returns after IDLE_NS without data.
#
# Waking a processor takes about as long as storing a message. So while a publisher sends each message right after the
# last ack, the poller spins before it sleeps, and yields to other processes meanwhile. After a spin without an event it
# sleeps at once, for twice as many waits as the last time. So other publishers and slow disks cost little. Events undo
# that only slowly: a leader gets the reports of its followers soon, also if the next message is far away.

cdef extern from "native/poll.h" nogil:
    int POLL_POSSIBLE
    int POLL_MOST
    int poll_create()
    int poll_add(int set, int fd)
    int poll_remove(int set, int fd)
    int poll_readable(int set, int* fds)
    int poll_wait(int set, int* fds, long ns, int other, bint* other_is_readable)
    long long poll_now()
    int sched_yield()

cdef enum:
    IDLE_NS = 1000000
    LOOK_NS = 1000000
    # The calls of `Turn.at_rest` are made after a pause of QUIET_NS, or after REST_NS without one.
    QUIET_NS = 100000
    REST_NS = 5000000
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
"""Whether this system supports `Rounds`."""


cdef struct Backoff:
    int left     # waits without a spin
    int waits    # how many they were after the last spin in vain; each event that a spin finds makes it smaller
    int penalty  # how many they will be after the next spin that is displaced


cdef class Rounds:
    """Calls the readers of all sockets that have data, in rounds.

    Attributes:
        syncing: whether a file is being synced. Its end takes longer than an answer of NATS.
        may_spin: whether it may wait without sleeping.
        spins: how often it has done so.
    """

    cdef int set
    cdef int trio_set  # Trio's epoll set
    cdef bint trio_has_events
    cdef dict readers  # by descriptor: the two callbacks, and the turn
    cdef dict resting  # the turns that have calls for the end of `run`
    cdef public bint syncing
    cdef public bint may_spin
    cdef readonly uint64_t spins
    cdef bint lingers  # a turn of this run has called `linger`
    cdef bint direct   # a message was stored directly since the last spin without an event
    cdef Backoff for_requests, for_syncs

    def __cinit__(self):
        self.readers = {}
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
        """Return a descriptor that is readable when a reader has something to do."""
        return self.set

    def add(self, int fd, on_readable, Turn turn not None, on_end) -> None:
        """Call `on_readable` whenever the descriptor is readable, until it returns False or raises.

        Each call is in a `turn`. When the descriptor was removed, `on_end` gets the exception, or None.
        """
        if poll_add(self.set, fd) < 0:
            raise OSError(errno, os.strerror(errno))
        self.readers[fd] = (on_readable, turn, on_end)

    def remove(self, int fd) -> None:
        """Stop watching a descriptor."""
        del self.readers[fd]
        poll_remove(self.set, fd)

    def run(self, loop, double patience=0) -> bool:
        """Call readers until Trio has something to do, or none has had data for IDLE_NS. Returns whether one had.

        `loop` is a `poller.TrioLoop`. If it is None, there is only one round. Otherwise the first round waits for
        `patience` seconds, or until Trio has events.
        """
        cdef int[64] fds
        cdef long long now, looked, rested
        cdef int count
        ready = None if loop is None else loop.ready
        self.trio_set = -1 if loop is None else loop.fileno
        self.trio_has_events = self.lingers = False
        if patience > 0:
            with nogil:
                count = poll_wait(self.set, fds, <long> (patience * 1e9), self.trio_set, &self.trio_has_events)
        else:
            count = poll_readable(self.set, fds)
        if not count:
            return False
        looked = rested = poll_now()
        while count:
            self.call(fds, count)
            now = poll_now()
            if not self.resting or self.syncing or now - rested >= REST_NS:
                rested = now
                self.rest()  # during a sync there is time, and it is done before the acks that wait for the disk
            if ready is None or len(ready) or self.trio_has_events:
                break
            if now - looked >= LOOK_NS:
                if loop.timer_is_due():
                    break
                looked = now
            count = self.wait(fds, QUIET_NS if self.resting and not self.lingers else IDLE_NS)
        self.rest()
        return True

    cdef int wait(self, int* fds, long ns) noexcept:
        """Return the number of readable descriptors. It is 0 after `ns`, or if only Trio has events."""
        cdef int count = 0
        with nogil:
            if self.may_spin:
                count = self.spin_if_useful(fds)
            if not count and not self.trio_has_events:
                count = poll_wait(self.set, fds, ns, self.trio_set, &self.trio_has_events)
        return count

    cdef int spin_if_useful(self, int* fds) noexcept nogil:
        """Spin for what is expected next, if that comes soon. Returns the number of readable descriptors."""
        if not self.syncing:
            if self.lingers:
                return self.spin(fds, REPLICA_SPIN_NS, &self.for_requests)
            if self.direct:
                return self.spin(fds, SPIN_NS, &self.for_requests)
        elif self.direct and not self.lingers and not self.for_requests.waits:
            return self.spin(fds, SYNC_SPIN_NS, &self.for_syncs)
        return 0

    cdef int spin(self, int* fds, long ns, Backoff* backoff) noexcept nogil:
        """Wait for events without sleeping, if that has paid off. Returns their number."""
        cdef int count
        cdef long long late, until
        if backoff.left:
            backoff.left -= 1
            return 0
        until = poll_now() + ns
        while True:
            count = poll_wait(self.set, fds, 0, self.trio_set, &self.trio_has_events)
            late = poll_now() - until
            if count or self.trio_has_events or late >= 0:
                break
            sched_yield()
        if late >= DISPLACED_NS:
            backoff.left = backoff.penalty
            backoff.penalty = min(4 * backoff.penalty + 3, DISPLACED_BACKOFF)
        elif count:
            backoff.penalty = backoff.penalty * 7 // 8
            backoff.waits = backoff.waits * 7 // 8
        elif not self.trio_has_events:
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

    cdef int call(self, int* fds, int count) except -1:
        """Run one round."""
        cdef int i
        cdef Turn turn
        cdef list turns = []
        try:
            for i in range(count):
                reader = self.readers.get(fds[i])
                if reader is None:
                    continue  # an earlier reader has removed it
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
                if self.readers.get(fds[i]) is reader:  # otherwise it has removed itself
                    self.remove(fds[i])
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
