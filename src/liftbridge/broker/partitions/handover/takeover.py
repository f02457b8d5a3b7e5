"""Subscribes a new leader to NATS, and lets it first store the messages that were published before it.

| the new leader | its subscriptions | what it stores first |
|---|---|---|
| has a complete standby | those of the standby | what that and a live predecessor hold, merged |
| can join its predecessor's queue group | in that group | what the predecessor holds |
| neither | in a group of its own | what the predecessor and another listener hold, or it reports a gap |

`held_messages.py` describes what a predecessor holds, and `standby_recovery.py` what listeners do.

Invariant: a message with an ack that the predecessor has stored is not stored again. The new leader drops
such messages until those that were on their way have arrived, and the predecessor holds the later ones.

Tests: tests/virtual/test_virtual_standby.py, tests/virtual/test_virtual_leadership_transfer.py.
"""

from __future__ import annotations

from contextlib import suppress

import trio

from liftbridge.broker.partitions.handover.standby import GAP_MARGIN, Outage
from liftbridge.broker.partitions.handover.standby_coordinator import MAX_AWAITED_MESSAGES, StandbyCoordinator
from liftbridge.broker.partitions.nats.shared_subscriptions import SHARED_GROUP
from liftbridge.broker.partitions.replica.leader_role import LeaderRole
from liftbridge.broker.partitions.replica.partition import PartitionReplica
from liftbridge.broker.replication.replica import key_of
from liftbridge.core.epochs import epoch_before
from liftbridge.core.replication.standby import USUAL_SKEW
from liftbridge.log import Log, LogError, ReceivedBatches
from liftbridge.net.nats.connection import NatsUnavailableError
from liftbridge.proto.internal_pb2 import PartitionLeft, SuspectedGap

# How many of its newest messages a leader examines for plain ones.
EXAMINED_MESSAGES = 100
# A leadership that begins within this many ns after a resume is its result, and follows no outage.
RESUME_NS = 2 * 10**9


