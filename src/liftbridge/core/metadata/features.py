"""Feature levels, which allow rolling upgrades and rollbacks.

A broker cannot skip an operation that it does not know, because its state would then differ from all others.
So each operation has a level, each broker registers with the highest level that it supports, and the cluster
has a level in effect: the highest one of the operations that it has applied.

`FinishUpgradeOperation` raises the level in effect. Until then the cluster uses only what the previous
release knows (`ClusterState.usable_level`), so that every server can go back to it.
docs/internals/replication.md describes what a new operation needs.

Invariants:
- The level of an operation never changes, and neither does the meaning of a level.
- An operation is refused if a registered broker does not support it, and so is a broker that does not support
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
from liftbridge.core.metadata.operations import (
    FinishUpgradeOperation,
    Operation,
)
from liftbridge.protocol.feature_levels import FeatureLevel
from liftbridge.protocol.metadata_errors import MetadataError
from liftbridge.protocol.reasons import Reason

# Releases below this level have no `FinishUpgradeOperation`. They use a feature as soon as all brokers
# support it.
EXPLICIT_UPGRADE_LEVEL = 5
# From this level on, a replica that was down becomes leader only after the replicas' logs have been compared.
COMPARISON_LEVEL = 2
# From this level on, the replicas of paused partitions stay in sync, like those of running partitions.
PAUSED_REPLICATION_LEVEL = 4
# From this level on, logs may contain producer sequence numbers, which deduplicate retried publishes.
NUMBERS_LEVEL = 4
# From this level on, a leader ignores the NATS copy of a message that was already stored from a gRPC publish.
MARKS_LEVEL = 4
# From this level on, the metadata remembers the ids of erased messages.
ERASED_IDS_LEVEL = 6
# From this level on, servers keep the state of queues and store their dead letters.
QUEUES_LEVEL = 4
# From this level on, streams may be mirrors.
MIRRORS_LEVEL = 4
# From this level on, mirrors copy their sources' settings and consumer state, and queues can be imported.
STREAM_STATE_LEVEL = 5
# From this level on, the metadata has the machine and the fitness of each broker.
TOPOLOGY_LEVEL = 6
# From this level on, every server keeps a manifest, and the cluster can give up lost offsets.
MANIFEST_LEVEL = 7
# From this level on, replicas agree on the removal of deletions, and whole keys can be erased.
DELETIONS_LEVEL = 7
# From this level on, a stream can refuse misplaced keys before it becomes keyed.
KEY_FENCE_LEVEL = 7
# From this level on, every leader marks the records of messages without acks, so followers can listen.
STANDBY_LEVEL = 7
# Servers of this level accept forwarded messages. Once it is in effect, streams remember their earlier
# partition counts, so producers can number their messages per stream.
LANES_LEVEL = 8
# From this level on, members of consumer groups can keep revoked partitions until they release them.
HANDOVER_LEVEL = 8
# From this level on, the metadata has the gaps of partitions, and leaders also mark what other streams ack.
GAPS_LEVEL = 8

# What each feature level enables. `_GUARANTEES` require the level to be in effect, whereas `_FEATURES` only
# require it to be usable (`ClusterState.usable_level`).
_GUARANTEES = {
    COMPARISON_LEVEL: "comparison of the logs before a restarted replica leads",
    NUMBERS_LEVEL: "exactly-once publishing and the direct path",
    TOPOLOGY_LEVEL: "placement that avoids shared machines and full disks",
    DELETIONS_LEVEL: "the agreed removal of tombstones and expired messages",
    LANES_LEVEL: "producer numbers with PARTITION_BY_KEY, listening for messages that another stream acks",
    FeatureLevel.GROUPS: "keeping the partitions of a broken Consume call for its timeout, "
    "committing without a slow or full server",
}
_FEATURES = {
    3: "editing and purging streams",
    4: "deduplication by message id, work queues, mirrors, erasing messages, several subjects per stream",
    5: "pausing, moving and restoring queues, delayed jobs without a limit, mirrors that copy consumer "
    "state, settings and erasures",
    6: "keyed streams",
    7: "giving up lost messages on all replicas, erasing keys, ordered queues",
    8: "the agreed handover in consumer groups, the Consume call",
    9: "skipping a message for a group",
    10: "the durability replicated",
}


def check_level(operation: Operation, level: int, brokers: Iterable[RegisteredBroker]) -> None:
    """Raise FAILED_PRECONDITION if an operation is incompatible with a broker's feature level.

    That is the case if a registered broker does not support the operation, or if the operation registers a
    broker that does not support `level`, the level in effect.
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
        check_support(needed, (broker for broker in brokers if not _is_removed(operation, broker)))


def check_support(level: int, brokers: Iterable[RegisteredBroker], feature: str = "this") -> None:
    """Raise FAILED_PRECONDITION if a broker does not support the level that a feature needs."""
    for broker in brokers:
        if broker.feature_level < level and broker.state is not BrokerState.REMOVED:
            raise _failed(
                f"broker {broker.id!r} runs a version of liftbridge that does not know {feature} yet "
                f"(feature level {broker.feature_level}, needed is {level}); upgrade that broker first"
            )


def check_usable(level: int, usable: int, brokers: Iterable[RegisteredBroker], feature: str) -> None:
    """Raise FAILED_PRECONDITION if a feature needs a level that only a finished upgrade provides."""
    if level > usable:
        check_support(level, brokers, feature)
        raise _failed(
            f"the upgrade of the cluster has to be finished for {feature}; "
            "`liftbridge cluster upgrade finish` does that, and rules out a rollback"
        )


def step_to_minimum(brokers: Iterable[RegisteredBroker], incarnation: uuid.UUID) -> Operation:
    """Return the next operation that raises a stopped cluster to `FeatureLevel.MINIMUM`.

    A broker that is registered with a lower level would block that, and may be gone for good. It is therefore
    registered again on its behalf, as a process `incarnation` that supports just the minimum level. That is
    true of any process that can still register, and releases 0.7.0 and 0.8.0 apply it in the same way.

    The registration claims no loss, so the broker's replicas stay eligible as if it had been fenced. A broker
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


def disabled_features(in_effect: int, usable: int) -> list[str]:
    """Return descriptions of the features that the cluster's feature level does not allow yet."""
    guarantees = [text for level, text in _GUARANTEES.items() if level > in_effect]
    return guarantees + [text for level, text in _FEATURES.items() if level > usable]


def supported_level(brokers: Iterable[RegisteredBroker]) -> int:
    """Return the highest level that all brokers support."""
    levels = (broker.feature_level for broker in brokers if broker.state is not BrokerState.REMOVED)
    return min(levels, default=FeatureLevel.CURRENT)


def replicates_paused(brokers: Iterable[RegisteredBroker]) -> bool:
    """Whether the replicas of paused partitions stay in sync: all active brokers have to support that."""
    return all(broker.feature_level >= PAUSED_REPLICATION_LEVEL for broker in brokers if broker.alive)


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
