# Collects the requests for syncs, and starts and ends the flushes of `SyncThread`.
#
# `GroupCommitFlusher` (log/flusher.py) documents the attributes and the invariants. It adds the task that waits for
# delayed requests, and the worker threads.

cdef enum:
    MAX_FLUSHED_LOGS = 256  # per flush; applies separately to delayed and immediate requests

MAX_LOGS = MAX_FLUSHED_LOGS
PARALLEL_SYNCS = SYNC_THREADS
LATENCY_BOUNDS = (0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5)


cdef class GroupCommitFlusherBase:
    """The base of `GroupCommitFlusher`: what runs for each request and each flush."""

    cdef readonly ReadCycle _read_cycle
    cdef readonly SyncProgress progress
    cdef WriteAheadLog _write_ahead
    cdef readonly dict _requests  # the callbacks for each log, in order
    cdef readonly dict _due  # the Trio deadline for starting each log's sync
    cdef dict in_thread  # the requests that `_thread` is syncing
    cdef list in_frame  # the first of those logs, whose tails are in a frame of `frame_ring`
    cdef WriteAheadRing frame_ring
    cdef public SocketPoller _poller
    cdef public SyncThread _thread
    cdef public bint _serving  # `run` is running and was not cancelled
    cdef public int _running  # the number of threads still working on the current flush
    cdef public Event _flush_done  # set when the current flush ends, if a task is waiting
    cdef public size_t _files_taken  # the progress of `_thread` that `stalled_for` has seen
    cdef readonly double _flush_began
    cdef readonly double _flush_ended, _flush_seconds  # of the last complete flush
    cdef readonly list counts
    cdef readonly double seconds

    def __init__(self, ReadCycle read_cycle, SyncProgress progress, WriteAheadLog write_ahead):
        self._write_ahead = write_ahead
        self._read_cycle = read_cycle
        self.progress = progress
        self._requests = {}
        self._due = {}
        self.in_thread = {}
        self.in_frame = []
        self._flush_ended = -INFINITY
        self.counts = [0] * (len(LATENCY_BOUNDS) + 1)

    def request(self, LogWriter log, done, failed, *, double delay=0) -> None:
        """Request a sync of a log within `delay` seconds, or sooner if an earlier request is due first.

        After the sync, one callback is called in this thread: `done` with the new synced offset, or `failed` with the
        error, after which the log accepts no more changes. `failed` also gets any unexpected exception of the sync or
        of `done`. An exception of `failed` ends the flusher.
        """
        cdef double due = self._now() + delay if delay > 0 else -INFINITY
        self._requests.setdefault(log, {})[done, failed] = None
        if due < self._due.get(log, INFINITY):
            self._due[log] = due
            if delay > 0 or not self._read_cycle.later(self._begin_what_is_due):
                self._wake_task()

    cpdef list _due_now(self):
        cdef list urgent = [log for log, due in self._due.items() if due == -INFINITY]
        if len(urgent) == len(self._due):
            return urgent[:MAX_FLUSHED_LOGS]
        now = self._now()
        delayed = [log for log, due in self._due.items() if -INFINITY < due <= now]
        return urgent[:MAX_FLUSHED_LOGS] + delayed[:MAX_FLUSHED_LOGS]

    def _begin_what_is_due(self) -> None:
        """Start the next flush. Called at the end of a read cycle or of a flush."""
        if self._running:
            return  # this is called again when the running flush ends
        try:
            if self._serving:
                self._begin(self._due_now())
        except RuntimeError:  # no thread could be started; `run` retries and raises the error
            self._wake_task()
        except Exception as error:  # the read cycle would contain it, and these logs would never be synced
            self._record_unexpected_error(error)
        if self._due and not self._running:
            self._wake_task()  # `run` sleeps until the next request is due

    cpdef _begin(self, list logs):
        """Start a flush while none is running. Raises RuntimeError if no worker thread can be started."""
        cdef list descriptors = [], rest = []
        cdef LogWriter log
        self._flush_began = self.progress.advanced_at = time.perf_counter()
        if self._write_ahead is not None and (small := with_small_tails(logs)):
            logs = self.begin_frame(logs, small)
        if self.in_frame:
            descriptors.append(self.frame_ring.fd)
        for log in logs:
            if self._thread is None or (descriptor := log.begin_sync()) is None:
                rest.append(log)
            else:
                descriptors.append(descriptor)
                self.take_for_thread(log)
        self._files_taken = min(len(descriptors), SYNC_THREADS)  # these begin at once
        if descriptors:
            self._thread.begin(descriptors)
            self._poller.syncing = True
            self._running += 1
        if rest:
            self._begin_in_workers(rest)

    cdef list begin_frame(self, list logs, list small):
        """Begin a frame with the `small` tails among `logs`. Return the logs whose segments the flush has to sync."""
        cdef WriteAheadRing ring = self._write_ahead.open_ring()
        cdef list overdue
        if ring is None:
            return logs
        for log in (overdue := ring.take_overdue()):
            self._requests.setdefault(log, {})[ignore_sync, self._write_ahead.record_failure] = None
            self._due[log] = -INFINITY
        if self._thread is None:
            self._begin_frame_in_worker(ring, [log for log in small if entry_bytes(log)])
        else:
            self.frame_ring = ring
            self.in_frame = ring.begin_frame(small)
            for log in self.in_frame:
                self.take_for_thread(log)
        return [log for log in dict.fromkeys(logs + overdue) if log in self._requests]

    cdef int take_for_thread(self, log) except -1:
        self.in_thread[log] = self._requests.pop(log)
        del self._due[log]
        return 0

    def _end_in_thread(self) -> bool:
        """Collect the results of `SyncThread`. Return True, so that the poller keeps watching it."""
        cdef dict taken = self.in_thread
        cdef list errors = self._thread.end(), results = []
        cdef LogWriter log
        self._poller.syncing = False
        # Finish all syncs before the first callback, so that a callback that raises leaves no log locked.
        if self.in_frame:
            results = self.frame_ring.end_frame(self.in_frame, errors.pop(0))
        for log, error in zip(list(taken)[len(results):], errors):
            try:
                results.append(log.end_sync(error))
            except Exception as failure:
                results.append(failure)
        self.in_thread = {}
        self.in_frame = []
        self.frame_ring = None
        self._end_share(taken, results)
        return True

    cpdef _end_share(self, dict taken, list results):
        """Run the callbacks for the logs that one thread has synced. Must be called within a read cycle.

        A log with the result None was not synced, because its frame has failed, and joins the next flush.
        """
        cdef double now = time.perf_counter(), seconds = now - self._flush_began
        self._running -= 1
        self.counts[bisect_left(LATENCY_BOUNDS, seconds)] += len(taken)
        self.seconds += len(taken) * seconds
        try:
            for (log, callbacks), result in zip(taken.items(), results):
                for done, failed in callbacks:
                    if result is None:
                        self.request(log, done, failed)
                    else:
                        report_sync(result, done, failed)
        except BaseException as error:
            self._record_unexpected_error(error)
        if self._running:
            return
        self._flush_ended = now
        self._flush_seconds = seconds
        if self._flush_done is not None:
            self._flush_done.set()
            self._flush_done = None
        if self._due:
            self._read_cycle.later(self._begin_what_is_due)

    # -- for the subclass to define

    def _now(self):
        """Return the time on the clock of `_due`."""
        raise NotImplementedError

    def _wake_task(self):
        """Wake the flusher's task."""
        raise NotImplementedError

    def _begin_in_workers(self, logs):
        """Begin to sync the segments of these logs in worker threads."""
        raise NotImplementedError

    def _begin_frame_in_worker(self, ring, logs):
        """Begin to sync these logs in a worker thread, with one frame of the write-ahead log."""
        raise NotImplementedError

    def _record_unexpected_error(self, error):
        """Keep an exception of a sync or a callback for the flusher's task to raise."""
        raise NotImplementedError


def ignore_sync(_offset):
    pass


cdef report_sync(result, done, failed):
    if isinstance(result, Exception):
        failed(result)
        return
    try:
        done(result)
    except Exception as error:
        failed(error)
