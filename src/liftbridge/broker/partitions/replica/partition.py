"""A replica of a partition on this server: its state, its role, and its problems.

The metadata decides whether a replica leads or follows (`apply_metadata`). Its role (`role.py`) does the
work: a leader stores messages from NATS and sends acks, a follower copies the leader's log. `state.py` lists
the states and the transitions between them.

This module does what must happen synchronously: it ends a role when the metadata changes or the log fails.
The task of the replica (`lifecycle.py`) does the rest, and begins the next role.

A paused partition releases its log, its NATS subscription and its task. The object is never used again: a
resume creates a new one for the same directory. A partition that is being paused still takes messages until
`stop`, because messages that were published earlier may still arrive.

If a paused partition has other replicas, a new object with `replicates_only` opens the log again. It keeps
replicating, so that a replica that has lost messages is detected and cannot become the leader. It receives no
messages, and appears paused to the rest of the server.

A failure affects one partition, and `problem` has the reason. If the log is unusable, the partition is
offline: another in-sync replica leads, and subscribers get an error.

Invariants:
- When `apply_metadata` returns, a deposed leader stores nothing and acks nothing. It refuses the messages
  that wait for an ack, and holds new ones for the next leader (`held_messages.py`).
- Only `transition` changes the state and the role. It wakes the tasks that wait for the partition.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from pathlib import Path

import trio

from liftbridge.broker.config.partition_settings import PartitionSettings
from liftbridge.broker.datadir.free_space import DiskSpaceMonitor
from liftbridge.broker.partition_health import (
    PartitionHealthProblem,
    PartitionProblemCategory,
    PartitionProblemCause,
    log_problem,
    metadata_problem,
)
from liftbridge.broker.partitions.replica import candidacy
from liftbridge.broker.partitions.replica.commit_waiters import CommitWaiters
from liftbridge.broker.partitions.replica.follower_role import FollowerRole
from liftbridge.broker.partitions.replica.intake_registry import IntakeRegistry
from liftbridge.broker.partitions.replica.leader_role import LeaderRole
from liftbridge.broker.partitions.replica.nats_intake import NatsIntake
from liftbridge.broker.partitions.replica.offline_role import OfflineRole
from liftbridge.broker.partitions.replica.problems import PartitionProblems
from liftbridge.broker.partitions.replica.replica_log import ReplicaDependencies, ReplicaLog
from liftbridge.broker.partitions.replica.role import ReplicaRole
from liftbridge.broker.partitions.replica.state import ENDED, ReplicaEvent, ReplicaState, after
from liftbridge.broker.replication.fetcher import ReplicaFetcher
from liftbridge.broker.replication.replica import key_of
from liftbridge.core.metadata.model import PartitionRecord, StreamRecord
from liftbridge.log import LogError
from liftbridge.log.log import Log
from liftbridge.native._wire import ReceiveCounters, message_prefix
from liftbridge.protocol.reasons import Reason
from liftbridge.util.wakeup import Wakeup

__all__ = ["PartitionReplica", "ReplicaState"]

NOT_LEADER = "another server leads the partition, or nobody does"

# All ready replicas share this event, to save memory.
_READY = trio.Event()
_READY.set()

logger = logging.getLogger("liftbridge.partition")


class PartitionReplica:
    """This server's replica of one partition.

    Arguments:
        is_named_leader: whether the metadata names this replica as the leader. The role changes later.
        is_new: whether the partition was just created or resumed, and so has no previous leader.
        replicates_only: whether the partition is paused, and its log is open only for replication.
        serves_as_leader: whether it leads with an open log, even if the partition is paused.
        is_final: whether the log will not grow any more. A mirror is read-only for publishers, but grows.
        space: the disk space monitor. Messages are refused while space is low. None disables the check.
        changed: called when `worst_problem` changes or `ready` is set.
        counts: counters of received messages. They carry over when a paused partition is resumed.

    Attributes:
        replica_log: the log and the current role.
        waiters: the tasks that wait until messages are committed, or the state changes.
        task_wakeup: wakes the replica's task when the state, the settings or a health problem changes, and
            also when the metadata changes while the replica neither leads nor follows.
        ready: set when the role has started, or when it is clear that it will not start.
        prefix: the encoded stream name and partition id, which are part of each message to subscribers.
        predecessor: the previous leader, if it may have buffered messages for this replica during a transfer.
        intake: the NATS subscriptions, and what happens to their messages.
        is_resumed: whether this object has replaced a paused one, and the first leader since has yet to
            apply retention here.
        was_opened: whether the log has been opened once, and so has been verified after any power loss.
        cut_off: why clients must use another server, as a phrase that follows the partition's name in an
            error. Empty if this server can serve them.
        may_be_stale: whether this server is cut off or impaired, or has no link to the leader.
        closing, closed: whether `stop` was called, and whether the task has closed the log since.
    """

    __slots__ = (
        "_changed",
        "_problems",
        "_services",
        "_state",
        "closed",
        "closing",
        "cut_off",
        "intake",
        "is_final",
        "is_named_leader",
        "is_resumed",
        "may_be_stale",
        "metadata",
        "predecessor",
        "prefix",
        "ready",
        "replica_log",
        "replicates_only",
        "serves_as_leader",
        "stream",
        "subscribers",
        "task_wakeup",
        "waiters",
        "was_opened",
    )

    def __init__(
        self,
        stream: StreamRecord,
        metadata: PartitionRecord,
        directory: Path,
        settings: PartitionSettings,
        services: ReplicaDependencies,
        intakes: IntakeRegistry,
        *,
        is_named_leader: bool,
        is_new: bool,
        replicates_only: bool,
        space: DiskSpaceMonitor | None,
        changed: Callable[[PartitionReplica], None],
        counts: ReceiveCounters,
    ) -> None:
        self.stream = stream
        self.metadata = metadata
        self.waiters = CommitWaiters()
        self._problems = PartitionProblems(
            services.ingest, space, metadata_problem(stream, metadata), self._problem_changed
        )
        self.replica_log = ReplicaLog(
            self.take_offline,
            self._problems,
            stream,
            metadata,
            directory,
            settings,
            services,
            space=space,
            counts=counts,
            waiters=self.waiters,
            repaired=self.repaired,
        )
        self.prefix = message_prefix(stream.name.encode(), metadata.id)
        self.replicates_only = replicates_only
        self._state = ReplicaState.PAUSED if metadata.paused and not replicates_only else ReplicaState.OPENING
        self.serves_as_leader = False
        self.is_final = self._has_final_log()
        self.subscribers = 0
        self.ready = _READY if metadata.paused else trio.Event()
        # A paused replica has no task and no log.
        self.closing = self.closed = self._state is ReplicaState.PAUSED
        self.is_resumed = self.was_opened = False
        self.cut_off = ""
        self.may_be_stale = False
        self.is_named_leader = is_named_leader
        self.predecessor = ""
        self.intake = NatsIntake(self.replica_log, intakes, is_first=is_new and is_named_leader)
        self.task_wakeup = Wakeup()
        self._changed = changed
        self._services = services

    def __str__(self) -> str:
        return f"{self.stream.name}/{self.metadata.id}"

    # -- properties --------------------------------------------------------------------------------------

    @property
    def state(self) -> ReplicaState:
        """The externally visible state. A replica that is open only for replication appears as paused."""
        if self.replicates_only and self._state not in (ReplicaState.DELETED, ReplicaState.MOVED):
            return ReplicaState.PAUSED
        return self._state

    @property
    def _broker(self) -> str:
        return self._services.replicator.broker

    @property
    def settings(self) -> PartitionSettings:
        """The effective settings, which combine those of the stream and the server."""
        return self.replica_log.settings

    @property
    def log(self) -> Log:
        """The open log. Raises LogClosedError if there is none."""
        return self.replica_log.log

    @property
    def counts(self) -> ReceiveCounters:
        return self.replica_log.counts

    @property
    def leader_role(self) -> LeaderRole | None:
        """The current role if this replica is the leader, and otherwise None."""
        role = self.replica_log.role
        return role if isinstance(role, LeaderRole) else None

    @property
    def offline_role(self) -> OfflineRole | None:
        """The current role if the log is unusable, and otherwise None."""
        role = self.replica_log.role
        return role if isinstance(role, OfflineRole) else None

    @property
    def fetcher(self) -> ReplicaFetcher | None:
        """What copies the leader's log if this replica follows one, and otherwise None."""
        role = self.replica_log.role
        return role.fetcher if isinstance(role, FollowerRole) else None

    @property
    def proven(self) -> bool:
        """Whether this replica is safe to elect.

        A follower in the ISR is safe only after its leader has confirmed that it has all committed messages.
        """
        own = self._broker
        metadata = self.metadata
        if own not in metadata.isr or metadata.leader in ("", own):
            return True
        if self._state not in (ReplicaState.OPENING, ReplicaState.FOLLOWING):
            return True  # paused, or offline and about to leave the ISR
        return self.fetcher is not None and self.fetcher.machine.complete

    @property
    def matches_leader(self) -> bool:
        """Whether this replica leads, or its log is confirmed to be a prefix of the leader's."""
        return self.leader_role is not None or (self.fetcher is not None and self.fetcher.machine.accepted)

    @property
    def leader_start(self) -> int:
        """The start offset of the leader's log, as far as this follower knows."""
        return 0 if self.fetcher is None else self.fetcher.machine.leader_start

    @property
    def readable(self) -> bool:
        """Whether this replica can serve clients that allow reading from a follower."""
        if self.replicates_only:
            return False
        if self._state is not ReplicaState.FOLLOWING:
            return self._state is ReplicaState.LEADING
        if self._broker not in self.metadata.isr:
            return False
        if not isinstance(self.replica_log.role, FollowerRole):
            return True  # a leader that was just deposed keeps serving its subscribers
        return self.fetcher is not None and self.fetcher.machine.readable

    @property
    def is_opening(self) -> bool:
        """Whether the log is being opened. `state` does not show that for a paused partition."""
        return self._state is ReplicaState.OPENING

    @property
    def may_be_led_elsewhere(self) -> bool:
        """Whether another server leads the partition, or may do so without this one knowing."""
        return bool(self.cut_off) or self.metadata.leader not in ("", self._broker)

    @property
    def is_starting_as_leader(self) -> bool:
        """Whether this replica is not ready yet, but may serve calls as the leader once it is.

        Calls wait for no other replica, because one whose disk hangs never becomes ready.
        """
        return not (self.ready.is_set() or self.may_be_led_elsewhere or self._state in ENDED)

    @property
    def established(self) -> bool:
        """Whether the high watermark is at least as high as any that an earlier leader has exposed to
        clients. A new leader must first confirm this with its followers."""
        followers = None if self.leader_role is None else self.leader_role.followers
        return followers is None or followers.machine.established

    @property
    def worst_problem(self) -> PartitionHealthProblem | None:
        """The most severe known problem that affects storing or reading messages, or None."""
        if self._state in ENDED:
            return None
        if self.offline_role is not None:
            return self.offline_role.problem
        return self._problems.worst(leads=self.is_named_leader)

    @property
    def retried_failure(self) -> PartitionHealthProblem | None:
        """The log or write failure for which recovery is being retried, or None."""
        if self.closing or self._state in ENDED:
            return None
        return (
            self._problems.get(PartitionProblemCategory.WRITES)
            if self.offline_role is None
            else self.offline_role.problem
        )

    @property
    def subscription_refused(self) -> bool:
        """Whether NATS refuses the subscription to the main subject, so that publishers would
        never get an ack."""
        return self._problems.get(PartitionProblemCategory.SUBSCRIPTION) is not None

    @property
    def offline_reason(self) -> str:
        """Why the partition is offline. Empty if it is not."""
        return "" if self.offline_role is None else str(self.offline_role.problem)

    @property
    def refusal_reason(self) -> str:
        """Why messages are refused. Empty if they are not."""
        problem = self.worst_problem
        return "" if problem is None or problem.stores else str(problem)

    @property
    def subscribes_to_nats(self) -> bool:
        """Whether the leader of this partition subscribes to NATS."""
        return not self.replicates_only and self.stream.mirror is None

    # -- problems ----------------------------------------------------------------------------------------

    def damage_changed(self, text: str, advice: str = "") -> None:
        """Set the problem that describes known damage to the log, or clear it if `text` is empty."""
        problem = PartitionHealthProblem(PartitionProblemCause.LOG_DAMAGED, text, advice, stores=True)
        self._problems.set(PartitionProblemCategory.DAMAGE, problem if text else None)
        self.replica_log.recorded = None
        self.waiters.wake()

    def differences_changed(self, texts: Sequence[str]) -> None:
        """Set the problem that describes differences between the replicas, or clear it if there are none."""
        more = f"; {len(texts) - 1} more" if len(texts) > 1 else ""
        advice = (
            "compare the replicas with `liftbridge log dump`, and remove the log of the wrong one "
            "while its server is stopped"
        )
        problem = (
            PartitionHealthProblem(
                PartitionProblemCause.REPLICAS_DIFFER, texts[0] + more, advice, stores=True
            )
            if texts
            else None
        )
        self._problems.set(PartitionProblemCategory.DIFFERENCE, problem)
        self.waiters.wake()

    def report_damage(self, offset: int, finder: str) -> None:
        """Request the repair of damage at an offset. `finder` names the component that detected it."""
        self._services.repairer.report(self, offset, finder)

    async def repaired(self, offset: int, finder: str) -> bool:
        """Wait for the repair of a damaged offset, and return whether it succeeded."""
        return await self._services.repairer.repaired(self, offset, finder)

    def take_offline(self, problem: PartitionHealthProblem) -> None:
        """Mark the log as unusable: give up any leadership, and refuse messages until the log is reopened."""
        if self.closing and self._state in ENDED and self.leader_role is None:
            return  # the replica is shutting down and no longer needs its log
        offline = self.offline_role
        if offline is None or offline.problem.reason != problem.reason:
            logger.error("%s is offline: %s", self, problem)
        if offline is not None:
            offline.explain(problem)
        else:
            offline = OfflineRole(problem)
            if self.leader_role is not None:
                self.leader_role.stop(str(problem), Reason.UNKNOWN)
                if not (offline.is_lost or self.closing):
                    offline.followers = self.leader_role.hand_over_followers()
            if self.stream.group:  # instead of refusing messages, so that NATS picks another stream
                self.intake.unsubscribe()
            self.transition(ReplicaEvent.FAILED, offline)
            if offline.followers is None:  # otherwise the replica's task withdraws it after the handover
                candidacy.withdraw(self.replica_log, lost=offline.is_lost)
        self.intake.refuse_messages(Reason.UNKNOWN, str(offline.problem))
        self._problem_changed()

    def _fail_to_lead(self, error: Exception) -> None:
        self.take_offline(
            log_problem(f"the leader epoch cannot begin: {error}", error, PartitionProblemCause.WRITE_FAILED)
        )

    def _problem_changed(self) -> None:
        self.task_wakeup.wake()
        self._changed(self)

    # -- for the task of the replica ---------------------------------------------------------------------

    def transition(self, event: ReplicaEvent, role: ReplicaRole | None = None) -> None:
        """Change the state according to `state.py`. A new role replaces the current one, which ends."""
        before = self._state
        self._state = after(self._state, event)
        self.serves_as_leader = self._state is ReplicaState.LEADING
        if before is not self._state and self._state is ReplicaState.OPENING:
            self.clear_ready()
        self.task_wakeup.wake()
        if role is not None:
            previous = self.replica_log.role
            self.replica_log.role = role
            previous.end()
        self._update_intake()
        self.waiters.wake()

    def _update_intake(self) -> None:
        self.intake.update(
            follows=isinstance(self.replica_log.role, FollowerRole) and self._state is ReplicaState.FOLLOWING,
            is_named_leader=self.is_named_leader,
            is_usable=self._state not in ENDED and self.offline_role is None,
        )

    def record_commit(self) -> None:
        """Update the log's entry in the manifest."""
        fetcher = self.fetcher
        is_complete = self.leader_role is not None or (fetcher is not None and fetcher.machine.complete)
        self.replica_log.record_commit(is_complete=is_complete)

    def begin_role(self) -> LeaderRole | FollowerRole | None:
        """Create the role that the metadata assigns. Returns None if the replica is closing or offline."""
        if self.closing or self.offline_role is not None:
            return None
        if not self.is_named_leader:
            follower = FollowerRole(self.replica_log, self.intake)
            self.transition(ReplicaEvent.FOLLOWS, follower)
            return follower
        try:
            leader = LeaderRole(self.replica_log, self.intake)
        except (OSError, LogError, ValueError) as error:
            self._fail_to_lead(error)
            return None
        self.transition(ReplicaEvent.BEGINS, leader)
        return leader

    def on_reopened(self) -> None:
        """Leave the offline state. Messages are still refused until the next role subscribes."""
        if self._state is ReplicaState.OFFLINE:  # otherwise it was paused, moved or deleted meanwhile
            self.transition(ReplicaEvent.REOPENED, ReplicaRole())
            self._problem_changed()

    def set_ready(self) -> None:
        """Wake the tasks that are waiting for the role to begin."""
        self.ready.set()
        self.ready = _READY
        self.waiters.wake()
        self._changed(self)

    def clear_ready(self) -> None:
        """Make tasks wait for the next role."""
        if self.ready.is_set():
            self.ready = trio.Event()

    def stop(self) -> None:
        """Ask the replica's task to close the log. A leader keeps storing messages until then."""
        self.closing = True
        self.task_wakeup.wake()
        self.replica_log.role.cancel()

    async def wait_if_starting_as_leader(self) -> None:
        """Wait until this replica is ready, has ended, or may be led elsewhere."""
        while self.is_starting_as_leader:
            await self.waiters.wait()

    async def wait_closed(self) -> None:
        while not self.closed:
            await self.waiters.wait()

    # -- changes of the metadata -------------------------------------------------------------------------

    def apply_metadata(self, stream: StreamRecord, metadata: PartitionRecord, is_named_leader: bool) -> None:
        """Apply a change of the metadata. `is_named_leader` says whether it names this replica.

        If the partition was paused, the caller must call `stop` later. A change to read-only affects only
        messages that arrive afterwards.
        """
        affected = metadata is not self.metadata or is_named_leader != self.is_named_leader
        if metadata.leader != self.metadata.leader:
            self.is_resumed = self.is_resumed and not self.metadata.leader
            self.predecessor = (
                self.metadata.leader if self._passes_on_messages(self.metadata.leader, metadata) else ""
            )
        self._set_metadata(stream, metadata)
        if affected:
            self._problems.set(PartitionProblemCategory.METADATA, metadata_problem(stream, metadata))
            if metadata.paused and not self.replicates_only and self._state not in ENDED:
                self.transition(ReplicaEvent.PAUSED)
                self.ready.set()
            if self.is_named_leader and not (is_named_leader and self._is_epoch_of(metadata)):
                self.step_down()
            if is_named_leader and not self.is_named_leader:
                self._step_up()
            elif self.leader_role is not None:
                try:
                    self.leader_role.apply_metadata(metadata)
                except (OSError, LogError, ValueError) as error:
                    self._fail_to_lead(error)
            self.waiters.wake()
        self._update_intake()
        # Do this even if the partition is unchanged, because this server's broker epoch may have changed.
        if isinstance(self.replica_log.role, FollowerRole):
            self.replica_log.role.follow()
        elif self.leader_role is None:
            self.task_wakeup.wake()

    def _set_metadata(self, stream: StreamRecord, metadata: PartitionRecord) -> None:
        if stream.skips != self.stream.skips:
            self.waiters.wake()
        self.stream = self.replica_log.stream = stream
        before = self.metadata
        self.metadata = metadata
        self.replica_log.metadata = metadata
        self.is_final = self._has_final_log()
        if (metadata.erasures, metadata.purged) != (before.erasures, before.purged):
            self.intake.listener.prepare_removal()
            self.replica_log.hide_removed()
        if metadata is not before:
            self._services.repairer.retry(self)

    def _has_final_log(self) -> bool:
        return self.replicates_only or (self.metadata.readonly and self.stream.mirror is None)

    def apply_settings(self, settings: PartitionSettings) -> None:
        """Apply the stream's changed settings or subjects. Call this after `apply_metadata`."""
        self._problems.set(PartitionProblemCategory.METADATA, metadata_problem(self.stream, self.metadata))
        if self.leader_role is not None:
            self.leader_role.complete_batch()  # its messages were accepted under the old settings
        self.replica_log.apply_settings(settings)
        if self.leader_role is not None:
            self.leader_role.apply_settings()
        self.intake.apply_settings()
        self.task_wakeup.wake()
        self.waiters.wake()

    def mark_deleted(self) -> None:
        """Stop the replica, because its stream was deleted."""
        self.stop()
        if self.leader_role is not None:
            self.leader_role.stop("the stream was deleted", Reason.UNKNOWN)
        self.intake.coverage.discard()
        self.transition(ReplicaEvent.DELETED, ReplicaRole())

    def mark_moved(self, stream: StreamRecord, metadata: PartitionRecord) -> None:
        """Stop the replica, because it was moved to another server. If it leads, it buffers new messages for
        the next leader."""
        self.stop()
        self._set_metadata(stream, metadata)
        self.is_named_leader = False
        if self.leader_role is not None:
            self._stop_leading(self.leader_role)
        self.transition(ReplicaEvent.MOVED, ReplicaRole())

    def _is_epoch_of(self, metadata: PartitionRecord) -> bool:
        """Return whether the current leader role is still valid under `metadata`. A new leader
        epoch invalidates it only if the partition has followers."""
        if (
            self.leader_role is not None
            and self.leader_role.mirror is not None
            and self.stream.mirror is None
        ):
            return False  # the mirror was promoted
        followers = None if self.leader_role is None else self.leader_role.followers
        return followers is None or followers.machine.epoch == metadata.leader_epoch

    def _step_up(self) -> None:
        """Stop following after being elected, so that the old leader no longer counts this replica
        as a follower."""
        self.is_named_leader = True
        if self._state is ReplicaState.FOLLOWING or isinstance(self.replica_log.role, FollowerRole):
            self.transition(ReplicaEvent.ELECTED, ReplicaRole())
        elif self.offline_role is not None and self.retried_failure is not None:
            self.clear_ready()  # not ready until it has subscribed to send negative acks
            if len(self.metadata.isr) > 1:  # the last ISR member asks to leave only at its next retry
                candidacy.withdraw(self.replica_log, lost=self.offline_role.is_lost)

    def step_down(self) -> None:
        """Stop leading. Messages that arrive from here on are neither stored nor acked here."""
        self.is_named_leader = False
        if self.offline_role is not None:
            self.offline_role.drop_followers()
        if self.leader_role is None:
            self._update_intake()  # it may have been refusing messages
            return
        self._stop_leading(self.leader_role)
        if self.serves_as_leader:
            self._services.role_changes.info("%s stopped leading at offset %d", self, self.log.next_offset)
        self.transition(ReplicaEvent.DEPOSED, ReplicaRole())

    def _stop_leading(self, leader_role: LeaderRole) -> None:
        """Stop storing messages, and hold new ones for the successor if there is one."""
        own = self._broker
        metadata = self.metadata
        has_successor = self._state is not ReplicaState.PAUSED and metadata.leader not in ("", own)
        if self.intake.leader.can_detach and has_successor and self._passes_on_messages(own, metadata):
            leader_role.stop_for_successor(NOT_LEADER)
            self._services.held_messages.hold(key_of(self), self.intake.leader.detach())
        else:
            leader_role.stop(NOT_LEADER, Reason.PUBLISH_AGAIN)

    def _passes_on_messages(self, broker: str, metadata: PartitionRecord) -> bool:
        """Return whether the previous leader `broker` is alive and can pass on the messages that it holds.

        A leader that has dropped out of the ISR was deposed, and may be unresponsive.
        """
        moved = broker in metadata.isr or broker not in metadata.replicas
        return moved and self._services.held_messages.can_pass_on(broker)
