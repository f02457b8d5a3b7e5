"""Operations on servers: registration, fencing and unfencing, removal, and operators' maintenance flags.

One operation updates both the server and all its partitions, so the change is atomic and no partition can be
missed. The controller may include suggested leaders, because it has information that is not in the metadata,
such as which replica has synced the most data. A suggested leader that is not eligible is ignored.
"""

from __future__ import annotations

import uuid
from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum, IntEnum
from typing import TypeAlias

from google.protobuf.internal.containers import RepeatedCompositeFieldContainer

from liftbridge.core.metadata.operation_format import OperationError, decode_stream_id, decode_uuid, envelope
from liftbridge.proto import internal_pb2
from liftbridge.protocol.feature_levels import FeatureLevel

# (stream UUID, partition id, id of the server that should lead it)
SuggestedLeaders: TypeAlias = tuple[tuple[uuid.UUID, int, str], ...]


class ShutdownKind(Enum):
    """The state of a server's disk after its last run."""

    UNCLEAN = 0  # writes that were not synced may be missing
    CLEAN = 1  # nothing is missing
    LOST = 2  # anything may be missing: the disk is empty, replaced or damaged


class Impairment(IntEnum):
    """Why a running server leaves its work to the others (`impairments.py`). A greater one is a worse
    follower."""

    NONE = 0
    NO_NATS = 1
    SLOW_NETWORK = 2
    SLOW_DISK = 3
    CANNOT_STORE = 4

    @property
    def is_slowness(self) -> bool:
        return self in (Impairment.SLOW_NETWORK, Impairment.SLOW_DISK)

    @property
    def leader_rank(self) -> int:
        """0 for a good leader, 1 for a slow one, and 2 for one that refuses messages."""
        return 0 if self is Impairment.NONE else 1 if self.is_slowness else 2


@dataclass(frozen=True, slots=True)
class RegisterBrokerOperation:
    """The registration of a server that has started. It is fenced until `UnfenceBrokerOperation` follows.

    The index of the operation becomes the broker epoch. Fails with FAILED_PRECONDITION if the server was
    removed, unless `returns` is set.

    Attributes:
        incarnation: a UUID that is new each time the server starts. If this incarnation is already
            registered, the operation updates only `machine`, `unfit` and `impairment`.
        addresses: where other servers and clients reach the server.
        zone: its `clustering.zone`, or "" for none.
        feature_level: the highest feature level that the server supports.
        ended: how the server last shut down. A replica that may have lost committed messages cannot lead
            until it has caught up. Streams that fsync before they commit lose no committed messages in an
            unclean shutdown.
        node_id: its Raft node id; a wiped disk gets a new one.
        lost: (stream UUID, partition id) of the replicas that cannot be read.
        returns: whether a removed server may register again, as a new Raft node with empty storage.
        machine: the same for all servers on one machine, or "" if unknown.
        unfit: whether it should get no new partitions. This and `machine` are ignored below
            `FeatureLevel.TOPOLOGY`.
        impairment: why it leaves its work to others, where that is possible (`impairments.py`). This is
            ignored until `FeatureLevel.IMPAIRMENTS` is in effect.
    """

    broker: str
    incarnation: uuid.UUID
    addresses: tuple[str, ...] = ()
    zone: str = ""
    feature_level: int = 0
    ended: ShutdownKind = ShutdownKind.UNCLEAN
    node_id: int = 0
    lost: tuple[tuple[uuid.UUID, int], ...] = ()
    returns: bool = False
    machine: str = ""
    unfit: bool = False
    impairment: Impairment = Impairment.NONE

    @property
    def level(self) -> FeatureLevel:
        return FeatureLevel.RETURNING_BROKERS if self.returns else FeatureLevel.BASE

    def encode(self) -> bytes:
        body = internal_pb2.RegisterBroker(
            broker=self.broker,
            incarnation=self.incarnation.bytes,
            addresses=self.addresses,
            zone=self.zone,
            feature_level=self.feature_level,
            ended=self.ended.value,
            node_id=self.node_id,
            lost=_encode_replicas(self.lost),
            returns=self.returns,
            machine=self.machine,
            unfit=self.unfit,
            impairment=self.impairment,
        )
        return envelope(internal_pb2.REGISTER_BROKER, body)


@dataclass(frozen=True, slots=True)
class FenceBrokerOperation:
    """The operation that declares a server dead, so that it loses its leaderships and leaves every ISR.

    `suggested` names new leaders, which are used if they are eligible. Fails with NOT_FOUND for an unknown
    server, and with FAILED_PRECONDITION if the server was removed or has a newer epoch.
    """

    broker: str
    broker_epoch: int
    suggested: SuggestedLeaders = ()

    level = FeatureLevel.BASE

    def encode(self) -> bytes:
        body = internal_pb2.FenceBroker(
            broker=self.broker, broker_epoch=self.broker_epoch, wishes=_encode_suggested(self.suggested)
        )
        return envelope(internal_pb2.FENCE_BROKER, body)


