"""The verdict on a replica's log: whether it may lead, what it lacks, and whether it may be cut or deleted.

The manifest (`log/manifest.py`) says what a log must contain, and whatever its files lack is a hole. A hole
keeps its offsets and its leader epochs. A damaged log therefore takes part in elections and in replication
like an intact one, and `TABLE` lists the exceptions. They all have one cause: the manifest lags behind by up
to a second, and can be lost itself, so a log may have been longer than its files and the manifest show.

Invariants:
- A candidate that may report a position below the last committed message also makes the election wait for
  other replicas.
- A replica supplies only messages that the asking replica has had, or that are committed.
- Only an unclean election makes a replica discard a message that it knows to be committed. Whatever it does
  discard is set aside and reported (`broker/replication/truncations.py`).
- A former replica is deleted only after every in-sync replica has read the same messages from its own files.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from enum import Enum
from typing import NamedTuple

from liftbridge.core.epochs import Epochs, agreed_end, epoch_before
from liftbridge.core.metadata.brokers import RegisteredBroker
from liftbridge.core.metadata.comparison import LogEndPosition
from liftbridge.core.metadata.model import PartitionRecord
from liftbridge.core.offset_ranges import OffsetRanges, overlap, without
from liftbridge.core.replication.messages import LogView


class LogCondition(Enum):
    """What a replica knows about the end of its log."""

    INTACT_END = "the log ends as the manifest says, or later; it may have holes elsewhere"
    DAMAGED_END = "the end is damaged, so the messages of the last second may be missing without a trace"
    UNRECORDED = "its entry is untrusted, so any number of messages may be missing without a trace"
    UNUSABLE = "the log cannot be opened, or both its files and its entry in the manifest are gone"


class Standing(Enum):
    """How much the partition relies on a replica."""

    ONLY_REPLICA = "the partition has no other replica"
    NOT_CANDIDATE = "no automatic election relies on it"
    ONLY_CANDIDATE = "no other replica is known to have every committed message"
    CANDIDATE = "it is one of several that have every committed message"
    LEADER = "it has already led in the current leader epoch, and another candidate could take over"


class Duty(Enum):
    """What a replica has to do before it uses its log."""

    NONE = "nothing"
    STEP_DOWN = "end its leader epoch, or it might give an offset of that epoch to a second message"
    WITHDRAW = "give up its candidacy, so that only an unclean election can make it the leader"


class Verdict(NamedTuple):
    """A row of `TABLE`.

    Attributes:
        is_doubtful: whether an election must not rely on this log (`core/metadata/comparison.py`).
        claims_hole: whether the log's position includes a hole at its end that is not known to be committed.
            It must not if there are other candidates: if one of them lacks those offsets, they were never
            committed, and no replica might be able to fill the hole.
    """

    duty: Duty
    is_doubtful: bool
    claims_hole: bool


_C = LogCondition
_S = Standing
_INTACT = Verdict(Duty.NONE, is_doubtful=False, claims_hole=True)
TABLE = {
    **{(_C.INTACT_END, standing): _INTACT for standing in Standing},
    (_C.DAMAGED_END, _S.ONLY_REPLICA): Verdict(Duty.NONE, is_doubtful=False, claims_hole=True),
    (_C.DAMAGED_END, _S.NOT_CANDIDATE): Verdict(Duty.NONE, is_doubtful=False, claims_hole=False),
    (_C.DAMAGED_END, _S.ONLY_CANDIDATE): Verdict(Duty.NONE, is_doubtful=True, claims_hole=True),
    (_C.DAMAGED_END, _S.CANDIDATE): Verdict(Duty.NONE, is_doubtful=True, claims_hole=False),
    (_C.DAMAGED_END, _S.LEADER): Verdict(Duty.STEP_DOWN, is_doubtful=True, claims_hole=False),
    (_C.UNRECORDED, _S.ONLY_REPLICA): Verdict(Duty.NONE, is_doubtful=False, claims_hole=True),
    (_C.UNRECORDED, _S.NOT_CANDIDATE): Verdict(Duty.NONE, is_doubtful=False, claims_hole=False),
    (_C.UNRECORDED, _S.ONLY_CANDIDATE): Verdict(Duty.NONE, is_doubtful=True, claims_hole=True),
    (_C.UNRECORDED, _S.CANDIDATE): Verdict(Duty.NONE, is_doubtful=True, claims_hole=False),
    (_C.UNRECORDED, _S.LEADER): Verdict(Duty.STEP_DOWN, is_doubtful=True, claims_hole=False),
    (_C.UNUSABLE, _S.ONLY_REPLICA): Verdict(Duty.NONE, is_doubtful=False, claims_hole=False),
    (_C.UNUSABLE, _S.NOT_CANDIDATE): Verdict(Duty.NONE, is_doubtful=False, claims_hole=False),
    (_C.UNUSABLE, _S.ONLY_CANDIDATE): Verdict(Duty.WITHDRAW, is_doubtful=True, claims_hole=False),
    (_C.UNUSABLE, _S.CANDIDATE): Verdict(Duty.WITHDRAW, is_doubtful=True, claims_hole=False),
    (_C.UNUSABLE, _S.LEADER): Verdict(Duty.WITHDRAW, is_doubtful=True, claims_hole=False),
}


# -- may it lead?


def condition_of(log: LogView, *, trusted: bool, torn: bool, accepted: OffsetRanges) -> LogCondition:
    """Return the condition of an open log.

    Arguments:
        trusted: false if the manifest was damaged, or an earlier process truncated the log's last batch.
        torn: whether its last batch was unreadable although no power failure explains that.
        accepted: the lost offsets that an operator has agreed to give up.
    """
    holes = without(log.holes, accepted) if accepted else log.holes
    if not trusted:
        return LogCondition.UNRECORDED
    if torn or (holes and holes[-1][1] == log.next_offset):
        return LogCondition.DAMAGED_END
    return LogCondition.INTACT_END


def verdict_on(condition: LogCondition, partition: PartitionRecord, broker: str, last_epoch: int) -> Verdict:
    """Return the verdict on the replica of `broker`, whose log ends in the leader epoch `last_epoch`."""
    if condition is LogCondition.INTACT_END:
        return _INTACT  # after a start of all servers, this is asked for every partition many times
    successors = {*partition.isr, *partition.elr} - {broker}
    if len(partition.replicas) == 1:
        standing = Standing.ONLY_REPLICA
    elif not partition.is_candidate(broker):
        standing = Standing.NOT_CANDIDATE
    elif not any(partition.is_candidate(replica) for replica in partition.replicas if replica != broker):
        standing = Standing.ONLY_CANDIDATE
    elif (partition.leader, partition.leader_epoch) == (broker, last_epoch) and successors:
        standing = Standing.LEADER
    else:
        standing = Standing.CANDIDATE
    return TABLE[condition, standing]


def election_position(log: LogView, committed: int, verdict: Verdict) -> LogEndPosition:
    """Return the position with which a log is compared. The offsets below `committed` are committed."""
    epoch = log.last_epoch
    end = log.next_offset
    holes = log.holes
    if holes and holes[-1][1] == end > committed and not verdict.claims_hole:
        end = max(holes[-1][0], committed)
        epoch = epoch_before(log.epochs, end + 1)
    damaged = sum(next_offset - first for first, next_offset in overlap(holes, [(0, end)])) if holes else 0
    return LogEndPosition(epoch, end, min(end, log.synced_offset), False, damaged, verdict.is_doubtful)


def most_complete(candidates: Sequence[str], missing: Mapping[str, int]) -> str:
    """Return the first of the in-sync `candidates` that has the fewest offsets left to repair.

    `missing` has that number for those that have answered and can lead. Without an answer, only the first
    candidate is considered, and counts as complete.
    """
    first, *others = candidates
    return min([first, *filter(missing.__contains__, others)], key=lambda replica: missing.get(replica, 0))


# -- what does it lack, and who may supply it?


@dataclass(frozen=True, slots=True)
class HoleIdentity:
    """What identifies the messages that belong in a hole.

    Attributes:
        epoch_ends: the leader epochs of the damaged log, each with the offset that it is known to reach.
        same_epochs_only: false if the epochs in the hole are unknown, but the log is known to match its
            leader's. Any committed message then belongs there.
        unclean_epoch: the last unclean election that the damaged replica knows of.
    """

    epoch_ends: Epochs
    same_epochs_only: bool
    unclean_epoch: int


def suppliable_end(log: LogView, epoch_ends: Epochs, committed: int, hole: HoleIdentity) -> int:
    """Return the offset below which a log may fill another replica's hole, whether it is in sync or not.

    `epoch_ends` describes the supplying log, in which the offsets below `committed` are known to be
    committed.
    """
    agreed = agreed_end(epoch_ends, hole.epoch_ends)
    if is_abandoned(log, hole.unclean_epoch):
        return agreed if agreed > log.start_offset else 0
    return max(agreed, log.start_offset if hole.same_epochs_only else committed, log.start_offset)


def is_abandoned(log: LogView, unclean_epoch: int) -> bool:
    """Whether an unclean election may have replaced the messages that a log knows to be committed."""
    return unclean_epoch > log.last_epoch


def may_give_up(unanswered: Iterable[str], running: Sequence[str], *, matches_leader: bool) -> bool:
    """Whether a replica may ask the cluster to give up a hole whose loss an operator has accepted.

    Every running replica must have answered that it lacks the messages too. In a log that does not match the
    leader's, the same offsets could stand for other messages.
    """
    return matches_leader and not any(broker in running for broker in unanswered)


# -- may it truncate?


class TruncationLoss(NamedTuple):
    """The numbers of messages that a truncation removes.

    Attributes:
        committed: those that the replica knows to be committed.
        tail: the later ones. A former leader may have acked them with the policy `LEADER`. They may even be
            committed, because a replica learns of a commit late, and records it later still.
    """

    committed: int = 0
    tail: int = 0


NO_LOSS = TruncationLoss()


def judge_truncation(
    log: LogView, offset: int, committed: int, partition: PartitionRecord
) -> TruncationLoss | None:
    """Return what a follower loses by discarding its log from `offset` on, or None if it must not do that.

    The offsets below `committed` are committed. Holes and offsets that the cluster has given up do not count,
    because no message is lost with them.
    """
    first = max(offset, log.start_offset)

    def count(start: int, end: int) -> int:
        held = without(without([(start, end)], log.holes), partition.erasures.given_up)
        return sum(range_end - range_start for range_start, range_end in held)

    loss = TruncationLoss(count(first, committed), count(max(first, committed), log.next_offset))
    return None if loss.committed and not is_abandoned(log, partition.unclean_epoch) else loss


# -- may its files go?

Confirmations = dict[tuple[str, int], OffsetRanges]
"""By server id and epoch, the offsets for which a replica has confirmed that it needs no departing copy."""


class ReadReport(NamedTuple):
    """What a replica has found in its files for the offsets in [`first`, `next_offset`).

    Offsets that retention, compaction or an erasure has removed count as intact.

    Attributes:
        shared_end: from this offset on, it has other messages than the departing copy, or none.
    """

    first: int
    next_offset: int
    damaged: OffsetRanges
    shared_end: int
    log_start: int


def witnesses(
    partition: PartitionRecord, brokers: Mapping[str, RegisteredBroker], own: str
) -> list[RegisteredBroker]:
    """Return the servers that have to confirm the messages of `own`: the others that run and are in sync.

    Replicas that are out of sync copy from those. A server with the Raft node id of `own` does not count,
    because it is the same server under an earlier id.
    """
    node = brokers[own].node_id if own in brokers else 0
    others = [brokers[broker] for broker in partition.isr if broker != own and broker in brokers]
    return [other for other in others if other.alive and other.node_id != node]


def confirmed_by(report: ReadReport, committed: int) -> OffsetRanges:
    """Return the offsets for which a report shows that the departing copy is not needed.

    The copy knows that the offsets below `committed` are committed. Its later messages may be committed too,
    unless an in-sync replica has neither those messages nor a hole in their place.
    """
    return without([(report.first, report.next_offset)], [*report.damaged, (report.shared_end, committed)])


def unconfirmed(
    held: OffsetRanges, partition: PartitionRecord, confirmations: Confirmations, witness: RegisteredBroker
) -> OffsetRanges:
    """Return the offsets of a departing copy that a witness has yet to read."""
    confirmed = confirmations.get((witness.id, witness.epoch), ())
    return without(held, [*confirmed, (0, partition.purged), *partition.erasures.given_up])


def may_delete(
    held: OffsetRanges,
    partition: PartitionRecord,
    confirmations: Confirmations,
    brokers: Mapping[str, RegisteredBroker],
    own: str,
) -> bool:
    """Whether the server `own` may delete its copy, which has the offsets `held`."""
    if own in partition.replicas:
        return False
    if not (others := witnesses(partition, brokers, own)):
        return not held
    return not any(unconfirmed(held, partition, confirmations, other) for other in others)


def may_replace(partition: PartitionRecord, brokers: Mapping[str, RegisteredBroker], own: str) -> bool:
    """Whether a replica may set an unusable log aside and copy the leader's, which verifies every message."""
    is_led_elsewhere = partition.leader not in ("", own)
    return is_led_elsewhere and not partition.is_candidate(own) and bool(witnesses(partition, brokers, own))
