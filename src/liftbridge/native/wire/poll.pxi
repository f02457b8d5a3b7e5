# The epoll loop of the poller (net/poller.py).
#
# One iteration of Trio's run loop costs more than handling a message, and the next message often follows soon. So after
# handling its events, the loop waits for more, unless Trio has a task to run, an expired deadline or a call from a
# thread. While it waits, the loop cannot see Trio's own sockets or finishing threads, so it also returns to Trio at the
# end of a slice. Those matter most when an event has just woken a task, or a client waits for a thread. A slice then
# lasts SLICE_NS, or IDLE_NS without an event, and if such waits time out, the loop backs off and leaves the waiting to
# Trio. Later slices grow with the time since that task, up to MAX_SLICE_NS. Tasks that a timer wakes do background
# work, and do not shorten them.
#
# Asking Trio for its state costs as much as a message, too. The loop is therefore a Trio instrument, which is told of
# the next deadline and of each task that becomes ready. It asks only while a worker thread is likely to finish, and
# after `must_ask_trio` was set. Any other new deadline or call from a thread waits for the end of the slice.
#
# Waking a CPU takes about as long as storing a message. While a publisher sends each message right after the
# previous ack, the poller therefore spins, yielding to other processes, before it blocks. If a spin finds no
# event, the poller skips spinning for twice as many waits as the last time, so little CPU is wasted on slower
# publishers and slow disks. A successful spin reduces this backoff only slightly, because it may have caught just a
# follower's response, which does not mean that the next message will come soon.
#
# Uses: read_cycle

cdef extern from "native/wire/poll.h" nogil:
    int POLL_POSSIBLE
    int POLL_READ, POLL_WRITE
    ctypedef struct PollEvent:
        int fd, ready
    int poll_create()
    int poll_change(int set, int fd, int before, int after)
    int poll_wait(int set, PollEvent* ready, long ns)
    long long poll_now()
    int sched_yield()

cdef enum:
    IDLE_NS = 2000000
    SLICE_NS = 5000000
    MAX_SLICE_NS = 25000000
    QUIET_NS = 1000000  # the callbacks of `ReadCycle.when_idle` run after this long without an event
    # The maximum spin times when waiting for a publisher and for a sync. Each is long enough for a sleeping peer to
    # wake up and respond. Otherwise, once both sleep, every spin would time out.
    SPIN_NS = 200000
    SYNC_SPIN_NS = 400000
    MAX_BACKOFF = 63
    # If a spin ends DISPLACED_NS or more after its deadline, another process has taken the CPU. Blocking is then
    # faster, because a process that wakes up preempts a busy one, so the poller skips spinning for up to
    # DISPLACED_BACKOFF waits. This backoff starts small, because a hypervisor also takes the CPU now and then, and
    # blocking does not help against that.
    DISPLACED_NS = 1000000
    DISPLACED_BACKOFF = 255

POLLER_POSSIBLE = bool(POLL_POSSIBLE)
"""Whether this system supports `SocketPollerBase`."""


cdef struct WaitBackoff:
    int left  # how many more times the wait is skipped
    int waits  # the backoff length; it doubles when a wait times out, and shrinks when a wait gets an event
    int penalty  # the backoff length to use when another process takes the CPU during a spin