@dataclass(frozen=True, slots=True)
class UnfenceBrokerOperation:
    """The operation that allows a server to lead partitions, once it is alive and has current metadata.

    It raises the same errors as `FenceBrokerOperation`.
    """

    broker: str
    broker_epoch: int

    level = FeatureLevel.BASE

    def encode(self) -> bytes:
        body = internal_pb2.UnfenceBroker(broker=self.broker, broker_epoch=self.broker_epoch)
        return envelope(internal_pb2.UNFENCE_BROKER, body)


@dataclass(frozen=True, slots=True)
class AdmitBrokerOperation:
    """A variant of `UnfenceBrokerOperation` that elects no leader for partitions with several replicas.

    The controller elects those leaders later, after comparing the replicas' logs (`comparison.py`).
    """

    broker: str
    broker_epoch: int

    level = FeatureLevel.LOG_COMPARISON

    def encode(self) -> bytes:
        body = internal_pb2.AdmitBroker(broker=self.broker, broker_epoch=self.broker_epoch)
        return envelope(internal_pb2.ADMIT_BROKER, body)


@dataclass(frozen=True, slots=True)
class DrainBrokerOperation:
    """The operation that moves leaderships away from a server that is about to stop.

    It raises the errors of `FenceBrokerOperation`, and FAILED_PRECONDITION if the server is fenced.
    """

    broker: str
    broker_epoch: int
    suggested: SuggestedLeaders = ()

    level = FeatureLevel.BASE

    def encode(self) -> bytes:
        body = internal_pb2.DrainBroker(
            broker=self.broker, broker_epoch=self.broker_epoch, wishes=_encode_suggested(self.suggested)
        )
        return envelope(internal_pb2.DRAIN_BROKER, body)


@dataclass(frozen=True, slots=True)
class UnregisterBrokerOperation:
    """The operation that removes a server permanently.

    It raises the errors of `FenceBrokerOperation`, and FAILED_PRECONDITION if the server still has a replica.
    """

    broker: str
    broker_epoch: int

    level = FeatureLevel.BASE

    def encode(self) -> bytes:
        body = internal_pb2.UnregisterBroker(broker=self.broker, broker_epoch=self.broker_epoch)
        return envelope(internal_pb2.UNREGISTER_BROKER, body)


@dataclass(frozen=True, slots=True)
class WithdrawReplicasOperation:
    """The operation that removes some of a server's replicas from leadership and the ISR until they catch up.

    It raises the same errors as `FenceBrokerOperation`. Partitions that do not exist are skipped.

    Attributes:
        replicas: (stream UUID, partition id) of each replica.
        lost: whether the replicas may lack committed messages.
        leader_epochs: the expected leader epoch for each entry of `replicas`. An entry is skipped if its
            partition's epoch differs. Only the controller sets this; it is empty if the server itself
            proposes the operation.
        suggested: new leaders, which are used if they are eligible.
    """

    broker: str
    broker_epoch: int
    replicas: tuple[tuple[uuid.UUID, int], ...]
    lost: bool = False
    leader_epochs: tuple[int, ...] = ()
    suggested: SuggestedLeaders = ()

    @property
    def level(self) -> FeatureLevel:
        return FeatureLevel.MAINTENANCE if self.leader_epochs else FeatureLevel.BASE

    def encode(self) -> bytes:
        body = internal_pb2.WithdrawReplicas(
            broker=self.broker,
            broker_epoch=self.broker_epoch,
            replicas=_encode_replicas(self.replicas),
            lost=self.lost,
            leader_epochs=self.leader_epochs,
            wishes=_encode_suggested(self.suggested),
        )
        return envelope(internal_pb2.WITHDRAW_REPLICAS, body)


class BrokerMaintenanceFlag(Enum):
    """A maintenance flag that an operator sets on a server. It persists across restarts."""

    DRAINED = 1  # the server gets no new partitions, and leads only if no other replica can
    REMOVED = 2  # like DRAINED, but its replicas also move away, and then it is unregistered


@dataclass(frozen=True, slots=True)
class SetMaintenanceFlagOperation:
    """The idempotent operation that sets a maintenance flag on a server, or clears it if `end` is true.

    Fails with NOT_FOUND for an unknown server, and with FAILED_PRECONDITION if the server was removed or
    partitions still need it.
    """

    broker: str
    mark: BrokerMaintenanceFlag
    end: bool = False

    level = FeatureLevel.MAINTENANCE

    def encode(self) -> bytes:
        body = internal_pb2.MarkBroker(broker=self.broker, mark=self.mark.value, end=self.end)
        return envelope(internal_pb2.MARK_BROKER, body)


BrokerOperation: TypeAlias = (
    RegisterBrokerOperation
    | FenceBrokerOperation
    | UnfenceBrokerOperation
    | AdmitBrokerOperation
    | DrainBrokerOperation
    | UnregisterBrokerOperation
    | WithdrawReplicasOperation
    | SetMaintenanceFlagOperation
)


