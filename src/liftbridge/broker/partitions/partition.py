"""A replica of a partition on this server: its log, its role, and its failures.

The metadata decides whether a replica leads or follows (`apply_metadata`). Its role (`role.py`) does the
work: a leader stores messages from NATS and sends acks, a follower copies the leader's log. `state.py` lists
the states and the transitions between them.

An open partition has no task, so an idle one costs a few KiB of memory and no CPU time. `open` opens the log
and starts the role, and `close` ends both. In between, other tasks call the partition: the ingest connection,
the flusher, the replicator and the cleaner.

A paused partition releases its log and its NATS subscription. The object is never used again: a resume
creates a new one for the same directory. A partition that is being paused still takes messages until `close`,
because messages that were published earlier may still arrive.

If a paused partition has other replicas, a new object with `replicates_only` opens the log again. It leads or
follows as usual, so a replica that has lost messages cannot lead. It receives no messages, and is paused to
everybody else.

A failure affects one partition, and `problem` has the reason. If the log is unusable, the partition is
offline: another in-sync replica leads, and subscribers get an error. The supervisor calls `recover`, which
opens the log again. Only this shows what is on the disk after a failed fdatasync.

Invariants:
- A deposed leader stores nothing and acks nothing. It refuses the messages that wait for an ack, and holds
  new ones for the next leader (`held_messages.py`).
- A failed log is closed and unused before its directory is opened again.
- Every change of the state wakes the tasks that wait for the partition.
- Only `_transition` changes the state and the role.

Tests: tests/broker/test_partition_health.py.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from pathlib import Path

import trio

from liftbridge._wire import Counts, message_prefix
from liftbridge.broker.config.partition_settings import PartitionSettings
from liftbridge.broker.datadir.free_space import DiskSpace
from liftbridge.broker.partition_health import Cause, Problem, Source, log_problem, metadata_problem
from liftbridge.broker.partitions.commit_waiters import CommitWaiters
from liftbridge.broker.partitions.following import Following
from liftbridge.broker.partitions.leading import Leading
from liftbridge.broker.partitions.offline import Offline
from liftbridge.broker.partitions.problems import Problems
from liftbridge.broker.partitions.replica_log import ReplicaLog, Services
from liftbridge.broker.partitions.role import Role, role_changes
from liftbridge.broker.partitions.state import ENDED, Event, State, after
from liftbridge.broker.replication.fetcher import Fetcher
from liftbridge.broker.replication.replica import key_of
from liftbridge.log import Keyring, LogError, delete_log
from liftbridge.metadata.comparison import Position
from liftbridge.metadata.model import Partition as PartitionModel
from liftbridge.metadata.model import Stream

__all__ = ["LOST", "Partition", "State"]

# The position of a replica that may have lost messages.
LOST = Position(0, 0, 0, lost=True)

logger = logging.getLogger("liftbridge.partition")

# How long a leader that closes waits for messages that NATS has already sent to it.
LAST_MESSAGES_SECONDS = 1.0
NOT_LEADER = "another server leads the partition, or nobody does; publish again"


class Partition:
    """A replica of one partition.

    Arguments:
        leads: whether this replica is the leader, according to the metadata.
        directory: the directory of the log.
        keyring: the master keys for the log.
        power_lost: as in `Log.open`.
        replicates_only: whether the partition is paused, and open only for the other replicas.
        space: no messages are stored while it reports low disk space. None for no such limit.
        changed: is called when `problem` has changed.
        counts: counters of received messages. A resumed partition continues them.

    Attributes:
        stream, model: the current metadata.
        data: the log, and the role, which uses it.
        waiters: the tasks that wait until messages are committed, or the state changes.
        subscribers: the number of open subscriptions.
        ready: set when the role has started, or will not.
        prefix: the fields of the partition in each message that is sent to subscribers.
    """

    __slots__ = (
        "_closed",
        "_elected",
        "_keyring",
        "_opened",
        "_opening",
        "_power_lost",
        "_predecessor",
        "_problems",
        "_services",
        "_state",
        "data",
        "model",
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
        leads: bool,
        replicates_only: bool = False,
        keyring: Keyring | None,
        power_lost: bool,
        space: DiskSpace | None,
        changed: Callable[[Partition], None],
        counts: Counts,
    ) -> None:
        self.stream = stream
        self.model = model
        self.waiters = CommitWaiters()
        self._problems = Problems(
            services.ingest, space, metadata_problem(stream, model), partial(changed, self)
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
        self.ready = trio.Event()
        self._closed: trio.Event | None = None
        if model.paused:  # nobody waits for it
            self.ready.set()
        if self._state is State.PAUSED:  # it has no log to close
            self._closed = trio.Event()
            self._closed.set()
        self._keyring = keyring
        self._power_lost = power_lost
        self._elected = leads  # according to the metadata; the role follows
        self._opening: trio.CancelScope | None = None
        self._opened: trio.Event | None = None
        self._predecessor = ""  # the previous leader, if it is alive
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
    def leading(self) -> Leading | None:
        """The role of a replica that stores messages. None if it stores none."""
        role = self.data.role
        return role if isinstance(role, Leading) else None

    @property
    def _fetcher(self) -> Fetcher | None:
        role = self.data.role
        return role.fetcher if isinstance(role, Following) else None

    @property
    def position(self) -> Position | None:
        """The end of the log, for the election of a leader. None while it is unknown, because the log is
        being opened or cannot be read. LOST, in contrast, lets others lead without this replica."""
        role = self.data.role
        if isinstance(role, Offline):
            return LOST if role.is_lost else None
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
        fetcher = self._fetcher
        return fetcher is not None and fetcher.machine.readable and self._broker in self.model.isr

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
        role = self.data.role
        return role.problem if isinstance(role, Offline) else self._problems.worst(leads=self._elected)

    @property
    def broken(self) -> Problem | None:
        """The problem that `recover` has to solve, or None."""
        if self._closed is not None or self._state in ENDED:
            return None
        role = self.data.role
        return role.problem if isinstance(role, Offline) else self._problems.get(Source.WRITES)

    @property
    def subscription_refused(self) -> bool:
        """Whether NATS refuses the subscription. Publishers would then wait for an ack in vain."""
        return self._problems.get(Source.SUBSCRIPTION) is not None

    @property
    def reason(self) -> str:
        """Why the partition is offline. Empty if it is not."""
        role = self.data.role
        return str(role.problem) if isinstance(role, Offline) else ""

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
    def _records(self) -> bool:
        """Whether its leader subscribes to NATS."""
        return not self.replicates_only and self.stream.mirror is None

    @property
    def closing(self) -> bool:
        """Whether `close` was called."""
        return self._closed is not None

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

    # -- state -------------------------------------------------------------------------------------------

    def _transition(self, event: Event, role: Role | None = None) -> None:
        """Change the state according to `state.py`. A new role replaces the current one, which ends."""
        self._state = after(self._state, event)
        if role is not None:
            before, self.data.role = self.data.role, role
            before.end()

    # -- opening and closing -----------------------------------------------------------------------------

    async def open(self) -> None:
        """Open the log and start the role. An error takes the partition offline. If this is cancelled or
        interrupted by `close`, call only `close`. After `close` this does nothing."""
        await self._begin(self._open)

    async def recover(self, keyring: Keyring | None, idle: Callable[[], Awaitable[None]]) -> None:
        """Try to repair a failure. `broken` tells whether that worked.

        Arguments:
            keyring: the current master keys.
            idle: waits until nobody uses the log. Nobody starts to while the partition is offline.
        """
        self._keyring = keyring
        if self._state is State.OFFLINE:
            await self._begin(partial(self._reopen, idle))
        elif self.leading is not None and self.broken is not None:
            await self.leading.try_to_write()

    async def _begin(self, open_log: Callable[[], Awaitable[bool]] | None) -> None:
        """Open the log and start the role. `close` has to interrupt this first."""
        if self._closed is not None or self._opening is not None:
            return  # the running call starts the current role when the log is open
        self._opened = trio.Event()
        try:
            with trio.CancelScope() as self._opening:
                if open_log is None or await open_log():
                    await self._take_role()
                await self._refuse_messages()
                self.ready.set()
                self.waiters.wake()
        finally:
            self._opening = None
            self._opened.set()
            self._opened = None

    async def _open(self) -> bool:
        """Open the log. Returns False if the partition is offline instead."""
        try:
            await self.data.open_log(self._keyring, power_lost=self._power_lost)
        except Exception as error:
            # No error of one log may affect the other partitions.
            role = self.data.role
            fails_on = isinstance(role, Offline) and role.problem.cause is Cause.WRITE_FAILED  # the same disk
            cause = Cause.WRITE_FAILED if fails_on else Cause.LOG_UNREADABLE
            self.take_offline(log_problem(f"the log cannot be opened: {error}", error, cause))
            return False
        self._power_lost = False  # the log was checked
        self._services.repairer.opened(self, self.data.log.damage)
        return True

    async def _reopen(self, idle: Callable[[], Awaitable[None]]) -> bool:
        """Open the log again after a failure. Returns False if the partition stays offline."""
        offline = self.data.role
        assert isinstance(offline, Offline), f"{self} is opened again without a failure"
        await self._refuse_messages()
        self._services.repairer.discard(self)
        await self.data.discard_log(idle)
        if self.data.outdated and not self._elected and not await self._delete_unusable(offline):
            self._withdraw(lost=True)
            return False
        self.data.outdated = False
        if not await self._open() and not (await self._delete_unusable(offline) and await self._open()):
            self._withdraw(lost=offline.is_lost)
            return False
        failure = offline.problem
        next_offset, high_watermark = self.data.log.next_offset, self.data.high_watermark
        if high_watermark >= next_offset:
            if self._elected and self.successors:
                reason = (
                    f"its log ends at offset {next_offset} since its disk has failed, and messages up to "
                    f"offset {high_watermark} were committed; another replica has to lead"
                )
                self.take_offline(Problem(Cause.LOG_DAMAGED, reason, reads=False))
                self._withdraw(lost=True)
                return False
            logger.error(
                "%s: the disk has lost messages from offset %d to %d",
                self,
                next_offset,
                high_watermark,
            )
            self.data.high_watermark = next_offset - 1
            self._withdraw(lost=True)
        self.data.messages_changed()
        if self._state is State.OFFLINE:  # otherwise it is closed or deleted
            self.ready = trio.Event()
            self._transition(Event.REOPENED, Role(offline.take_refusals()))
        self._problems.changed()
        logger.warning("%s works again, at offset %d; the problem was: %s", self, next_offset, failure.reason)
        return True

    async def _delete_unusable(self, offline: Offline) -> bool:
        """Delete a log that is too damaged to be opened, if another server has everything. The replica then
        copies the leader's log. Returns False if the log is kept."""
        if not offline.is_lost or not self._services.replicator.is_replaceable(self.model):
            return False
        logger.warning("%s: its log is deleted, and copied anew from %s", self, self.model.leader)
        try:
            await trio.to_thread.run_sync(delete_log, self.data.directory)
        except OSError as error:
            logger.error("%s: its log cannot be deleted: %s", self, error)  # noqa: TRY400
            return False
        return True

    async def _take_role(self) -> None:
        """Start to lead or to follow. The metadata may change meanwhile, so repeat until the role fits."""
        while type(role := self.data.role) is Role and self._state in (State.OPENING, State.PAUSED):
            await role.idle()
            await self._services.held_messages.finish(key_of(self.data))
            if self.data.role is not role:
                continue  # the log has failed
            if self._elected:
                await self._lead()
            elif self._state is State.OPENING:
                self._follow(Event.FOLLOWS)
            else:
                break

    async def _lead(self) -> None:
        """Start to receive messages. Another role may replace this one before NATS answers."""
        data, held_messages = self.data, self._services.held_messages
        try:
            leading = Leading(data)
        except (OSError, LogError, ValueError) as error:
            self._fail_to_lead(error)
            return
        leading.refusals = data.role.take_refusals()
        self._transition(Event.BEGINS, leading)
        leading.commit_stored()
        before = b""
        if self._records:
            key, predecessor = key_of(data), self._predecessor
            before, self._predecessor = held_messages.take_own(key), ""
            group = await held_messages.join(predecessor, key) if predecessor else ""
            await leading.receive(group or self._own_group)
            if group and not leading.ended:
                before += await held_messages.take(predecessor, key)
            if leading.ended:
                held_messages.add(key, before)
                return
        leading.store_held(before)
        data.active_at = time.monotonic()
        if self._state is State.OPENING:
            self._transition(Event.LEADS)
            if self._records:
                text = "%s leads at offset %d on subject %s"
                subjects = ", ".join(self.stream.partition_subjects(self.model.id))
                role_changes.info(text, self, data.log.next_offset, subjects)

    @property
    def _own_group(self) -> str:
        """The NATS queue group of a leader that takes over no messages from another one."""
        return self.stream.group or f"{self.stream.stream_id}.{self.model.id}.{self.model.leader_epoch}"

    def _fail_to_lead(self, error: Exception) -> None:
        self.take_offline(log_problem(f"the leader epoch cannot begin: {error}", error, Cause.WRITE_FAILED))

    async def _refuse_messages(self) -> None:
        """Without a usable log, receive messages only to send negative acks."""
        role = self.data.role
        # In a load-balance group, another member can store the messages.
        if isinstance(role, Offline) and self._elected and not self.stream.group and self._records:
            await role.refuse(self._own_group)

    def _set_metadata(self, stream: Stream, model: PartitionModel) -> None:
        self.stream = self.data.stream = stream
        before, self.model, self.data.model = self.model, model, model
        if model.erasures != before.erasures:
            self.data.hide_erased()

    def apply_metadata(self, stream: Stream, model: PartitionModel, leads: bool) -> bool:
        """Apply a change of the metadata. `leads` says whether this replica is the leader. Returns whether
        the change affects this partition.

        After a pause, `close` has to be called. Readonly applies to messages that arrive later. A resume
        creates a new object.
        """
        if model is self.model and leads == self._elected:
            self._set_metadata(stream, model)
            if isinstance(self.data.role, Following):
                self.data.role.follow()  # this broker may have a new epoch
            return False
        if model.leader != self.model.leader:
            self._predecessor = self.model.leader if self._hands_over(self.model.leader, model) else ""
        self._set_metadata(stream, model)
        self._problems.set(Source.METADATA, metadata_problem(stream, model))
        if model.paused and not self.replicates_only and self._state not in ENDED:
            self._transition(Event.PAUSED)
            self.ready.set()
        if self._elected and not (leads and self._is_epoch_of(model)):
            self._elected = False
            self._step_down()
        if leads and not self._elected:
            self._elected = True
            self._step_up()
        elif self.leading is not None:
            try:
                self.leading.apply_metadata(model)
            except (OSError, LogError, ValueError) as error:
                self._fail_to_lead(error)
        elif isinstance(self.data.role, Following):
            self.data.role.follow()
        self.waiters.wake()
        return True

    def leads_alone(self, model: PartitionModel) -> bool:
        """Whether this leader continues although the metadata names none, because it is the only replica and
        has all messages. So a server that stops still stores what arrives."""
        own = self._broker
        alone = model.replicas == (own,) and own in model.elr
        return self._elected and alone and not model.leader and not model.paused

    def apply_settings(self, settings: PartitionSettings) -> None:
        """Apply changed settings or subjects of the stream, whose metadata was applied already."""
        self._problems.set(Source.METADATA, metadata_problem(self.stream, self.model))
        self.data.apply_settings(settings)
        if self.leading is not None:
            self.leading.apply_settings()
        if self.data.role.refusals is not None:
            self.data.adjust(self.data.role.refusals)
        self.waiters.wake()

    def _is_epoch_of(self, model: PartitionModel) -> bool:
        """Whether the leadership continues. Without other replicas, a new leader epoch changes nothing."""
        if self.leading is not None and self.leading.mirror is not None and self.stream.mirror is None:
            return False  # the mirror was promoted
        followers = None if self.leading is None else self.leading.followers
        return followers is None or followers.machine.epoch == model.leader_epoch

    def _follow(self, event: Event) -> None:
        following = Following(self.data)
        self._transition(event, following)
        following.follow()

    def _step_up(self) -> None:
        role = self.data.role
        if isinstance(role, Following):
            # The previous leader must not count this replica as a follower.
            self._transition(Event.ELECTED, Role(before=role))
            if self._state is State.OPENING:
                self.ready = trio.Event()
                if self._opening is None:  # otherwise the running call starts the role
                    self._services.spawn(partial(self._begin, None))
        elif isinstance(role, Offline) and self._state is State.OFFLINE:
            self.ready = trio.Event()  # until publishers get negative acks
            if len(self.model.isr) > 1:  # otherwise the supervisor does
                self._withdraw(lost=role.is_lost)
            self._services.spawn(partial(self._begin, None))  # which only refuses messages

    @property
    def successors(self) -> set[str]:
        """The brokers that could lead instead of this one, according to the metadata."""
        return {*self.model.isr, *self.model.elr} - {self._broker}

    def _withdraw(self, *, lost: bool) -> None:
        """Let others lead and commit without this replica. `lost` says whether it may have lost messages. If
        there are no others, this does nothing, because the controller could only elect this replica again."""
        if self.successors and self._broker in self.model.isr:
            self._services.replicator.withdraw(self.data, lost=lost)

    def _step_down(self) -> None:
        """Stop leading. Messages that arrive from here on are neither stored nor acked here."""
        leading = self.leading
        if leading is None:
            self.data.role.end()  # it may refuse messages
            return
        self._stop_leading(leading)
        if self._state is State.LEADING:
            role_changes.info("%s stopped leading at offset %d", self, self.data.log.next_offset)
            self._follow(Event.DEPOSED)
        else:
            self._transition(Event.DEPOSED, Role())

    def _stop_leading(self, leading: Leading) -> None:
        """Store no more messages, and hold those that arrive from here on for a successor."""
        if leading.receives and self._has_successor:
            held = leading.hand_over(NOT_LEADER)
            self._services.held_messages.hold(key_of(self.data), str(self), *held)
        else:
            leading.stop(NOT_LEADER)

    @property
    def _has_successor(self) -> bool:
        """Whether another broker leads and this one can hand over messages to it."""
        own = self._broker
        return (
            self._state is not State.PAUSED
            and self.model.leader not in ("", own)
            and self._hands_over(own, self.model)
        )

    def _hands_over(self, broker: str, model: PartitionModel) -> bool:
        """Whether a broker that led until `model` is alive and can hand over its messages. If it has left the
        ISR, it was deposed and may be unresponsive."""
        moved = broker in model.isr or broker not in model.replicas
        return moved and self._services.held_messages.is_alive(broker)

    async def close(self) -> None:
        """Stop receiving, sync the log, and send the last acks. A second call waits for the first. Must not
        be cancelled."""
        if self._closed is not None:
            await self._closed.wait()
            return
        self._closed = trio.Event()
        if self._opening is not None and self._opened is not None:
            self._opening.cancel()
            await self._opened.wait()
        if self.leading is not None and self._state is State.LEADING:
            with trio.move_on_after(LAST_MESSAGES_SECONDS):
                await self.leading.finish()
        if self.leading is not None:
            self.leading.close()
        else:
            self.data.role.end()
            await self.data.role.idle()
        try:
            await self.data.close_log()
        except Exception as error:
            if self.leading is not None:
                reason = f"the log could not be closed: {error}"
                self.take_offline(log_problem(reason, error, Cause.WRITE_FAILED))
        else:
            if self.leading is not None:
                self.leading.closed(paused=self.state is State.PAUSED)
        self._transition(Event.CLOSED, Role())
        if self.state is State.PAUSED:
            self.data.release()
        self.ready.set()
        self._closed.set()
        self.waiters.wake()

    async def wait_closed(self) -> None:
        """Wait until another task has finished `close`."""
        while self._closed is None or not self._closed.is_set():
            await self.waiters.wait()

    def mark_deleted(self) -> None:
        """The stream was deleted. `close` follows."""
        role = self.data.role
        if isinstance(role, Leading):
            role.stop("the stream was deleted")
        self._transition(Event.DELETED, Role(role.take_refusals(), before=role))
        self.waiters.wake()

    def mark_moved(self, stream: Stream, model: PartitionModel) -> None:
        """The replica was moved to another broker, for which a leader holds new messages. `close` follows."""
        self._set_metadata(stream, model)
        self._elected = False
        role = self.data.role
        if isinstance(role, Leading):
            self._stop_leading(role)
        self._transition(Event.MOVED, Role(before=role))
        self.waiters.wake()

    def take_offline(self, problem: Problem) -> None:
        """The log is unusable. Let others lead, and refuse messages until the log is open again."""
        role = self.data.role
        if self._state in ENDED and not (self._state is State.PAUSED and isinstance(role, Leading)):
            return  # it needs no log
        before = role.problem if isinstance(role, Offline) else None
        if before is None or before.reason != problem.reason:
            logger.error("%s is offline: %s", self, problem)
        if isinstance(role, Offline):
            role.explain(problem)
        else:
            if isinstance(role, Leading):
                role.stop(str(problem))
            # Another member of a load-balance group can store the messages.
            refusals = None if self.stream.group else role.take_refusals()
            role = Offline(self.data, problem, refusals)
            self._transition(Event.FAILED, role)
            self._withdraw(lost=role.is_lost)
        self._problems.changed()
        if self._opening is None:  # otherwise publishers wait for a negative ack
            self.ready.set()
        self.waiters.wake()
