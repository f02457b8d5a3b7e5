"""The leader's side of a queue in one partition: which worker gets a job, and what becomes of it.

The caller does the I/O. It passes on the requests of workers, reads the range that `wanted` names and gives
it to `offer`, stores what `begin_write` returns, stores the letters of `dying`, and calls `tick`. After each
step it sends responses to the calls in `news`.

Jobs leave before anything is stored about them. So a new leader does not know what the workers of the old one
hold. It delivers nothing until each of them has said so in a new call, or may not start its reserve any more.

Invariants:
- One worker at a time holds a job. Only the result of that worker counts.
- A result is confirmed after a write that has it. A job whose `done` is confirmed is never open again.
- A worker gets jobs only while the stored state says that it is active.
- A reserve is taken back only when the worker may not start it any more, and counts as no delivery.
- The letter of a job is stored only after the stored state says that the job is dying.
- The death of a worker counts as a delivery only for a job that was the only one it can have run.
- Delayed jobs do not count towards `max_open`.
- A job leaves a span in the stored state before it is delivered.

Tests: tests/core/queues/test_queue_core.py, tests/sim/test_sim_cluster.py.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from operator import attrgetter
from typing import NamedTuple

from liftbridge.core.metadata.validation import shown
from liftbridge.core.queues.isolation import BATCHES, Isolation
from liftbridge.core.queues.jobs import DEFERRING_RELEASES, NO_LETTER, between
from liftbridge.core.queues.spans import LEAD_TIME, Span
from liftbridge.core.queues.state import MILLISECOND, Call, QueueState, Time, Worker
from liftbridge.core.queues.stored import encode
from liftbridge.proto import queue_pb2 as pb
from liftbridge.protocol.metadata_errors import MetadataCode, MetadataError

DEFAULT_LEASE_MS = 10_000
MAX_WORKERS = 2000
MAX_REASON_BYTES = 1000
# No more jobs leave while so many results wait for a write. Workers have to remember them until then.
MAX_UNCONFIRMED = 20_000
# So many results are stored at once, even if nobody waits for them.
MAX_UNHURRIED = 500
RECENTLY_DEAD = 256
# No further messages are read while so many delayed jobs are outside of spans, at 400 bytes each.
MAX_DELAYED = 1_000_000
# Jobs that retention has removed are reported for this long.
LOST_REPORT_TIME = 86_400_000 * MILLISECOND
# Jobs that come again are read together if their offsets are this close.
NEAR = 64
# A longer time between two ticks means that the server was frozen. Its workers were not silent then.
FROZEN = 1500 * MILLISECOND

_held = attrgetter("held")


class Share(NamedTuple):
    """Jobs for a worker. `deliveries` is as in `WorkResponse`."""

    call: Call
    offsets: Sequence[int]
    deliveries: Sequence[int]


class Queue:
    """See the module. Methods raise MetadataError for requests that they refuse.

    Arguments:
        state: new, or what the last leader has stored.
        max_open: no further messages are read while so many jobs are open and not delayed.

    Attributes:
        end: the offset after the last committed message. The caller keeps it current.
        use_spans: whether all servers can read spans. The caller keeps it current.
        news: the calls that need a response, or have ended. The caller clears it.
        changed: whether there is something to write.
        urgent: whether somebody waits for that write.
        begun, written: the numbers of the last write that has begun, and of the last one that is stored.
    """

    def __init__(self, state: QueueState, max_open: int, end: int, now: Time) -> None:
        self.state = state
        self.max_open = max_open
        self.end = end
        self.use_spans = True
        self.isolation = Isolation(state, self._note_room, now.steady)
        self.news: dict[Call, None] = {}
        self.changed = self.urgent = False
        self.begun = self.written = 0
        self._jobs, self._counts, self._workers = state.jobs, state.counts, state.workers
        self._workers_changed = self._dead_changed = False
        self._inherited = sum(worker.inherited for worker in self._workers.values())
        self._hungry: dict[Worker, None] = {}  # those that can take jobs; who got some last is last
        self._unconfirmed: dict[Call, int] = {}  # sequences that the next write confirms
        self._confirming: dict[Call, int] = {}  # the same for the running write
        self._results = self._results_writing = 0
        self._stretch = 1  # grows while reads find nothing to deliver
        self._ticked = now
        self._begin = self._purged = 0
        self._awaited_write = 0  # no jobs leave before it is stored
        self._released: set[int] = set()  # plain jobs that are ready, and that no silent worker has had
        self._reused_from: int | None = None
        self._jobs.deferred = dict.fromkeys(self._jobs.deferred, end)  # the stored state lacks their places

    # -- workers -----------------------------------------------------------------------------------------

    def open(self, request: pb.Open, now: Time) -> Call:
        """Begin a call. Pass its first request to `handle` next."""
        worker = self._worker(request.worker, request.lease_ms, now)
        self._end_call(worker, "a newer call has the same worker id; each run of a worker needs its own")
        call = worker.call = Call(worker)
        worker.active = False  # its first write shows that this leader is not deposed
        self._end_reserve(worker, keep={each.offset for each in request.working})
        call.lost = self._claim(worker, request.working)
        settings = self.state.settings
        for name in vars(settings):
            setattr(settings, name, getattr(request, name) or getattr(settings, name))
        self.news[call] = None
        self.changed = True
        return call

    def extend(self, request: pb.ExtendRequest, now: Time) -> set[int]:
        """Extend a lease from outside the call. Returns the jobs that the worker does not hold."""
        worker = self._worker(request.worker, request.lease_ms, now)
        if worker.call is None:
            return self._claim(worker, request.working)
        # The call may have reported more than this request knows, so it gets no jobs back.
        working = {each.offset for each in request.working}
        self._start(worker, working & worker.reserve)
        return {offset for offset in working - worker.started if not self._is_done(offset)}

    def handle(self, call: Call, request: pb.WorkRequest, now: Time) -> None:
        """Handle a request of a call that has not ended."""
        worker = call.worker
        assert worker.call is call, "the call has ended"
        worker.heard = worker.asked = now.steady
        call.received = request.sequence
        if not worker.active:
            worker.active, worker.known_from, worker.lost_reserve = True, self.begun + 1, False
            self._workers_changed = self.changed = self.urgent = True
        if request.start:
            self._start(worker, self._own(call, request.start) - worker.started)
        if request.done:
            done = self._take(worker, self._own(call, request.done))
            self._jobs.finish(done)
            self._counts.done += len(done)
        if request.retry or request.reject:
            self._handle_failures(call, request, now)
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
            self.news[call] = None
        self._note_room(worker)

    def block(self, call: Call, *, blocked: bool) -> None:
        """Note whether a worker has stopped reading its responses."""
        call.blocked = blocked
        self._note_room(call.worker)

    def disconnect(self, call: Call) -> None:
        """The call is broken. The worker may not know that yet, so it keeps its jobs for now."""
        if call.worker.call is call:
            call.worker.call = None
            self._note_room(call.worker)

    def leave(self, call: Call, now: Time) -> None:
        """The worker has said that it ends. The next write confirms all its requests."""
        worker = call.worker
        if worker.call is call:
            self.disconnect(call)
            self._remove(worker, f"worker {shown(worker.id)} left without a result", now, died=False)
            self._unconfirmed[call] = call.received
            self.urgent = True

    def tick(self, now: Time) -> None:
        """End reserves, leases and delays whose time has come. Call this a few times a second while there
        are workers."""
        frozen, self._ticked = now.steady - self._ticked.steady, now
        for worker in list(self._workers.values()):
            if frozen > FROZEN:
                worker.heard = min(now.steady, worker.heard + frozen)
                worker.asked = max(worker.asked, min(now.steady, worker.asked + frozen))
            if worker.active and now.steady - worker.asked > worker.reserve_ms * MILLISECOND * 4 // 3:
                worker.lost_reserve = not worker.reserve <= worker.flagged
                if worker.call is not None and worker.reserve:
                    worker.call.lost |= worker.reserve
                    self.news[worker.call] = None
                self._end_reserve(worker, keep=worker.started)
                worker.active = False
                self._workers_changed = self.changed = True
                self._note_room(worker)
            if not worker.active and now.steady - worker.heard > worker.lease_ms * MILLISECOND:
                reason = f"worker {shown(worker.id)} was silent for its lease of {worker.lease_ms / 1000:g} s"
                self._end_call(worker, reason)
                self._remove(worker, reason, now, died=True)
        self.isolation.expire(now.steady)
        self._jobs.wake(now.wall)
        if self._counts.lost and now.wall > self.state.lost_at + LOST_REPORT_TIME:
            self._counts.lost, self.changed = 0, True
        if not self._jobs.ready:
            self._released.clear()

    def _worker(self, name: str, lease_ms: int, now: Time) -> Worker:
        worker, lease_ms = self._workers.get(name), lease_ms or DEFAULT_LEASE_MS
        if worker is None:
            if len(self._workers) >= MAX_WORKERS:
                text = f"the group has {MAX_WORKERS} workers in this partition; let each take more jobs"
                raise MetadataError(MetadataCode.RESOURCE_EXHAUSTED, text)
            worker = self._workers[name] = Worker(name, lease_ms, now.steady, now.steady)
            self._workers_changed = self.changed = True
        elif lease_ms > worker.lease_ms:  # a shorter one would end a reserve too early
            worker.lease_ms = lease_ms
            self._workers_changed = self.changed = True
        worker.heard = now.steady
        return worker

    def _end_call(self, worker: Worker, reason: str) -> None:
        if (call := worker.call) is not None:
            call.ended = reason
            self.news[call] = None
            self.disconnect(call)

    def _end_reserve(self, worker: Worker, keep: set[int]) -> None:
        """Take back all jobs of a worker but some, without counting a delivery."""
        self._give_back(worker, (worker.reserve | worker.started) - keep)
        self._inherited -= worker.inherited
        worker.inherited = False

    def _remove(self, worker: Worker, reason: str, now: Time, *, died: bool) -> None:
        self._end_reserve(worker, keep=worker.started)
        started = sorted(self._take(worker, set(worker.started)))
        alone = len(started) == 1 and not worker.lost_reserve and self.isolation.had_nothing_else(worker)
        for offset in started:
            job = self._jobs.change(offset)
            if died:
                job.crashes, job.batch = job.crashes + 1, math.ceil(len(started) / BATCHES)
            if alone or not died:
                self._fail(offset, reason, None, now)
            else:
                self._jobs.delay(offset, now.wall + self._delay_ms(job.failures + 1) * MILLISECOND)
        self.isolation.end(worker)
        del self._workers[worker.id]
        self._workers_changed = self.changed = True

    def _note_room(self, worker: Worker) -> None:
        if worker.is_known(self.written) and worker.room and not self.isolation.excludes(worker):
            self._hungry[worker] = None
        else:
            self._hungry.pop(worker, None)

    def revoke(self, offsets: set[int]) -> None:
        """Drop open jobs, wherever they are. Their workers are told that they are lost."""
        for worker in self._workers.values():
            if held := (worker.reserve | worker.started) & offsets:
                worker.reserve -= held
                worker.started -= held
                if worker.call is not None:
                    worker.call.lost |= held
                    self.news[worker.call] = None
                self._note_room(worker)
        for offset in self._jobs.dying.keys() & offsets:
            del self._jobs.dying[offset]
        self._jobs.withdraw(offsets)
        self._jobs.finish(offsets)
        self.changed |= bool(offsets)

    # -- results -----------------------------------------------------------------------------------------

    def _own(self, call: Call, offsets: Iterable[int]) -> set[int]:
        """Return the jobs that the worker holds. The others are lost, unless they are done already."""
        own = set(offsets)
        if foreign := own - call.worker.started - call.worker.reserve:
            call.lost.update(offset for offset in foreign if not self._is_done(offset))
            own -= foreign
        return own

    def was_read(self, offset: int) -> bool:
        """Whether the job at an offset is open or finished, or in a span."""
        return offset < self.state.next or offset in self.state.ahead

    def _is_done(self, offset: int) -> bool:
        """Whether a job is finished, and is certainly no dead letter, which could come back."""
        letters = self.state.letters
        may_be_dead = offset < letters.unknown_below or offset in letters.recent
        return self.was_read(offset) and offset not in self._jobs and not may_be_dead

    def _start(self, worker: Worker, offsets: set[int]) -> None:
        if offsets:
            worker.reserve -= offsets
            worker.started |= offsets
            self._counts.deliveries += len(offsets)
            if self._jobs.tracked:
                tracked = map(self._jobs.tracked.__getitem__, offsets - self._jobs.plain)
                self._counts.redeliveries += sum(bool(job.failures or job.crashes) for job in tracked)
            self.changed = True

    def _take(self, worker: Worker, offsets: set[int]) -> set[int]:
        """Take jobs with a result from their worker, and return them."""
        self._start(worker, offsets - worker.started)
        worker.started -= offsets
        return offsets

    def _give_back(self, worker: Worker, offsets: set[int]) -> set[int]:
        started, reserve = offsets & worker.started, offsets & worker.reserve
        worker.started -= started
        worker.reserve -= reserve
        self._jobs.make_ready(started | reserve)
        self.changed |= bool(started)
        return started | reserve

    def _release(self, worker: Worker, offsets: set[int]) -> None:
        """Take jobs back. One that outlasts its workers again and again must not hold up the others."""
        jobs = self._jobs
        for offset in sorted(offsets & worker.started):
            job = jobs.change(offset)
            job.releases += 1
            if job.releases >= DEFERRING_RELEASES:
                worker.started.remove(offset)
                jobs.deferred[offset] = self.end
            self.changed = True
        self._released |= self._give_back(worker, offsets) & jobs.plain

    def _handle_failures(self, call: Call, request: pb.WorkRequest, now: Time) -> None:
        for failure in request.retry:
            if self._take(call.worker, self._own(call, (failure.offset,))):
                after_ms = failure.after_ms if failure.HasField("after_ms") else None
                self._jobs.change(failure.offset).crashes = 0
                self._fail(failure.offset, failure.reason or "the job has failed", after_ms, now)
        for failure in request.reject:
            if self._take(call.worker, self._own(call, (failure.offset,))):
                self._jobs.change(failure.offset).failures += 1
                self._condemn(failure.offset, failure.reason or "the worker has rejected the job")

    def _fail(self, offset: int, reason: str, after_ms: int | None, now: Time) -> None:
        job = self._jobs.change(offset)
        job.failures += 1
        if job.failures >= self.state.settings.max_deliver:
            self._condemn(offset, reason)
            return
        if after_ms is None:
            after_ms = self._delay_ms(job.failures)
        if after_ms:
            self._jobs.delay(offset, now.wall + after_ms * MILLISECOND)
        else:
            self._jobs.make_ready((offset,))

    def _delay_ms(self, failures: int) -> int:
        settings = self.state.settings
        return min(settings.retry_delay_ms << min(failures - 1, 32), settings.max_retry_delay_ms)

    def _condemn(self, offset: int, reason: str) -> None:
        job = self._jobs.change(offset)
        job.reason = reason.encode()[:MAX_REASON_BYTES].decode(errors="ignore")
        job.since = self.state.letters.until
        self._jobs.dying[offset] = self.begun + 1
        self.changed = self.urgent = True

    def _claim(self, worker: Worker, working: Iterable[pb.Started]) -> set[int]:
        """Give a worker the jobs that it has started before, unless others have them. Returns the rest."""
        deliveries = {each.offset: each.delivery for each in working}
        self._start(worker, worker.reserve & deliveries.keys())
        asked = {offset for offset in deliveries.keys() - worker.started if not self._is_done(offset)}
        jobs, ahead = self._jobs, self.state.ahead
        free = asked - jobs.dying.keys()
        if self._reused_from is not None:
            free = {offset for offset in free if offset < self._reused_from}
        for other in self._workers.values() if free else ():
            free = free - other.reserve - other.started
        won = set()
        for offset in sorted(free):
            if not self.was_read(offset) and offset < self.end and len(ahead) < self.max_open:
                ahead.add(offset)
                jobs.plain.add(offset)
            if offset in jobs and jobs.failures(offset) <= deliveries[offset]:
                won.add(offset)
        jobs.withdraw(won)
        for offset in won:
            if offset in jobs.tracked and jobs.tracked[offset].crashes:
                worker.started.add(offset)  # this delivery was counted, and its worker has not died
                jobs.change(offset).crashes -= 1
            if jobs.failures(offset) == deliveries[offset] > 0:
                worker.started.add(offset)  # this delivery was counted, and its failure is taken back
            if jobs.failures(offset) != (failures := max(0, deliveries[offset] - 1)):
                jobs.change(offset).failures = failures
        self._start(worker, won - worker.started)
        self.changed |= bool(won)
        return asked - won

    # -- delivering --------------------------------------------------------------------------------------

    @property
    def vacancies(self) -> int:
        """How many more jobs may be open."""
        delayed = len(self._jobs.delayed)
        return max(0, min(self.max_open - len(self._jobs) + delayed, MAX_DELAYED - delayed))

    @property
    def congestion(self) -> float:
        """1 or more if jobs that workers cannot take now keep further messages from being read."""
        jobs = self._jobs
        stuck = len(jobs) - len(jobs.delayed) - len(jobs.ready) - len(jobs.deferred)
        fullest = max(stuck / self.max_open, len(jobs.delayed) / MAX_DELAYED)
        return fullest if self.state.next < self.end else 0

    @property
    def _delivers(self) -> bool:
        is_waiting = self._inherited or self.written < self._awaited_write or self.state.paused
        return not is_waiting and self._results + self._results_writing < MAX_UNCONFIRMED

    def _room(self) -> int:
        return sum([worker.room for worker in self._hungry]) if self._delivers else 0

    def wanted(self) -> tuple[int, int] | None:
        """Return the first offset to read and the offset to stop at. None if no job can leave now."""
        jobs, spans, first = self._jobs, self.state.spans, self.state.next
        if jobs.suspects or self.isolation.trials:
            self.isolation.advance(self._hungry, self._ticked.steady)
            if self._delivers and (batch := self.isolation.next_batch(self.written)) is not None:
                return _nearby(batch[1])
        if not (jobs.ready or first < self.end or jobs.deferred or spans.count) or not (room := self._room()):
            return None
        span = spans.next_due(self._ticked.wall) if self.vacancies else None
        if jobs.deferred and not jobs.ready and span is None:
            jobs.undefer(first if first < self.end and self.vacancies else math.inf)
        if jobs.ready:
            return _nearby(jobs.ready[:room])
        if span is not None:
            return span.first, span.end
        if first >= self.end or not self.vacancies:
            return None
        return first, min(self.end, first + room * self._stretch)

    def offer(
        self, first: int, following: int, offsets: list[int], dues: Mapping[int, int | str], now: Time
    ) -> list[Share]:
        """Distribute the messages of a read. The queue may have changed since `wanted`.

        Arguments:
            first, following: the range that was read.
            offsets: all messages in it, in ascending order.
            dues: the result of `delays.due_time` for those with such headers.
        """
        jobs, room = self._jobs, self._room()
        if jobs.suspects and (shares := self._offer_suspects(first, following, offsets)) is not None:
            return shares
        if (span := self.state.spans.starting_at(first)) is not None:
            self.unpack(span, following, dues, now.wall + LEAD_TIME, now)
            return []
        begin, stop = bisect_left(jobs.ready, first), bisect_left(jobs.ready, following)
        if begin < stop:
            if missing := set(jobs.ready[begin:stop]).difference(offsets):
                self._note_removed(missing)
            stop = min(stop - len(missing), begin + room)
            chosen = jobs.ready[begin:stop]
            del jobs.ready[begin:stop]
            again = not self._released.issuperset(chosen)
            self._released.difference_update(chosen)
            return self._share(chosen, again=again)
        if first != self.state.next or not room:
            return []
        chosen = self._read_on(following, offsets, dues, room, now)
        self._stretch = 1 if chosen else min(self._stretch * 4, 4096)
        return self._share(chosen, again=False)

    def _offer_suspects(self, first: int, following: int, offsets: list[int]) -> list[Share] | None:
        """Give the suspects of a read to a worker on trial. None if the read has none for it."""
        batch = self.isolation.next_batch(self.written) if self._delivers else None
        if batch is None or not (asked := between(batch[1], first, following)):
            return None
        trial, missing = batch[0], set(asked).difference(offsets)
        self._note_removed(missing)
        chosen = [offset for offset in asked if offset not in missing]
        self._jobs.withdraw(set(chosen))
        trial.batch.update(chosen)
        trial.worker.reserve.update(chosen)
        assert trial.worker.call is not None, "a worker without a call has no room"
        deliveries = [self._jobs.failures(offset) + 1 for offset in chosen]
        return [Share(trial.worker.call, chosen, deliveries)] if chosen else []

    def unpack(
        self, span: Span, following: int, dues: Mapping[int, int | str], until: int, now: Time
    ) -> None:
        """Take jobs out of a span that was read. The arguments are those of `Spans.take`."""
        taken, missing = self.state.spans.take(span, following, dues, until)
        self._count_removed(missing, lost=missing if self._purged <= span.first < self._begin else 0)
        due_now = {offset for offset, due in taken.items() if due <= now.wall}
        self._jobs.plain |= due_now
        self._released |= due_now
        self._jobs.make_ready(due_now)
        for offset in taken.keys() - due_now:
            self._jobs.delay(offset, taken[offset])
        # A new leader that found a job still in its span would confirm it as done, and deliver it later.
        self._awaited_write = self.begun + 1
        self.changed = self.urgent = True

    def _read_on(
        self, following: int, offsets: list[int], dues: Mapping[int, int | str], room: int, now: Time
    ) -> list[int]:
        """Open the jobs of new messages until `room` of them are due. Returns those."""
        jobs, state, vacancies = self._jobs, self.state, self.vacancies
        if dues or state.ahead:
            chosen: list[int] = []
            count = len(offsets)
            for index, offset in enumerate(offsets):
                if len(chosen) >= min(room, vacancies):
                    count = index
                    break
                due, known = dues.get(offset, 0), offset in state.ahead
                if due and isinstance(due, int):
                    # Few delayed jobs are cheaper to keep than to read again.
                    many = self.use_spans and len(jobs.delayed) >= self.max_open // 10
                    if state.spans.offer(offset, due, now.wall, wanted=many and not known):
                        continue
                if known:
                    state.ahead.remove(offset)
                elif isinstance(due, str):
                    self._condemn(offset, due)
                    vacancies -= 1
                elif due > now.wall:
                    jobs.delay(offset, due)
                else:
                    chosen.append(offset)
        else:
            chosen = offsets[: min(room, vacancies)]
            count = len(chosen)
        jobs.plain.update(chosen)
        self._counts.removed += self.advance(offsets[count] if count < len(offsets) else following, count)
        return chosen

    def advance(self, following: int, read: int) -> int:
        """Move `next` past `read` messages. Returns how many other jobs were in between."""
        state = self.state
        skipped = following - state.next - read
        if skipped:
            known = {offset for offset in state.ahead if offset < following}
            state.ahead -= known
            absent = min(state.absent, skipped - len(known))
            state.absent -= absent
            skipped -= len(known) + absent
        self.changed |= following != state.next
        state.next = following
        return skipped

    def _share(self, offsets: list[int], *, again: bool) -> list[Share]:
        """Divide jobs evenly. Workers that hold few come first, because they can begin sooner."""
        shares, at = [], 0
        while at < len(offsets):
            workers = sorted(self._hungry, key=_held)
            each = -((at - len(offsets)) // len(workers))
            for worker in workers:
                call = worker.call
                assert call is not None, "a worker without a call takes no jobs"
                part = offsets[at : at + min(each, worker.room)]
                if not part:
                    break
                at += len(part)
                worker.reserve.update(part)
                if again:
                    worker.flagged = worker.flagged & worker.reserve | set(part)
                del self._hungry[worker]
                self._note_room(worker)
                shares.append(Share(call, part, [self._jobs.failures(o) + 1 for o in part] if again else ()))
        return shares

    # -- removed messages --------------------------------------------------------------------------------

    def trim(self, begin: int, purged: int = 0) -> None:
        """Drop the jobs below the first offset of the log, unless workers have them or letters replace them.

        An operator has removed the messages below `purged`. The jobs from there on count as lost.
        """
        if begin <= self._begin:
            return
        self._begin, self._purged = begin, purged
        jobs, state = self._jobs, self.state
        waiting = (*between(jobs.ready, 0, begin), *jobs.suspects, *jobs.deferred, *jobs.delayed)
        self._note_removed({each for each in waiting if each < begin and self.letter_of(each) == NO_LETTER})
        for span in [each for each in state.spans if each.end <= begin]:
            state.spans.remove(span)
            self._count_removed(span.count, lost=span.count if span.end > purged else 0)
        if state.next < min(begin, purged):
            self._count_removed(self.advance(min(begin, purged), 0), lost=0)
        if state.next < begin:
            count = self.advance(begin, 0)
            self._count_removed(count, lost=count)

    def check_log(self, epochs: Iterable[tuple[int, int]], next_offset: int) -> bool:
        """Go back if the log has lost messages that were read, because new ones get their offsets. Call this
        first, with `Log.epochs`. Returns whether it went back."""
        state, jobs = self.state, self._jobs
        if state.copied_end is not None:
            next_offset, self.changed = min(next_offset, state.copied_end), True
        kept = min((next_offset, *(first for epoch, first in epochs if epoch > state.log_epoch)))
        if kept >= max(state.next, max(state.ahead, default=0) + bool(state.ahead)):
            return False
        lost = {offset for offset in (*jobs.plain, *jobs.tracked) if offset >= kept}
        self.revoke(lost)
        count = len(lost)
        for span in [each for each in state.spans if each.end > kept]:
            state.spans.remove(span)
            left = max(0, min(span.count, kept - span.first))  # at most; its next read finds out
            if left:
                state.spans.add(replace(span, end=kept, count=left))
            count += span.count - left
        if state.copied_end is None:  # otherwise this stream never had their messages
            self._count_removed(count, lost=0)
        state.next, state.ahead = min(kept, state.next), {each for each in state.ahead if each < kept}
        self._reused_from, self.changed = kept, True
        return True

    def letter_of(self, offset: int) -> int:
        """Return the offset of the dead letter that is a copy of a job, or NO_LETTER."""
        job = self._jobs.tracked.get(offset)
        return NO_LETTER if job is None else job.letter

    def postpone(self, offsets: Iterable[int], due: int) -> None:
        """Delay ready jobs that cannot be read now, so that they hold up no others."""
        ready = set(offsets).intersection((*self._jobs.ready, *self._jobs.suspects))
        self._jobs.withdraw(ready)
        for offset in ready:
            self._jobs.delay(offset, due)

    def _note_removed(self, offsets: set[int]) -> None:
        self._jobs.withdraw(offsets)
        self._jobs.finish(offsets)
        self._count_removed(len(offsets), lost=sum(self._purged <= each < self._begin for each in offsets))

    def _count_removed(self, count: int, *, lost: int) -> None:
        self._counts.removed += count
        self.changed |= bool(count)
        if lost:
            self._counts.lost += lost
            self.state.lost_at = self._ticked.wall

    # -- dead letters ------------------------------------------------------------------------------------

    def dying(self) -> list[int]:
        """Return the jobs whose letters are to be stored, in ascending order."""
        return sorted(offset for offset, write in self._jobs.dying.items() if write <= self.written)

    def since(self, offsets: Iterable[int]) -> int:
        """Return the offset from which the letters of some dying jobs may be stored already."""
        return min(self._jobs.tracked[offset].since for offset in offsets)

    def use_dead_stream(self, stream_id: bytes) -> int:
        """Name the stream of the letters. Returns how many dead jobs were deleted with an earlier one."""
        letters, gone = self.state.letters, self._counts.dead
        if stream_id == letters.stream_id:
            return 0
        letters.stream_id, letters.until = stream_id, 0
        self.skip_letters(0)
        letters.settled.clear()
        self._counts.dead = 0
        for offset in self._jobs.dying:
            self._jobs.change(offset).since = 0
        self.changed = True
        return gone

    def buried(self, stored: Sequence[int], removed: Sequence[int], until: int) -> None:
        """The letters of some dying jobs are committed below an offset. Others have no message any more."""
        letters = self.state.letters
        for offset in (*stored, *removed):
            del self._jobs.dying[offset]
            letters.recent[offset] = None
        while len(letters.recent) > RECENTLY_DEAD:
            oldest = next(iter(letters.recent))
            del letters.recent[oldest]
            letters.unknown_below = max(letters.unknown_below, oldest + 1)
        self._jobs.finish(set(stored))
        self._note_removed(set(removed))
        letters.until = max(letters.until, until)
        self._counts.dead += len(stored)
        self._counts.dead_letters += len(stored)
        self._dead_changed = self.changed = True

    def revive(self, found: Mapping[int, int]) -> int:
        """Open dead jobs again, and return how many. No letter of a dying job may be stored meanwhile.

        Arguments:
            found: the offsets of the jobs, each with that of its letter. The caller skips or settles these.
        """
        revived = [offset for offset in found if self.was_read(offset) and offset not in self._jobs]
        for offset in revived:
            self._jobs.change(offset).letter = found[offset]
            self.state.letters.recent.pop(offset, None)
        self._jobs.make_ready(revived)
        self._counts.dead = max(0, self._counts.dead - len(revived))
        self._dead_changed = self.changed = True
        return len(revived)

    def skip_letters(self, following: int) -> None:
        """Note that no job with a letter below an offset is dead any more."""
        letters = self.state.letters
        letters.first = following
        letters.settled = {offset for offset in letters.settled if offset >= following}
        self._dead_changed = self.changed = True

    def settle_letters(self, offsets: Iterable[int], dropped: int = 0) -> None:
        """Note that the jobs of some letters are not dead any more. `dropped` of them were not revived."""
        self.state.letters.settled.update(offsets)
        self._counts.dead = max(0, self._counts.dead - dropped)
        self.skip_letters(self.state.letters.first if self._counts.dead else self.state.letters.until)

    def forget_dead(self) -> int:
        """Let the dead jobs stay dead for ever. Returns their number."""
        count, self._counts.dead = self._counts.dead, 0
        self.skip_letters(self.state.letters.until)
        return count

    # -- storing -----------------------------------------------------------------------------------------

    def begin_write(self) -> dict[str, bytes]:
        """Return the parts that have changed. The number of the write is `begun`. One runs at a time."""
        assert self.begun == self.written, "a write is running"
        parts = encode(self.state, workers=self._workers_changed, dead=self._dead_changed)
        self._jobs.changed_pages.clear()
        self.state.spans.changed_parts.clear()
        self._workers_changed = self._dead_changed = self.changed = self.urgent = False
        self._confirming, self._unconfirmed = self._unconfirmed, {}
        self._results_writing, self._results = self._results, 0
        self.begun += 1
        return parts

    def end_write(self) -> None:
        """The running write is committed."""
        self.written, self._results_writing = self.begun, 0
        for call, sequence in self._confirming.items():
            call.confirmed = sequence
            self.news[call] = None
        self._confirming = {}
        for worker in self._workers.values():
            if worker.known_from == self.written:
                self._note_room(worker)


def _nearby(offsets: list[int]) -> tuple[int, int]:
    """Return the range to read for the first of some jobs, and for those that follow closely."""
    last = offsets[0]
    for offset in offsets[1:]:
        if offset - last > NEAR:
            break
        last = offset
    return offsets[0], last + 1
