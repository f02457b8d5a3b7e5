"""A replica of a partition on this server: its state, its role, and its problems.

The metadata decides whether a replica leads or follows, and `role_switcher.py` applies that. Its role
(`role.py`) does the work: a leader stores messages from NATS and sends acks, a follower copies the leader's
log. `state.py` lists the states and the transitions between them. This module carries those out, answers
what the rest of the server asks about a replica, and lets it wait for one.

A paused partition releases its log, its NATS subscription and its task. The object is never used again: a
resume creates a new one for the same directory. A partition that is being paused still takes messages until
`stop`, because messages that were published earlier may still arrive.

If a paused partition has other replicas, a new object with `replicates_only` opens the log again. It keeps
replicating, so that a replica that has lost messages is detected and cannot become the leader. It receives no
messages, and appears paused to the rest of the server.

A failure affects one partition, and `worst_problem` has the reason. If the log is unusable, the partition is
offline: another in-sync replica leads, and subscribers get an error.

Invariant: only `transition` changes the state and the role. It wakes the tasks that wait for the partition.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path

import trio

from liftbridge.broker.config.partition_settings import PartitionSettings
from liftbridge.broker.datadir.free_space import DiskSpaceMonitor
from liftbridge.broker.partition_health import (
    PartitionHealthProblem,
    PartitionProblemCategory,
    metadata_problem,
)
from liftbridge.broker.partitions.intake import intake_events
from liftbridge.broker.partitions.intake.nats_intake import IntakeRegistry
from liftbridge.broker.partitions.replica import candidacy
from liftbridge.broker.partitions.replica.commit_waiters import CommitWaiters
from liftbridge.broker.partitions.replica.follower_role import FollowerRole
from liftbridge.broker.partitions.replica.leader_role import LeaderRole
from liftbridge.broker.partitions.replica.offline_role import OfflineRole
from liftbridge.broker.partitions.replica.problems import PartitionProblems
from liftbridge.broker.partitions.replica.replica_log import ReplicaDependencies, ReplicaLog
from liftbridge.broker.partitions.replica.role import ReplicaRole
from liftbridge.broker.partitions.replica.state import ENDED, ReplicaEvent, ReplicaState, after
from liftbridge.broker.replication.fetcher import ReplicaFetcher
from liftbridge.core.metadata.model import PartitionRecord, StreamRecord
from liftbridge.log.log import Log
from liftbridge.native._wire import ReceiveCounters, message_prefix
from liftbridge.protocol.conditions import StatusCondition
from liftbridge.protocol.reasons import Reason
from liftbridge.util.wakeup import Wakeup

__all__ = ["PartitionReplica", "ReplicaState"]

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
        changed: `PublishRoutes.on_replica_changed`, called when `worst_problem` changes or `ready` is set.
        counts: counters of received messages. They carry over when a paused partition is resumed.

    Attributes:
        replica_log: the log and the current role.
        actual_state: like `state`, but it also shows what a replica with `replicates_only` is doing.
        waiters: the tasks that wait until messages are committed, or the state changes.
        task_wakeup: wakes the replica's task when the state, the settings or a health problem changes, and
            also when the metadata changes while the replica neither leads nor follows.
        ready: set when the role has started, or when it is clear that it will not start.
        prefix: the encoded stream name and partition id, which are part of each message to subscribers.
        intake: the NATS subscriptions, and what happens to their messages.
        was_opened: whether the log has been opened once, and so has been verified after any power loss.
        cut_off: why clients must use another server, as a phrase that follows the partition's name in an
            error. Empty if this server can serve them.
        may_be_stale: whether this server is cut off or impaired, or has no link to the leader.
        predecessor: the previous leader, if it may have buffered messages for this replica during a transfer.
        is_resumed: whether this object has replaced a paused one, and the first leader since has yet to
            apply retention here.
        closing, closed: whether `stop` was called, and whether the task has closed the log since.
    """

    __slots__ = (
        "_changed",
        "_problems",
        "_services",
        "actual_state",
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
            services.ingest, space, metadata_problem(stream, metadata), self.on_problem_changed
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
        self.actual_state = (
            ReplicaState.PAUSED if metadata.paused and not replicates_only else ReplicaState.OPENING
        )
        self.serves_as_leader = False
        self.is_final = self.has_final_log()
        self.subscribers = 0
        self.ready = _READY if metadata.paused else trio.Event()
        # A paused replica has no task and no log.
        self.closing = self.closed = self.actual_state is ReplicaState.PAUSED
        self.was_opened = False
        self.cut_off = ""
        self.may_be_stale = False
        self.is_named_leader = is_named_leader
        self.predecessor = ""
        self.is_resumed = False
        self.intake = intakes.create(self.replica_log, is_first=is_new and is_named_leader)
        self.task_wakeup = Wakeup()
        self._changed = changed
        self._services = services

    def __str__(self) -> str:
        return f"{self.stream.name}/{self.metadata.id}"

    # -- properties --------------------------------------------------------------------------------------

    @property
    def state(self) -> ReplicaState:
        """The externally visible state. A replica that is open only for replication appears as paused."""
        if self.replicates_only and self.actual_state not in (ReplicaState.DELETED, ReplicaState.MOVED):
            return ReplicaState.PAUSED
        return self.actual_state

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
        if self.actual_state not in (ReplicaState.OPENING, ReplicaState.FOLLOWING):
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
        if self.actual_state is not ReplicaState.FOLLOWING:
            return self.actual_state is ReplicaState.LEADING
        if self._broker not in self.metadata.isr:
            return False
        if not isinstance(self.replica_log.role, FollowerRole):
            return True  # a leader that was just deposed keeps serving its subscribers
        return self.fetcher is not None and self.fetcher.machine.readable

    @property
    def is_opening(self) -> bool:
        """Whether the log is being opened. `state` does not show that for a paused partition."""
        return self.actual_state is ReplicaState.OPENING

    @property
    def may_be_led_elsewhere(self) -> bool:
        """Whether another server leads the partition, or may do so without this one knowing."""
        return bool(self.cut_off) or self.metadata.leader not in ("", self._broker)

    @property
    def is_starting_as_leader(self) -> bool:
        """Whether this replica is not ready yet, but may serve calls as the leader once it is.

        Calls wait for no other replica, because one whose disk hangs never becomes ready.
        """
        return not (self.ready.is_set() or self.may_be_led_elsewhere or self.actual_state in ENDED)

    @property
    def established(self) -> bool:
        """Whether the high watermark is at least as high as any that an earlier leader has exposed to
        clients. A new leader must first confirm this with its followers."""
        followers = None if self.leader_role is None else self.leader_role.followers
        return followers is None or followers.machine.established

    @property
    def worst_problem(self) -> PartitionHealthProblem | None:
        """The most severe known problem that affects storing or reading messages, or None."""
        if self.actual_state in ENDED:
            return None
        if self.offline_role is not None:
            return self.offline_role.problem
        problem = self._problems.worst(leads=self.is_named_leader)
        if problem is not None and problem.cause is StatusCondition.NATS_DOWN and self.stream.group:
            return replace(problem, stores=False)  # all messages of a load-balance group pass through NATS
        return problem

    @property
    def retried_failure(self) -> PartitionHealthProblem | None:
        """The log or write failure for which recovery is being retried, or None."""
        if self.closing or self.actual_state in ENDED:
            return None
        return (
            self._problems.get(PartitionProblemCategory.WRITES)
            if self.offline_role is None
            else self.offline_role.problem
        )

    @property
    def subscription_refused(self) -> bool:
        """Whether NATS refuses the subject through which the messages of gRPC publishers have to pass."""
        problem = self._problems.get(PartitionProblemCategory.SUBSCRIPTION)
        return problem is not None and not problem.stores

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

    def has_final_log(self) -> bool:
        """Return the value of `is_final` for the current metadata."""
        return self.replicates_only or (self.metadata.readonly and self.stream.mirror is None)

    # -- transitions -------------------------------------------------------------------------------------

    def transition(self, event: ReplicaEvent, role: ReplicaRole | None = None) -> None:
        """Change the state according to `state.py`. A new role replaces the current one, which ends."""
        before = self.actual_state
        self.actual_state = after(self.actual_state, event)
        self.serves_as_leader = self.actual_state is ReplicaState.LEADING
        if before is not self.actual_state and self.actual_state is ReplicaState.OPENING:
            self.clear_ready()
        self.task_wakeup.wake()
        if role is not None:
            previous = self.replica_log.role
            self.replica_log.role = role
            previous.end()
        self.update_intake()
        self.waiters.wake()

    def update_intake(self) -> None:
        """Tell the intake about the current state, role and metadata."""
        is_follower = isinstance(self.replica_log.role, FollowerRole)
        intake_events.update(
            self.intake,
            follows=is_follower and self.actual_state is ReplicaState.FOLLOWING,
            is_named_leader=self.is_named_leader,
            is_usable=self.actual_state not in ENDED and self.offline_role is None,
        )

    def on_reopened(self) -> None:
        """Leave the offline state. Messages are still refused until the next role subscribes."""
        if self.actual_state is ReplicaState.OFFLINE:  # otherwise it was paused, moved or deleted
            self.transition(ReplicaEvent.REOPENED, ReplicaRole())
            self.on_problem_changed()

    def take_offline(self, problem: PartitionHealthProblem) -> None:
        """Mark the log as unusable: give up any leadership, and refuse messages until the log is reopened."""
        if self.closing and self.actual_state in ENDED and self.leader_role is None:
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
        self.on_problem_changed()

    # -- problems ----------------------------------------------------------------------------------------

    def damage_changed(self, text: str, advice: str = "") -> None:
        """Set the problem that describes known damage to the log, or clear it if `text` is empty."""
        problem = PartitionHealthProblem(StatusCondition.LOG_DAMAGED, text, advice, stores=True)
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
            PartitionHealthProblem(StatusCondition.REPLICAS_DIFFER, texts[0] + more, advice, stores=True)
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

    def on_problem_changed(self) -> None:
        self.task_wakeup.wake()
        self._changed(self)

    # -- for the task of the replica ---------------------------------------------------------------------

    def record_commit(self) -> None:
        """Update the log's entry in the manifest."""
        fetcher = self.fetcher
        is_complete = self.leader_role is not None or (fetcher is not None and fetcher.machine.complete)
        self.replica_log.record_commit(is_complete=is_complete)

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
