"""Group commit: one task per process syncs the logs to the disk.

A caller requests a sync and continues. Further requests before the sync begins cost nothing. The flusher
takes all requested logs, syncs them in worker threads, and calls back. Requests that arrive meanwhile join
the next sync. So the number of fdatasync calls depends on the speed of the disk and not on the number of
messages, and a record waits for at most two syncs. If hundreds of logs are due, a sync takes some of them,
and always those that were requested without a delay, because acks wait for them.

A sync policy only decides who requests a sync, and when. `always` requests one after every append. `interval`
requests one with a delay, or without a delay once enough bytes wait. `never` requests one only if a log says
`needs_sync`.

For a request in a reader's turn (`liftbridge.sockets`), the sync starts at the end of the turn. Everything
that the callbacks send leaves after the last of them. So between an append and its ack there are the sync and
a change to another thread and back, and no task has to be woken. The task `run` starts all other syncs.

If a single file has to be synced, as for a message that comes alone, a thread in C does it (`SyncThread`),
and the poller notices its end as it notices messages. A worker thread would wait for the GIL for longer than
many disks need.

Invariants: a callback runs in the thread of the event loop, after a sync that covers everything that was
appended before the request. One sync runs at a time. Cancellation waits for running syncs and forgets no
request: `drain` serves them.
"""

from __future__ import annotations

import os
import time
from bisect import bisect_left
from collections import deque
from collections.abc import Callable, Iterable
from functools import partial
from itertools import islice
from math import inf
from typing import TYPE_CHECKING

import trio

from liftbridge._log import SyncThread
from liftbridge.log.errors import LogError
from liftbridge.poller import Poller, current_poller
from liftbridge.sockets import Turn

if TYPE_CHECKING:
    from outcome import Outcome

    from liftbridge.log.writer import BegunSync, LogWriter

Done = Callable[[int], None]
Failed = Callable[[Exception], None]
_Callbacks = dict[tuple[Done, Failed], None]
_Requests = dict["LogWriter", _Callbacks]
_Results = list[tuple["LogWriter", "int | LogError", float]]

MAX_LOGS = 256  # per flush, of the requests with and without a delay each
PARALLEL_SYNCS = 4  # the file system merges concurrent fdatasync calls into few commits of its journal
LATENCY_BOUNDS = (0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5)
REMEMBERED_LATENCIES = 4096
# After a sync of this duration, the disk counts as slow for a while.
SLOW_SECONDS = 5.0
SLOW_FOR_SECONDS = 30.0


