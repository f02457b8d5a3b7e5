"""The followers of the partitions that this server leads.

The leader answers a fetch position with batches of its log, which it reads from the page cache as they are
stored. The protocol core decides what a follower needs, how far the partition is committed
(`core/replication/leader.py`), and who is in the ISR (`core/replication/isr.py`). Changes of the ISR are
proposed here.

A small batch that comes alone is read once, and goes to all followers that have everything before it when the
turn ends. It needs no turn on their links, because nothing else waits there.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from functools import partial
from itertools import takewhile

import trio

from liftbridge.broker.metadata.controller import Controller
from liftbridge.broker.peers import LeadLink
from liftbridge.broker.replication.replica import ReplicaLog, contain, isolated, key_of
from liftbridge.broker.time_slices import PARTITIONS_PER_SLICE, in_slices
from liftbridge.core.metadata.brokers import BrokerState
from liftbridge.core.metadata.model import Partition as PartitionModel
from liftbridge.core.metadata.model import PartitionKey
from liftbridge.core.metadata.replica_operations import AlterIsr, IsrChange
from liftbridge.core.metadata.replicas import Changed
from liftbridge.core.replication.acks import AckLimits
from liftbridge.core.replication.isr import Unknown
from liftbridge.core.replication.leader import Leader, SendFrom
from liftbridge.core.replication.lease import Lease
from liftbridge.core.replication.messages import (
    Accepted,
    Batch,
    BeginAt,
    Data,
    Fence,
    Fenced,
    FetchPosition,
)
from liftbridge.log import CorruptBatchError, Log, LogClosedError, LogError, ReceivedBatches
from liftbridge.net.sockets import Turn
from liftbridge.protocol.metadata_errors import MetadataError

# The maximum number of ISR changes in one operation, which each broker applies without a pause.
CHANGES_AT_ONCE = 128
# How often leaders check their ISR if nothing has happened.
LOOK_SECONDS = 0.5
# For how long a new high watermark waits for a batch that takes it along.
COMMIT_SECONDS = 0.005
# The pause before a leader asks again whether offsets were repaired that no replica had.
LOST_SECONDS = 5.0
# The size of batches that are sent in the turn that has appended them. It costs less to read more at a time.
MOST_IN_TURN = 16 * 1024

logger = logging.getLogger("liftbridge.replication")


class FollowerLink:
    """The link to a broker that follows partitions of this one.

    Only one sends on a link: its task, or a turn while the task waits for `wake`.

    Attributes:
        wake: not set while the sending task waits for it.
        early_fetches: fetch positions for leader epochs in which this broker does not lead yet.
        held_back: partitions that have sent too much to a replica that is not in sync.
    """

    def __init__(self, link: LeadLink, send_in_turn: Callable[[], None]) -> None:
        """`send_in_turn` sends before a turn ends."""
        self.link = link
        self.wake = trio.Event()
        self.wake.set()
        self._send_in_turn = send_in_turn
        self.held_back: dict[PartitionKey, None] = {}
        self.early_fetches: dict[PartitionKey, FetchPosition] = {}

    def send_soon(self) -> None:
        """Send what is offered, before the turn ends or by the task of the link."""
        if not self.link.turn.before_end(self._send_in_turn):
            self.wake.set()


@dataclass(slots=True)
class _Session:
    """The newest session of a partition on a link that was answered.

    Attributes:
        key: the partition, as the link has it. Its dicts find the same object sooner than an equal one.
        told: the high watermark and the log start that were sent last.
    """

    key: PartitionKey
    number: int
    told: tuple[int, int] | None = None


class LedPartitions:
    """All partitions with followers that this server leads, and what they share.

    Arguments:
        lease: allows this broker to send acks on its own.
        max_lag: for how long an in-sync replica may lag, in seconds.
        turn: gathers what is sent to the followers.

    Attributes:
        links: to the brokers that follow.
    """

    def __init__(
        self,
        controller: Controller,
        lease: Lease,
        max_lag: float,
        turn: Turn,
    ) -> None:
        self.lease = lease
        self.partitions: dict[PartitionKey, Followers] = {}
        self.links: dict[LeadLink, FollowerLink] = {}
        self._controller = controller
        self._max_lag = max_lag
        self.turn = turn
        self.now = trio.lowlevel.current_clock().current_time  # sooner than `trio.current_time`
        self._isr_to_check: dict[PartitionKey, None] = {}
        self._isr_changed = trio.Event()
        self._awaiting_lease: dict[Followers, None] = {}  # whose acks may wait for one
        # Since when a new high watermark has not been sent, the oldest first.
        self.untold: dict[Followers, float] = {}
        self._timer = trio.CancelScope()  # wakes the task that sends them
        self._timer_due = math.inf
        self._committed_sent = -math.inf  # when followers were last told at once

    def begin(self, partition: ReplicaLog) -> Followers:
        """Start to lead a partition. Its log must contain the start of the leader epoch."""
        machine = Leader(
            self._controller.broker,
            partition.stream.stream_id,
            partition.model,
            partition.stream.guarantees,
            partition.log,
            high_watermark=partition.high_watermark,
            broker_epochs=self.broker_epochs(),
            max_lag=self._max_lag,
            now=trio.current_time(),
        )
        followers = Followers(self, partition, machine)
        self.partitions[followers.key] = followers
        return followers

    def forget(self, followers: Followers) -> None:
        """Remove a partition that this server no longer leads."""
        if self.partitions.get(followers.key) is followers:
            del self.partitions[followers.key]
            self._isr_to_check.pop(followers.key, None)
            self._awaiting_lease.pop(followers, None)
            self.untold.pop(followers, None)
            continued = followers.partition.model.leader_epoch == followers.machine.epoch
            for link, follower in self.links.items():
                link.forget(followers.key)
                session = followers.end_session(follower)
                if session is not None and continued:
                    # A pause or resume opens the log again in this epoch. The follower may be there first.
                    link.send(followers.key, Fenced(followers.machine.epoch, session, Fence.OLD_SESSION))

    def lost(self, follower: FollowerLink) -> None:
        """Remove a link, and its sessions."""
        del self.links[follower.link]
        for followers in self.partitions.values():
            followers.end_session(follower)

    def broker_epochs(self) -> Mapping[str, int]:
        """Return the broker epochs of the brokers that may join an ISR."""
        brokers = self._controller.state.brokers.values()
        return {broker.id: broker.epoch for broker in brokers if broker.state is BrokerState.ACTIVE}

    def tell_committed(self, followers: Followers, now: float) -> None:
        """Have the followers told of a new high watermark: at once after a pause, otherwise with the next
        batch or within COMMIT_SECONDS."""
        before, followers.committed_at = followers.committed_at, now
        if now - before >= COMMIT_SECONDS and now - self._committed_sent >= COMMIT_SECONDS:
            self._committed_sent = now
            followers.offer()
            return
        # While batches follow each other, the timer is put off. That costs far less than letting it expire.
        if not self.untold and not COMMIT_SECONDS / 2 < self._timer_due - now <= COMMIT_SECONDS:
            self._timer.deadline = self._timer_due = now + COMMIT_SECONDS
        self.untold.setdefault(followers, now)

    async def tell_all_committed(self) -> None:
        """Send the high watermarks that no batch has taken along."""
        while True:
            self._timer_due = next(iter(self.untold.values()), math.inf) + COMMIT_SECONDS
            with trio.CancelScope(deadline=self._timer_due) as self._timer:
                await trio.sleep_forever()
            await self._tell(trio.current_time() - COMMIT_SECONDS / 2)

    async def _tell(self, until: float) -> None:
        """Send the high watermarks that have waited since `until`, or longer."""
        due = list(takewhile(lambda followers: self.untold[followers] <= until, self.untold))
        for first in range(0, len(due), PARTITIONS_PER_SLICE):
            if first:
                await trio.lowlevel.checkpoint()
            with self.turn:
                for followers in due[first : first + PARTITIONS_PER_SLICE]:
                    if self.untold.pop(followers, None) is not None:
                        followers.offer()

    def await_lease(self, followers: Followers) -> None:
        """Check the acks of a partition later, which wait for a lease."""
        self._awaiting_lease[followers] = None

    def lacks_lease(self, followers: Followers, now: float) -> bool:
        """Whether acks of a partition depend on its followers, or still wait because they did."""
        return now >= self.lease.until or followers in self._awaiting_lease

    def check_isr(self, followers: Followers) -> None:
        """Check soon whether the ISR of a partition has to change."""
        machine = followers.machine
        if len(machine.isr.committed) != len(followers.partition.model.replicas):
            self._isr_to_check[followers.key] = None
            self._isr_changed.set()

    async def maintain_isr(self) -> None:
        """Propose the necessary ISR changes to the controller."""
        since = trio.current_time()
        while True:
            with trio.move_on_after(LOOK_SECONDS):
                await self._isr_changed.wait()
            self._isr_changed = trio.Event()
            self._retry_acks()
            now = trio.current_time()
            if now - since >= self._max_lag / 5:
                since = now
                candidates: Iterable[Followers] = self.partitions.values()
            else:
                candidates = [self.partitions[key] for key in self._isr_to_check if key in self.partitions]
            self._isr_to_check.clear()
            proposals = []
            async for followers in in_slices(candidates):
                with isolated(followers.partition):
                    followers.note_followers()
                    change = followers.machine.propose(now)
                    if change is not None:
                        proposals.append((followers, change))
            async with trio.open_nursery() as nursery:
                for first in range(0, len(proposals), CHANGES_AT_ONCE):
                    nursery.start_soon(self._alter, proposals[first : first + CHANGES_AT_ONCE])

    def _retry_acks(self) -> None:
        """Send acks that have waited for a lease, if they may be sent now."""
        unleased, self._awaiting_lease = self._awaiting_lease, {}
        for followers in unleased:
            if not followers.machine.retired:
                with isolated(followers.partition):
                    followers.partition.role.advanced()

    async def _alter(self, proposals: list[tuple[Followers, IsrChange]]) -> None:
        try:
            outcome = await self._controller.propose(AlterIsr(tuple(change for _, change in proposals)))
        except MetadataError as error:
            logger.info("the ISR was not changed yet: %s", error.text)
            results = None
        else:
            assert isinstance(outcome, Changed), outcome
            results = outcome.results
        now = trio.current_time()
        for number, (followers, change) in enumerate(proposals):
            with isolated(followers.partition):
                result = Unknown.UNKNOWN if results is None else results[number]
                followers.machine.resolve(change, result, now)
                followers.partition.role.advanced()
                followers.offer()

    async def update_brokers(self) -> None:
        """Inform all leaders of changed brokers, in slices."""
        epochs = self.broker_epochs()
        async for followers in in_slices(self.partitions.values()):
            if self.partitions.get(followers.key) is followers and followers.machine.broker_epochs != epochs:
                with isolated(followers.partition):
                    followers.metadata(followers.partition.model)


class Followers:
    """The followers of one partition, in one leader epoch. `committed_at` is the time of the last commit."""

    __slots__ = ("_led", "_repairing", "_sessions", "committed_at", "key", "machine", "partition")

    def __init__(self, led: LedPartitions, partition: ReplicaLog, machine: Leader) -> None:
        self._led = led
        self.partition = partition
        self.machine = machine
        self.key = key_of(partition)
        self.committed_at = -math.inf
        self._sessions: dict[FollowerLink, _Session] = {}
        self._repairing = False

    @property
    def high_watermark(self) -> int:
        """The last offset that is committed."""
        return self.machine.high_watermark

    def appended(self, size: int) -> None:
        """Offer `size` appended bytes to the followers, which need not wait for the sync of this disk."""
        if size > MOST_IN_TURN or not self._led.turn.before_end(self._send_appended):
            self.offer(much=size > MOST_IN_TURN)
        else:
            self._led.turn.linger()  # for the reports

    def _send_appended(self) -> None:
        """Send the last batch to the followers that need only this one, and offer it to the others."""
        if self.machine.retired:
            return
        try:
            self._send_last_batch()
        except Exception as error:
            contain(self.partition, error)

    def _send_last_batch(self) -> None:
        machine = self.machine
        last = _last_batch(self.partition.log)
        if last is None:
            self.offer()
            return
        batch, payload = last
        in_sync = machine.isr.committed  # the others have a rate
        for follower, session in self._sessions.items():
            link = follower.link
            progress = machine.followers.get(link.broker)
            if progress is None:
                continue
            if (
                progress.sent_offset == batch.first
                and progress.sent_epoch == batch.epoch
                and link.broker in in_sync
                and link.reserve(batch.size)
            ):
                data = machine.data(link.broker, session.number, (batch,))
                link.send_batch(session.key, data, payload)
                if data is not None:
                    session.told = data.high_watermark, data.log_start
            else:
                link.turns.offer(self.key)
                follower.send_soon()
        self._led.untold.pop(self, None)

    def offer(self, *, much: bool = False) -> None:
        """Schedule the partition on the links of all its followers. `much` is for the tasks of the links."""
        self._led.untold.pop(self, None)
        for follower in self._sessions:
            follower.link.turns.offer(self.key)
            if much:
                follower.wake.set()
            else:
                follower.send_soon()

    def end_session(self, follower: FollowerLink) -> int | None:
        """Forget the session on a link. Returns its number, if there is one."""
        session = self._sessions.pop(follower, None)
        return None if session is None else session.number

    def begins_anew(self) -> None:
        """The empty log begins at another offset now. Let the followers begin there before they report."""
        start = self.partition.log.start_offset
        for follower, session in self._sessions.items():
            follower.link.send(self.key, BeginAt(self.machine.epoch, session.number, start))

    def note_followers(self) -> None:
        """Record which followers have live links."""
        for follower, session in self._sessions.items():
            self.machine.followed(follower.link.broker, session.number, follower.link.followed_at)

    def commit(self) -> AckLimits:
        """Count own appends and syncs. Returns the offsets up to which acks may be sent."""
        machine, led = self.machine, self._led
        before, now = machine.high_watermark, led.now()
        if machine.commit() != before:
            led.tell_committed(self, now)
        if now >= led.lease.until:
            # Acks depend on which followers are connected.
            self.note_followers()
            if self.partition.role.acks_wait:
                led.await_lease(self)
        return machine.acks(led.lease, now)

    def metadata(self, model: PartitionModel) -> None:
        """Apply changed metadata. This broker is still the leader."""
        before, now = self.machine.high_watermark, trio.current_time()
        self.machine.metadata(model, self._led.broker_epochs(), now)
        self._led.check_isr(self)
        self._moved(before, now)

    def handle_fetch(self, key: PartitionKey, fetch: FetchPosition, follower: FollowerLink) -> None:
        """Handle a fetch position, which has come on a link with this key."""
        machine, led = self.machine, self._led
        before, now = machine.high_watermark, led.now()
        session = self._sessions.get(follower)
        begins = session is None or session.number != fetch.session
        answer = machine.handle_fetch(fetch, now)
        if begins:
            self._sessions[follower] = _Session(key, fetch.session)
        if begins or not isinstance(answer, Accepted):
            follower.link.send(key, answer)
        if isinstance(answer, Accepted):
            if begins or machine.has_more(fetch.broker):
                follower.link.turns.offer(self.key)
                follower.send_soon()
            self._led.check_isr(self)
            self._moved(before, now)

    def _moved(self, before: int, now: float) -> None:
        """React to a high watermark that may have moved, and to acks that may now be sent."""
        high_watermark, partition = self.machine.high_watermark, self.partition
        if high_watermark != before:
            self._led.tell_committed(self, now)
        if high_watermark > partition.high_watermark or (
            self._led.lacks_lease(self, now) and partition.role.acks_wait
        ):
            partition.role.advanced()

    async def send(self, follower: FollowerLink, size: int) -> tuple[int, bool]:
        """Send the next batches to a follower, in its turn. Returns their size, and whether more follow."""
        place = self._place(follower)
        if place is None:
            return 0, False
        read = partial(self.partition.log.reader.read_batches, place.next_offset, place.last_epoch, size)
        try:
            try:
                payload, described = read(nowait=True)
            except BlockingIOError:
                payload, described = await trio.to_thread.run_sync(partial(read, nowait=False))
        except (OSError, LogError) as error:
            return self._unreadable(place.next_offset, error)
        data = self._data(follower, place, described)
        if data is None:
            return 0, self.machine.has_more(follower.link.broker)
        await follower.link.send_data(self.key, data, payload)
        return len(payload), self.machine.has_more(follower.link.broker)

    def send_at_once(self, follower: FollowerLink, size: int) -> tuple[int, bool] | None:
        """Do as `send` does, without waiting. Returns None if that is not possible."""
        place = self._place(follower)
        if place is None:
            return 0, False
        try:
            payload, described = self.partition.log.reader.read_batches(
                place.next_offset, place.last_epoch, size, nowait=True
            )
        except BlockingIOError:
            return None
        except (OSError, LogError) as error:
            return self._unreadable(place.next_offset, error)
        if not follower.link.takes(len(payload)):
            return None
        data = self._data(follower, place, described)
        if data is None:
            return 0, self.machine.has_more(follower.link.broker)
        follower.link.send_data_at_once(self.key, data, payload)
        return len(payload), self.machine.has_more(follower.link.broker)

    def _place(self, follower: FollowerLink) -> SendFrom | None:
        """Return where the next batches for a follower begin. None without a session on this link."""
        place, session = self.machine.send_from(follower.link.broker), self._sessions.get(follower)
        return None if place is None or session is None or session.number != place.session else place

    def _data(
        self, follower: FollowerLink, place: SendFrom, described: list[tuple[int, int, int, int]]
    ) -> Data | None:
        """Return the message with these batches, which count as sent. None if the session has ended, or if
        the follower knows everything."""
        data = self.machine.data(follower.link.broker, place.session, [Batch(*each) for each in described])
        if data is None:
            return None
        session, told = self._sessions.get(follower), (data.high_watermark, data.log_start)
        if session is not None:
            if session.told == told and not described:
                return None
            session.told = told
        return data

    def _unreadable(self, offset: int, error: Exception) -> tuple[int, bool]:
        """Handle a log that cannot be read where a follower continues."""
        if isinstance(error, CorruptBatchError) and offset <= self.partition.high_watermark:
            if not self._repairing:
                self._repairing = True
                self.partition.role.spawn(partial(self._send_when_repaired, offset))
        elif not isinstance(error, LogClosedError):  # then another role is about to begin
            # No other replica can be asked for messages that are not committed. One that has them can lead.
            self.partition.fail(f"the data for its followers cannot be read: {error}")
        return 0, False

    async def _send_when_repaired(self, offset: int) -> None:
        with isolated(self.partition):
            repaired = await self.partition.repaired(offset, "follower")
            if not repaired:
                await trio.sleep(LOST_SECONDS)
            self._repairing = False
            if not self.machine.retired:
                self.offer()  # which asks again if it is still damaged

    def end(self) -> None:
        self.machine.retire()
        self._led.forget(self)


def _last_batch(log: Log) -> tuple[Batch, bytes] | None:
    """Return the batch that was just appended, from the page cache. None leaves it to `read_batches`, which
    also decrypts, and handles errors."""
    active = log.segments.active
    position = active.last_position
    size = active.end - position
    if not position or size > MOST_IN_TURN or active.fd < 0 or log.options.encryption:
        return None
    try:
        payload = active.read(position, size)
        first = ReceivedBatches(payload, 0).base_offset(0) if len(payload) == size else -1
    except (OSError, ValueError):
        return None
    if not 0 <= first < active.next_offset:
        return None
    return Batch(first, active.next_offset, active.last_epoch, size), payload