cdef class SocketPollerBase:
    """An event loop that calls the reader of each readable socket and the writer of each writable socket.

    `SocketPoller` (net/poller.py) runs it in a Trio task.
    """

    cdef int epoll_set
    cdef dict readers  # by descriptor: (on_readable, read cycle, on_end)
    cdef dict writers  # by descriptor
    cdef dict resting  # the read cycles that have `when_idle` callbacks
    cdef long long trio_due  # Trio's next deadline, on the clock of `poll_now`
    cdef uint64_t ready_tasks  # how many tasks have become ready since Trio began to wait
    cdef long long task_woken_at  # by an event; a worker thread is likely to finish within SLICE_NS after that
    cdef public object task  # the poller's own
    cdef public bint must_ask_trio  # set by a callback that has changed a deadline
    cdef public int awaited_threads  # how many running worker threads a client waits for
    cdef public bint syncing  # whether an fsync is in progress, which takes longer than a response from NATS
    cdef public bint may_spin  # whether the loop may busy-wait
    cdef readonly uint64_t spins  # how many times the loop has busy-waited
    cdef bint direct  # whether a publish has taken a lane to a leader here since the last spin that timed out
    cdef WaitBackoff for_requests, for_syncs, for_sleeps

    def __cinit__(self):
        self.readers = {}
        self.writers = {}
        self.resting = {}
        self.epoll_set = poll_create()
        if self.epoll_set < 0:
            raise OSError(errno, os.strerror(errno))

    def __dealloc__(self):
        self.close()

    def close(self) -> None:
        if self.epoll_set >= 0:
            close_file(self.epoll_set)
            self.epoll_set = -1

    def fileno(self) -> int:
        """Return a descriptor that is readable when the loop has events."""
        return self.epoll_set

    def add(self, int fd, on_readable, ReadCycle read_cycle not None, on_end) -> None:
        """Call `on_readable` whenever the descriptor is readable, until it returns False or raises.

        Each call runs in a read cycle. After the descriptor is removed, `on_end` is called with the exception or None.
        """
        assert fd not in self.readers, "a descriptor has one reader"
        if poll_change(self.epoll_set, fd, self.interest(fd), self.interest(fd) | POLL_READ) < 0:
            raise OSError(errno, os.strerror(errno))
        self.readers[fd] = (on_readable, read_cycle, on_end)

    def remove(self, int fd) -> None:
        poll_change(self.epoll_set, fd, self.interest(fd), self.interest(fd) & ~POLL_READ)
        del self.readers[fd]

    def set_writer(self, int fd, on_writable) -> None:
        """Call `on_writable` once when the descriptor is writable. None removes the writer, if there is one."""
        cdef int before = self.interest(fd)
        if on_writable is not None:
            if poll_change(self.epoll_set, fd, before, before | POLL_WRITE) < 0:
                raise OSError(errno, os.strerror(errno))
            self.writers[fd] = on_writable
        elif self.writers.pop(fd, None) is not None:
            poll_change(self.epoll_set, fd, before, before & ~POLL_WRITE)

    cdef int interest(self, fd) except -1:
        return (POLL_READ if fd in self.readers else 0) | (POLL_WRITE if fd in self.writers else 0)

    def before_io_wait(self, double timeout) -> None:
        self.trio_due = poll_now() + <long long> (min(timeout, 60) * 1e9)
        self.ready_tasks = 0

    def task_scheduled(self, task) -> None:
        self.ready_tasks += 1
        if task is not self.task and (now := poll_now()) < self.trio_due:
            self.task_woken_at = now

    def run(self, idle_seconds) -> None:
        """Handle the pending events, and keep polling while Trio has nothing to do.

        `idle_seconds` asks Trio for how long it will stay idle.
        """
        cdef PollEvent[64] events
        cdef long long now = poll_now()
        cdef long long since_task = now - self.task_woken_at
        cdef bint is_short = since_task < SLICE_NS or self.awaited_threads
        cdef long long until = now + (SLICE_NS if is_short else min(3 * since_task, <long long> MAX_SLICE_NS))
        cdef int count = poll_wait(self.epoll_set, events, 0)
        while count or self.resting:
            self.dispatch(events, count)
            if self.syncing or not count:
                self.rest()  # run the idle callbacks while the disk syncs, so that they do not delay the acks
            if self.ready_tasks > 1 or (now := poll_now()) >= min(until, self.trio_due):
                break
            if self.awaited_threads and not is_short:
                break
            if now < self.task_woken_at + SLICE_NS or self.awaited_threads or self.must_ask_trio:
                self.must_ask_trio = False
                self.trio_due = now + <long long> (min(<double> idle_seconds(), 60) * 1e9)
                if self.trio_due <= now:
                    break
            count = self.wait(events, min(self.trio_due - now, IDLE_NS if is_short else until - now), is_short)
        self.rest()

    cdef int wait(self, PollEvent* events, long ns, bint may_back_off) except -1:
        """Spin if that is likely to pay off, then block for at most `ns`. Returns the number of events."""
        cdef int count = 0
        if self.resting:
            ns = min(ns, QUIET_NS)
            may_back_off = False
        with nogil:
            if self.may_spin and self.direct:
                count = self.spin_if_useful(events)
            if not count:
                count = self.sleep(events, ns) if may_back_off else poll_wait(self.epoll_set, events, ns)
        return count

    cdef int sleep(self, PollEvent* events, long ns) noexcept nogil:
        cdef int count
        if self.for_sleeps.left:
            self.for_sleeps.left -= 1
            return poll_wait(self.epoll_set, events, 0)
        count = poll_wait(self.epoll_set, events, ns)
        if count:
            self.for_sleeps.waits = self.for_sleeps.waits * 7 // 8
        elif ns == IDLE_NS:  # back off only from the second timeout on, as every burst of events ends with one
            self.for_sleeps.left = self.for_sleeps.waits
            self.for_sleeps.waits = min(2 * self.for_sleeps.waits + 1, MAX_BACKOFF)
        return count

    cdef int spin_if_useful(self, PollEvent* events) noexcept nogil:
        """Spin if a request or the end of a sync is expected soon. Returns the event count."""
        if not self.syncing:
            return self.spin(events, SPIN_NS, &self.for_requests)
        return 0 if self.for_requests.waits else self.spin(events, SYNC_SPIN_NS, &self.for_syncs)

    cdef int spin(self, PollEvent* events, long ns, WaitBackoff* backoff) noexcept nogil:
        """Busy-wait for at most `ns`, unless `backoff` is active. Returns the number of events."""
        cdef int count
        cdef long long late, until
        if backoff.left:
            backoff.left -= 1
            return 0
        until = poll_now() + ns
        while True:
            count = poll_wait(self.epoll_set, events, 0)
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
            backoff.left = backoff.waits = min(2 * backoff.waits + 1, MAX_BACKOFF)
            self.direct = False
        self.spins += 1
        return count

    cdef int rest(self) except -1:
        """Run the callbacks of `ReadCycle.when_idle`."""
        cdef ReadCycle read_cycle
        if self.resting:
            resting = self.resting
            self.resting = {}
            for read_cycle in resting:
                read_cycle.rest()
        return 0

    cdef int dispatch(self, PollEvent* events, int count) except -1:
        """Call the writers and readers for these events. The readers share one read cycle."""
        cdef int i
        cdef ReadCycle read_cycle
        cdef list cycles = []
        try:
            for i in range(count):
                fd = <object> events[i].fd
                if events[i].ready & POLL_WRITE and (writer := self.writers.get(fd)) is not None:
                    self.set_writer(fd, None)
                    call_contained(writer)
                reader = self.readers.get(fd)
                if reader is None or not events[i].ready & POLL_READ:
                    continue
                read_cycle = reader[1]
                if not read_cycle.is_open:
                    read_cycle.begin()
                    read_cycle.polled = True
                    cycles.append(read_cycle)
                error = None
                try:
                    if reader[0]():
                        continue
                except Exception as raised:
                    error = raised
                if self.readers.get(fd) is reader:  # otherwise the reader has removed itself
                    self.remove(fd)
                    reader[2](error)
        finally:
            for read_cycle in cycles:
                self.direct |= read_cycle.stored
                read_cycle.polled = False
                read_cycle.end()
                if read_cycle.resting:
                    self.resting[read_cycle] = None
        return 0
