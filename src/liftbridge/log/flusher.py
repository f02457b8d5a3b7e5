"""Group commit: one task per process syncs the logs to the disk.

A caller requests a sync and continues. Further requests before the sync begins cost nothing. The flusher
takes all requested logs, syncs them in other threads, and calls back. Requests that arrive meanwhile join
the next sync. So the number of fdatasync calls depends on the speed of the disk and not on the number of
messages, and a record waits for at most two syncs. If hundreds of logs are due, one flush takes only some of
them, but it always includes requests without a delay, because acks are waiting for those.

A sync policy only decides who requests a sync, and when. `always` requests one after every append. `interval`
requests one with a delay, or without a delay once enough bytes wait. `never` requests one only if the log has
sealed a segment.

A sync that is requested during a read cycle (the handling of one socket read, `liftbridge.net.sockets`)
starts at the end of that cycle. Output that the callbacks produce is sent after the last callback. Between an
append and its ack there is thus only the sync and one thread handoff in each direction, and no task has to be
woken. The `run` task starts all other syncs.

Nearly always, only the active segment of a log has to be synced. A thread in C does that for all such logs of
a flush (`SyncThread`), and the poller detects its completion like any readable socket. Worker threads serve
the logs that have a new segment or an index to write, and all logs on systems without a poller.

Invariants: a callback runs in the thread of the event loop, after a sync that covers everything that was
appended before the request. One sync runs at a time. Cancellation waits for running syncs and keeps all
pending requests, which `drain` then serves.
"""

from __future__ import annotations

import time
from bisect import bisect_left
from collections.abc import Callable
from functools import partial
from itertools import islice
from math import inf
from typing import TYPE_CHECKING

import trio

from liftbridge._log import SyncThread
from liftbridge.net.poller import SocketPoller, current_poller
from liftbridge.net.sockets import ReadCycle
from liftbridge.util.sync_progress import SyncProgress

if TYPE_CHECKING:
    from outcome import Outcome

    from liftbridge.log.writer import LogWriter

DoneCallback = Callable[[int], None]
FailureCallback = Callable[[Exception], None]
_Callbacks = dict[tuple[DoneCallback, FailureCallback], None]
_Requests = dict["LogWriter", _Callbacks]
_Results = list[int | Exception]

MAX_LOGS = 256  # per flush; applies separately to delayed and immediate requests
PARALLEL_SYNCS = 4  # the file system merges concurrent fdatasync calls into few commits of its journal
LATENCY_BOUNDS = (0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5)
# A sync that takes at least SLOW_SYNC_SECONDS marks the disk as slow for SLOW_DISK_HOLD_SECONDS.
SLOW_SYNC_SECONDS = 5.0
SLOW_DISK_HOLD_SECONDS = 30.0


