"""The registry of servers: which ones exist, and which of them may lead.

The registry has a record for each server that ever registered and was not removed. It has nothing that
depends on time, such as sessions and heartbeats. The controller observes those, and turns its conclusions
into operations.

Invariants:
- A broker epoch is the Raft index of the server's registration, so it increases with every restart.
- An operation that carries an outdated broker epoch changes nothing.
- A removed server cannot register again under its id, unless it comes back with empty storage. The registry
  remembers the most recently removed ids for this check.
- A server's maintenance flag stays set until an operator clears it, even if the server restarts.
"""

from __future__ import annotations

import uuid
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from enum import Enum
from types import MappingProxyType

from liftbridge.core.metadata.broker_operations import (
    AdmitBrokerOperation,
    BrokerMaintenanceFlag,
    BrokerOperation,
    DrainBrokerOperation,
    Impairment,
    RegisterBrokerOperation,
    SetMaintenanceFlagOperation,
    ShutdownKind,
    UnfenceBrokerOperation,
    UnregisterBrokerOperation,
    WithdrawReplicasOperation,
    decode_ended,
    decode_impairment,
)
from liftbridge.core.metadata.health import Duties, Fitness, ServerHealth, ShutdownPhase
from liftbridge.core.metadata.operation_format import OperationError, decode_uuid
from liftbridge.proto import internal_pb2
from liftbridge.protocol.metadata_errors import MetadataError, invalid
from liftbridge.protocol.reasons import Reason

REMOVED_KEPT = 1024


class BrokerState(Enum):
    """The stored state of a server's session. `health.py` says what the server may do in each."""

    FENCED = 1  # the server is down: it has just started or sends no heartbeats
    ACTIVE = 2
    DRAINING = 3  # the server is leaving, and leads a partition only if no other replica can
    REMOVED = 4  # the server was removed from the cluster permanently


@dataclass(frozen=True, slots=True)
class RegisteredBroker:
    """The metadata record of a registered server. Most attributes are those of `RegisterBrokerOperation`.

    Attributes:
        epoch: the broker epoch, which is the index of its registration.
        drained: whether an operator has drained it, so that it should lead nothing and get no new partitions.
        removing: whether an operator is removing it, which implies draining.
        duties: those that follow from `health`.
    """

    id: str
    incarnation: uuid.UUID
    epoch: int
    addresses: tuple[str, ...]
    zone: str
    feature_level: int
    ended: ShutdownKind
    node_id: int
    state: BrokerState
    drained: bool = False
    removing: bool = False
    machine: str = ""
    unfit: bool = False
    impairment: Impairment = Impairment.NONE
    duties: Duties = field(init=False, repr=False, compare=False)

    def __post_init__(self) -> None:
        # Elections and placement read the duties for every partition, so they are looked up only once.
        object.__setattr__(self, "duties", self.health.duties)

    @property
    def health(self) -> ServerHealth:
        """The health of the server, as far as the metadata shows it."""
        return ServerHealth(
            is_removed=self.state is BrokerState.REMOVED,
            is_removing=self.removing,
            is_down=self.state is BrokerState.FENCED,
            is_drained=self.drained,
            shutdown=ShutdownPhase.LEAVING if self.state is BrokerState.DRAINING else ShutdownPhase.RUNNING,
            fitness=Fitness.UNFIT if self.unfit else Fitness.FIT,
            impairment=self.impairment,
        )

    @property
    def serves(self) -> bool:
        """Whether the server may get new partitions: it is active, and neither drained nor being removed."""
        return self.duties.gets_replicas

    @property
    def marked(self) -> bool:
        """Whether an operator has drained the server or is removing it."""
        return self.drained or self.removing

    @property
    def alive(self) -> bool:
        """Whether the server is neither down nor removed, so it may be in an ISR and lead if necessary."""
        return self.duties.may_lead


