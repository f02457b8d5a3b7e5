"""A replica of a partition on this server: its state, its role, and its problems.

The metadata decides whether a replica leads or follows (`apply_metadata`). Its role (`role.py`) does the
work: a leader stores messages from NATS and sends acks, a follower copies the leader's log. `state.py` lists
the states and the transitions between them.

This module has what must happen at once, without waiting: it ends a role when the metadata changes or the log
fails. The task of the replica (`lifecycle.py`) does the rest, and begins the next role.

A paused partition releases its log, its NATS subscription and its task. The object is never used again: a
resume creates a new one for the same directory. A partition that is being paused still takes messages until
`stop`, because messages that were published earlier may still arrive.

If a paused partition has other replicas, a new object with `replicates_only` opens the log again. It leads or
follows as usual, so a replica that has lost messages cannot lead. It receives no messages, and is paused to
everybody else.

A failure affects one partition, and `problem` has the reason. If the log is unusable, the partition is
offline: another in-sync replica leads, and subscribers get an error.

Invariants:
- When `apply_metadata` returns, a deposed leader stores nothing and acks nothing. It refuses the messages
  that wait for an ack, and holds new ones for the next leader (`held_messages.py`).
- Only `transition` changes the state and the role. It wakes the tasks that wait for the partition.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path

import trio

from liftbridge.broker.config.partition_settings import PartitionSettings
from liftbridge.broker.datadir.free_space import DiskSpace
from liftbridge.broker.partition_health import Cause, Problem, Source, log_problem, metadata_problem
from liftbridge.broker.partitions.commit_waiters import CommitWaiters
from liftbridge.broker.partitions.following import FollowerRole
from liftbridge.broker.partitions.leading import LeaderRole
from liftbridge.broker.partitions.offline import OfflineRole
from liftbridge.broker.partitions.problems import Problems
from liftbridge.broker.partitions.replica_log import ReplicaLog, Services
from liftbridge.broker.partitions.role import Role, role_changes
from liftbridge.broker.partitions.state import ENDED, Event, State, after
from liftbridge.broker.replication.fetcher import Fetcher
from liftbridge.broker.replication.replica import key_of
from liftbridge.core.metadata.comparison import Position
from liftbridge.core.metadata.model import Partition as PartitionModel
from liftbridge.core.metadata.model import Stream
from liftbridge.log import LogError
from liftbridge.native._wire import Counts, message_prefix

__all__ = ["LOST", "Partition", "State"]

# The position of a replica that may have lost messages.
LOST = Position(0, 0, 0, lost=True)
NOT_LEADER = "another server leads the partition, or nobody does; publish again"

# Shared by all replicas that are ready, to save memory.
_READY = trio.Event()
_READY.set()

logger = logging.getLogger("liftbridge.partition")


class Partition:
    """A replica of one partition.

    Arguments:
        directory: the directory of the log.
        elected: whether this replica is the leader, according to the metadata. Its role follows.
        replicates_only: whether the partition is paused, and open only for the other replicas.
        space: no messages are stored while it reports low disk space. None for no such limit.
        changed: is called when `problem` has changed, or `ready` was set.
        counts: counters of received messages. A resumed partition continues them.

    Attributes:
        stream, model: the current metadata.
        data: the log, and the role, which uses it.
        waiters: the tasks that wait until messages are committed, or the state changes.
        subscribers: the number of open subscriptions.
        ready: set when the role has started, or will not.
        prefix: the fields of the partition in each message that is sent to subscribers.
        predecessor: the previous leader, if it may hold messages for this one.
        checked: whether the log has been opened, which checks it after a power loss.
        closing, closed: whether `stop` was called, and whether the task has closed the log since.
    """

    __slots__ = (
        "_changed",
        "_problems",
        "_services",
        "_sleeping",
        "_state",
        "checked",
        "closed",
        "closing",
        "data",
        "elected",
        "model",
        "predecessor",
        "prefix",
        "ready",
        "replicates_only",
        "stream",
        "subscribers",
        "waiters",
    )

    def __init__(
        self,
        stream: Stream,
        model: PartitionModel,
        directory: Path,
        settings: PartitionSettings,
        services: Services,
        *,
        elected: bool,
        replicates_only: bool,
        space: DiskSpace | None,
        changed: Callable[[Partition], None],
        counts: Counts,
    ) -> None:
        self.stream = stream
        self.model = model
        self.waiters = CommitWaiters()
        self._problems = Problems(
            services.ingest, space, metadata_problem(stream, model), self._problem_changed
        )
        self.data = ReplicaLog(
            self.take_offline,
            self._problems,
            stream,
            model,
            directory,
            settings,
            services,
            space=space,
            counts=counts,
            waiters=self.waiters,
            repaired=self.repaired,
        )
        self.prefix = message_prefix(stream.name.encode(), model.id)
        self.replicates_only = replicates_only
        self._state = State.PAUSED if model.paused and not replicates_only else State.OPENING
        self.subscribers = 0
        self.ready = _READY if model.paused else trio.Event()
        self.closing = self.closed = self._state is State.PAUSED  # it gets no task and no log
        self.checked = False
        self.elected = elected
        self.predecessor = ""
        self._sleeping: trio.lowlevel.Task | None = None
        self._changed = changed
        self._services = services

    def __str__(self) -> str:
        return f"{self.stream.name}/{self.model.id}"

    # -- properties --------------------------------------------------------------------------------------

    @property
    def state(self) -> State:
        """The state, as others see it."""
        if self.replicates_only and self._state not in (State.DELETED, State.MOVED):
            return State.PAUSED
        return self._state

    @property
    def _broker(self) -> str:
        return self._services.replicator.broker

    @property
    def settings(self) -> PartitionSettings:
        """The settings of the stream and the server that apply."""
        return self.data.settings

    @property
    def counts(self) -> Counts:
        """The counters of received messages."""
        return self.data.counts

    @property
    def leading(self) -> LeaderRole | None:
        """The role of a replica that stores messages. None if it stores none."""
        role = self.data.role
        return role if isinstance(role, LeaderRole) else None

    @property
    def offline(self) -> OfflineRole | None:
        """The role of a replica whose log is unusable. Otherwise None."""
        role = self.data.role
        return role if isinstance(role, OfflineRole) else None

    @property
    def _fetcher(self) -> Fetcher | None:
        role = self.data.role
        return role.fetcher if isinstance(role, FollowerRole) else None

    @property
    def position(self) -> Position | None:
        """The end of the log, for the election of a leader. None while it is unknown, because the log is
        being opened or cannot be read. LOST, in contrast, lets others lead without this replica."""
        if self.offline is not None:
            return LOST if self.offline.is_lost else None
        return self.data.position

    @property
    def proven(self) -> bool:
        """Whether this replica may be elected: if it counts as in sync, its leader has confirmed that it has
        everything that is committed."""
        own, model = self._broker, self.model
        if own not in model.isr or model.leader in ("", own):
            return True
        if self._state not in (State.OPENING, State.FOLLOWING):
            return True  # it is paused, or offline and leaves the ISR
        return self._fetcher is not None and self._fetcher.machine.complete

    @property
    def fill_progress(self) -> tuple[int, int] | None:
        """How many committed messages this replica has and lacks. None if it is in sync or follows nobody."""
        fetcher = self._fetcher
        if self._broker in self.model.isr or fetcher is None:
            return None
        start, following = self.data.bounds or (0, 0)
        end = fetcher.machine.committed + 1
        return max(0, following - start), max(0, end - max(following, fetcher.machine.leader_start))

    @property
    def leader_start(self) -> int:
        """The start offset of the leader's log, as far as this follower knows."""
        return 0 if self._fetcher is None else self._fetcher.machine.leader_start

    @property
    def readable(self) -> bool:
        """Whether clients may read committed messages here if they accept a follower."""
        if self.replicates_only:
            return False
        if self._state is not State.FOLLOWING:
            return self._state is State.LEADING
        if self._broker not in self.model.isr:
            return False
        if not isinstance(self.data.role, FollowerRole):
            return True  # it has just been deposed, and its subscriptions continue
        return self._fetcher is not None and self._fetcher.machine.readable

    @property
    def leads(self) -> bool:
        """Whether this replica leads with an open log. That includes a paused partition whose log is open."""
        return self._state is State.LEADING

    @property
    def is_opening(self) -> bool:
        """Whether the log is being opened. `state` does not show that for a paused partition."""
        return self._state is State.OPENING

    @property
    def established(self) -> bool:
        """Whether the high watermark is at least as high as any that an earlier leader has shown. A new
        leader has to find this out first."""
        followers = None if self.leading is None else self.leading.followers
        return followers is None or followers.machine.established

    @property
    def problem(self) -> Problem | None:
        """Why messages cannot be stored or read, as far as this server knows. None if there is no problem.
        The most severe of several problems."""
        if self._state in ENDED:
            return None
        return self._problems.worst(leads=self.elected) if self.offline is None else self.offline.problem

    @property
    def broken(self) -> Problem | None:
        """The problem because of which the task retries, or None."""
        if self.closing or self._state in ENDED:
            return None
        return self._problems.get(Source.WRITES) if self.offline is None else self.offline.problem

    @property
    def subscription_refused(self) -> bool:
        """Whether NATS refuses the subscription. Publishers would then wait for an ack in vain."""
        return self._problems.get(Source.SUBSCRIPTION) is not None

    @property
    def reason(self) -> str:
        """Why the partition is offline. Empty if it is not."""
        return "" if self.offline is None else str(self.offline.problem)

    @property
    def refusal(self) -> str:
        """Why messages are refused. Empty if they are not."""
        problem = self.problem
        return "" if problem is None or problem.stores else str(problem)

    @property
    def sealed(self) -> bool:
        """Whether this object gets no more messages. A mirror is readonly, too, but it grows."""
        return self.replicates_only or (self.model.readonly and self.stream.mirror is None)

    @property
    def records(self) -> bool:
        """Whether its leader subscribes to NATS."""
        return not self.replicates_only and self.stream.mirror is None

    @property
    def queue_group(self) -> str:
        """The NATS queue group of a leader that takes over no messages from another one."""
        return self.stream.group or f"{self.stream.stream_id}.{self.model.id}.{self.model.leader_epoch}"

    @property
    def successors(self) -> set[str]:
        """The brokers that could lead instead of this one, according to the metadata."""
        return {*self.model.isr, *self.model.elr} - {self._broker}

    # -- problems ----------------------------------------------------------------------------------------

    def damage_changed(self, text: str) -> None:
        """Describe the damage of the log that is known. An empty text means that there is none."""
        problem = Problem(Cause.LOG_DAMAGED, text, stores=True) if text else None
        self._problems.set(Source.DAMAGE, problem)

    def differences_changed(self, texts: Sequence[str]) -> None:
        """Describe the messages that differ between the replicas."""
        more = f"; {len(texts) - 1} more" if len(texts) > 1 else ""
        advice = "compare the replicas with `liftbridge log dump`, and remove the log of the wrong one"
        problem = Problem(Cause.REPLICAS_DIFFER, texts[0] + more, advice, stores=True) if texts else None
        self._problems.set(Source.DIFFERENCE, problem)

    def report_damage(self, offset: int, finder: str) -> None:
        """Have the log repaired, which is damaged at an offset. `finder` is the part that has met it."""
        self._services.repairer.report(self, offset, finder)

    async def repaired(self, offset: int, finder: str) -> bool:
        """Wait until a damaged offset is repaired. Returns False if it is not."""
        return await self._services.repairer.repaired(self, offset, finder)

    def take_offline(self, problem: Problem) -> None:
        """The log is unusable. Let others lead, and refuse messages until the log is open again."""
        if self.closing and self._state in ENDED and self.leading is None:
            return  # it needs no log
        offline = self.offline
        if offline is None or offline.problem.reason != problem.reason:
            logger.error("%s is offline: %s", self, problem)
        if offline is not None:
            offline.explain(problem)
        else:
            if self.leading is not None:
                self.leading.stop(str(problem))
            # Another member of a load-balance group can store the messages.
            refusals = None if self.stream.group else self.data.role.take_refusals()
            offline = OfflineRole(self.data, problem, refusals)
            self.transition(Event.FAILED, offline)
            self.withdraw(lost=offline.is_lost)
        self._problem_changed()

    def _fail_to_lead(self, error: Exception) -> None:
        self.take_offline(log_problem(f"the leader epoch cannot begin: {error}", error, Cause.WRITE_FAILED))

    def withdraw(self, *, lost: bool) -> None:
        """Let others lead and commit without this replica. `lost` says whether it may have lost messages. If
        there are no others, this does nothing, because the controller could only elect this replica again."""
        if self.successors and self._broker in self.model.isr:
            self._services.replicator.withdraw(self.data, lost=lost)

    def _problem_changed(self) -> None:
        self._wake_task()
        self._changed(self)

    # -- for the task of the replica ---------------------------------------------------------------------

    def transition(self, event: Event, role: Role | None = None) -> None:
        """Change the state according to `state.py`. A new role replaces the current one, which ends."""
        before, self._state = self._state, after(self._state, event)
        if before is not self._state and self._state is State.OPENING:
            self._clear_ready()
        self._wake_task()
        if role is not None:
            previous, self.data.role = self.data.role, role
            previous.end()
        self.waiters.wake()

    def begin_role(self) -> LeaderRole | FollowerRole | None:
        """Create the role that the metadata assigns. Returns None if the replica is closing or offline."""
        if self.closing or self.offline is not None:
            return None
        if not self.elected:
            follower = FollowerRole(self.data)
            self.transition(Event.FOLLOWS, follower)
            return follower
        try:
            leader = LeaderRole(self.data)
        except (OSError, LogError, ValueError) as error:
            self._fail_to_lead(error)
            return None
        leader.refusals = self.data.role.take_refusals()
        self.transition(Event.BEGINS, leader)
        return leader

    def reopened(self) -> None:
        """The log is usable again. Messages are refused until the next role receives them."""
        if self._state is State.OFFLINE:  # otherwise it was paused, moved or deleted meanwhile
            self.transition(Event.REOPENED, Role(self.data.role.take_refusals()))
            self._problem_changed()

    def set_ready(self) -> None:
        """Let those continue who wait for the role to begin."""
        self.ready.set()
        self.ready = _READY
        self.waiters.wake()
        self._changed(self)

    def _clear_ready(self) -> None:
        if self.ready.is_set():
            self.ready = trio.Event()

    def sleep(self) -> Awaitable[None]:
        """Wait until the state, the settings or a problem has changed, or the metadata while offline. Await
        the result at once. An event and a coroutine would add 1 KiB to each idle replica."""
        self._sleeping = trio.lowlevel.current_task()
        return trio.lowlevel.wait_task_rescheduled(self._abort_sleep)  # noqa: ASYNC105

    def _abort_sleep(self, _: object) -> trio.lowlevel.Abort:
        self._sleeping = None
        return trio.lowlevel.Abort.SUCCEEDED

    def _wake_task(self) -> None:
        task, self._sleeping = self._sleeping, None
        if task is not None:
            trio.lowlevel.reschedule(task)

    def stop(self) -> None:
        """Have the task close the log. A leader stores messages until then."""
        self.closing = True
        self._wake_task()
        self.data.role.cancel()

    async def wait_closed(self) -> None:
        """Wait until the task has closed the log."""
        while not self.closed:
            await self.waiters.wait()

    # -- changes of the metadata -------------------------------------------------------------------------

    def apply_metadata(self, stream: Stream, model: PartitionModel, elected: bool) -> None:
        """Apply a change of the metadata. `elected` says whether this replica is the leader.

        After a pause, `stop` has to be called. Readonly applies to messages that arrive later.
        """
        affected = model is not self.model or elected != self.elected
        if model.leader != self.model.leader:
            self.predecessor = self.model.leader if self._hands_over(self.model.leader, model) else ""
        self._set_metadata(stream, model)
        if affected:
            self._problems.set(Source.METADATA, metadata_problem(stream, model))
            if model.paused and not self.replicates_only and self._state not in ENDED:
                self.transition(Event.PAUSED)
                self.ready.set()
            if self.elected and not (elected and self._is_epoch_of(model)):
                self.step_down()
            if elected and not self.elected:
                self._step_up()
            elif self.leading is not None:
                try:
                    self.leading.apply_metadata(model)
                except (OSError, LogError, ValueError) as error:
                    self._fail_to_lead(error)
            self.waiters.wake()
        # Even if the partition is the same, this broker may have a new epoch.
        if isinstance(self.data.role, FollowerRole):
            self.data.role.follow()
        elif self.offline is not None:
            self._wake_task()

    def _set_metadata(self, stream: Stream, model: PartitionModel) -> None:
        self.stream = self.data.stream = stream
        before, self.model, self.data.model = self.model, model, model
        if model.erasures != before.erasures:
            self.data.hide_erased()

    def apply_settings(self, settings: PartitionSettings) -> None:
        """Apply changed settings or subjects of the stream, whose metadata was applied already."""
        self._problems.set(Source.METADATA, metadata_problem(self.stream, self.model))
        self.data.apply_settings(settings)
        if self.leading is not None:
            self.leading.apply_settings()
        if self.data.role.refusals is not None:
            self.data.adjust(self.data.role.refusals)
        self._wake_task()
        self.waiters.wake()

    def mark_deleted(self) -> None:
        """Stop, because the stream was deleted."""
        self.stop()
        if self.leading is not None:
            self.leading.stop("the stream was deleted")
        self.transition(Event.DELETED, Role(self.data.role.take_refusals()))

    def mark_moved(self, stream: Stream, model: PartitionModel) -> None:
        """Stop, because the replica was moved to another broker. A leader holds new messages for that one."""
        self.stop()
        self._set_metadata(stream, model)
        self.elected = False
        if self.leading is not None:
            self._stop_leading(self.leading)
        self.transition(Event.MOVED, Role())

    def leads_alone(self, model: PartitionModel) -> bool:
        """Whether this leader continues although the metadata names none, because it is the only replica and
        has all messages. So a server that stops still stores what arrives."""
        own = self._broker
        alone = model.replicas == (own,) and own in model.elr
        return self.elected and alone and not model.leader and not model.paused

    def _is_epoch_of(self, model: PartitionModel) -> bool:
        """Whether the leadership continues. Without other replicas, a new leader epoch changes nothing."""
        if self.leading is not None and self.leading.mirror is not None and self.stream.mirror is None:
            return False  # the mirror was promoted
        followers = None if self.leading is None else self.leading.followers
        return followers is None or followers.machine.epoch == model.leader_epoch

    def _step_up(self) -> None:
        """Stop following at once: the previous leader must not count this replica as a follower."""
        self.elected = True
        if self._state is State.FOLLOWING or isinstance(self.data.role, FollowerRole):
            self.transition(Event.ELECTED, Role())
        elif self.offline is not None and self.broken is not None:
            self._clear_ready()  # until publishers get negative acks
            if len(self.model.isr) > 1:  # otherwise the next retry does
                self.withdraw(lost=self.offline.is_lost)

    def step_down(self) -> None:
        """Stop leading. Messages that arrive from here on are neither stored nor acked here."""
        self.elected = False
        if self.leading is None:
            self.data.role.end()  # it may refuse messages
            return
        self._stop_leading(self.leading)
        if self.leads:
            role_changes.info("%s stopped leading at offset %d", self, self.data.log.next_offset)
        self.transition(Event.DEPOSED, Role())

    def _stop_leading(self, leading: LeaderRole) -> None:
        """Store no more messages, and hold those that arrive from here on for a successor."""
        own, model = self._broker, self.model
        has_successor = self._state is not State.PAUSED and model.leader not in ("", own)
        if leading.receives and has_successor and self._hands_over(own, model):
            held = leading.hand_over(NOT_LEADER)
            self._services.held_messages.hold(key_of(self), str(self), *held)
        else:
            leading.stop(NOT_LEADER)

    def _hands_over(self, broker: str, model: PartitionModel) -> bool:
        """Whether a broker that led until `model` is alive and can hand over its messages. If it has left the
        ISR, it was deposed and may be unresponsive."""
        moved = broker in model.isr or broker not in model.replicas
        return moved and self._services.held_messages.is_alive(broker)