class Flusher:
    """Runs the syncs of all logs of the process.

    Arguments:
        turn: the turns of the readers (`liftbridge.sockets`).

    Attributes:
        counts: the number of syncs for each bucket of `LATENCY_BOUNDS`, and of longer ones.
        seconds: the total time of all syncs.
    """

    def __init__(self, turn: Turn | None = None) -> None:
        self._turn = turn or Turn()
        self._requests: _Requests = {}  # the callbacks for each log, in order
        self._due: dict[LogWriter, float] = {}  # the latest start of the sync of each log, by Trio's clock
        self._wake = trio.Event()
        self._serving = False  # `run` is running and was not cancelled
        self._running = 0  # threads of the current flush
        self._over: trio.Event | None = None  # the end of the current flush, if a task waits for it
        self._defect: BaseException | None = None
        self._begin_due = self._begin_what_is_due  # one object, so that a turn calls it once
        self._poller: Poller | None = None
        self._thread: SyncThread | None = None
        self._single: tuple[LogWriter, BegunSync, _Callbacks] | None = None  # the work of that thread
        self._latencies: deque[float] = deque(maxlen=REMEMBERED_LATENCIES)
        self._flush_began = 0.0
        self._slow = (-inf, 0.0)  # the end of the last slow sync, and how long it took
        self.counts = [0] * (len(LATENCY_BOUNDS) + 1)
        self.seconds = 0.0

    def request(self, log: LogWriter, done: Done, failed: Failed, *, delay: float = 0) -> None:
        """Request a sync of a log. When it is over, one of the callbacks is called in this thread.

        Arguments:
            log: the writer of the log.
            done: gets the new synced offset.
            failed: gets the error. The log accepts no more changes then.
            delay: how many seconds the sync may wait. It does not delay earlier requests for the log.
        """
        self._requests.setdefault(log, {})[done, failed] = None
        due = trio.current_time() + delay if delay > 0 else -inf
        if due < self._due.get(log, inf):
            self._due[log] = due
            if due > -inf or not self._turn.later(self._begin_due):
                self._wake.set()

    def latencies(self) -> list[float]:
        """Return the duration of recent syncs in seconds, the oldest first."""
        return list(self._latencies)

    def slow_sync(self) -> float:
        """Return the seconds of a slow sync that is running or was recent; 0 if the disk is not slow."""
        now = time.perf_counter()
        running = now - self._flush_began if self._running else 0.0
        ended, took = self._slow
        return max(
            running if running >= SLOW_SECONDS else 0.0, took if now < ended + SLOW_FOR_SECONDS else 0.0
        )

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Serve requests until cancelled."""
        self._poller = current_poller()
        if self._poller is not None:
            self._thread = SyncThread()
            self._poller.add(self._thread.fileno(), self._end_single, self._turn, self._note_defect)
        task_status.started()
        self._serving = True
        try:
            while True:
                # The end of a flush begins the next one, or wakes this task.
                due = inf if self._running else min(self._due.values(), default=inf)
                with trio.CancelScope(deadline=due):
                    await self._wake.wait()
                self._wake = trio.Event()
                self._check()
                if not self._running:
                    self._begin(self._due_now())
        finally:
            self._serving = False
            with trio.CancelScope(shield=True):
                await self._wait_over()
            if self._poller is not None and self._thread is not None:
                self._poller.remove(self._thread.fileno())
                self._thread = None

    async def drain(self) -> None:
        """Wait until all requests so far are served. This works also when `run` has ended."""
        while self._requests or self._running:
            await trio.lowlevel.checkpoint_if_cancelled()
            if not self._running:
                self._begin(list(self._requests))
            with trio.CancelScope(shield=True):
                await self._wait_over()
            self._check()

    async def _wait_over(self) -> None:
        while self._running:
            self._over = self._over or trio.Event()
            await self._over.wait()

    def _check(self) -> None:
        """Raise an unexpected error of a sync or a callback."""
        if self._defect is not None:
            defect, self._defect = self._defect, None
            raise defect

    def _due_now(self) -> list[LogWriter]:
        now = trio.current_time()
        urgent = (log for log, due in self._due.items() if due == -inf)
        others = (log for log, due in self._due.items() if -inf < due <= now)
        return [*islice(urgent, MAX_LOGS), *islice(others, MAX_LOGS)]

    def _begin_what_is_due(self) -> None:
        """Begin the next flush, at the end of a turn or of a flush."""
        if self._running:
            return  # its end calls this again
        if len(self._due) == 1 and self._serving:
            (log,) = self._due
            if self._due[log] == -inf and self._begin_single(log):
                return
        try:
            if self._serving:
                self._begin(self._due_now())
        except RuntimeError:  # no thread could start: the task tries again and raises the error
            self._wake.set()
        if self._due and not self._running:
            self._wake.set()  # the task waits until it is due

    def _begin(self, logs: Iterable[LogWriter]) -> None:
        """Begin a flush. None may be running. Raises RuntimeError if no thread can start."""
        due = list(logs)
        if len(due) == 1 and self._begin_single(due[0]):
            return
        token = trio.lowlevel.current_trio_token()
        for share in (due[start::PARALLEL_SYNCS] for start in range(min(PARALLEL_SYNCS, len(due)))):
            taken = {log: self._requests[log] for log in share}
            trio.lowlevel.start_thread_soon(partial(_sync_all, share), partial(self._deliver, token, taken))
            for log in share:
                del self._requests[log], self._due[log]
            if not self._running:
                self._flush_began = time.perf_counter()
            self._running += 1

    def _begin_single(self, log: LogWriter) -> bool:
        """Let `SyncThread` sync the only log that is due. Returns False if that takes more than one file."""
        if self._poller is None or self._thread is None or (begun := log.begin_sync()) is None:
            return False
        self._flush_began = time.perf_counter()
        self._thread.begin(begun[0].fd)
        self._poller.syncing = True
        self._running = 1
        self._single = log, begun, self._requests.pop(log)
        del self._due[log]
        return True

    def _note_defect(self, error: BaseException | None) -> None:
        """Let `run` or `drain` raise an unexpected error of a sync or a callback."""
        self._defect = error
        self._wake.set()

    def _end_single(self) -> bool:
        """`SyncThread` has synced a file. Returns whether the poller continues to watch it."""
        single, self._single = self._single, None
        assert self._poller and self._thread and single, "a sync has ended that nobody has begun"
        self._poller.syncing = False
        log, begun, callbacks = single
        failed = self._thread.end()
        result: int | LogError
        try:
            result = log.end_sync(begun, OSError(failed, os.strerror(failed)) if failed else None)
        except LogError as error:
            result = error
        self._running = 0
        try:
            self._call_back(callbacks, result, time.perf_counter() - self._flush_began)
        except BaseException as error:
            self._note_defect(error)
        self._end_flush()
        return True

    def _deliver(self, token: trio.lowlevel.TrioToken, taken: _Requests, synced: Outcome[_Results]) -> None:
        token.run_sync_soon(self._end_share, taken, synced)

    def _end_share(self, taken: _Requests, synced: Outcome[_Results]) -> None:
        """Call the callbacks for the logs of a worker thread, in a turn."""
        with self._turn:
            self._running -= 1
            try:
                for log, result, seconds in synced.unwrap():
                    self._call_back(taken[log], result, seconds)
            except BaseException as error:
                self._note_defect(error)
            if not self._running:
                self._end_flush()

    def _call_back(self, callbacks: _Callbacks, result: int | LogError, seconds: float) -> None:
        """Count the sync of a log, and tell those who have requested it."""
        self._latencies.append(seconds)
        self.counts[bisect_left(LATENCY_BOUNDS, seconds)] += 1
        self.seconds += seconds
        if seconds >= SLOW_SECONDS:
            self._slow = time.perf_counter(), seconds
        for done, failed in callbacks:
            if isinstance(result, LogError):
                failed(result)
            else:
                done(result)

    def _end_flush(self) -> None:
        if self._over is not None:
            self._over.set()
            self._over = None
        if self._due:
            self._turn.later(self._begin_due)


def _sync_all(logs: list[LogWriter]) -> _Results:
    results: _Results = []
    for log in logs:
        started = time.perf_counter()
        result: int | LogError
        try:
            result = log.sync()
        except LogError as error:
            result = error
        results.append((log, result, time.perf_counter() - started))
    return results
