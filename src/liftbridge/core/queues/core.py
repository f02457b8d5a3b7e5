"""The leader's state machine for a queue in one partition: decides what to read and which worker gets it.

`leases.py` has the other half, the bookkeeping of workers and results. The caller does all I/O. It passes on
worker requests, makes the read that `plan_next_read` returns and passes it to `offer`, stores the result of
`begin_write`, stores dead letters for the jobs returned by `dying`, and calls `tick` regularly. After each
step it sends responses to the calls in `updates`.

Invariants:
- A job's dead letter is written only after the stored queue state marks the job for dead-lettering.
- Delayed jobs, and those that wait for their key (`order.py`), do not count towards `max_open`.
- A delayed job is delivered only after its removal from its span (`spans.py`) has been stored.

Tests: tests/core/queues/test_queue_core.py.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from operator import attrgetter
from typing import NamedTuple

from liftbridge.core.queues.jobs import NO_LETTER, between, remove_sorted
from liftbridge.core.queues.leases import JobLeaseTracker
from liftbridge.core.queues.order import NO_KEY
from liftbridge.core.queues.reads import ReadKind, ReadPlan
from liftbridge.core.queues.removals import RemovedJobSearch
from liftbridge.core.queues.spans import LEAD_TIME, DelayedJobOffsetRange
from liftbridge.core.queues.state import ClockReading, QueueState, WorkerCallState

# Deliveries stop while this many job results are not yet stored, since workers keep each result until then.
MAX_UNCONFIRMED = 20_000
RECENTLY_DEAD = 256
# Reading stops while this many delayed jobs are tracked individually in memory, at about 400 bytes each.
MAX_DELAYED = 1_000_000
# Reading also stops while this many jobs wait for their key.
MAX_BEHIND_KEYS = 1_000_000
# One read looks up the keys of at most this many jobs.
KEYS_PER_READ = 4096

_held = attrgetter("held")


class JobAssignment(NamedTuple):
    """The jobs assigned to one worker from one log read.

    `deliveries` has each job's delivery attempt number, or is empty if all are first deliveries.
    """

    call: WorkerCallState
    offsets: Sequence[int]
    deliveries: Sequence[int]


class QueueStateMachine(JobLeaseTracker):
    """The state machine of a work queue in one partition."""

    def __init__(self, state: QueueState, max_open: int, end: int, now: ClockReading) -> None:
        super().__init__(state, max_open, end, now)
        self._read_factor = 1  # multiplies the read size; grows while reads find nothing to deliver
        self._begin = self._purged = 0
        # Jobs that workers hold, but that cannot own a key. Either the message is gone, or the queue became
        # ordered while another job of the key was running. Deliveries wait for these jobs.
        self._unordered: set[int] = set()
        self._removals = RemovedJobSearch(self._jobs, self._order)

    # -- delivering --------------------------------------------------------------------------------------

    @property
    def vacancies(self) -> int:
        """How many more jobs may be read from the log before one of the limits is reached."""
        delayed = len(self._jobs.delayed)
        order = self._order
        counted = len(self._jobs) - delayed - len(order.parked)
        return max(0, min(self.max_open - counted, MAX_DELAYED - delayed, MAX_BEHIND_KEYS - order.waiting))

    @property
    def congestion(self) -> float:
        """The fraction in use of the tightest job limit. At 1 or more, no new jobs are read from the log.

        One limit applies to jobs that workers hold or that await their dead letter, one to delayed jobs, and
        one to jobs that wait for their key.
        """
        jobs = self._jobs
        order = self._order
        stuck = len(jobs) - len(jobs.delayed) - len(jobs.ready) - len(jobs.deferred) - len(order.parked)
        fullest = max(stuck / self.max_open, len(jobs.delayed) / MAX_DELAYED, order.waiting / MAX_BEHIND_KEYS)
        return fullest if self.state.next < self.end else 0

    @property
    def _delivers(self) -> bool:
        is_waiting = self._inherited or self.written < self._awaited_write or self.state.paused
        return not is_waiting and self._results + self._results_writing < MAX_UNCONFIRMED

    def _room(self) -> int:
        return sum([worker.room for worker in self._available]) if self._delivers else 0

    def plan_next_read(self) -> ReadPlan | None:
        """Return the read to make next, or None if no job can be delivered now.

        This also begins the searches and the trials of suspects that are due.
        """
        now = self._ticked.steady
        may_read_keys = self._delivers and self._workers
        if self._order.open_without_keys:
            unread = self._next_without_keys() if may_read_keys else []
            return ReadPlan.covering(ReadKind.OPEN_JOB_KEYS, unread) if unread else None
        if self.state.ordered and may_read_keys:
            if not self._removals.unread:
                self._removals.begin_round(now)
            if self._removals.unread:
                return ReadPlan.covering(ReadKind.REMOVAL_SEARCH, self._removals.unread[:KEYS_PER_READ])
        if self._jobs.suspects or self.isolation.trials:
            self.isolation.advance(self._available, now)
            if self._delivers and (batch := self.isolation.next_batch(self.written)) is not None:
                return ReadPlan.covering(ReadKind.SUSPECTS, batch[1])
        return self._plan_for_free_workers()

    def _plan_for_free_workers(self) -> ReadPlan | None:
        jobs = self._jobs
        spans = self.state.spans
        backlog = self._order.backlog_without_keys
        first = self.state.next
        has_jobs = jobs.ready or first < self.end or jobs.deferred or spans.count or backlog
        if not has_jobs or not (room := self._room()):
            return None
        span = spans.next_due(self._ticked.wall) if self.vacancies else None
        if jobs.deferred and not jobs.ready and span is None:
            jobs.undefer(first if first < self.end and self.vacancies else math.inf)
        if jobs.ready:
            return ReadPlan.covering(ReadKind.READY_JOBS, jobs.ready[:room])
        if backlog:
            return ReadPlan.covering(ReadKind.BACKLOG_KEYS, backlog[:KEYS_PER_READ])
        if span is not None:
            return ReadPlan(ReadKind.DELAYED_SPAN, span.first, span.end)
        if first >= self.end or not self.vacancies:
            return None
        return ReadPlan(ReadKind.NEW_JOBS, first, min(self.end, first + room * self._read_factor))

    def jobs_to_read(self, plan: ReadPlan, stop: int) -> list[int]:
        """Return the open jobs below `stop` whose messages `offer` needs from a read."""
        if plan.kind is ReadKind.OPEN_JOB_KEYS:
            return between(self._order.open_without_keys, plan.first, stop)
        waiting = self._jobs.ready, self._jobs.suspects, self._removals.unread
        return [offset for each in waiting for offset in between(each, plan.first, stop)]

    def offer(
        self,
        plan: ReadPlan,
        next_offset: int,
        offsets: list[int],
        dues: Mapping[int, int | str],
        now: ClockReading,
        keys: Sequence[int] = (),
    ) -> list[JobAssignment]:
        """Take the result of a planned read, and return the jobs that it assigns to workers.

        The queue may have changed since the read was planned, so each kind checks that it is still needed.

        Arguments:
            next_offset: the offset at which the read ended.
            offsets: the offsets of all messages that were read, in ascending order.
            dues: the result of `delays.due_time` for each message with a delay header.
            keys: in an ordered queue, the hash of each message's key, or NO_KEY.
        """
        first = plan.first
        if not self.state.keeps_order:
            keys = [NO_KEY] * len(keys)
        if bool(self._order.open_without_keys) != (plan.kind is ReadKind.OPEN_JOB_KEYS):
            return []  # until the keys of all open jobs are known, no other read is of use
        match plan.kind:
            case ReadKind.OPEN_JOB_KEYS:
                self._assign_keys(first, next_offset, dict(zip(offsets, keys, strict=True)))
            case ReadKind.REMOVAL_SEARCH:
                self._continue_removal_search(first, next_offset, offsets, now)
            case ReadKind.SUSPECTS:
                return self._offer_suspects(plan, next_offset, offsets)
            case ReadKind.READY_JOBS:
                return self._offer_ready_jobs(plan, next_offset, offsets, dues, now)
            case ReadKind.BACKLOG_KEYS:
                self._rebuild_lines(first, next_offset, offsets, keys)
                return self._offer_ready_jobs(plan, next_offset, offsets, dues, now)
            case ReadKind.DELAYED_SPAN:
                if (span := self.state.spans.starting_at(first)) is not None:
                    self.unpack(span, next_offset, dues, now.wall + LEAD_TIME, now)
            case ReadKind.NEW_JOBS:
                if first == self.state.next:
                    return self._offer_new_jobs(next_offset, offsets, keys, dues, now)
        return []

    def _store_taken_back_first(self, plan: ReadPlan, next_offset: int) -> None:
        """Hold deliveries back if a read has a job whose removal from its previous worker is not stored.

        A new leader would let that worker keep the job, beside the one that gets it now.
        """
        if self._taken_back and not self._taken_back.keys().isdisjoint(self.jobs_to_read(plan, next_offset)):
            self.store_before_delivering()

    def _offer_ready_jobs(
        self,
        plan: ReadPlan,
        next_offset: int,
        offsets: list[int],
        dues: Mapping[int, int | str],
        now: ClockReading,
    ) -> list[JobAssignment]:
        jobs = self._jobs
        if dues and self.state.ordered:
            self._apply_late_delays(between(jobs.ready, plan.first, next_offset), dues, now)
        self._store_taken_back_first(plan, next_offset)
        room = self._room()
        begin = bisect_left(jobs.ready, plan.first)
        stop = bisect_left(jobs.ready, next_offset)
        if missing := set(jobs.ready[begin:stop]).difference(offsets):
            self._drop_removed(missing)
        stop = min(stop - len(missing), begin + room)
        chosen = jobs.ready[begin:stop]
        del jobs.ready[begin:stop]
        redelivery = not self._released.issuperset(chosen)
        self._released.difference_update(chosen)
        return self._assign(chosen, redelivery=redelivery)

    def _offer_new_jobs(
        self,
        next_offset: int,
        offsets: list[int],
        keys: Sequence[int],
        dues: Mapping[int, int | str],
        now: ClockReading,
    ) -> list[JobAssignment]:
        if not (room := self._room()) or self._order.backlog_without_keys:
            return []
        chosen = self._open_new_jobs(next_offset, offsets, keys, dues, room, now)
        self._read_factor = 1 if chosen else min(self._read_factor * 4, 4096)
        if not self._delivers:  # the read has skipped removed jobs of an ordered queue
            self._open_ready(chosen)
            return []
        return self._assign(chosen, redelivery=False)

    def _offer_suspects(self, plan: ReadPlan, next_offset: int, offsets: list[int]) -> list[JobAssignment]:
        """Assign jobs that are suspected of crashing workers to an isolated worker, if one can take them."""
        self._store_taken_back_first(plan, next_offset)
        batch = self.isolation.next_batch(self.written) if self._delivers else None
        if batch is None or not (asked := between(batch[1], plan.first, next_offset)):
            return []
        trial = batch[0]
        missing = set(asked).difference(offsets)
        self._drop_removed(missing)
        chosen = [offset for offset in asked if offset not in missing]
        self._jobs.withdraw(set(chosen))
        trial.batch.update(chosen)
        trial.worker.reserve.update(chosen)
        assert trial.worker.call is not None, "a worker without a call has no room"
        deliveries = [self._jobs.failures(offset) + 1 for offset in chosen]
        return [JobAssignment(trial.worker.call, chosen, deliveries)] if chosen else []

    def unpack(
        self,
        span: DelayedJobOffsetRange,
        next_offset: int,
        dues: Mapping[int, int | str],
        until: int,
        now: ClockReading,
    ) -> None:
        """Load the jobs due by `until` from a span (a range of delayed jobs) that was just read again."""
        taken, missing = self.state.spans.take(span, next_offset, dues, until)
        self._count_removed(missing, lost=missing if self._purged <= span.first < self._begin else 0)
        due_now = {offset for offset, due in taken.items() if due <= now.wall}
        self._open_ready(due_now)
        for offset in taken.keys() - due_now:
            self._jobs.delay(offset, taken[offset])
        # Deliver nothing until the removal of these jobs from the span is stored. Otherwise, after a
        # failover, the new leader would still find them in the span and deliver them a second time.
        self.store_before_delivering()
        self.enter_order(taken.keys())

    def _open_new_jobs(
        self,
        next_offset: int,
        offsets: list[int],
        keys: Sequence[int],
        dues: Mapping[int, int | str],
        room: int,
        now: ClockReading,
    ) -> list[int]:
        """Turn newly read messages into jobs until `room` of them are deliverable, and return those."""
        jobs = self._jobs
        state = self.state
        vacancies = self.vacancies
        if dues or state.ahead:
            chosen: list[int] = []
            count = len(offsets)
            for index, offset in enumerate(offsets):
                if len(chosen) >= min(room, vacancies):
                    count = index
                    break
                due = dues.get(offset, 0)
                known = offset in state.ahead
                key = keys[index] if state.ordered else NO_KEY
                if due and isinstance(due, int):
                    # A small number of delayed jobs is cheaper to keep in memory than to read again.
                    many = len(jobs.delayed) >= self.max_open // 10
                    if state.spans.offer(
                        offset, due, now.wall, eligible=many and not known and key == NO_KEY
                    ):
                        continue
                if known:
                    state.ahead.remove(offset)
                elif key != NO_KEY and not self._order.admit([(offset, key)], 1)[0]:
                    continue
                elif isinstance(due, str):
                    self._mark_dying(offset, due)
                    vacancies -= 1
                elif due > now.wall:
                    jobs.delay(offset, due)
                else:
                    chosen.append(offset)
        elif state.ordered:
            chosen, behind = self._order.admit(zip(offsets, keys, strict=True), min(room, vacancies))
            count = len(chosen) + behind
        else:
            chosen = offsets[: min(room, vacancies)]
            count = len(chosen)
        jobs.plain.update(chosen)
        self.urgent = self.urgent or self._order.awaits_write
        self._count_removed(
            self.advance(offsets[count] if count < len(offsets) else next_offset, count), lost=0
        )
        return chosen

    def advance(self, next_offset: int, read: int) -> int:
        """Advance the read position to `next_offset`, and return how many jobs were passed over unread.

        `read` is the number of messages that were actually read on the way.
        """
        state = self.state
        skipped = next_offset - state.next - read
        if skipped:
            known = {offset for offset in state.ahead if offset < next_offset}
            state.ahead -= known
            absent = min(state.absent, skipped - len(known))
            state.absent -= absent
            skipped -= len(known) + absent
        self.changed |= next_offset != state.next
        state.next = next_offset
        return skipped

    def _assign(self, offsets: list[int], *, redelivery: bool) -> list[JobAssignment]:
        """Divide jobs evenly among workers, least busy first, since those can start soonest."""
        shares = []
        at = 0
        while at < len(offsets):
            workers = sorted(self._available, key=_held)
            share = -((at - len(offsets)) // len(workers))
            for worker in workers:
                call = worker.call
                assert call is not None, "a worker without a call takes no jobs"
                part = offsets[at : at + min(share, worker.room)]
                if not part:
                    break
                at += len(part)
                worker.reserve.update(part)
                if redelivery:
                    worker.flagged = worker.flagged & worker.reserve | set(part)
                del self._available[worker]
                self._update_availability(worker)
                shares.append(
                    JobAssignment(
                        call, part, [self._jobs.failures(o) + 1 for o in part] if redelivery else ()
                    )
                )
        return shares

    # -- order -------------------------------------------------------------------------------------------

    def awaited_jobs(self) -> list[int]:
        """Return the jobs outside of the order that have to end before an ordered queue delivers again."""
        return sorted(self._unordered & self._held_without_keys()) if self._unordered else []

    def _held_without_keys(self) -> set[int]:
        held = (offset for worker in self._workers.values() for offset in worker.started | worker.reserve)
        return set(filter(self._order.lacks_key, held))

    def _next_without_keys(self) -> list[int]:
        """Return the open jobs that get their keys next. Those that workers hold come first."""
        held = self._held_without_keys()
        self._unordered &= held
        return sorted(held - self._unordered) if held else self._order.open_without_keys[:KEYS_PER_READ]

    def _assign_keys(self, first: int, next_offset: int, keys: Mapping[int, int]) -> None:
        """Make the open jobs of a read the owners of their keys, or park them."""
        jobs = self._jobs
        order = self._order
        unread = self._next_without_keys() if self._delivers else []
        if not unread or unread[0] < first:
            return
        in_range = between(unread, first, next_offset)
        others = {each for each in in_range if each not in keys or not order.acquire(each, keys[each])}
        self._unordered |= others & self._held_without_keys()
        remove_sorted(order.open_without_keys, set(in_range) - self._unordered)
        waiting = others - self._unordered - jobs.dying.keys()
        jobs.withdraw(waiting)
        for offset in sorted(waiting & keys.keys()):
            order.park(offset, keys[offset])
        self._drop_removed(waiting - keys.keys())

    def _rebuild_lines(self, first: int, next_offset: int, offsets: list[int], keys: Sequence[int]) -> None:
        backlog = self._order.backlog_without_keys
        if not (backlog and first <= backlog[0] < next_offset and self._delivers):
            return
        free, missing = self._order.rebuild_lines(next_offset, dict(zip(offsets, keys, strict=True)))
        self._open_ready(free)
        self._count_removed(len(missing), lost=0)
        if missing:
            self._removals.look_behind(missing)
        self.urgent = self.urgent or self._order.awaits_write

    def _apply_late_delays(self, ready: list[int], dues: Mapping[int, int | str], now: ClockReading) -> None:
        """Apply the delay headers of jobs that have waited for their key, since a line has only offsets."""
        for offset in sorted(dues.keys() & ready & self._jobs.plain):
            if isinstance(due := dues[offset], str):
                self._jobs.withdraw({offset})
                self._mark_dying(offset, due)
            elif due > now.wall:
                self._jobs.withdraw({offset})
                self._jobs.delay(offset, due)
                self.changed = True

    # -- removed messages --------------------------------------------------------------------------------

    def trim(self, begin: int, purged: int = 0) -> None:
        """Drop the waiting jobs whose messages were removed from the log, which now starts at `begin`.

        Jobs that were retried from a dead letter are kept, because the dead letter has a copy of the message.

        Messages below `purged` were removed by an operator. Jobs from there on count as lost to retention.
        """
        if begin <= self._begin:
            return
        self._begin = begin
        self._purged = purged
        jobs = self._jobs
        state = self.state
        waiting = (*between(jobs.ready, 0, begin), *jobs.suspects, *jobs.deferred, *jobs.delayed)
        self._drop_removed({each for each in waiting if each < begin and self.letter_of(each) == NO_LETTER})
        for span in [each for each in state.spans if each.end <= begin]:
            state.spans.remove(span)
            self._count_removed(span.count, lost=span.count if span.end > purged else 0)
        self._count_removed(self.drop_backlog(0, min(begin, purged)), lost=0)
        count = self.drop_backlog(0, begin)
        self._count_removed(count, lost=count)
        if state.next < min(begin, purged):
            self._count_removed(self.advance(min(begin, purged), 0), lost=0)
        if state.next < begin:
            count = self.advance(begin, 0)
            self._count_removed(count, lost=count)

    def check_log(self, epochs: Iterable[tuple[int, int]], next_offset: int) -> bool:
        """Rewind the queue if messages that it had already read were lost from the end of the log.

        New messages will reuse those offsets, and must not be skipped.

        Call this right after loading, with `Log.epochs`. Returns whether the queue was rewound.
        """
        state = self.state
        jobs = self._jobs
        if state.copied_end is not None:
            next_offset = min(next_offset, state.copied_end)
            self.changed = True
        kept = min((next_offset, *(first for epoch, first in epochs if epoch > state.log_epoch)))
        if kept >= max(state.next, max(state.ahead, default=0) + bool(state.ahead)):
            return False
        lost = {offset for offset in (*jobs.plain, *jobs.tracked) if offset >= kept}
        self.revoke(lost)
        count = len(lost) + self.drop_backlog(kept, state.next)
        for span in [each for each in state.spans if each.end > kept]:
            state.spans.remove(span)
            # At most this many delayed jobs remain. The count is corrected when the range is read again.
            left = max(0, min(span.count, kept - span.first))
            if left:
                state.spans.add(replace(span, end=kept, count=left))
            count += span.count - left
        # A restored or mirrored stream never received these messages, so they do not count as removed there.
        if state.copied_end is None:
            self._count_removed(count, lost=0)
        state.next = min(kept, state.next)
        state.ahead = {each for each in state.ahead if each < kept}
        self._reused_from = kept
        self.changed = True
        return True

    def letter_of(self, offset: int) -> int:
        """Return the offset of the dead letter from which a job was retried, or NO_LETTER."""
        job = self._jobs.tracked.get(offset)
        return NO_LETTER if job is None else job.letter

    def postpone(self, offsets: Iterable[int], due: int) -> None:
        """Delay ready jobs that cannot be read now, so that they do not hold up others."""
        unreadable = set(offsets)
        if removed := self._removals.skip(unreadable, self._ticked.steady):
            self._drop_waiting(removed)
        ready = unreadable.intersection((*self._jobs.ready, *self._jobs.suspects))
        self._jobs.withdraw(ready)
        for offset in ready:
            self._jobs.delay(offset, due)

    def _continue_removal_search(
        self, first: int, next_offset: int, offsets: list[int], now: ClockReading
    ) -> None:
        unread = self._removals.unread
        if not (unread and first <= unread[0] < next_offset):
            return
        if removed := self._removals.record_read(next_offset, offsets, now.steady):
            self._drop_waiting(removed)

    def _drop_waiting(self, removed: set[int]) -> None:
        """Drop the jobs that `removals.py` has found, unless they have ended or a worker holds them."""
        self._count_removed(self._order.discard_from_lines(self._removals.keys_in_round, removed), lost=0)
        ready = removed.intersection(between(self._jobs.ready, min(removed), max(removed) + 1))
        self._drop_removed(ready | (removed & self._jobs.delayed) | (self._order.parked.keys() & removed))

    def _drop_removed(self, offsets: set[int]) -> None:
        if offsets and self.state.ordered:
            self._removals.look_behind(offsets)
        self._jobs.withdraw(offsets)
        self._finish(offsets)
        self._count_removed(len(offsets), lost=sum(self._purged <= each < self._begin for each in offsets))

    def _count_removed(self, count: int, *, lost: int) -> None:
        self._counts.removed += count
        self.changed |= bool(count)
        if count and self.state.ordered:  # the next leader may still have these messages
            self.store_before_delivering()
        if lost:
            self._counts.lost += lost
            self.state.lost_at = self._ticked.wall

    # -- dead letters ------------------------------------------------------------------------------------

    def dying(self) -> list[int]:
        """Return the jobs whose dead letters should be stored now, in ascending order."""
        return sorted(offset for offset, write in self._jobs.dying.items() if write <= self.written)

    def since(self, offsets: Iterable[int]) -> int:
        """Return the dead-letter stream offset from which to search for existing copies of these jobs."""
        return min(self._jobs.tracked[offset].since for offset in offsets)

    def use_dead_stream(self, stream_id: bytes) -> None:
        """Set the dead-letter stream's UUID. If it has changed, forget the old stream's dead jobs."""
        letters = self.state.letters
        if stream_id == letters.stream_id:
            return
        letters.stream_id = stream_id
        letters.until = 0
        self.skip_letters(0)
        letters.settled.clear()
        self._counts.dead = 0
        for offset in self._jobs.dying:
            self._jobs.change(offset).since = 0
        self.changed = True

    def buried(self, stored: Sequence[int], removed: Sequence[int], until: int) -> None:
        """Finish jobs that were waiting for their dead letters to be written.

        `stored` lists the jobs whose dead letters were written, at offsets below `until`. `removed` lists the
        jobs that get no dead letter, because their messages are no longer in the log.
        """
        letters = self.state.letters
        for offset in (*stored, *removed):
            del self._jobs.dying[offset]
            letters.recent[offset] = None
        while len(letters.recent) > RECENTLY_DEAD:
            oldest = next(iter(letters.recent))
            del letters.recent[oldest]
            letters.unknown_below = max(letters.unknown_below, oldest + 1)
        self._finish(set(stored))
        self._drop_removed(set(removed))
        letters.until = max(letters.until, until)
        self._counts.dead += len(stored)
        self._counts.dead_letters += len(stored)
        self._dead_changed = self.changed = True

    def revive(self, letters: Mapping[int, int]) -> int:
        """Put dead-lettered jobs back into the queue, and return how many.

        The caller must not write dead letters at the same time.

        `letters` maps job offsets to dead-letter offsets. The caller then passes the latter to
        `skip_letters` or `settle_letters`.
        """
        revived = [offset for offset in letters if self.has_ended(offset)]
        for offset in revived:
            self._jobs.change(offset).letter = letters[offset]
            self.state.letters.recent.pop(offset, None)
        self._jobs.make_ready(revived)
        self.enter_order(revived)
        self._counts.dead = max(0, self._counts.dead - len(revived))
        self._dead_changed = self.changed = True
        return len(revived)

    def skip_letters(self, next_offset: int) -> None:
        """Mark all dead letters below the offset `next_offset` as handled: their jobs are no longer dead."""
        letters = self.state.letters
        letters.first = next_offset
        letters.settled = {offset for offset in letters.settled if offset >= next_offset}
        self._dead_changed = self.changed = True

    def settle_letters(self, offsets: Iterable[int], dropped: int = 0) -> None:
        """Mark the dead letters at `offsets` as handled, because their jobs were retried or dropped.

        `dropped` is the number of those jobs that were dropped.
        """
        self.state.letters.settled.update(offsets)
        self._counts.dead = max(0, self._counts.dead - dropped)
        self.skip_letters(self.state.letters.first if self._counts.dead else self.state.letters.until)

    def forget_dead(self) -> int:
        """Discard all dead jobs, so that they cannot be retried, and return their number."""
        count = self._counts.dead
        self._counts.dead = 0
        self.skip_letters(self.state.letters.until)
        return count
