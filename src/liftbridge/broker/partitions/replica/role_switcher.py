"""Decides which role a replica (`partition.py`) has, and applies changes of the metadata to it.

`ReplicaManager` (`partitions/replicas.py`) calls `apply_metadata` while an operation is applied. This module
does what must happen synchronously: it ends the role. The task of the replica (`partitions/lifecycle.py`)
does the rest, and calls `begin_role` for the next one.

Invariant: when `apply_metadata` returns, a deposed leader stores nothing and acks nothing. It refuses the
messages that wait for an ack, and holds new ones for the next leader (`held_messages.py`).

Tests: tests/broker/test_partition_health.py, tests/virtual/test_virtual_deposed_leader.py.
"""

from __future__ import annotations

from liftbridge.broker.config.partition_settings import PartitionSettings
from liftbridge.broker.partition_health import PartitionProblemCategory, log_problem, metadata_problem
from liftbridge.broker.partitions.intake import intake_events, leader_intake, listening
from liftbridge.broker.partitions.replica import candidacy
from liftbridge.broker.partitions.replica.follower_role import FollowerRole
from liftbridge.broker.partitions.replica.leader_role import LeaderRole
from liftbridge.broker.partitions.replica.partition import PartitionReplica
from liftbridge.broker.partitions.replica.role import ReplicaRole
from liftbridge.broker.partitions.replica.state import ENDED, ReplicaEvent, ReplicaState
from liftbridge.broker.replication.replica import key_of
from liftbridge.core.metadata.model import PartitionRecord, StreamRecord
from liftbridge.log import LogError
from liftbridge.protocol.conditions import StatusCondition
from liftbridge.protocol.reasons import Reason

NOT_LEADER = "another server leads the partition, or nobody does"


def begin_role(partition: PartitionReplica) -> LeaderRole | FollowerRole | None:
    """Create the role that the metadata assigns. Returns None if the replica is closing or offline."""
    if partition.closing or partition.offline_role is not None:
        return None
    if not partition.is_named_leader:
        follower = FollowerRole(partition.replica_log, partition.intake)
        partition.transition(ReplicaEvent.FOLLOWS, follower)
        return follower
    try:
        leader = LeaderRole(partition.replica_log, partition.intake)
    except (OSError, LogError, ValueError) as error:
        _fail_to_lead(partition, error)
        return None
    partition.transition(ReplicaEvent.BEGINS, leader)
    return leader


def _fail_to_lead(partition: PartitionReplica, error: Exception) -> None:
    partition.take_offline(
        log_problem(f"the leader epoch cannot begin: {error}", error, StatusCondition.WRITE_FAILED)
    )


# -- changes of the metadata -------------------------------------------------------------------------------


def apply_metadata(
    partition: PartitionReplica, stream: StreamRecord, metadata: PartitionRecord, is_named_leader: bool
) -> None:
    """Apply a change of the metadata. `is_named_leader` says whether it names this replica.

    If the partition was paused, the caller must call `PartitionReplica.stop` later. A change to read-only
    affects only messages that arrive afterwards.
    """
    affected = metadata is not partition.metadata or is_named_leader != partition.is_named_leader
    if metadata.leader != (previous := partition.metadata.leader):
        partition.is_resumed = partition.is_resumed and not previous
        partition.predecessor = previous if _passes_on_messages(partition, previous, metadata) else ""
    _set_metadata(partition, stream, metadata)
    if affected:
        partition.replica_log.problems.set(
            PartitionProblemCategory.METADATA, metadata_problem(stream, metadata)
        )
        if metadata.paused and not partition.replicates_only and partition.actual_state not in ENDED:
            partition.transition(ReplicaEvent.PAUSED)
            partition.ready.set()
        if partition.is_named_leader and not (is_named_leader and _is_epoch_of(partition, metadata)):
            step_down(partition)
        if is_named_leader and not partition.is_named_leader:
            _step_up(partition)
        elif partition.leader_role is not None:
            try:
                partition.leader_role.apply_metadata(metadata)
            except (OSError, LogError, ValueError) as error:
                _fail_to_lead(partition, error)
        partition.waiters.wake()
    partition.update_intake()
    # Do this even if the partition is unchanged, because this server's broker epoch may have changed.
    if isinstance(partition.replica_log.role, FollowerRole):
        partition.replica_log.role.follow()
    elif partition.leader_role is None:
        partition.task_wakeup.wake()


def _set_metadata(partition: PartitionReplica, stream: StreamRecord, metadata: PartitionRecord) -> None:
    if stream.skips != partition.stream.skips:
        partition.waiters.wake()
    partition.stream = partition.replica_log.stream = stream
    before = partition.metadata
    partition.metadata = metadata
    partition.replica_log.metadata = metadata
    partition.is_final = partition.has_final_log()
    if (metadata.erasures, metadata.purged) != (before.erasures, before.purged):
        listening.prepare_removal(partition.intake)
        partition.replica_log.hide_removed()
    if metadata is not before:
        partition.replica_log.services.repairer.retry(partition)


