# The rounds of the poller (poller.py). Included by _wire.pyx.
#
# After a single message, its answer often follows soon: a published message comes back from NATS within about 60 us. So
# after a round, the poller waits for LINGER_NS before it returns to Trio, or for PATIENCE_NS during a sync and after
# `Turn.linger`. It returns after STAY_NS, and immediately if other tasks are ready to run.
#
# Waking a processor takes about as long as storing a message. So while a publisher on the direct path sends each
# message right after the last ack, the poller spins before it sleeps. After a spin without an event it sleeps at once,
# for twice as many waits as the last time. So other publishers and slow disks cost little.

cdef extern from "native/poll.h" nogil:
    int POLL_POSSIBLE
    int POLL_MOST
    int poll_create()
    int poll_add(int set, int fd)
    int poll_remove(int set, int fd)
    int poll_wait(int set, int* fds, long ns)
    long long poll_now()

cdef enum:
    LINGER_NS = 100000
    PATIENCE_NS = 1000000
    STAY_NS = 2000000
    SPIN_NS = 80000
    SYNC_SPIN_NS = 400000
    LONGEST_BACKOFF = 63

POLLER_POSSIBLE = bool(POLL_POSSIBLE)
"""Whether this system supports `Rounds`."""


cdef struct Backoff:
    int left   # waits without a spin
    int waits  # how many they were after the last spin; 0 if that one has found an event


cdef class Rounds:
    """Calls the readers of all sockets that have data, in rounds.

    Attributes:
        syncing: whether a file is being synced. Its end takes longer than an answer of NATS.
        may_spin: whether another processor can run the publisher meanwhile.
    """

    cdef int set
    cdef dict readers  # by descriptor: the two callbacks, and the turn
    cdef dict resting  # the turns that have calls for the end of `run`
    cdef public bint syncing
    cdef public bint may_spin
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

    def run(self, ready) -> None:
        """Call readers until none has data, for at most STAY_NS.

        `ready` are the tasks of Trio that can run. If it is None, there is only one round.
        """
        cdef int[64] fds
        cdef long timeout = 0
        cdef long long stayed, began = poll_now()
        cdef int count
        self.lingers = False
        while True:
            with nogil:
                count = self.spin(fds) if timeout and self.direct and not self.lingers else 0
                if not count:
                    count = poll_wait(self.set, fds, timeout)
            if not count:
                break
            self.call(fds, count)
            stayed = poll_now() - began
            if ready is None or len(ready) or stayed >= STAY_NS:
                break
            if self.syncing:
                self.rest()  # there is time, and it is done before the acks that wait for the disk
            timeout = min(PATIENCE_NS, STAY_NS - stayed) if self.syncing or self.lingers else LINGER_NS
        self.rest()

    cdef int spin(self, int* fds) noexcept nogil:
        """Wait for events without sleeping, if that has paid off. Returns their number."""
        cdef int count = 0
        cdef long long until
        cdef Backoff* backoff = &self.for_syncs if self.syncing else &self.for_requests
        if not self.may_spin or (self.syncing and self.for_requests.waits):
            return 0
        if backoff.left:
            backoff.left -= 1
            return 0
        until = poll_now() + (SYNC_SPIN_NS if self.syncing else SPIN_NS)
        while not count and poll_now() < until:
            count = poll_wait(self.set, fds, 0)
        if count:
            backoff.waits = 0
        else:
            backoff.left = backoff.waits = min(2 * backoff.waits + 1, LONGEST_BACKOFF)
            self.direct = False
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
