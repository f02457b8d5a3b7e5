"""Operations on the replicas of partitions: ISR changes, leader changes, reassignments and gaps.

Each change but that of gaps names the partition epoch on which it was decided. If the epoch differs when it
is applied, the change is refused. The refusal is a value in the outcome and not an error, because one
operation changes many partitions, and the other changes remain valid. So nothing has to be checked when an
operation is proposed. The rules are in `core/metadata/replicas.py`.
"""

from __future__ import annotations

import uuid
from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum
from typing import TypeAlias

from liftbridge.core.metadata.nats_gaps import GapRecord, decode_gaps, encode_gaps
from liftbridge.core.metadata.operation_format import (
    OperationError,
    decode_key,
    decode_stream_id,
    encode_key,
    envelope,
)
from liftbridge.proto import internal_pb2
from liftbridge.protocol.feature_levels import FeatureLevel


class ElectionMode(Enum):
    """The kind of a partition leader election, which determines whether committed messages may be lost."""

    CLEAN = 0  # no loss: the leader has every committed message
    UNCLEAN = 1  # may lose committed messages; the stream's settings allow this
    FORCED = 2  # may lose committed messages; an operator has accepted the loss
    RECOVERED = 3  # the former ISR member with the longest log leads; messages that it lacks are lost
    COMPARED = 4  # no loss: the leader's log is at least as complete as those of the eligible replicas


@dataclass(frozen=True, slots=True)
class IsrChange:
    """A change of the ISR that the leader of a partition proposes.

    Attributes:
        epoch: the partition epoch on which the proposal is based.
        isr: the new members with their broker epochs, including the leader.
        lost: replicas that have lost committed messages, none of them in `isr`.
    """

    stream_id: uuid.UUID
    partition: int
    epoch: int
    leader: str
    leader_epoch: int
    isr: tuple[tuple[str, int], ...]
    lost: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class AlterIsrOperation:
    """The operation that changes the ISR of partitions."""

    changes: tuple[IsrChange, ...]

    level = FeatureLevel.BASE

    def encode(self) -> bytes:
        changes = [
            internal_pb2.IsrChange(
                stream_id=change.stream_id.bytes,
                partition=change.partition,
                epoch=change.epoch,
                leader=change.leader,
                leader_epoch=change.leader_epoch,
                isr=[
                    internal_pb2.IsrMember(broker=broker, broker_epoch=epoch) for broker, epoch in change.isr
                ],
                lost=change.lost,
            )
            for change in self.changes
        ]
        return envelope(internal_pb2.ALTER_ISR, internal_pb2.AlterIsr(changes=changes))


@dataclass(frozen=True, slots=True)
class LeaderChange:
    """The controller's proposal to change a partition's leader. It is based on partition epoch `epoch`."""

    stream_id: uuid.UUID
    partition: int
    epoch: int
    leader: str
    mode: ElectionMode = ElectionMode.CLEAN


@dataclass(frozen=True, slots=True)
class ChangeLeadersOperation:
    """The operation that changes partition leaders, for a failover, a transfer or a rebalance."""

    changes: tuple[LeaderChange, ...]

    @property
    def level(self) -> FeatureLevel:
        is_compared = any(change.mode is ElectionMode.COMPARED for change in self.changes)
        return FeatureLevel.LOG_COMPARISON if is_compared else FeatureLevel.BASE

    def encode(self) -> bytes:
        changes = [
            internal_pb2.LeaderChange(
                stream_id=change.stream_id.bytes,
                partition=change.partition,
                epoch=change.epoch,
                leader=change.leader,
                mode=change.mode.value,
            )
            for change in self.changes
        ]
        return envelope(internal_pb2.CHANGE_LEADERS, internal_pb2.ChangeLeaders(changes=changes))


@dataclass(frozen=True, slots=True)
class ReplicaReassignment:
    """A proposal to move a partition's replicas. It is based on partition epoch `epoch`.

    `replicas` is the complete new replica list, the preferred leader first. New replicas are added at once
    and start to fetch. Old replicas are removed when the new ones are in sync. A second reassignment to the
    original replica list cancels the first.
    """

    stream_id: uuid.UUID
    partition: int
    epoch: int
    replicas: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class ReassignPartitionsOperation:
    """The operation that starts moving the replicas of partitions to other servers."""

    changes: tuple[ReplicaReassignment, ...]

    level = FeatureLevel.MAINTENANCE

    def encode(self) -> bytes:
        changes = [
            internal_pb2.Reassignment(
                stream_id=change.stream_id.bytes,
                partition=change.partition,
                epoch=change.epoch,
                replicas=change.replicas,
            )
            for change in self.changes
        ]
        return envelope(internal_pb2.REASSIGN_PARTITIONS, internal_pb2.ReassignPartitions(changes=changes))


