"""Feature levels, which allow rolling upgrades and rollbacks.

A server cannot skip an operation that it does not know, because its state would then differ from all others.
So each operation has a level, each server registers with the highest level that it supports, and the cluster
has a level in effect: the highest one of the operations that it has applied.

`FinishUpgradeOperation` raises the level in effect. Until then the cluster uses only what the previous
release knows, so that every server can go back to it. `protocol/feature_levels.py` lists the levels, and
docs/internals/replication.md describes what a new operation needs.

Invariants:
- The level of an operation never changes, and neither does the meaning of a level.
- An operation is refused if a registered server does not support it, and so is a server that does not support
  the level in effect. Both rules are checked when an operation is applied, so nobody can bypass them.
"""

from __future__ import annotations

import uuid
from collections.abc import Iterable

from liftbridge.core.metadata.broker_operations import (
    BrokerMaintenanceFlag,
    RegisterBrokerOperation,
    SetMaintenanceFlagOperation,
    ShutdownKind,
)
from liftbridge.core.metadata.brokers import BrokerState, RegisteredBroker
from liftbridge.core.metadata.operations import FinishUpgradeOperation, Operation
from liftbridge.protocol.feature_levels import FeatureLevel
from liftbridge.protocol.metadata_errors import MetadataError
from liftbridge.protocol.reasons import Reason

# What the levels above the minimum enable, as the status of an unfinished upgrade lists it.
_FEATURES = (
    (FeatureLevel.SAFE_DEFAULTS, "requiring a majority of the replicas in existing streams"),
    (FeatureLevel.STORED_ACCESS, "storing tokens and grants"),
    (FeatureLevel.QUEUE_SETTINGS, "editing queues"),
    (FeatureLevel.GROUP_PATTERNS, "groups that read patterns"),
)


def check_level(operation: Operation, level: int, brokers: Iterable[RegisteredBroker]) -> None:
    """Raise FAILED_PRECONDITION if an operation is incompatible with a server's feature level.

    That is the case if a registered server does not support the operation, or if the operation registers a
    server that does not support `level`, the level in effect.
    """
    if isinstance(operation, RegisterBrokerOperation):
        if operation.feature_level < level:
            raise _failed(
                f"the cluster uses feature level {level}, but broker {operation.broker!r} runs a version of "
                f"liftbridge that supports only level {operation.feature_level}; upgrade that broker"
            )
        if not operation.returns:
            return
    needed = operation.level
    if needed > level:
        _check_support(needed, (broker for broker in brokers if not _is_removed(operation, broker)))


def _check_support(level: int, brokers: Iterable[RegisteredBroker]) -> None:
    """Raise FAILED_PRECONDITION if a server does not support the level that a change needs."""
    for broker in brokers:
        if broker.feature_level < level and broker.state is not BrokerState.REMOVED:
            raise _failed(
                f"broker {broker.id!r} runs a version of liftbridge that does not know this yet "
                f"(feature level {broker.feature_level}, needed is {level}); upgrade that broker first"
            )


def check_in_effect(level: int, in_effect: int, brokers: Iterable[RegisteredBroker]) -> None:
    """Raise FAILED_PRECONDITION if a change needs a level that only a finished upgrade provides."""
    if level > in_effect:
        _check_support(level, brokers)
        raise _failed(
            "the upgrade of the cluster has to be finished for this change; "
            "`liftbridge cluster upgrade finish` does that, and rules out a rollback"
        )


def step_to_minimum(brokers: Iterable[RegisteredBroker], incarnation: uuid.UUID) -> Operation:
    """Return the next operation that raises a stopped cluster to `FeatureLevel.MINIMUM`.

    A server that is registered with a lower level would block that, and may be gone for good. It is therefore
    registered again on its behalf, as a process `incarnation` that supports just the minimum level. That is
    true of any process that can still register, and release 0.9.0 applies it in the same way.

    The registration claims no loss, so the server's replicas stay eligible as if it had been fenced. A server
    that does return reports its losses in its own registration, before it can lead.
    """
    for broker in brokers:
        if broker.feature_level < FeatureLevel.MINIMUM and broker.state is not BrokerState.REMOVED:
            return RegisterBrokerOperation(
                broker.id,
                incarnation,
                addresses=broker.addresses,
                zone=broker.zone,
                feature_level=int(FeatureLevel.MINIMUM),
                ended=ShutdownKind.CLEAN,
                node_id=broker.node_id,
                machine=broker.machine,
            )
    return FinishUpgradeOperation(FeatureLevel.MINIMUM)


def disabled_features(in_effect: int) -> list[str]:
    """Return descriptions of the features that the level in effect does not allow yet."""
    return [text for level, text in _FEATURES if level > in_effect]


def supported_level(brokers: Iterable[RegisteredBroker]) -> int:
    """Return the highest level that all servers support."""
    levels = (broker.feature_level for broker in brokers if broker.state is not BrokerState.REMOVED)
    return min(levels, default=FeatureLevel.CURRENT)


def _is_removed(operation: Operation, broker: RegisteredBroker) -> bool:
    """Whether `broker` is dead and the operation removes it, so that its feature level can be ignored."""
    return (
        isinstance(operation, SetMaintenanceFlagOperation)
        and operation.mark is BrokerMaintenanceFlag.REMOVED
        and operation.broker == broker.id
        and not broker.alive
    )


def _failed(text: str) -> MetadataError:
    return MetadataError(Reason.FAILED_PRECONDITION, text)
