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

If several logs of a flush have small unsynced tails, one sync of the write-ahead log covers them all
(`write_ahead.py`). Of the other logs, nearly always only the active segment has to be synced. Threads in C
sync these files (`SyncThread`), and the poller detects their completion like any readable socket. Worker
threads serve the logs that have a new segment or an index to write, and all on systems without a poller.

Invariants: a callback runs in the thread of the event loop, after a sync that covers everything that was
appended before the request. One sync runs at a time. Cancellation waits for running syncs and keeps all
pending requests, which `drain` then serves.
"""

from __future__ import annotations

import errno
import time
from collections.abc import Callable
from functools import partial
from math import inf
from typing import TYPE_CHECKING

import trio

from liftbridge._log import PARALLEL_SYNCS, GroupCommitFlusherBase, SyncThread, WriteAheadRing
from liftbridge.log.files import sync_data
from liftbridge.net.poller import SocketPoller, current_poller
from liftbridge.net.sockets import ReadCycle
from liftbridge.util.sync_progress import SyncProgress

if TYPE_CHECKING:
    from outcome import Outcome

    from liftbridge.log.write_ahead import WriteAheadLog
    from liftbridge.log.writer import LogWriter

DoneCallback = Callable[[int], None]
FailureCallback = Callable[[Exception], None]
_Callbacks = dict[tuple[DoneCallback, FailureCallback], None]
_Requests = dict["LogWriter", _Callbacks]
_Results = list[int | Exception | None]


class GroupCommitFlusher(GroupCommitFlusherBase):
    """The group commit service, which runs the syncs of all logs in the process.

    Call `request` of the base class (`native/log/flusher.pxi`).

    `counts` is a histogram of sync latencies, with the buckets of `LATENCY_BOUNDS` and one for longer syncs.
    `seconds` is the sum of those latencies. Jobs that a flush may have to wait for report to `progress`.
    """

    __slots__ = ("_unexpected_error", "_wake")

    progress: SyncProgress
    _flush_done: trio.Event | None
    _poller: SocketPoller | None
    _read_cycle: ReadCycle
    _requests: _Requests

    def __init__(self, read_cycle: ReadCycle | None = None, write_ahead: WriteAheadLog | None = None) -> None:
        super().__init__(read_cycle or ReadCycle(), SyncProgress(), write_ahead)
        self._wake = trio.Event()
        self._unexpected_error: BaseException | None = None

    def stalled_for(self) -> float:
        """Return for how many seconds the running flush has completed no sync. Call this regularly."""
        if self._thread is not None and (taken := self._thread.taken()) > self._files_taken:
            self._files_taken = taken
            self.progress.record()
        return self.progress.seconds if self._running else 0.0

    def flush_seconds(self) -> float:
        """Return the duration of the last flush, or of the running one if that is longer already."""
        return max(self._flush_seconds, time.perf_counter() - self._flush_began if self._running else 0.0)

    def idle_for(self) -> float:
        """Return the seconds since the last flush has ended, or 0 while one is running."""
        return 0.0 if self._running else time.perf_counter() - self._flush_ended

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
            if self._flush_done is None:
                self._flush_done = trio.Event()
            await self._flush_done.wait()

    def _raise_unexpected_error(self) -> None:
        """Re-raise an unexpected exception from a sync or a callback, if one was recorded."""
        if self._unexpected_error is not None:
            error = self._unexpected_error
            self._unexpected_error = None
            raise error

    def _now(self) -> float:
        return trio.current_time()

    def _wake_task(self) -> None:
        self._wake.set()

    def _begin_in_workers(self, logs: list[LogWriter]) -> None:
        for start in range(min(PARALLEL_SYNCS, len(logs))):
            self._begin_in_worker(logs[start::PARALLEL_SYNCS], partial(_sync_all, self.progress))

    def _begin_frame_in_worker(self, ring: WriteAheadRing, logs: list[LogWriter]) -> None:
        self._begin_in_worker(logs, partial(_sync_frame, ring, self.progress))

    def _begin_in_worker(self, logs: list[LogWriter], sync: Callable[[list[LogWriter]], _Results]) -> None:
        taken = {log: self._requests[log] for log in logs}
        deliver = partial(self._deliver, trio.lowlevel.current_trio_token(), taken)
        trio.lowlevel.start_thread_soon(partial(sync, logs), deliver)
        for log in logs:
            del self._requests[log], self._due[log]
        self._running += 1
        self._count_threads(1)

    def _count_threads(self, change: int) -> None:
        if self._poller is not None:
            self._poller.awaited_threads += change

    def _record_unexpected_error(self, error: BaseException | None) -> None:
        """Record an unexpected exception from a sync or a callback, for `run` or `drain` to raise."""
        self._unexpected_error = error
        self._wake.set()

    def _deliver(self, token: trio.lowlevel.TrioToken, taken: _Requests, synced: Outcome[_Results]) -> None:
        def end() -> None:
            self._count_threads(-1)
            results: _Results = []
            try:
                results = synced.unwrap()
            except BaseException as error:
                self._record_unexpected_error(error)
            with self._read_cycle:
                self._end_share(taken, results)

        token.run_sync_soon(end)


def _sync_frame(ring: WriteAheadRing, progress: SyncProgress, logs: list[LogWriter]) -> _Results:
    """Sync logs through the write-ahead log, and directly those that it does not take."""
    results: dict[LogWriter, int | Exception | None] = {}
    if copied := ring.begin_frame(logs):
        error = 0
        try:
            with progress.counting():
                sync_data(ring.fd)
        except OSError as failure:
            error = failure.errno or errno.EIO
        results.update(zip(copied, ring.end_frame(copied, error), strict=True))
    rest = [log for log in logs if log not in results]
    results.update(zip(rest, _sync_all(progress, rest), strict=True))
    return [results[log] for log in logs]


def _sync_all(progress: SyncProgress, logs: list[LogWriter]) -> _Results:
    results: _Results = []
    for log in logs:
        try:
            with progress.counting():
                results.append(log.sync())
        except Exception as error:  # noqa: PERF203
            results.append(error)
    return results