@dataclass(frozen=True, slots=True)
class GapChange:
    """What is merged into the record of a partition's gaps (`nats_gaps.py`)."""

    stream_id: uuid.UUID
    partition: int
    gaps: GapRecord


@dataclass(frozen=True, slots=True)
class RecordGapsOperation:
    """The idempotent operation that records when partitions may have missed messages from NATS."""

    changes: tuple[GapChange, ...]

    level = FeatureLevel.GAPS

    def encode(self) -> bytes:
        body = internal_pb2.RecordGaps()
        for change in self.changes:
            body.changes.add(
                partition=encode_key((change.stream_id, change.partition)), gaps=encode_gaps(change.gaps)
            )
        return envelope(internal_pb2.RECORD_GAPS, body)


@dataclass(frozen=True, slots=True)
class RebalanceOperation:
    """The idempotent operation that starts a cluster rebalance (`moves.py`), or stops it if `end` is true."""

    end: bool = False

    level = FeatureLevel.MAINTENANCE

    def encode(self) -> bytes:
        return envelope(internal_pb2.BALANCE, internal_pb2.Balance(end=self.end))


PartitionChange: TypeAlias = IsrChange | LeaderChange | ReplicaReassignment
ReplicaOperation: TypeAlias = (
    AlterIsrOperation | ChangeLeadersOperation | ReassignPartitionsOperation | RecordGapsOperation
)


def _decode_alter_isr(body: bytes) -> AlterIsrOperation:
    return AlterIsrOperation(
        tuple(
            IsrChange(
                stream_id=decode_stream_id(change.stream_id),
                partition=change.partition,
                epoch=change.epoch,
                leader=change.leader,
                leader_epoch=change.leader_epoch,
                isr=tuple((member.broker, member.broker_epoch) for member in change.isr),
                lost=tuple(change.lost),
            )
            for change in internal_pb2.AlterIsr.FromString(body).changes
        )
    )


def _decode_change_leaders(body: bytes) -> ChangeLeadersOperation:
    return ChangeLeadersOperation(
        tuple(
            LeaderChange(
                stream_id=decode_stream_id(change.stream_id),
                partition=change.partition,
                epoch=change.epoch,
                leader=change.leader,
                mode=_mode(change.mode),
            )
            for change in internal_pb2.ChangeLeaders.FromString(body).changes
        )
    )


def _mode(number: int) -> ElectionMode:
    try:
        return ElectionMode(number)
    except ValueError:
        raise OperationError(f"election mode {number} is not known to this version of liftbridge") from None


def _decode_reassign_partitions(body: bytes) -> ReassignPartitionsOperation:
    return ReassignPartitionsOperation(
        tuple(
            ReplicaReassignment(
                stream_id=decode_stream_id(change.stream_id),
                partition=change.partition,
                epoch=change.epoch,
                replicas=tuple(change.replicas),
            )
            for change in internal_pb2.ReassignPartitions.FromString(body).changes
        )
    )


def _decode_record_gaps(body: bytes) -> RecordGapsOperation:
    changes = internal_pb2.RecordGaps.FromString(body).changes
    return RecordGapsOperation(
        tuple(GapChange(*decode_key(each.partition), decode_gaps(each.gaps)) for each in changes)
    )


def _decode_balance(body: bytes) -> RebalanceOperation:
    return RebalanceOperation(internal_pb2.Balance.FromString(body).end)


DECODERS: dict[int, Callable[[bytes], ReplicaOperation | RebalanceOperation]] = {
    internal_pb2.BALANCE: _decode_balance,
    internal_pb2.ALTER_ISR: _decode_alter_isr,
    internal_pb2.CHANGE_LEADERS: _decode_change_leaders,
    internal_pb2.REASSIGN_PARTITIONS: _decode_reassign_partitions,
    internal_pb2.RECORD_GAPS: _decode_record_gaps,
}
