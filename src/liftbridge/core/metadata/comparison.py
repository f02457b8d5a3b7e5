"""Decides whether a partition without a leader may elect one, and which replica that is.

The metadata knows which replicas had every committed message (`PartitionRecord.elr`), but not what their
disks have lost since. A server cannot always detect such a loss itself, because its manifest lags behind its
logs. The controller therefore asks all replicas where their logs end, and the one with the longest log leads,
whether or not the metadata lists it as eligible.

This loses no committed message. Suppose that replica R has every committed message, and that another log is
chosen. If that log ends in the same leader epoch as R's, it is at least as long and so contains R's log. If
it ends in a later epoch, it was copied from that epoch's leader, which had all earlier commits, and that
epoch committed nothing that R lacks.

The argument needs such an R among the logs that are compared. A *witness* is an eligible replica that has
reported, and has no reason to doubt the end of its log (`core/replication/verdict.py`). While an eligible
replica is available, `judge_election` applies the first of these rules that fits:

    all replicas have reported, including an eligible one with a log    elect at once
    the witnesses are a majority of the replicas                        elect at once
    the grace period for absent replicas is not over                    wait
    there is a witness                                                  elect
    an operator or the stream's settings accept a loss                  elect
    every available eligible replica has reported that its log is lost  elect one, which then withdraws
    otherwise                                                           wait, without a limit

Invariants:
- Only `judge_election` decides whether logs have been compared well enough. The status shows its result.
- Doubtful logs never outvote an absent replica, however many they are. That includes one which is not
  eligible, because servers that fail together leave the ISR one after another.
- A report counts only while its replica is available, since the election could not use its log otherwise.
"""

from __future__ import annotations

from collections.abc import Mapping, Set
from dataclasses import dataclass, field

from liftbridge.core.metadata.elections import LeaderCandidateRanker, most_complete_replica
from liftbridge.core.metadata.model import PartitionRecord
from liftbridge.core.metadata.replica_operations import ElectionMode

# How long an election that may lose messages waits for log ends, as a multiple of the session timeout.
UNCLEAN_ELECTION_DELAY = 1.0


@dataclass(frozen=True, slots=True)
class LogEndPosition:
    """The end of a replica's log, as reported by its server.

    Attributes:
        last_epoch: leader epoch of its last record, 0 for an empty log.
        next_offset: the offset after its last record.
        synced_offset: the offset after its last record that is on disk.
        lost: whether it may lack records that were on disk.
        damaged: number of offsets within the log that cannot be read.
        doubtful: whether the log may have been longer than its replica can tell.
    """

    last_epoch: int
    next_offset: int
    synced_offset: int
    lost: bool
    damaged: int = 0
    doubtful: bool = False


@dataclass(frozen=True, slots=True)
class ElectionFacts:
    """What the controller knows about a partition without a leader. Times are multiples of the session.

    Attributes:
        available: the replicas whose servers are alive and send heartbeats.
        reports: the log ends that replicas have reported.
        compares_logs: false if there is only one replica.
        is_grace_over: whether replicas that are starting have had the time to report.
        recovery_candidates: the replicas that may lead if no eligible one is available.
        is_recoverable: whether those are the last known replicas, and all of them are alive.
        allows_unclean: whether the stream prefers a loss of messages to a partition without a leader.
        leaderless_for: for how long the partition has had no leader.
        forced_for: how long ago an operator asked for an unclean election, or None.
    """

    available: Set[str]
    reports: Mapping[str, LogEndPosition]
    compares_logs: bool = True
    is_grace_over: bool = False
    recovery_candidates: tuple[str, ...] = ()
    is_recoverable: bool = False
    allows_unclean: bool = False
    leaderless_for: float = 0.0
    forced_for: float | None = None


@dataclass(frozen=True, slots=True)
class Elect:
    """The verdict that an election may be held.

    Attributes:
        mode: CLEAN if it relies on an eligible replica, and otherwise the reason why it may lose messages.
        candidates: the replicas that may lead.
        positions: their log ends. It is empty if no eligible replica's log can be compared.
    """

    mode: ElectionMode
    candidates: tuple[str, ...]
    positions: Mapping[str, LogEndPosition] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Wait:
    """The verdict that no election may be held yet.

    Attributes:
        awaited: the replicas whose log ends are missing although an eligible replica is available. It is
            empty if the wait ends by itself, or if the metadata alone explains it.
        doubtful: the eligible replicas that would lead if they could rely on their logs.
    """

    awaited: tuple[str, ...] = ()
    doubtful: tuple[str, ...] = ()


