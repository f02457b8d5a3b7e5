"""Tracks which worker holds which job of a queue in one partition, and applies the workers' results.

A worker holds the jobs that it has started, under a lease, and a reserve of jobs that it has received but not
started. Jobs are delivered before anything is stored about them, so a new leader does not know the reserves
that its predecessor handed out. It delivers nothing until each worker has reported its jobs in a new call, or
its reserve has expired.

Invariants:
- Only one worker at a time holds a job, and only that worker's result counts.
- A result is confirmed only after it is stored. A job whose `done` is confirmed is never reopened.
- A worker gets jobs only while the stored state marks it as active.
- Reserved jobs are taken back only when the worker may no longer start them, and do not count as delivered.
- A worker's death counts as a failed delivery of a job only if the worker cannot have been running any other.
- In an ordered queue, a job that a worker may be running is not taken back before the worker's lease ends.

Tests: tests/core/queues/test_queue_core.py.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable

from liftbridge.core.metadata.validation import shown
from liftbridge.core.queues.isolation import BATCHES, PoisonJobIsolator
from liftbridge.core.queues.jobs import DEFERRING_RELEASES
from liftbridge.core.queues.state import MILLISECOND, ClockReading, QueueState, WorkerCallState, WorkerState
from liftbridge.core.queues.stored import encode
from liftbridge.proto import queue_pb2 as pb
from liftbridge.protocol.metadata_errors import MetadataError
from liftbridge.protocol.queue_settings import QueueSettings
from liftbridge.protocol.reasons import Reason

DEFAULT_LEASE_MS = 10_000
MAX_WORKERS = 2000
MAX_REASON_BYTES = 1000
# The queue state is written once this many job results are pending, even if no worker waits for confirmation.
MAX_UNHURRIED = 500
# The count of jobs lost to retention is reset this long after the most recent loss.
LOST_REPORT_TIME = 86_400_000 * MILLISECOND
# A longer gap between two ticks means that the server was frozen, which must not count against worker leases.
FREEZE_THRESHOLD = 1500 * MILLISECOND


class JobLeaseTracker:
    """The bookkeeping of which worker holds which job. Methods raise MetadataError for refused requests.

    Arguments:
        state: a new state, or the one that the previous leader stored.
        max_open: the limit on open jobs, not counting delayed ones.

    Attributes:
        end: the offset after the last committed message. The caller keeps it current.
        updates: the calls that need a status update or have ended. The caller clears it.
        changed: whether the state has changes to store.
        urgent: whether someone is waiting for those changes to be stored.
        begun, written: the numbers of the last write that was started, and of the last one that completed.
    """

    def __init__(self, state: QueueState, max_open: int, end: int, now: ClockReading) -> None:
        self.state = state
        self.max_open = max_open
        self.end = end
        self.isolation = PoisonJobIsolator(state, self._update_availability, now.steady)
        self.updates: dict[WorkerCallState, None] = {}
        self.changed = self.urgent = False
        self.begun = self.written = 0
        self._jobs = state.jobs
        self._counts = state.counts
        self._workers = state.workers
        self._order = state.order
        self._awaited_write = 0  # no job is delivered until the state write with this number completes
        self._workers_changed = self._dead_changed = False
        self._inherited = sum(worker.inherited for worker in self._workers.values())
        self._available: dict[WorkerState, None] = {}  # workers with room, least recently served first
        # For each call, the sequence number of the last request that the next state write will confirm.
        self._unconfirmed: dict[WorkerCallState, int] = {}
        # For each call, the sequence number of the last request that the write in progress will confirm.
        self._confirming: dict[WorkerCallState, int] = {}
        self._results = self._results_writing = 0
        self._ticked = now
        # Ready jobs that were given back or never delivered, so sending them does not count as a redelivery.
        self._released: set[int] = set()
        # In an ordered queue: jobs that workers no longer hold, with the number of the write that says so.
        self._taken_back: dict[int, int] = {}
        self._reused_from: int | None = None
        # The queue positions of deferred jobs are not stored, so put them all after the current log end.
        self._jobs.deferred = dict.fromkeys(self._jobs.deferred, end)

    # -- workers -----------------------------------------------------------------------------------------

    def open(self, request: pb.Open, now: ClockReading) -> WorkerCallState:
        """Register a new call of a worker. The caller must then pass its first request to `handle`."""
        if request.ordered and self.state.declared.ordered is False:
            raise MetadataError(
                Reason.FAILED_PRECONDITION,
                f"this worker asks for an ordered queue, but an operator has turned off the order of queue "
                f"{shown(request.group)}; start the worker without `ordered`, or run `liftbridge queue edit` "
                "with --ordered",
            )
        replaced = "a newer call has the same worker id; each run of a worker needs its own"
        if (known := self._workers.get(request.worker)) is not None and request.attempt < known.attempt:
            raise MetadataError(Reason.ABORTED, replaced)
        worker = self._worker(request.worker, request.lease_ms, now)
        worker.attempt = request.attempt
        self._end_call(worker, replaced)
        call = worker.call = WorkerCallState(worker)
        worker.active = False  # forces a state write, which fails if this leader has been deposed
        inherited = worker.inherited
        self._end_reserve(worker, keep={each.offset for each in request.working})
        call.lost = self._claim(worker, request.working, inherited=inherited)
        if request.ordered:
            self._begin_order()
        settings = self.state.settings
        for name in vars(settings):
            setattr(settings, name, getattr(request, name) or getattr(settings, name))
        self.updates[call] = None
        self.changed = True
        return call

    def extend(self, request: pb.ExtendRequest, now: ClockReading) -> set[int]:
        """Handle an `Extend` request, which renews a worker's lease independently of its `Work` call.

        Returns the jobs that the request lists as running but that the worker no longer holds.
        """
        worker = self._worker(request.worker, request.lease_ms, now)
        if worker.call is None:
            return self._claim(worker, request.working, inherited=worker.inherited)
        # The worker also has an open `Work` call, on which newer results may have overtaken this request.
        # The request's list of running jobs may thus be stale, so do not assign those jobs to the worker.
        working = {each.offset for each in request.working}
        self._start(worker, working & worker.reserve)
        return {offset for offset in working - worker.started if not self._is_done(offset)}

    def handle(self, call: WorkerCallState, request: pb.WorkRequest, now: ClockReading) -> None:
        """Apply one request of an open call."""
        worker = call.worker
        assert worker.call is call, "the call has ended"
        worker.heard = worker.asked = now.steady
        call.received = request.sequence
        if not worker.active:
            worker.active = True
            worker.known_from = self.begun + 1
            worker.lost_reserve = False
            self._workers_changed = self.changed = self.urgent = True
        if request.start:
            self._start(worker, self._own(call, request.start) - worker.started)
        last_done = None
        if request.done:
            done = self._take(worker, self._own(call, request.done))
            self._finish(done)
            self._counts.done += len(done)
            last_done = max(done, default=None)
        if request.retry or request.reject:
            self._handle_failures(call, request, now)
        if last_done is not None:
            self._count_earlier_deaths(request, last_done)
        if request.release:
            self._release(worker, {*request.release})
        if results := len(request.done) + len(request.retry) + len(request.reject):
            self._results += results
            self._unconfirmed[call] = request.sequence
            self.changed = True
            may_wait = request.unhurried and results == len(request.done) and self._results < MAX_UNHURRIED
            self.urgent |= not may_wait
        if request.HasField("credit"):
            call.credit = request.credit
        if request.extend or call.lost:
            self.updates[call] = None
        self._update_availability(worker)

    def block(self, call: WorkerCallState, *, blocked: bool) -> None:
        """Record whether a worker has stopped reading its responses."""
        call.blocked = blocked
        self._update_availability(call.worker)

    def disconnect(self, call: WorkerCallState) -> None:
        """Record that a call broke. The worker may not have noticed yet, so it keeps its jobs for now."""
        if call.worker.call is call:
            call.worker.call = None
            self._update_availability(call.worker)

    def leave(self, call: WorkerCallState, now: ClockReading) -> None:
        """Remove a worker that is shutting down cleanly. The next state write confirms its requests."""
        worker = call.worker
        if worker.call is call:
            self.disconnect(call)
            self._remove(worker, f"worker {shown(worker.id)} left without a result", now, died=False)
            self._unconfirmed[call] = call.received
            self.urgent = True

    def tick(self, now: ClockReading) -> None:
        """Take back the jobs of workers that have timed out, and make due delayed jobs ready.

        Call this a few times per second while there are workers.
        """
        frozen = now.steady - self._ticked.steady
        self._ticked = now
        for worker in list(self._workers.values()):
            if frozen > FREEZE_THRESHOLD:
                worker.heard = min(now.steady, worker.heard + frozen)
                worker.asked = max(worker.asked, min(now.steady, worker.asked + frozen))
            if worker.active and self._has_reserve_expired(worker, now.steady):
                worker.lost_reserve = not worker.reserve <= worker.flagged
                if worker.call is not None and worker.reserve:
                    worker.call.lost |= worker.reserve
                    self.updates[worker.call] = None
                self._end_reserve(worker, keep=worker.started)
                worker.active = False
                self._workers_changed = self.changed = True
                self._update_availability(worker)
            if not worker.active and now.steady - worker.heard > worker.lease_ms * MILLISECOND:
                reason = f"worker {shown(worker.id)} was silent for its lease of {worker.lease_ms / 1000:g} s"
                self._end_call(worker, reason)
                self._remove(worker, reason, now, died=True)
        self.isolation.expire(now.steady)
        self._jobs.wake(now.wall)
        if self._counts.lost and now.wall > self.state.lost_at + LOST_REPORT_TIME:
            self._counts.lost = 0
            self.changed = True
        if not self._jobs.ready:
            self._released.clear()
        self._end_order()

    def _has_reserve_expired(self, worker: WorkerState, now: int) -> bool:
        """Return whether the prefetched jobs of a worker may be given to others."""
        expiry = worker.asked + worker.reserve_ms * MILLISECOND * 4 // 3
        if self.state.ordered and (worker.reserve or worker.inherited) and worker.heard <= expiry:
            # The notice of a start may have been lost, and no later `Extend` has listed the running jobs.
            expiry = max(worker.asked, worker.heard) + worker.lease_ms * MILLISECOND
        return now > expiry

    def _worker(self, name: str, lease_ms: int, now: ClockReading) -> WorkerState:
        worker = self._workers.get(name)
        lease_ms = lease_ms or DEFAULT_LEASE_MS
        if worker is None:
            if len(self._workers) >= MAX_WORKERS:
                text = (
                    f"the group has {MAX_WORKERS} workers in this partition; let each worker take more jobs"
                )
                raise MetadataError(Reason.RESOURCE_EXHAUSTED, text)
            worker = self._workers[name] = WorkerState(name, lease_ms, now.steady, now.steady)
            self._workers_changed = self.changed = True
        # Never shorten a lease: the worker may still start prefetched jobs based on the longer one.
        elif lease_ms > worker.lease_ms:
            worker.lease_ms = lease_ms
            self._workers_changed = self.changed = True
        worker.heard = now.steady
        return worker

    def _end_call(self, worker: WorkerState, reason: str) -> None:
        if (call := worker.call) is not None:
            call.ended = reason
            self.updates[call] = None
            self.disconnect(call)

    def _end_reserve(self, worker: WorkerState, keep: set[int]) -> None:
        """Take back all of a worker's jobs except `keep`, without counting them as failed deliveries."""
        self._mark_taken_back(self._give_back(worker, (worker.reserve | worker.started) - keep))
        self._inherited -= worker.inherited
        worker.inherited = False

    def _remove(self, worker: WorkerState, reason: str, now: ClockReading, *, died: bool) -> None:
        self._end_reserve(worker, keep=worker.started)
        started = sorted(self._take(worker, set(worker.started)))
        self._mark_taken_back(started)
        alone = len(started) == 1 and not worker.lost_reserve and self.isolation.had_nothing_else(worker)
        for offset in started:
            job = self._jobs.change(offset)
            if died:
                job.crashes += 1
                job.batch = math.ceil(len(started) / BATCHES)
            if alone or not died:
                self._fail(offset, reason, None, now)
            else:
                self._jobs.delay(offset, now.wall + self._delay_ms(job.failures + 1) * MILLISECOND)
        self.isolation.end(worker)
        del self._workers[worker.id]
        self._workers_changed = self.changed = True

    def _update_availability(self, worker: WorkerState) -> None:
        if worker.is_known(self.written) and worker.room and not self.isolation.excludes(worker):
            self._available[worker] = None
        else:
            self._available.pop(worker, None)

    def revoke(self, offsets: set[int]) -> None:
        """Drop open jobs in any state, and report them as lost to the workers that hold them."""
        for worker in self._workers.values():
            if held := (worker.reserve | worker.started) & offsets:
                worker.reserve -= held
                worker.started -= held
                if worker.call is not None:
                    worker.call.lost |= held
                    self.updates[worker.call] = None
                self._update_availability(worker)
        for offset in self._jobs.dying.keys() & offsets:
            del self._jobs.dying[offset]
        self._jobs.withdraw(offsets)
        self._finish(offsets)
        self.changed |= bool(offsets)

    # -- order -------------------------------------------------------------------------------------------

    def declare(self, settings: QueueSettings) -> bool:
        """Adopt the settings that an operator has given the queue.

        Returns False, and changes nothing, if the queue has to be loaded again for that. It then reads the
        keys of its jobs anew, and its workers have to ask again.
        """
        if self.state.ordered and (settings.ordered is False) != (self.state.declared.ordered is False):
            return False
        self.state.declared = settings
        if settings.ordered:
            self._begin_order()
        return True

    def _begin_order(self) -> None:
        if not self.state.ordered:
            self.state.ordered = self.changed = True
            self.enter_order([*self._jobs.plain, *self._jobs.tracked])

    def _end_order(self) -> None:
        """Leave the order that an operator has turned off, once it holds back no job."""
        state = self.state
        if state.ordered and not (state.keeps_order or self._order.waiting or self._order.open_without_keys):
            state.ordered = False
            self.changed = True

    def enter_order(self, offsets: Collection[int]) -> None:
        """In an ordered queue, have the keys of these newly opened jobs read before the next delivery."""
        if self.state.ordered:
            self._order.add_without_keys(offsets)
            self.store_before_delivering()

    def drop_backlog(self, first: int, stop: int) -> int:
        """Drop the jobs in a range that wait for their key and are not open, and return how many."""
        if count := self._order.discard(first, stop):
            self.store_before_delivering()
        return count

    def _finish(self, offsets: set[int]) -> None:
        self._jobs.finish(offsets)
        if self.state.ordered:
            if not self._order.finish(offsets):
                self.store_before_delivering()
            self.urgent = self.urgent or self._order.awaits_write

    def _mark_taken_back(self, offsets: Collection[int]) -> None:
        if self.state.ordered and offsets:
            self._taken_back.update(dict.fromkeys(offsets, self.begun + 1))
            self.changed = True

    def _open_ready(self, offsets: Collection[int]) -> None:
        """Open jobs whose messages have to be read again for their first delivery."""
        self._jobs.plain.update(offsets)
        self._released.update(offsets)
        self._jobs.make_ready(offsets)
        self.changed |= bool(offsets)

    def _pass_keys(self) -> None:
        opened, unparked = self._order.end_write()
        self._open_ready(opened)
        for offset in unparked:
            job = self._jobs.tracked.get(offset)
            if job is not None and job.due > self._ticked.wall:
                self._jobs.delay(offset, job.due)
            else:
                self._jobs.make_ready((offset,))

    # -- results -----------------------------------------------------------------------------------------

    def _own(self, call: WorkerCallState, offsets: Iterable[int]) -> set[int]:
        """Return those of `offsets` that the calling worker holds.

        If any of the others are unfinished, the next response tells the worker that it no longer holds them.
        """
        own = set(offsets)
        if foreign := own - call.worker.started - call.worker.reserve:
            call.lost.update(offset for offset in foreign if not self._is_done(offset))
            own -= foreign
        return own

    def was_read(self, offset: int) -> bool:
        """Return whether the queue has already read the message at `offset` from the log."""
        return offset < self.state.next or offset in self.state.ahead

    def has_ended(self, offset: int) -> bool:
        """Return whether a job is done, dead or dropped. This is also true for delayed jobs in spans."""
        return self.was_read(offset) and offset not in self._jobs and offset not in self._order.backlog

    def _is_done(self, offset: int) -> bool:
        """Return whether a job is permanently finished.

        False for a job that may have been dead-lettered, because an operator could still retry it.
        """
        letters = self.state.letters
        may_be_dead = offset < letters.unknown_below or offset in letters.recent
        return self.has_ended(offset) and not may_be_dead

    def _start(self, worker: WorkerState, offsets: set[int]) -> None:
        if offsets:
            worker.reserve -= offsets
            worker.started |= offsets
            self._counts.deliveries += len(offsets)
            if self._jobs.tracked:
                tracked = map(self._jobs.tracked.__getitem__, offsets - self._jobs.plain)
                self._counts.redeliveries += sum(bool(job.failures or job.crashes) for job in tracked)
            self.changed = True

    def _take(self, worker: WorkerState, offsets: set[int]) -> set[int]:
        """Remove jobs from the worker that has reported their results, and return them."""
        self._start(worker, offsets - worker.started)
        worker.started -= offsets
        return offsets

    def _give_back(self, worker: WorkerState, offsets: set[int]) -> set[int]:
        started = offsets & worker.started
        reserve = offsets & worker.reserve
        worker.started -= started
        worker.reserve -= reserve
        self._jobs.make_ready(started | reserve)
        self.changed |= bool(started)
        return started | reserve

    def _release(self, worker: WorkerState, offsets: set[int]) -> None:
        """Take back jobs that a worker returns unfinished.

        A job that is repeatedly started and released goes to the back of the queue, so that it blocks no
        others.
        """
        jobs = self._jobs
        for offset in sorted(offsets & worker.started):
            job = jobs.change(offset)
            job.releases += 1
            self._mark_taken_back((offset,))
            if job.releases >= DEFERRING_RELEASES:
                worker.started.remove(offset)
                jobs.deferred[offset] = self.end
            self.changed = True
        self._released |= self._give_back(worker, offsets) & jobs.plain

    def _handle_failures(self, call: WorkerCallState, request: pb.WorkRequest, now: ClockReading) -> None:
        for failure in request.retry:
            if self._take(call.worker, self._own(call, (failure.offset,))):
                after_ms = failure.after_ms if failure.HasField("after_ms") else None
                self._jobs.change(failure.offset).crashes = 0
                self._mark_taken_back((failure.offset,))
                self._fail(failure.offset, failure.reason or "the job has failed", after_ms, now)
        for failure in request.reject:
            if self._take(call.worker, self._own(call, (failure.offset,))):
                self._jobs.change(failure.offset).failures += 1
                self._mark_dying(failure.offset, failure.reason or "the worker has rejected the job")

    def _count_earlier_deaths(self, request: pb.WorkRequest, last_done: int) -> None:
        # A request does not show the order of its results, so assume that the jobs ran in offset order.
        dying = self._jobs.dying
        later = {each.offset for each in (*request.retry, *request.reject) if each.offset > last_done}
        self.state.earlier_deaths = self._counts.dead_letters + len(dying) - len(dying.keys() & later)

    def _fail(self, offset: int, reason: str, after_ms: int | None, now: ClockReading) -> None:
        job = self._jobs.change(offset)
        job.failures += 1
        if job.failures >= self.state.retries.max_deliver:
            self._mark_dying(offset, reason)
            return
        if after_ms is None:
            after_ms = self._delay_ms(job.failures)
        if after_ms:
            self._jobs.delay(offset, now.wall + after_ms * MILLISECOND)
        else:
            self._jobs.make_ready((offset,))

    def _delay_ms(self, failures: int) -> int:
        settings = self.state.retries
        return min(settings.retry_delay_ms << min(failures - 1, 32), settings.max_retry_delay_ms)

    def _mark_dying(self, offset: int, reason: str) -> None:
        job = self._jobs.change(offset)
        job.reason = reason.encode()[:MAX_REASON_BYTES].decode(errors="ignore")
        job.since = self.state.letters.until
        self._jobs.dying[offset] = self.begun + 1
        self.changed = self.urgent = True

    def _claim(self, worker: WorkerState, working: Iterable[pb.Started], *, inherited: bool) -> set[int]:
        """Give a worker back the jobs that it reports as running, for example after a reconnect.

        `inherited` is whether the worker may hold jobs that an earlier leader delivered without storing that.

        Returns the unfinished jobs that cannot be given back, such as those that another worker now holds.
        """
        deliveries = {each.offset: each.delivery for each in working}
        self._start(worker, worker.reserve & deliveries.keys())
        asked = {offset for offset in deliveries.keys() - worker.started if not self._is_done(offset)}
        jobs = self._jobs
        order = self._order
        free = asked - jobs.dying.keys()
        if self._reused_from is not None:
            free = {offset for offset in free if offset < self._reused_from}
        for other in self._workers.values() if free else ():
            free = free - other.reserve - other.started
        if inherited or not self.state.ordered:
            self._open_claimed(sorted(free))
            # If the failure of this delivery is stored, the earlier leader may have begun the next one.
            free -= {
                each for each in free if order.lacks_key(each) and jobs.failures(each) == deliveries[each] > 0
            }
        else:  # the claim is stale, so it may not be this job's turn
            free = {each for each in free if each not in order.parked and not order.lacks_key(each)}
        won = {offset for offset in free if offset in jobs and jobs.failures(offset) <= deliveries[offset]}
        jobs.withdraw(won)
        for offset in won:
            if offset in jobs.tracked and jobs.tracked[offset].crashes:
                # The worker was presumed dead but is still running the job. Undo the recorded crash, and
                # bypass `_start`, which would count the delivery a second time.
                worker.started.add(offset)
                jobs.change(offset).crashes -= 1
            if jobs.failures(offset) == deliveries[offset] > 0:
                # The delivery was recorded as failed but is still running. Do not count it a second time.
                worker.started.add(offset)
            if jobs.failures(offset) != (failures := max(0, deliveries[offset] - 1)):
                jobs.change(offset).failures = failures
        self._start(worker, won - worker.started)
        self.changed |= bool(won)
        return asked - won

    def _open_claimed(self, offsets: list[int]) -> None:
        """Open the jobs that a worker is running although the stored state says that they still wait."""
        ahead = self.state.ahead
        for offset in offsets:
            if offset in self._order.backlog:
                self.drop_backlog(offset, offset + 1)
            elif not self.was_read(offset) and offset < self.end and len(ahead) < self.max_open:
                ahead.add(offset)
            else:
                continue
            self._jobs.plain.add(offset)
            self.enter_order((offset,))

    # -- storing -----------------------------------------------------------------------------------------

    def store_before_delivering(self) -> None:
        """Deliver nothing until the current state is stored, because a new leader must not undo a change."""
        self._awaited_write = self.begun + 1
        self.changed = self.urgent = True

    def begin_write(self) -> dict[str, bytes]:
        """Start the next write of the queue state, and return its changed parts. Writes must not overlap."""
        assert self.begun == self.written, "a write is running"
        parts = encode(self.state, workers=self._workers_changed, dead=self._dead_changed)
        self._jobs.changed_pages.clear()
        self.state.spans.changed_parts.clear()
        self._order.begin_write()
        self._workers_changed = self._dead_changed = self.changed = self.urgent = False
        self._confirming = self._unconfirmed
        self._unconfirmed = {}
        self._results_writing = self._results
        self._results = 0
        self.begun += 1
        return parts

    def end_write(self) -> None:
        """Record that the write in progress is committed, and confirm the results that it contains."""
        self.written = self.begun
        self._results_writing = 0
        for call, sequence in self._confirming.items():
            call.confirmed = sequence
            self.updates[call] = None
        self._confirming = {}
        self._taken_back = {job: write for job, write in self._taken_back.items() if write > self.written}
        self._pass_keys()
        for worker in self._workers.values():
            if worker.known_from == self.written:
                self._update_availability(worker)
