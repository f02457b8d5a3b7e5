# The rounds of the poller (poller.py). Included by _wire.pyx.
#
# After a single message, its answer often follows soon: a published message comes back from NATS within about 60 us. So
# after a round, the poller waits for LINGER_NS before it returns to Trio, or for STAY_NS during a sync. It returns
# immediately if other tasks are ready to run. Replication takes longer than NATS, so after `Turn.linger` the poller
# waits for STAY_NS too, and stays for MOST_NS.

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
    STAY_NS = 1000000
    MOST_NS = 2000000

POLLER_POSSIBLE = bool(POLL_POSSIBLE)
"""Whether this system supports `Rounds`."""


cdef class Rounds:
    """Calls the readers of all sockets that have data, in rounds.

    Attributes:
        syncing: whether a file is being synced. Its end takes longer than an answer of NATS.
    """

    cdef int set
    cdef dict readers  # by descriptor: the two callbacks, and the turn
    cdef dict resting  # the turns that have calls for the end of `run`
    cdef public bint syncing
    cdef bint lingers  # a turn of this run has called `linger`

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
        """Call readers until none has data, for at most MOST_NS.

        `ready` are the tasks of Trio that can run. If it is None, there is only one round.
        """
        cdef Turn turn
        self.call_all(ready)
        if self.resting:
            resting, self.resting = self.resting, {}
            for turn in resting:
                turn.rest()

    cdef int call_all(self, ready) except -1:
        cdef int[64] fds
        cdef int count
        cdef long timeout = 0
        cdef long long stayed, began = poll_now()
        self.lingers = False
        while True:
            with nogil:
                count = poll_wait(self.set, fds, timeout)
            if not count:
                return 0
            self.call(fds, count)
            stayed = poll_now() - began
            if ready is None or len(ready) or stayed >= (MOST_NS if self.lingers else STAY_NS):
                return 0
            timeout = min(STAY_NS, MOST_NS - stayed) if self.syncing or self.lingers else LINGER_NS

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
                turn.polled = False
                turn.end()
                self.lingers |= turn.lingers
                if turn.resting:
                    self.resting[turn] = None
        return 0