def judge_election(partition: PartitionRecord, facts: ElectionFacts) -> Elect | Wait:
    """Return whether a partition without a leader may elect one now, and among which replicas."""
    reports = {broker: position for broker, position in facts.reports.items() if broker in facts.available}
    eligible = tuple(broker for broker in partition.elr if broker in facts.available)
    if not eligible:
        return _judge_recovery(facts, reports)
    logs = {broker: position for broker, position in reports.items() if not position.lost}
    reporting = [broker for broker in eligible if broker in logs]
    witnesses = [broker for broker in reporting if not logs[broker].doubtful]
    absent = tuple(broker for broker in partition.replicas if broker not in reports)
    election = (
        Elect(ElectionMode.CLEAN, tuple(logs), logs) if reporting else Elect(ElectionMode.CLEAN, eligible)
    )
    if not facts.compares_logs or (reporting and not absent) or 2 * len(witnesses) > len(partition.replicas):
        return election
    if not facts.is_grace_over:
        return Wait()
    if witnesses or facts.allows_unclean or facts.forced_for is not None:
        return election
    if reporting:
        return Wait(absent, doubtful=tuple(reporting))
    # A log that is still being opened may turn out to be doubtful, and could serve nobody before then.
    unreported = tuple(broker for broker in eligible if broker in absent)
    return Wait(unreported) if unreported else election


def _judge_recovery(facts: ElectionFacts, reports: Mapping[str, LogEndPosition]) -> Elect | Wait:
    """Judge an election in which no available replica is known to have every committed message."""
    logs = {broker: reports[broker] for broker in facts.recovery_candidates if broker in reports}
    intact = {broker: position for broker, position in logs.items() if not position.lost}
    have_all_reported = len(logs) == len(facts.recovery_candidates)
    if facts.forced_for is not None:
        mode = ElectionMode.FORCED
        is_due = have_all_reported or facts.forced_for >= UNCLEAN_ELECTION_DELAY
    elif facts.is_recoverable:
        # A replica that may have lost synced messages leads only if the stream allows unclean elections.
        mode = ElectionMode.RECOVERED if intact else ElectionMode.UNCLEAN
        is_due = have_all_reported and (bool(intact) or facts.allows_unclean)
    else:
        mode = ElectionMode.UNCLEAN
        delay = UNCLEAN_ELECTION_DELAY * (1 if have_all_reported else 2)
        is_due = facts.allows_unclean and facts.leaderless_for >= delay
    positions = intact or logs
    return Elect(mode, tuple(positions), positions) if is_due and positions else Wait()


def choose_leader(
    partition: PartitionRecord, election: Elect, ranker: LeaderCandidateRanker
) -> tuple[str, ElectionMode]:
    """Return the winner of an election, and the mode with which it is proposed."""
    positions = election.positions
    if not positions:
        return ranker.best(partition, election.candidates), election.mode
    if election.mode is ElectionMode.CLEAN:
        return most_complete_leader(partition, positions, ranker)
    by_synced = sorted(positions, key=lambda broker: (-positions[broker].synced_offset, broker))
    ends = {broker: (position.last_epoch, position.next_offset) for broker, position in positions.items()}
    return most_complete_replica(ends, by_synced), election.mode


def most_complete_leader(
    partition: PartitionRecord, positions: Mapping[str, LogEndPosition], ranker: LeaderCandidateRanker
) -> tuple[str, ElectionMode]:
    """Return the replica that should lead, and the mode of its election.

    The log with the highest last epoch and next offset wins. Ties go to the log with the fewest damaged
    offsets, and then to eligible replicas. `positions` holds the log ends of the replicas that can lead, at
    least one of which must be eligible.
    """

    def content(broker: str) -> tuple[int, int, int]:
        position = positions[broker]
        return position.last_epoch, position.next_offset, -position.damaged

    most = max(map(content, positions))
    best = [broker for broker in positions if content(broker) == most]
    leader = ranker.best(partition, [broker for broker in best if broker in partition.elr])
    if leader:
        return leader, ElectionMode.CLEAN
    return ranker.best(partition, best), ElectionMode.COMPARED