class GroupCommitFlusher:
    """The group commit service, which runs the syncs of all logs in the process.

    `counts` is a histogram of sync latencies, with the buckets of `LATENCY_BOUNDS` and one for longer syncs.
    `seconds` is the sum of those latencies. Jobs that a flush may have to wait for report to `progress`.
    """

    def __init__(self, read_cycle: ReadCycle | None = None) -> None:
        self._read_cycle = read_cycle or ReadCycle()
        self._requests: _Requests = {}  # the callbacks for each log, in order
        self._due: dict[LogWriter, float] = {}  # the Trio deadline for starting each log's sync
        self._wake = trio.Event()
        self._serving = False  # `run` is running and was not cancelled
        self._running = 0  # the number of threads still working on the current flush
        self._flush_done: trio.Event | None = None  # set when the current flush ends, if a task is waiting
        self._unexpected_error: BaseException | None = None
        # One bound method object, so that scheduling it several times in a read cycle runs it only once.
        self._begin_due = self._begin_what_is_due
        self._poller: SocketPoller | None = None
        self._thread: SyncThread | None = None
        self._in_thread: _Requests = {}  # the requests that `_thread` is syncing
        self._flush_began = 0.0
        self.progress = SyncProgress()
        self._files_taken = 0  # the progress of `_thread` that `stalled_for` has seen
        self._slow = (-inf, 0.0)  # the end of the last slow sync, and how long it took
        self.counts = [0] * (len(LATENCY_BOUNDS) + 1)
        self.seconds = 0.0

    def request(
        self, log: LogWriter, done: DoneCallback, failed: FailureCallback, *, delay: float = 0
    ) -> None:
        """Request a sync of a log within `delay` seconds, or sooner if an earlier request is due first.

        After the sync, one callback is called in this thread: `done` with the new synced offset, or `failed`
        with the error, after which the log accepts no more changes. `failed` also gets any unexpected
        exception of the sync or of `done`. An exception of `failed` ends the flusher.
        """
        self._requests.setdefault(log, {})[done, failed] = None
        due = trio.current_time() + delay if delay > 0 else -inf
        if due < self._due.get(log, inf):
            self._due[log] = due
            if due > -inf or not self._read_cycle.later(self._begin_due):
                self._wake.set()

    def stalled_for(self) -> float:
        """Return for how many seconds the running flush has completed no sync. Call this regularly."""
        if self._thread is not None and (taken := self._thread.taken()) > self._files_taken:
            self._files_taken = taken
            self.progress.note()
        return self.progress.seconds if self._running else 0.0

    def slow_sync(self) -> float:
        """Return the duration in seconds of a running or recent slow sync, or 0 if the disk is not slow."""
        now = time.perf_counter()
        running = now - self._flush_began if self._running else 0.0
        ended, took = self._slow
        return max(
            running if running >= SLOW_SYNC_SECONDS else 0.0,
            took if now < ended + SLOW_DISK_HOLD_SECONDS else 0.0,
        )

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Serve requests until cancelled."""
        self._poller = current_poller()
        if self._poller is not None:
            self._thread = SyncThread()
            self._poller.add(
                self._thread.fileno(), self._end_in_thread, self._read_cycle, self._record_unexpected_error
            )
        task_status.started()
        self._serving = True
        try:
            while True:
                # While a flush runs, no deadline is needed: its end starts the next flush or wakes this task.
                due = inf if self._running else min(self._due.values(), default=inf)
                with trio.CancelScope(deadline=due):
                    await self._wake.wait()
                self._wake = trio.Event()
                self._raise_unexpected_error()
                if not self._running:
                    self._begin(self._due_now())
        finally:
            self._serving = False
            with trio.CancelScope(shield=True):
                await self._wait_for_flush()
            if self._poller is not None and self._thread is not None:
                self._poller.remove(self._thread.fileno())
                self._thread = None

    async def drain(self) -> None:
        """Wait until all pending requests have been served. This also works after `run` has exited."""
        while self._requests or self._running:
            await trio.lowlevel.checkpoint_if_cancelled()
            if not self._running:
                self._begin(list(self._requests))
            with trio.CancelScope(shield=True):
                await self._wait_for_flush()
            self._raise_unexpected_error()

    async def _wait_for_flush(self) -> None:
        while self._running:
            self._flush_done = self._flush_done or trio.Event()
            await self._flush_done.wait()

    def _raise_unexpected_error(self) -> None:
        """Re-raise an unexpected exception from a sync or a callback, if one was recorded."""
        if self._unexpected_error is not None:
            error, self._unexpected_error = self._unexpected_error, None
            raise error

    def _due_now(self) -> list[LogWriter]:
        urgent = [log for log, due in self._due.items() if due == -inf]
        if len(urgent) == len(self._due):
            return urgent[:MAX_LOGS]
        now = trio.current_time()
        others = (log for log, due in self._due.items() if -inf < due <= now)
        return [*urgent[:MAX_LOGS], *islice(others, MAX_LOGS)]

    def _begin_what_is_due(self) -> None:
        """Start the next flush. Called at the end of a read cycle or of a flush."""
        if self._running:
            return  # this is called again when the running flush ends
        try:
            if self._serving:
                self._begin(self._due_now())
        except RuntimeError:  # no thread could be started; `run` retries and raises the error
            self._wake.set()
        except Exception as error:  # the read cycle would contain it, and these logs would never be synced
            self._record_unexpected_error(error)
        if self._due and not self._running:
            self._wake.set()  # `run` sleeps until the next request is due

    def _begin(self, logs: list[LogWriter]) -> None:
        """Start a flush while none is running. Raises RuntimeError if no worker thread can be started."""
        self._flush_began = time.perf_counter()
        self.progress.note()
        self._files_taken = min(len(logs), PARALLEL_SYNCS)  # these begin at once
        rest = self._begin_in_thread(logs)
        for start in range(min(PARALLEL_SYNCS, len(rest))):
            share = rest[start::PARALLEL_SYNCS]
            taken = {log: self._requests[log] for log in share}
            deliver = partial(self._deliver, trio.lowlevel.current_trio_token(), taken)
            trio.lowlevel.start_thread_soon(partial(_sync_all, share, self.progress), deliver)
            for log in share:
                del self._requests[log], self._due[log]
            self._running += 1

    def _begin_in_thread(self, logs: list[LogWriter]) -> list[LogWriter]:
        """Hand the logs that need only one file synced to `SyncThread`. Return the other logs."""
        if self._poller is None or self._thread is None:
            return logs
        descriptors, rest = [], []
        for log in logs:
            descriptor = log.begin_sync()
            if descriptor is None:
                rest.append(log)
            else:
                descriptors.append(descriptor)
                self._in_thread[log] = self._requests.pop(log)
                del self._due[log]
        if descriptors:
            self._thread.begin(descriptors)
            self._poller.syncing = True
            self._running += 1
        return rest

    def _record_unexpected_error(self, error: BaseException | None) -> None:
        """Record an unexpected exception from a sync or a callback, for `run` or `drain` to raise."""
        self._unexpected_error = error
        self._wake.set()

    def _end_in_thread(self) -> bool:
        """Collect the results of `SyncThread`. Return True, so that the poller keeps watching it."""
        assert self._poller and self._thread, "a sync completed that was never started"
        self._poller.syncing = False
        taken, self._in_thread = self._in_thread, {}
        # Finish all syncs before the first callback, so that a callback that raises leaves no log locked.
        results: _Results = []
        for log, error in zip(taken, self._thread.end(), strict=True):
            try:
                results.append(log.end_sync(error))
            except Exception as failure:  # noqa: PERF203
                results.append(failure)
        self._end_share(taken, lambda: results)
        return True

    def _deliver(self, token: trio.lowlevel.TrioToken, taken: _Requests, synced: Outcome[_Results]) -> None:
        def end() -> None:
            with self._read_cycle:
                self._end_share(taken, synced.unwrap)

        token.run_sync_soon(end)

    def _end_share(self, taken: _Requests, results: Callable[[], _Results]) -> None:
        """Run the callbacks for the logs that one thread has synced. Must be called within a read cycle."""
        self._running -= 1
        seconds = time.perf_counter() - self._flush_began
        self.counts[bisect_left(LATENCY_BOUNDS, seconds)] += len(taken)
        self.seconds += len(taken) * seconds
        if seconds >= SLOW_SYNC_SECONDS:
            self._slow = time.perf_counter(), seconds
        try:
            for callbacks, result in zip(taken.values(), results(), strict=True):
                for done, failed in callbacks:
                    if isinstance(result, int):
                        try:
                            done(result)
                        except Exception as error:
                            failed(error)
                    else:
                        failed(result)
        except BaseException as error:
            self._record_unexpected_error(error)
        if self._running:
            return
        if self._flush_done is not None:
            self._flush_done.set()
            self._flush_done = None
        if self._due:
            self._read_cycle.later(self._begin_due)


def _sync_all(logs: list[LogWriter], progress: SyncProgress) -> _Results:
    results: _Results = []
    for log in logs:
        try:
            with progress.counting():
                results.append(log.sync())
        except Exception as error:  # noqa: PERF203
            results.append(error)
    return results
