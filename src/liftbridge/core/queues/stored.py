"""Encodes the state of a queue as parts (proto/queue_state.proto), and decodes it.

Each part is one stored record, and every write includes the part called the head. The head stores offsets as
ranges, so its size depends on the gaps between open jobs rather than on their number. Jobs that workers have
received but not started are not stored: a new leader waits until those reservations expire. No part contains
any content of a job, so erasing a message leaves no trace here.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, fields
from itertools import chain

from liftbridge.core.queues.delays import LongestJobDelayTracker
from liftbridge.core.queues.jobs import DEFERRING_RELEASES, OpenJobTable
from liftbridge.core.queues.order import KeyOrder
from liftbridge.core.queues.spans import DelayedJobOffsetRange
from liftbridge.core.queues.state import (
    ClockReading,
    DeadLetterRange,
    QueueCounters,
    QueueState,
    RetrySettings,
    WorkerState,
)
from liftbridge.proto import queue_state_pb2 as pb

HEAD = "head"
WORKERS = "workers"
DEAD = "dead"
PAGE = "page"
SPAN = "span"
BACKLOG = "backlog"
# The placeholder that is stored for a job's failure reason. The real reason may contain message content,
# which must stay out of the queue state because erasing the message would not remove it there.
UNKNOWN_REASON = "the reason is unknown: the leader changed before the dead letter was stored"


def ranges_of(offsets: Iterable[int]) -> list[int]:
    """Encode offsets as a flat list of pairs: the gap after the previous range, and the range's length."""
    rising = sorted(offsets)
    pairs: list[int] = []
    index = end = 0
    count = len(rising)
    while index < count:
        first = rising[index]
        stop = index + 1
        if stop < count and rising[stop] == first + 1:
            # Within a range, the difference between an offset and its index is constant.
            stop = bisect_right(range(count), first - index, stop, key=lambda at: rising[at] - at)
        pairs += (first - end, stop - index)
        end = first + stop - index
        index = stop
    return pairs


def offsets_of(pairs: Sequence[int]) -> set[int]:
    """Decode the result of `ranges_of`."""
    offsets: set[int] = set()
    end = 0
    for distance, length in zip(pairs[::2], pairs[1::2], strict=True):
        end += distance + length
        offsets.update(range(end - length, end))
    return offsets


def encode(state: QueueState, *, workers: bool, dead: bool) -> dict[str, bytes]:
    """Encode the parts of a queue's state that have to be written. An empty value deletes its part."""
    jobs = state.jobs
    letters = state.letters
    head = pb.Head(
        next=state.next,
        absent=state.absent,
        log_epoch=state.log_epoch,
        paused=state.paused,
        ordered=state.ordered,
        lost_at=state.lost_at,
        longest_delays=chain(*state.longest_delays.pairs),
        plain=ranges_of(jobs.plain),
        ahead=ranges_of(state.ahead),
        dead_stream_id=letters.stream_id,
        origin=letters.origin,
        dead_from=letters.first,
        dead_until=letters.until,
        **vars(state.settings),
        **vars(state.counts),
    )
    for index, worker in enumerate(state.workers.values()):
        if worker.started:
            head.started.add(worker=index, offsets=ranges_of(worker.started))
    parts = {HEAD: head.SerializeToString()}
    if workers:
        parts[WORKERS] = pb.Workers(
            ids=state.workers,
            lease_ms=[worker.lease_ms for worker in state.workers.values()],
            active=[worker.active for worker in state.workers.values()],
        ).SerializeToString()
    if dead:
        recent = pb.RecentlyDead(
            offsets=letters.recent, unknown_below=letters.unknown_below, settled=ranges_of(letters.settled)
        )
        parts[DEAD] = recent.SerializeToString()
    for number in jobs.changed_pages:
        parts[f"{PAGE}{number}"] = _page(jobs, list(jobs.pages.get(number, ())))
    for number in state.spans.changed_parts:
        spans = state.spans.parts.get(number, {}).values()
        parts[f"{SPAN}{number}"] = pb.Spans(
            spans=[pb.Span(**asdict(span)) for span in spans]
        ).SerializeToString()
    for number in state.order.backlog.changed_parts:
        words = state.order.backlog.parts.get(number, {})
        parts[f"{BACKLOG}{number}"] = pb.Backlog(words=words, bits=words.values()).SerializeToString()
    return parts