class BrokerRegistry:
    def __init__(self, records: Iterable[RegisteredBroker] = ()) -> None:
        self._by_id = {record.id: record for record in records}

    @property
    def by_id(self) -> Mapping[str, RegisteredBroker]:
        """A live view of the server records, keyed by id, in order of first registration."""
        return MappingProxyType(self._by_id)

    def record(self, broker: str) -> RegisteredBroker:
        """Return the record of a server. Raises MetadataError NOT_FOUND if there is none."""
        record = self._by_id.get(broker)
        if record is None:
            raise MetadataError(Reason.SERVER_NOT_FOUND, f"No such broker: {broker!r}")
        return record

    def alive(self, broker: str) -> bool:
        record = self._by_id.get(broker)
        return record is not None and record.alive

    def serves(self, broker: str) -> bool:
        """Whether a server may get partitions and leaderships."""
        record = self._by_id.get(broker)
        return record is not None and record.serves

    def marked(self, broker: str) -> bool:
        """Whether an operator wants a server to give up its leaderships."""
        record = self._by_id.get(broker)
        return record is not None and record.marked

    def impairment(self, broker: str) -> Impairment:
        record = self._by_id.get(broker)
        return Impairment.NONE if record is None else record.impairment

    def known_dead(self, broker: str) -> bool:
        """Whether a server is registered but not alive."""
        record = self._by_id.get(broker)
        return record is not None and not record.alive

    def check(self, operation: BrokerOperation, holds_replicas: bool) -> None:
        """Raise MetadataError if the operation cannot be applied to the registry.

        `holds_replicas`: whether a partition has a replica on the server.
        """
        if isinstance(operation, RegisterBrokerOperation):
            if not operation.broker:
                raise invalid("a broker needs an id")
            known = self._by_id.get(operation.broker)
            if known is not None and known.state is BrokerState.REMOVED and not operation.returns:
                raise _failed(
                    f"broker {operation.broker!r} was removed from the cluster; to use it again, give it an "
                    "empty data directory"
                )
            return
        record = self.record(operation.broker)
        if record.state is BrokerState.REMOVED:
            if isinstance(operation, SetMaintenanceFlagOperation):
                text = f"No such broker: {operation.broker!r} was removed from the cluster"
                raise MetadataError(Reason.SERVER_NOT_FOUND, text)
            raise _failed(f"broker {operation.broker!r} was removed from the cluster")
        if isinstance(operation, SetMaintenanceFlagOperation):
            self._check_mark(operation)
            return
        if record.epoch != operation.broker_epoch:
            raise _failed(
                f"broker {operation.broker!r} has a newer registration, with epoch {record.epoch}; the "
                f"operation was meant for epoch {operation.broker_epoch}"
            )
        if isinstance(operation, DrainBrokerOperation) and not record.alive:
            raise _failed(f"broker {operation.broker!r} cannot be drained: it is down and leads no partition")
        if isinstance(operation, UnregisterBrokerOperation) and holds_replicas:
            raise _failed(f"broker {operation.broker!r} holds replicas; move them to other brokers first")

    def _check_mark(self, operation: SetMaintenanceFlagOperation) -> None:
        others = [
            record.id
            for record in self._by_id.values()
            if record.id != operation.broker and record.state is not BrokerState.REMOVED and not record.marked
        ]
        if not operation.end and not others:
            raise _failed(
                f"without broker {operation.broker!r} nobody would be left to lead partitions: the cluster "
                "has no other broker, or all others are drained or being removed"
            )

    def apply(self, index: int, operation: BrokerOperation) -> RegisteredBroker:
        """Apply an operation that has passed `check`, and return the server's new record."""
        record = self._by_id.get(operation.broker)
        if isinstance(operation, RegisterBrokerOperation):
            if record is not None and record.incarnation == operation.incarnation:
                self._by_id[record.id] = replace(
                    record, machine=operation.machine, unfit=operation.unfit, impairment=operation.impairment
                )
                return self._by_id[record.id]
            if record is not None and record.state is BrokerState.REMOVED:
                record = None  # a removed server that rejoins loses its earlier maintenance flags
            record = RegisteredBroker(
                operation.broker,
                operation.incarnation,
                index,
                operation.addresses,
                operation.zone,
                operation.feature_level,
                operation.ended,
                operation.node_id,
                BrokerState.FENCED,
                drained=record is not None and record.drained,
                removing=record is not None and record.removing,
                machine=operation.machine,
                unfit=operation.unfit,
                impairment=operation.impairment,
            )
        else:
            assert record is not None, operation
            if isinstance(operation, UnfenceBrokerOperation | AdmitBrokerOperation):
                # Only a fenced server becomes active. A draining server keeps its state.
                if not record.alive:
                    record = replace(record, state=BrokerState.ACTIVE)
            elif isinstance(operation, DrainBrokerOperation):
                record = replace(record, state=BrokerState.DRAINING)
            elif isinstance(operation, UnregisterBrokerOperation):
                record = replace(record, state=BrokerState.REMOVED)
            elif isinstance(operation, SetMaintenanceFlagOperation):
                is_set = not operation.end
                if operation.mark is BrokerMaintenanceFlag.DRAINED:
                    record = replace(record, drained=is_set)
                else:
                    record = replace(record, removing=is_set)
            elif not isinstance(operation, WithdrawReplicasOperation):
                record = replace(record, state=BrokerState.FENCED)
        self._by_id[record.id] = record
        self._forget_removed()
        return record

    def _forget_removed(self) -> None:
        removed = [record.id for record in self._by_id.values() if record.state is BrokerState.REMOVED]
        for broker in removed[: max(0, len(removed) - REMOVED_KEPT)]:
            del self._by_id[broker]

    def encode(self) -> list[internal_pb2.BrokerRecord]:
        """Return the registry as protobuf messages. Equal registries have equal encodings."""
        return [
            internal_pb2.BrokerRecord(
                broker=record.id,
                incarnation=record.incarnation.bytes,
                broker_epoch=record.epoch,
                addresses=record.addresses,
                zone=record.zone,
                feature_level=record.feature_level,
                ended=record.ended.value,
                node_id=record.node_id,
                state=record.state.value,
                drained=record.drained,
                removing=record.removing,
                machine=record.machine,
                unfit=record.unfit,
                impairment=record.impairment,
            )
            for record in self._by_id.values()
        ]

    @staticmethod
    def decode(messages: Iterable[internal_pb2.BrokerRecord]) -> BrokerRegistry:
        """Rebuild a registry from the result of `encode`. Raises OperationError if the data is invalid."""
        brokers = BrokerRegistry()
        for message in messages:
            try:
                state = BrokerState(message.state)
            except ValueError:
                raise OperationError(
                    f"broker {message.broker!r} is in unknown state {message.state}"
                ) from None
            if message.broker in brokers._by_id:
                raise OperationError(f"broker {message.broker!r} is listed twice")
            brokers._by_id[message.broker] = RegisteredBroker(
                message.broker,
                decode_uuid(message.incarnation, "incarnation of a broker"),
                message.broker_epoch,
                tuple(message.addresses),
                message.zone,
                message.feature_level,
                decode_ended(message.ended),
                message.node_id,
                state,
                message.drained,
                message.removing,
                message.machine,
                message.unfit,
                decode_impairment(message.impairment),
            )
        return brokers


def _failed(text: str) -> MetadataError:
    return MetadataError(Reason.FAILED_PRECONDITION, text)
