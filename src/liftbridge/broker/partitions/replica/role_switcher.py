"""Changes the state and the role of a replica, when the metadata changes or its log fails.

`ReplicaManager` (`partitions/replicas.py`) calls `apply_metadata` while an operation is applied. This module
does what must happen synchronously: it ends the role. The task of the replica (`partitions/lifecycle.py`)
does the rest, and calls `begin_role` for the next one.

Invariants:
- When `apply_metadata` returns, a deposed leader stores nothing and acks nothing. It refuses the messages
  that wait for an ack, and holds new ones for the next leader (`held_messages.py`).
- Only `transition` changes the state and the role. It wakes the tasks that wait for the partition.

Tests: tests/broker/test_partition_health.py, tests/virtual/test_virtual_deposed_leader.py.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING

from liftbridge.broker.config.partition_settings import PartitionSettings
from liftbridge.broker.partition_health import (
    PartitionHealthProblem,
    PartitionProblemCategory,
    PartitionProblemCause,
    log_problem,
    metadata_problem,
)
from liftbridge.broker.partitions.replica import candidacy
from liftbridge.broker.partitions.replica.follower_role import FollowerRole
from liftbridge.broker.partitions.replica.leader_role import LeaderRole
from liftbridge.broker.partitions.replica.offline_role import OfflineRole
from liftbridge.broker.partitions.replica.role import ReplicaRole
from liftbridge.broker.partitions.replica.state import ENDED, ReplicaEvent, ReplicaState, after
from liftbridge.broker.replication.replica import key_of
from liftbridge.core.metadata.model import PartitionRecord, StreamRecord
from liftbridge.log import LogError
from liftbridge.protocol.reasons import Reason

if TYPE_CHECKING:
    from liftbridge.broker.partitions.replica.partition import PartitionReplica

NOT_LEADER = "another server leads the partition, or nobody does"

logger = logging.getLogger("liftbridge.partition")


class RoleSwitcher:
    """The transitions of one `PartitionReplica`.

    Attributes:
        predecessor: the previous leader, if it may have buffered messages for this replica during a transfer.
        is_resumed: whether this object has replaced a paused one, and the first leader since has yet to
            apply retention here.
    """

    __slots__ = ("_partition", "is_resumed", "predecessor")

    def __init__(self, partition: PartitionReplica) -> None:
        self._partition = partition
        self.predecessor = ""
        self.is_resumed = False

    def transition(self, event: ReplicaEvent, role: ReplicaRole | None = None) -> None:
        """Change the state according to `state.py`. A new role replaces the current one, which ends."""
        partition = self._partition
        before = partition.actual_state
        partition.actual_state = after(partition.actual_state, event)
        partition.serves_as_leader = partition.actual_state is ReplicaState.LEADING
        if before is not partition.actual_state and partition.actual_state is ReplicaState.OPENING:
            partition.clear_ready()
        partition.task_wakeup.wake()
        if role is not None:
            previous = partition.replica_log.role
            partition.replica_log.role = role
            previous.end()
        self._update_intake()
        partition.waiters.wake()

    def _update_intake(self) -> None:
        partition = self._partition
        is_follower = isinstance(partition.replica_log.role, FollowerRole)
        partition.intake.update(
            follows=is_follower and partition.actual_state is ReplicaState.FOLLOWING,
            is_named_leader=partition.is_named_leader,
            is_usable=partition.actual_state not in ENDED and partition.offline_role is None,
        )

    def begin_role(self) -> LeaderRole | FollowerRole | None:
        """Create the role that the metadata assigns. Returns None if the replica is closing or offline."""
        partition = self._partition
        if partition.closing or partition.offline_role is not None:
            return None
        if not partition.is_named_leader:
            follower = FollowerRole(partition.replica_log, partition.intake)
            self.transition(ReplicaEvent.FOLLOWS, follower)
            return follower
        try:
            leader = LeaderRole(partition.replica_log, partition.intake)
        except (OSError, LogError, ValueError) as error:
            self._fail_to_lead(error)
            return None
        self.transition(ReplicaEvent.BEGINS, leader)
        return leader

    def on_reopened(self) -> None:
        """Leave the offline state. Messages are still refused until the next role subscribes."""
        partition = self._partition
        if partition.actual_state is ReplicaState.OFFLINE:  # otherwise it was paused, moved or deleted
            self.transition(ReplicaEvent.REOPENED, ReplicaRole())
            partition.on_problem_changed()

    # -- failures ----------------------------------------------------------------------------------------

    def take_offline(self, problem: PartitionHealthProblem) -> None:
        """Mark the log as unusable: give up any leadership, and refuse messages until the log is reopened."""
        partition = self._partition
        if partition.closing and partition.actual_state in ENDED and partition.leader_role is None:
            return  # the replica is shutting down and no longer needs its log
        offline = partition.offline_role
        if offline is None or offline.problem.reason != problem.reason:
            logger.error("%s is offline: %s", partition, problem)
        if offline is not None:
            offline.explain(problem)
        else:
            offline = OfflineRole(problem)
            if partition.leader_role is not None:
                partition.leader_role.stop(str(problem), Reason.UNKNOWN)
                if not (offline.is_lost or partition.closing):
                    offline.followers = partition.leader_role.hand_over_followers()
            if partition.stream.group:  # instead of refusing messages, so that NATS picks another stream
                partition.intake.unsubscribe()
            self.transition(ReplicaEvent.FAILED, offline)
            if offline.followers is None:  # otherwise the replica's task withdraws it after the handover
                candidacy.withdraw(partition.replica_log, lost=offline.is_lost)
        partition.intake.refuse_messages(Reason.UNKNOWN, str(offline.problem))
        partition.on_problem_changed()

    def _fail_to_lead(self, error: Exception) -> None:
        self.take_offline(
            log_problem(f"the leader epoch cannot begin: {error}", error, PartitionProblemCause.WRITE_FAILED)
        )

    # -- changes of the metadata -------------------------------------------------------------------------

    def apply_metadata(self, stream: StreamRecord, metadata: PartitionRecord, is_named_leader: bool) -> None:
        """Apply a change of the metadata. `is_named_leader` says whether it names this replica.

        If the partition was paused, the caller must call `PartitionReplica.stop` later. A change to read-only
        affects only messages that arrive afterwards.
        """
        partition = self._partition
        affected = metadata is not partition.metadata or is_named_leader != partition.is_named_leader
        if metadata.leader != (previous := partition.metadata.leader):
            self.is_resumed = self.is_resumed and not previous
            self.predecessor = previous if self._passes_on_messages(previous, metadata) else ""
        self._set_metadata(stream, metadata)
        if affected:
            partition.replica_log.problems.set(
                PartitionProblemCategory.METADATA, metadata_problem(stream, metadata)
            )
            if metadata.paused and not partition.replicates_only and partition.actual_state not in ENDED:
                self.transition(ReplicaEvent.PAUSED)
                partition.ready.set()
            if partition.is_named_leader and not (is_named_leader and self._is_epoch_of(metadata)):
                self.step_down()
            if is_named_leader and not partition.is_named_leader:
                self._step_up()
            elif partition.leader_role is not None:
                try:
                    partition.leader_role.apply_metadata(metadata)
                except (OSError, LogError, ValueError) as error:
                    self._fail_to_lead(error)
            partition.waiters.wake()
        self._update_intake()
        # Do this even if the partition is unchanged, because this server's broker epoch may have changed.
        if isinstance(partition.replica_log.role, FollowerRole):
            partition.replica_log.role.follow()
        elif partition.leader_role is None:
            partition.task_wakeup.wake()

    def _set_metadata(self, stream: StreamRecord, metadata: PartitionRecord) -> None:
        partition = self._partition
        if stream.skips != partition.stream.skips:
            partition.waiters.wake()
        partition.stream = partition.replica_log.stream = stream
        before = partition.metadata
        partition.metadata = metadata
        partition.replica_log.metadata = metadata
        partition.is_final = partition.has_final_log()
        if (metadata.erasures, metadata.purged) != (before.erasures, before.purged):
            partition.intake.listener.prepare_removal()
            partition.replica_log.hide_removed()
        if metadata is not before:
            partition.replica_log.services.repairer.retry(partition)

    def apply_settings(self, settings: PartitionSettings) -> None:
        """Apply the stream's changed settings or subjects. Call this after `apply_metadata`."""
        partition = self._partition
        partition.replica_log.problems.set(
            PartitionProblemCategory.METADATA, metadata_problem(partition.stream, partition.metadata)
        )
        if partition.leader_role is not None:
            partition.leader_role.complete_batch()  # its messages were accepted under the old settings
        partition.replica_log.apply_settings(settings)
        if partition.leader_role is not None:
            partition.leader_role.apply_settings()
        partition.intake.apply_settings()
        partition.task_wakeup.wake()
        partition.waiters.wake()

    def mark_deleted(self) -> None:
        """Stop the replica, because its stream was deleted."""
        partition = self._partition
        partition.stop()
        if partition.leader_role is not None:
            partition.leader_role.stop("the stream was deleted", Reason.UNKNOWN)
        partition.intake.coverage.discard()
        self.transition(ReplicaEvent.DELETED, ReplicaRole())

    def mark_moved(self, stream: StreamRecord, metadata: PartitionRecord) -> None:
        """Stop the replica, because it was moved to another server. If it leads, it buffers new messages for
        the next leader."""
        partition = self._partition
        partition.stop()
        self._set_metadata(stream, metadata)
        partition.is_named_leader = False
        if partition.leader_role is not None:
            self._stop_leading(partition.leader_role)
        self.transition(ReplicaEvent.MOVED, ReplicaRole())

    def _is_epoch_of(self, metadata: PartitionRecord) -> bool:
        """Return whether the current leader role is still valid under `metadata`. A new leader
        epoch invalidates it only if the partition has followers."""
        partition = self._partition
        if (
            partition.leader_role is not None
            and partition.leader_role.mirror is not None
            and partition.stream.mirror is None
        ):
            return False  # the mirror was promoted
        followers = None if partition.leader_role is None else partition.leader_role.followers
        return followers is None or followers.machine.epoch == metadata.leader_epoch

    def _step_up(self) -> None:
        """Stop following after being elected, so that the old leader no longer counts this replica
        as a follower."""
        partition = self._partition
        partition.is_named_leader = True
        is_follower = isinstance(partition.replica_log.role, FollowerRole)
        if is_follower or partition.actual_state is ReplicaState.FOLLOWING:
            self.transition(ReplicaEvent.ELECTED, ReplicaRole())
        elif partition.offline_role is not None and partition.retried_failure is not None:
            partition.clear_ready()  # not ready until it has subscribed to send negative acks
            if len(partition.metadata.isr) > 1:  # the last ISR member asks to leave only at its next retry
                candidacy.withdraw(partition.replica_log, lost=partition.offline_role.is_lost)

    def step_down(self) -> None:
        """Stop leading. Messages that arrive from here on are neither stored nor acked here."""
        partition = self._partition
        partition.is_named_leader = False
        if partition.offline_role is not None:
            partition.offline_role.drop_followers()
        if partition.leader_role is None:
            self._update_intake()  # it may have been refusing messages
            return
        self._stop_leading(partition.leader_role)
        if partition.serves_as_leader:
            partition.replica_log.services.role_changes.info(
                "%s stopped leading at offset %d", partition, partition.log.next_offset
            )
        self.transition(ReplicaEvent.DEPOSED, ReplicaRole())

    def _stop_leading(self, leader_role: LeaderRole) -> None:
        """Stop storing messages, and hold new ones for the successor if there is one."""
        partition = self._partition
        services = partition.replica_log.services
        own = services.replicator.broker
        metadata = partition.metadata
        has_successor = partition.actual_state is not ReplicaState.PAUSED and metadata.leader not in ("", own)
        if partition.intake.leader.can_detach and has_successor and self._passes_on_messages(own, metadata):
            leader_role.stop_for_successor(NOT_LEADER)
            services.held_messages.hold(key_of(partition), partition.intake.leader.detach())
        else:
            leader_role.stop(NOT_LEADER, Reason.PUBLISH_AGAIN)

    def _passes_on_messages(self, broker: str, metadata: PartitionRecord) -> bool:
        """Return whether the previous leader `broker` is alive and can pass on the messages that it holds.

        A leader that has dropped out of the ISR was deposed, and may be unresponsive.
        """
        moved = broker in metadata.isr or broker not in metadata.replicas
        return moved and self._partition.replica_log.services.held_messages.can_pass_on(broker)