def _page(jobs: OpenJobTable, offsets: list[int]) -> bytes:
    tracked = [jobs.tracked[offset] for offset in offsets]
    page = pb.Page(
        offsets=offsets,
        failures=[job.failures for job in tracked],
        due=[job.due for job in tracked],
        letters=[job.letter for job in tracked],
    )
    for offset in jobs.dying.keys() & offsets:
        page.dying.add(offset=offset, reason=UNKNOWN_REASON, since=jobs.tracked[offset].since)
    for offset, job in zip(offsets, tracked, strict=True):
        if job.crashes or job.releases:
            page.troubled.add(offset=offset, crashes=job.crashes, batch=job.batch, releases=job.releases)
    return page.SerializeToString()


def decode(parts: Mapping[str, bytes], now: ClockReading, overlap: int = 0) -> QueueState:
    """Decode a queue's state from its stored parts. Raises DecodeError.

    Worker leases start at `now`. An earlier leader may still respond to the workers for `overlap` ns.
    """
    head = pb.Head.FromString(parts[HEAD])
    recent = pb.RecentlyDead.FromString(parts.get(DEAD, b""))
    state = QueueState(
        next=head.next,
        copied_end=head.copied_end if head.HasField("copied_end") else None,
        absent=head.absent,
        log_epoch=head.log_epoch,
        paused=head.paused,
        ordered=head.ordered,
        order=_decode_order(parts),
        lost_at=head.lost_at,
        longest_delays=LongestJobDelayTracker(
            zip(head.longest_delays[::2], head.longest_delays[1::2], strict=True)
        ),
        ahead=offsets_of(head.ahead),
        settings=RetrySettings(*(getattr(head, each.name) for each in fields(RetrySettings))),
        counts=QueueCounters(*(getattr(head, each.name) for each in fields(QueueCounters))),
        letters=DeadLetterRange(
            head.dead_stream_id,
            head.dead_from,
            head.dead_until,
            offsets_of(recent.settled),
            dict.fromkeys(recent.offsets),
            recent.unknown_below,
            head.origin,
        ),
    )
    stored = pb.Workers.FromString(parts.get(WORKERS, b""))
    for name, lease_ms, active in zip(stored.ids, stored.lease_ms, stored.active, strict=True):
        state.workers[name] = WorkerState(
            name, lease_ms, now.steady, now.steady + overlap, active=active, inherited=active
        )
    started: set[int] = set()
    for held in head.started:
        offsets = state.workers[stored.ids[held.worker]].started = offsets_of(held.offsets)
        started |= offsets
    jobs = state.jobs
    jobs.plain = offsets_of(head.plain)
    for name, part in parts.items():
        if name.startswith(PAGE):
            _add_page(jobs, pb.Page.FromString(part), started, now)
        elif name.startswith(SPAN):
            for span in pb.Spans.FromString(part).spans:
                state.spans.add(
                    DelayedJobOffsetRange(
                        *(getattr(span, each.name) for each in fields(DelayedJobOffsetRange))
                    )
                )
    due = (jobs.plain | jobs.tracked.keys()) - started - jobs.delayed - jobs.dying.keys()
    back = [offset for offset in due - jobs.plain if jobs.tracked[offset].releases >= DEFERRING_RELEASES]
    jobs.deferred = dict.fromkeys(sorted(back), state.next)
    jobs.make_ready(due.difference(back))
    if state.ordered:
        state.order.add_without_keys([*jobs.plain, *jobs.tracked])
    jobs.changed_pages.clear()
    state.spans.changed_parts.clear()
    return state


def _decode_order(parts: Mapping[str, bytes]) -> KeyOrder:
    backlog = {}
    for name, part in parts.items():
        if name.startswith(BACKLOG) and part:
            stored = pb.Backlog.FromString(part)
            backlog[int(name.removeprefix(BACKLOG))] = dict(zip(stored.words, stored.bits, strict=True))
    return KeyOrder(backlog)


def _add_page(jobs: OpenJobTable, page: pb.Page, started: set[int], now: ClockReading) -> None:
    for dying in page.dying:
        job = jobs.change(dying.offset)
        job.reason = dying.reason
        job.since = dying.since
        jobs.dying[dying.offset] = 0
    for troubled in page.troubled:
        job = jobs.change(troubled.offset)
        job.crashes = troubled.crashes
        job.batch = troubled.batch
        job.releases = troubled.releases
    for offset, failures, due, letter in zip(
        page.offsets, page.failures, page.due, page.letters, strict=True
    ):
        job = jobs.change(offset)
        job.failures = failures
        job.letter = letter
        if due > now.wall and offset not in started and offset not in jobs.dying:
            jobs.delay(offset, due)