def decode_ended(number: int) -> ShutdownKind:
    """Decode how a server's last run ended. Raises OperationError for an unknown number."""
    try:
        return ShutdownKind(number)
    except ValueError:
        raise OperationError(f"shutdown kind {number} is not known to this version of liftbridge") from None


def decode_impairment(number: int) -> Impairment:
    """Raises OperationError for an unknown number."""
    try:
        return Impairment(number)
    except ValueError:
        raise OperationError(f"impairment {number} is not known to this version of liftbridge") from None


def _encode_replicas(replicas: tuple[tuple[uuid.UUID, int], ...]) -> list[internal_pb2.ReplicaId]:
    return [
        internal_pb2.ReplicaId(stream_id=stream_id.bytes, partition=partition)
        for stream_id, partition in replicas
    ]


def _decode_replicas(
    replicas: RepeatedCompositeFieldContainer[internal_pb2.ReplicaId],
) -> tuple[tuple[uuid.UUID, int], ...]:
    return tuple((decode_stream_id(replica.stream_id), replica.partition) for replica in replicas)


def _encode_suggested(suggested: SuggestedLeaders) -> list[internal_pb2.LeaderWish]:
    return [
        internal_pb2.LeaderWish(stream_id=stream_id.bytes, partition=partition, leader=leader)
        for stream_id, partition, leader in suggested
    ]


def _decode_suggested(wishes: RepeatedCompositeFieldContainer[internal_pb2.LeaderWish]) -> SuggestedLeaders:
    return tuple((decode_stream_id(wish.stream_id), wish.partition, wish.leader) for wish in wishes)


def _decode_register(body: bytes) -> RegisterBrokerOperation:
    message = internal_pb2.RegisterBroker.FromString(body)
    return RegisterBrokerOperation(
        broker=message.broker,
        incarnation=decode_uuid(message.incarnation, "incarnation of a broker"),
        addresses=tuple(message.addresses),
        zone=message.zone,
        feature_level=message.feature_level,
        ended=decode_ended(message.ended),
        node_id=message.node_id,
        lost=_decode_replicas(message.lost),
        returns=message.returns,
        machine=message.machine,
        unfit=message.unfit,
        impairment=decode_impairment(message.impairment),
    )


def _decode_fence(body: bytes) -> FenceBrokerOperation:
    message = internal_pb2.FenceBroker.FromString(body)
    return FenceBrokerOperation(message.broker, message.broker_epoch, _decode_suggested(message.wishes))


def _decode_unfence(body: bytes) -> UnfenceBrokerOperation:
    message = internal_pb2.UnfenceBroker.FromString(body)
    return UnfenceBrokerOperation(message.broker, message.broker_epoch)


def _decode_admit(body: bytes) -> AdmitBrokerOperation:
    message = internal_pb2.AdmitBroker.FromString(body)
    return AdmitBrokerOperation(message.broker, message.broker_epoch)


def _decode_drain(body: bytes) -> DrainBrokerOperation:
    message = internal_pb2.DrainBroker.FromString(body)
    return DrainBrokerOperation(message.broker, message.broker_epoch, _decode_suggested(message.wishes))


def _decode_unregister(body: bytes) -> UnregisterBrokerOperation:
    message = internal_pb2.UnregisterBroker.FromString(body)
    return UnregisterBrokerOperation(message.broker, message.broker_epoch)


def _decode_withdraw(body: bytes) -> WithdrawReplicasOperation:
    message = internal_pb2.WithdrawReplicas.FromString(body)
    return WithdrawReplicasOperation(
        broker=message.broker,
        broker_epoch=message.broker_epoch,
        replicas=_decode_replicas(message.replicas),
        lost=message.lost,
        leader_epochs=tuple(message.leader_epochs),
        suggested=_decode_suggested(message.wishes),
    )


def _decode_mark(body: bytes) -> SetMaintenanceFlagOperation:
    message = internal_pb2.MarkBroker.FromString(body)
    try:
        mark = BrokerMaintenanceFlag(message.mark)
    except ValueError:
        raise OperationError(
            f"broker maintenance flag {message.mark} is not known to this version of liftbridge"
        ) from None
    return SetMaintenanceFlagOperation(message.broker, mark, message.end)


DECODERS: dict[int, Callable[[bytes], BrokerOperation]] = {
    internal_pb2.REGISTER_BROKER: _decode_register,
    internal_pb2.FENCE_BROKER: _decode_fence,
    internal_pb2.UNFENCE_BROKER: _decode_unfence,
    internal_pb2.ADMIT_BROKER: _decode_admit,
    internal_pb2.DRAIN_BROKER: _decode_drain,
    internal_pb2.UNREGISTER_BROKER: _decode_unregister,
    internal_pb2.WITHDRAW_REPLICAS: _decode_withdraw,
    internal_pb2.MARK_BROKER: _decode_mark,
}