def apply_settings(partition: PartitionReplica, settings: PartitionSettings) -> None:
    """Apply the stream's changed settings or subjects. Call this after `apply_metadata`."""
    partition.replica_log.problems.set(
        PartitionProblemCategory.METADATA, metadata_problem(partition.stream, partition.metadata)
    )
    if partition.leader_role is not None:
        partition.leader_role.complete_batch()  # its messages were accepted under the old settings
    partition.replica_log.apply_settings(settings)
    if partition.leader_role is not None:
        partition.leader_role.apply_settings()
    intake_events.apply_settings(partition.intake)
    partition.task_wakeup.wake()
    partition.waiters.wake()


def mark_deleted(partition: PartitionReplica) -> None:
    """Stop the replica, because its stream was deleted."""
    partition.stop()
    if partition.leader_role is not None:
        partition.leader_role.stop("the stream was deleted", Reason.UNKNOWN)
    partition.intake.gaps.discard()
    partition.transition(ReplicaEvent.DELETED, ReplicaRole())


def mark_moved(partition: PartitionReplica, stream: StreamRecord, metadata: PartitionRecord) -> None:
    """Stop the replica, because it was moved to another server. If it leads, it buffers new messages for
    the next leader."""
    partition.stop()
    _set_metadata(partition, stream, metadata)
    partition.is_named_leader = False
    if partition.leader_role is not None:
        _stop_leading(partition, partition.leader_role)
    partition.transition(ReplicaEvent.MOVED, ReplicaRole())


def _is_epoch_of(partition: PartitionReplica, metadata: PartitionRecord) -> bool:
    """Return whether the current leader role is still valid under `metadata`. A new leader
    epoch invalidates it only if the partition has followers."""
    if (
        partition.leader_role is not None
        and partition.leader_role.mirror is not None
        and partition.stream.mirror is None
    ):
        return False  # the mirror was promoted
    followers = None if partition.leader_role is None else partition.leader_role.followers
    return followers is None or followers.machine.epoch == metadata.leader_epoch


def _step_up(partition: PartitionReplica) -> None:
    """Stop following after being elected, so that the old leader no longer counts this replica
    as a follower."""
    partition.is_named_leader = True
    is_follower = isinstance(partition.replica_log.role, FollowerRole)
    if is_follower or partition.actual_state is ReplicaState.FOLLOWING:
        partition.transition(ReplicaEvent.ELECTED, ReplicaRole())
    elif partition.offline_role is not None and partition.retried_failure is not None:
        partition.clear_ready()  # not ready until it has subscribed to send negative acks
        if len(partition.metadata.isr) > 1:  # the last ISR member asks to leave only at its next retry
            candidacy.withdraw(partition.replica_log, lost=partition.offline_role.is_lost)


def step_down(partition: PartitionReplica) -> None:
    """Stop leading. Messages that arrive from here on are neither stored nor acked here."""
    partition.is_named_leader = False
    if partition.offline_role is not None:
        partition.offline_role.drop_followers()
    if partition.leader_role is None:
        partition.update_intake()  # it may have been refusing messages
        return
    _stop_leading(partition, partition.leader_role)
    if partition.serves_as_leader:
        partition.replica_log.services.role_changes.info(
            "%s stopped leading at offset %d", partition, partition.log.next_offset
        )
    partition.transition(ReplicaEvent.DEPOSED, ReplicaRole())


def _stop_leading(partition: PartitionReplica, leader_role: LeaderRole) -> None:
    """Stop storing messages, and hold new ones for the successor if there is one."""
    services = partition.replica_log.services
    own = services.replicator.broker
    metadata = partition.metadata
    partition.intake.begin_gap_if_silent()
    has_successor = partition.actual_state is not ReplicaState.PAUSED and metadata.leader not in ("", own)
    if (
        leader_intake.can_detach(partition.intake)
        and has_successor
        and _passes_on_messages(partition, own, metadata)
    ):
        leader_role.stop_for_successor(NOT_LEADER)
        services.held_messages.hold_for_successor(key_of(partition), leader_intake.detach(partition.intake))
    else:
        leader_role.stop(NOT_LEADER, Reason.PUBLISH_AGAIN)


def _passes_on_messages(partition: PartitionReplica, broker: str, metadata: PartitionRecord) -> bool:
    """Return whether the previous leader `broker` is alive and can pass on the messages that it holds.

    A leader that has dropped out of the ISR was deposed, and may be unresponsive.
    """
    moved = broker in metadata.isr or broker not in metadata.replicas
    return moved and partition.replica_log.services.held_messages.can_pass_on(broker)