class Takeover:
    """The start of one leadership of a partition that subscribes to NATS."""

    def __init__(self, partition: PartitionReplica, role: LeaderRole, standbys: StandbyCoordinator) -> None:
        self._partition = partition
        self._role = role
        self._standbys = standbys
        self._services = partition.replica_log.services
        self._first_offset = partition.log.next_offset

    async def run(self) -> None:
        """Take over. If the role ends meanwhile, the predecessor's messages go to the next leader."""
        partition, role, handover = self._partition, self._role, self._services.held_messages
        key, held, log = key_of(partition), b"", partition.log
        newest_epoch, since = epoch_before(log.epochs, log.next_offset), log.last_timestamp
        predecessor, partition.predecessor = partition.predecessor, ""
        is_whole = False
        try:
            has_listened = await self._has_listened(predecessor)
            group = await handover.join(predecessor, key) if predecessor and not has_listened else ""
            merges = bool(predecessor) and has_listened
            if group == SHARED_GROUP:
                group, merges = "", self._standbys.is_enabled()
                await self._standbys.drain.ask()
            held = handover.take_own(key, group, newest_epoch)
            self._note_outage(shares_group=bool(group), merges=merges)
            await role.receive(group or partition.queue_group, None if group else self._standbys.shared)
            if merges:
                await trio.sleep(0 if has_listened else USUAL_SKEW)  # for NATS to learn of the subscriptions
                await self._standbys.drain_at(predecessor)
            if (group or merges) and not role.ended:
                with trio.CancelScope(shield=True):  # cancelling would lose the buffered messages
                    left = await handover.take(predecessor, key)
                held += b"" if left is None else left.messages
                is_whole = left is not None and not (left.overflowed or left.interrupted)
                if left is not None and left.HasField("suspected_gap"):
                    self._add_gap(left.suspected_gap)
                if group:
                    self._check_handover(predecessor, left, since)
                    if (left is None or left.interrupted) and not role.ended:
                        role.set_group(partition.queue_group)  # NATS may keep the predecessor in `group`
        finally:
            if role.ended:
                handover.add(key, held)
            else:
                role.store_held(held, is_whole=is_whole)
        await self._standbys.recover(role)

    async def _has_listened(self, predecessor: str) -> bool:
        """Let the standby read what is on its way, and return whether it is complete."""
        standby = self._partition.standby
        if standby is None or standby.subscriptions is None:
            return False
        if predecessor:
            await self._standbys.drain.ask()
        with suppress(NatsUnavailableError):
            await self._services.ingest.connection.flush()
            return standby.state.is_complete
        standby.reset()
        return False

    def _note_outage(self, *, shares_group: bool, merges: bool) -> None:
        """Decide whether the time before this leader has to be recovered, reported or ignored."""
        partition, role, now = self._partition, self._role, self._services.clock()
        if role.ended:
            return
        log, outage = partition.log, self._outage_until(now, shares_group=shares_group)
        if partition.standby is not None or _ends_with_unawaited(log):
            standby = self._standbys.activate(partition)
            self._standbys.hasten()
            if merges or (standby.is_usable and not shares_group):
                standby.take_over(outage)
            else:
                standby.reset()
                self._suspect(outage)
                self._standbys.confirm_plain_messages(partition, role)
        elif merges:  # this standby ends after the merge, unless a plain message comes
            self._standbys.activate(partition).outage = Outage(now, "")
            role.sink.unawaited_end = log.next_offset - MAX_AWAITED_MESSAGES
        else:  # nothing is missing unless the partition turns out to get plain messages
            self._suspect(outage)
            self._standbys.watch_for_plain_messages(partition, role)

    def _check_handover(self, predecessor: str, left: PartitionLeft | None, since: int) -> None:
        """Report a gap if the handover in a queue group may have lost plain messages."""
        reason = self._services.held_messages.loss_reason(predecessor, left)
        if not reason or self._partition.metadata.readonly or self._is_first:
            return
        self._suspect(Outage(max(since, self._partition.stream.creation_ns), reason))
        if self._partition.standby is not None:
            self._standbys.confirm_plain_messages(self._partition, self._role)

    @property
    def _is_first(self) -> bool:
        """Whether nothing seems to have been published to the partition yet."""
        partition, number = self._partition, self._partition.metadata.id
        starts = 0, *partition.stream.promoted_at[number : number + 1]
        return partition.standby is None and self._first_offset in starts

    def _outage_until(self, now: int, *, shares_group: bool) -> Outage:
        stream, metadata, log = self._partition.stream, self._partition.metadata, self._partition.log
        closed_until = max(metadata.pause_times.latest_ns, metadata.readonly_times.latest_ns)
        is_resumed = closed_until > max(log.last_timestamp, now - RESUME_NS)
        is_harmless = shares_group or metadata.readonly or is_resumed or self._is_first
        reason = "" if is_harmless else "the partition had no leader"
        return Outage(max(log.last_timestamp, closed_until, stream.creation_ns), reason)

    def _suspect(self, outage: Outage) -> None:
        """Note that an outage, which ends now, is a gap if the partition gets plain messages."""
        if outage.reason:
            is_alone = len(self._partition.metadata.replicas) == 1
            cause = "it has only one replica" if is_alone else "no other replica was listening"
            if self._partition.stream.group:
                cause = (
                    "NATS may not have given its share to other streams of the load-balance group; "
                    "if the previous leader hangs, the loss continues until NATS disconnects it"
                )
            end = self._services.clock() + GAP_MARGIN  # for NATS to learn of the subscriptions
            reason = f"{outage.reason}, and {cause}"
            self._add_gap(SuspectedGap(since_ns=outage.since, until_ns=end, reason=reason))

    def _add_gap(self, gap: SuspectedGap) -> None:
        """Extend the leader's suspected gap. It is a copy, because `gap` may keep a large response alive."""
        before = self._role.suspected_gap or gap
        self._role.suspected_gap = SuspectedGap(
            since_ns=min(before.since_ns, gap.since_ns),
            until_ns=max(before.until_ns, gap.until_ns),
            reason=before.reason,
        )
        self._standbys.watch_for_plain_messages(self._partition, self._role)


def _ends_with_unawaited(log: Log) -> bool:
    """Return whether a log's newest messages include one without an ack, if the page cache can tell."""
    if log.start_offset == log.next_offset:
        return False
    try:
        first = max(log.start_offset, log.next_offset - EXAMINED_MESSAGES)
        payload, batches = log.reader.read_batches(first, 0, nowait=True)
        return bool(log.writer.fingerprints(ReceivedBatches(payload, 0), len(batches)))
    except (OSError, LogError, ValueError):  # the next such message activates the standby
        return False
