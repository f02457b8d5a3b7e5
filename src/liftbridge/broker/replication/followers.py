"""The leader side of replication: tracks the followers of each partition and sends them batches.

A follower reports its fetch position, and the leader responds with the following batches, read unchanged from
the page cache. State machines decide which batches a follower needs, what the high watermark is
(`core/replication/leader.py`), and which replicas are in the ISR (`core/replication/isr.py`). This module
does the I/O, and proposes ISR changes to the controller.

A single small batch takes a fast path: it is read once and sent to all caught-up followers at the end of the
read cycle. It bypasses the round-robin scheduling of a link if no other partition is queued there. Without
it, a single publisher that waits for each ack is 10 % slower.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from functools import partial
from itertools import takewhile

import trio

from liftbridge.broker.metadata.controller import MetadataController
from liftbridge.broker.peers import LinkError, LinkToFollower
from liftbridge.broker.periodic import next_check
from liftbridge.broker.replication.fill_rate import CatchUpWindow
from liftbridge.broker.replication.replica import ReplicatedLog, isolated, key_of
from liftbridge.broker.time_slices import PARTITIONS_PER_SLICE, in_slices
from liftbridge.core.metadata.brokers import BrokerState
from liftbridge.core.metadata.model import PartitionKey, PartitionRecord
from liftbridge.core.metadata.replica_operations import AlterIsrOperation, IsrChange
from liftbridge.core.metadata.replicas import ClusterOperationResult
from liftbridge.core.replication.acks import HighestAckableOffsets
from liftbridge.core.replication.isr import UnknownProposalOutcome
from liftbridge.core.replication.leader import LeaderStateMachine, SendPosition
from liftbridge.core.replication.lease import PartitionLeaderLease
from liftbridge.core.replication.messages import (
    BatchInfo,
    FenceReason,
    FetchAcceptedResponse,
    FetchFencedResponse,
    FetchPosition,
    LogStartAheadResponse,
    ReplicationDataMessage,
)
from liftbridge.log import CorruptBatchError, Log, LogClosedError, LogError, ReceivedBatches
from liftbridge.net.sockets import ReadCycle
from liftbridge.protocol.metadata_errors import MetadataError
from liftbridge.util.containment import report_failure

# The maximum number of ISR changes in one operation, which brokers apply without yielding to other tasks.
MAX_ISR_CHANGES = 128
ISR_CHECK_INTERVAL = 0.5
# How long a new high watermark waits to be piggybacked on the next batch.
WATERMARK_DELAY = 0.005
# The delay before a leader retries sending damaged offsets that could not be repaired.
REPAIR_RETRY_DELAY = 5.0
# Appends up to this size are sent to followers inline, in the same read cycle. Larger ones are left to each
# link's task, which reads them from the log in bulk.
MAX_INLINE_BYTES = 16 * 1024

logger = logging.getLogger("liftbridge.replication")


class FollowerLink:
    """The leader's end of a replication link to one follower broker.

    Data is sent either by the link's task or, while that task is idle, inline at the end of a read cycle.

    Attributes:
        wake: wakes the link's task. It is unset only while the task is idle.
        early_fetches: fetch positions that arrived before this broker learned that it is the leader.
        held_back: partitions that the catch-up throttle is delaying, because this follower is out of sync.
        window: what such partitions have sent and the follower has not confirmed.
    """

    def __init__(self, link: LinkToFollower, send_in_turn: Callable[[], None]) -> None:
        self.link = link
        self.wake = trio.Event()
        self.wake.set()
        self._send_in_turn = send_in_turn
        self.held_back: dict[PartitionKey, None] = {}
        self.window = CatchUpWindow()
        self.early_fetches: dict[PartitionKey, FetchPosition] = {}

    def send_soon(self) -> None:
        """Schedule the queued data to be sent: at the end of the read cycle if possible, else by the task."""
        if not self.link.read_cycle.before_end(self._send_in_turn):
            self.wake.set()


@dataclass(slots=True)
class _FetchSession:
    """The latest fetch session of a partition on one link.

    Attributes:
        key: the link's own key object for the partition. Dict lookups are faster with the identical object.
        last_sent: the high watermark and the log start that were last sent to the follower.
    """

    key: PartitionKey
    number: int
    last_sent: tuple[int, int] | None = None


class LedPartitionRegistry:
    """All replicated partitions that this server leads, with their shared links and timers.

    Arguments:
        lease: the leader lease. While it is valid, no other leader can be elected, so acks are safe to send.
        max_lag: for how long an in-sync replica may lag, in seconds.
        read_cycle: used to combine the writes to followers that one pass over the sockets causes.
    """

    def __init__(
        self,
        controller: MetadataController,
        lease: PartitionLeaderLease,
        max_lag: float,
        read_cycle: ReadCycle,
    ) -> None:
        self.lease = lease
        self.appended_bytes = 0
        self.partitions: dict[PartitionKey, PartitionFollowerTracker] = {}
        self.links: dict[LinkToFollower, FollowerLink] = {}
        self._controller = controller
        self._max_lag = max_lag
        self.read_cycle = read_cycle
        self.now = trio.lowlevel.current_clock().current_time  # faster than `trio.current_time`
        self._isr_to_check: dict[PartitionKey, None] = {}
        self._isr_changed = trio.Event()
        # Partitions whose acks may be waiting for the lease.
        self._awaiting_lease: dict[PartitionFollowerTracker, None] = {}
        # Partitions whose new high watermark has not been sent yet, and since when, oldest first.
        self.unsent_watermarks: dict[PartitionFollowerTracker, float] = {}
        self._timer = trio.CancelScope()  # wakes `send_delayed_watermarks`
        self._timer_due = math.inf
        self._committed_sent = -math.inf  # when a high watermark was last sent without delay

    def begin(self, partition: ReplicatedLog) -> PartitionFollowerTracker:
        """Start leading a partition. The new leader epoch must already be recorded in its log."""
        machine = LeaderStateMachine(
            self._controller.broker,
            partition.stream.stream_id,
            partition.metadata,
            partition.stream.guarantees,
            partition.log,
            high_watermark=partition.high_watermark,
            broker_epochs=self.broker_epochs(),
            max_lag=self._max_lag,
            now=trio.current_time(),
        )
        followers = PartitionFollowerTracker(self, partition, machine)
        self.partitions[followers.key] = followers
        return followers

    def forget(self, followers: PartitionFollowerTracker) -> None:
        """Remove a partition that this server no longer leads."""
        if self.partitions.get(followers.key) is followers:
            del self.partitions[followers.key]
            self._isr_to_check.pop(followers.key, None)
            self._awaiting_lease.pop(followers, None)
            self.unsent_watermarks.pop(followers, None)
            continued = followers.partition.metadata.leader_epoch == followers.machine.epoch
            for link, follower in self.links.items():
                link.forget(followers.key)
                session = followers.end_session(follower)
                if session is not None and continued:
                    # Pausing or resuming reopens the log in the same epoch. Make the follower fetch again.
                    link.send(
                        followers.key,
                        FetchFencedResponse(followers.machine.epoch, session, FenceReason.OLD_SESSION),
                    )

    def lost(self, follower: FollowerLink) -> None:
        """Remove a follower's link that was lost, and all fetch sessions on it."""
        del self.links[follower.link]
        for followers in self.partitions.values():
            followers.end_session(follower)

    def broker_epochs(self) -> Mapping[str, int]:
        """Return the broker epochs of the brokers that may join an ISR."""
        brokers = self._controller.state.brokers.values()
        return {broker.id: broker.epoch for broker in brokers if broker.state is BrokerState.ACTIVE}

    def schedule_watermark(self, followers: PartitionFollowerTracker, now: float) -> None:
        """Schedule a new high watermark to be sent to the followers.

        After an idle period it is sent at once, otherwise with the next batch or within WATERMARK_DELAY.
        """
        before, followers.committed_at = followers.committed_at, now
        if now - before >= WATERMARK_DELAY and now - self._committed_sent >= WATERMARK_DELAY:
            self._committed_sent = now
            followers.offer()
            return
        # While batches keep arriving, they carry the high watermark, so push the timer's deadline back. That
        # is far cheaper than letting the timer fire with nothing to send.
        if not self.unsent_watermarks and not WATERMARK_DELAY / 2 < self._timer_due - now <= WATERMARK_DELAY:
            self._timer.deadline = self._timer_due = now + WATERMARK_DELAY
        self.unsent_watermarks.setdefault(followers, now)

    async def send_delayed_watermarks(self) -> None:
        """Send the high watermarks that were not piggybacked on a batch in time, until cancelled."""
        while True:
            self._timer_due = next(iter(self.unsent_watermarks.values()), math.inf) + WATERMARK_DELAY
            with trio.CancelScope(deadline=self._timer_due) as self._timer:
                await trio.sleep_forever()
            await self._send_watermarks(trio.current_time() - WATERMARK_DELAY / 2)

    async def _send_watermarks(self, until: float) -> None:
        """Send the high watermarks that were scheduled at or before the time `until`."""
        due = list(
            takewhile(lambda followers: self.unsent_watermarks[followers] <= until, self.unsent_watermarks)
        )
        for first in range(0, len(due), PARTITIONS_PER_SLICE):
            if first:
                await trio.lowlevel.checkpoint()
            with self.read_cycle:
                for followers in due[first : first + PARTITIONS_PER_SLICE]:
                    if self.unsent_watermarks.pop(followers, None) is not None:
                        with isolated(followers.partition):
                            followers.offer()

    def await_lease(self, followers: PartitionFollowerTracker) -> None:
        """Register a partition whose acks may be blocked by the expired leader lease, to retry them later."""
        self._awaiting_lease[followers] = None

    def lacks_lease(self, followers: PartitionFollowerTracker, now: float) -> bool:
        """Whether the leader lease has expired, or the partition has acks still waiting for its renewal."""
        return now >= self.lease.until or followers in self._awaiting_lease

    def check_isr(self, followers: PartitionFollowerTracker) -> None:
        """Check soon whether the ISR of a partition has to change."""
        machine = followers.machine
        if len(machine.isr.committed) != len(followers.partition.metadata.replicas):
            self._isr_to_check[followers.key] = None
            self._isr_changed.set()

    async def maintain_isr(self) -> None:
        """Propose the necessary ISR changes to the controller."""
        since = trio.current_time()
        while True:
            with trio.move_on_at(next_check(ISR_CHECK_INTERVAL)):
                await self._isr_changed.wait()
            self._isr_changed = trio.Event()
            self._retry_acks()
            now = trio.current_time()
            if now - since >= self._max_lag / 5:
                since = now
                candidates: Iterable[PartitionFollowerTracker] = self.partitions.values()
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
                for first in range(0, len(proposals), MAX_ISR_CHANGES):
                    nursery.start_soon(self._alter, proposals[first : first + MAX_ISR_CHANGES])

    def _retry_acks(self) -> None:
        """Send acks that have waited for a lease, if they may be sent now."""
        unleased, self._awaiting_lease = self._awaiting_lease, {}
        for followers in unleased:
            if not followers.machine.retired:
                with isolated(followers.partition):
                    followers.partition.role.advanced()

    async def _alter(self, proposals: list[tuple[PartitionFollowerTracker, IsrChange]]) -> None:
        try:
            outcome = await self._controller.propose(
                AlterIsrOperation(tuple(change for _, change in proposals))
            )
        except MetadataError as error:
            logger.info("the ISR was not changed yet: %s", error.text)
            results = None
        except Exception as error:  # the proposals must still be resolved, or no further ones are made
            report_failure("replication", None, error)
            results = None
        else:
            assert isinstance(outcome, ClusterOperationResult), outcome
            results = outcome.results
        now = trio.current_time()
        for number, (followers, change) in enumerate(proposals):
            with isolated(followers.partition):
                result = UnknownProposalOutcome.UNKNOWN if results is None else results[number]
                followers.machine.resolve(change, result, now)
                followers.partition.role.advanced()
                followers.offer()

    async def update_brokers(self) -> None:
        """Pass the current broker epochs to all partitions that this server leads."""
        epochs = self.broker_epochs()
        async for followers in in_slices(self.partitions.values()):
            if self.partitions.get(followers.key) is followers and followers.machine.broker_epochs != epochs:
                with isolated(followers.partition):
                    followers.apply_metadata(followers.partition.metadata)


class PartitionFollowerTracker:
    """The followers of one partition, in one leader epoch. `committed_at` is the time of the last commit."""

    __slots__ = ("_led", "_repairing", "_sessions", "committed_at", "key", "machine", "partition")

    def __init__(
        self, led: LedPartitionRegistry, partition: ReplicatedLog, machine: LeaderStateMachine
    ) -> None:
        self._led = led
        self.partition = partition
        self.machine = machine
        self.key = key_of(partition)
        self.committed_at = -math.inf
        self._sessions: dict[FollowerLink, _FetchSession] = {}
        self._repairing = False

    @property
    def high_watermark(self) -> int:
        """The last offset that is committed."""
        return self.machine.high_watermark

    def appended(self, size: int) -> None:
        """Send newly appended batches of `size` bytes to the followers without waiting for the local sync."""
        self._led.appended_bytes += size
        if size > MAX_INLINE_BYTES or not self._led.read_cycle.before_end(self._send_appended):
            self.offer(much=size > MAX_INLINE_BYTES)

    def _send_appended(self) -> None:
        """Send the last batch directly to caught-up followers, and queue the partition for the others."""
        if self.machine.retired:
            return
        try:
            self._send_last_batch()
        except LinkError:
            pass  # the follower fetches the batch over its next link
        except Exception as error:
            self.partition.contain("replication", error)

    def _send_last_batch(self) -> None:
        machine = self.machine
        last = _last_batch(self.partition.log)
        if last is None:
            self.offer()
            return
        batch, payload = last
        in_sync = machine.isr.committed  # out-of-sync replicas are throttled, so they skip this path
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
                    session.last_sent = data.high_watermark, data.log_start
            else:
                link.turns.offer(self.key)
                follower.send_soon()
        self._led.unsent_watermarks.pop(self, None)

    def offer(self, *, much: bool = False) -> None:
        """Mark the partition as having data to send, on the link to each of its followers.

        With `much`, the data is too large to send inline, so the links' tasks are woken to send it.
        """
        self._led.unsent_watermarks.pop(self, None)
        for follower in self._sessions:
            follower.link.turns.offer(self.key)
            if much:
                follower.wake.set()
            else:
                follower.send_soon()

    def end_session(self, follower: FollowerLink) -> int | None:
        """Remove a follower's fetch session, and return its session number, or None if it had none."""
        session = self._sessions.pop(follower, None)
        follower.window.forget(self.key)
        return None if session is None else session.number

    def begins_anew(self) -> None:
        """Notify all followers that the leader's log was emptied and now starts at another offset."""
        start = self.partition.log.start_offset
        for follower, session in self._sessions.items():
            follower.link.send(self.key, LogStartAheadResponse(self.machine.epoch, session.number, start))

    def note_followers(self) -> None:
        """Record which followers have live links."""
        for follower, session in self._sessions.items():
            self.machine.record_followed(follower.link.broker, session.number, follower.link.followed_at)

    def commit(self) -> HighestAckableOffsets:
        """Advance the high watermark after a local append or sync, and return the highest ackable offsets."""
        machine, led = self.machine, self._led
        before, now = machine.high_watermark, led.now()
        if machine.commit() != before:
            led.schedule_watermark(self, now)
        if now >= led.lease.until:
            # The lease from the controller has expired. Acks are still safe if every replica that could be
            # elected has recently followed this leader, so refresh when each follower was last seen.
            self.note_followers()
            if self.partition.role.acks_wait:
                led.await_lease(self)
        return machine.acks(led.lease, now)

    def apply_metadata(self, metadata: PartitionRecord) -> None:
        """Apply changed metadata. This broker is still the leader."""
        before, now = self.machine.high_watermark, trio.current_time()
        self.machine.apply_metadata(metadata, self._led.broker_epochs(), now)
        self._led.check_isr(self)
        self._moved(before, now)

    def handle_fetch(self, key: PartitionKey, fetch: FetchPosition, follower: FollowerLink) -> None:
        """Handle a fetch position from `follower`. `key` is the link's key object for the partition."""
        machine, led = self.machine, self._led
        before, now = machine.high_watermark, led.now()
        session = self._sessions.get(follower)
        begins = session is None or session.number != fetch.session
        answer = machine.handle_fetch(fetch, now)
        if begins:
            self._sessions[follower] = _FetchSession(key, fetch.session)
            follower.window.forget(key)
        elif follower.window.size:
            follower.window.confirm(key, fetch.next_offset)
        if begins or not isinstance(answer, FetchAcceptedResponse):
            follower.link.send(key, answer)
        if isinstance(answer, FetchAcceptedResponse):
            if begins or machine.has_more(fetch.broker):
                follower.link.turns.offer(self.key)
                follower.send_soon()
            self._led.check_isr(self)
            self._moved(before, now)

    def _moved(self, before: int, now: float) -> None:
        """Propagate the high watermark if it has advanced from `before`, and send any acks now due."""
        high_watermark, partition = self.machine.high_watermark, self.partition
        if high_watermark != before:
            self._led.schedule_watermark(self, now)
        if high_watermark > partition.high_watermark or (
            self._led.lacks_lease(self, now) and partition.role.acks_wait
        ):
            partition.role.advanced()

    async def send(self, follower: FollowerLink, size: int) -> tuple[int, bool]:
        """Send a follower the next batches, about `size` bytes. Returns the size and whether more remain."""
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
        if (
            described
            and follower in self._sessions
            and follower.link.broker not in self.machine.isr.committed
        ):
            follower.window.sent(self.key, described[-1][1], len(payload))
        await follower.link.send_data(self.key, data, payload)
        return len(payload), self.machine.has_more(follower.link.broker)

    def send_at_once(self, follower: FollowerLink, size: int) -> tuple[int, bool] | None:
        """Send like `send`, but without blocking. Returns None if it would block."""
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

    def _place(self, follower: FollowerLink) -> SendPosition | None:
        """Return the log position to send from next, or None if the follower has no current fetch session."""
        place, session = self.machine.send_from(follower.link.broker), self._sessions.get(follower)
        return None if place is None or session is None or session.number != place.session else place

    def _data(
        self, follower: FollowerLink, place: SendPosition, described: list[tuple[int, int, int, int]]
    ) -> ReplicationDataMessage | None:
        """Build the message that announces the `described` batches to a follower, and mark them as sent.

        Returns None if the session has ended or there are neither batches nor changed offsets to send.
        """
        data = self.machine.data(
            follower.link.broker, place.session, [BatchInfo(*each) for each in described]
        )
        if data is None:
            return None
        session, last_sent = self._sessions.get(follower), (data.high_watermark, data.log_start)
        if session is not None:
            if session.last_sent == last_sent and not described:
                return None
            session.last_sent = last_sent
        return data

    def _unreadable(self, offset: int, error: Exception) -> tuple[int, bool]:
        """Handle an error from reading the log for a follower: start a repair or fail the partition."""
        is_needed = offset <= self.partition.high_watermark or len(self.machine.isr.committed) == 1
        if isinstance(error, CorruptBatchError) and is_needed:
            if not self._repairing:
                self._repairing = True
                self.partition.role.spawn(partial(self._send_when_repaired, offset))
        elif not isinstance(error, LogClosedError):  # a closed log means that the role is changing
            # No other replica may ever get these messages, so let one of them lead without them.
            self.partition.fail(f"the data for its followers cannot be read: {error}")
        return 0, False

    async def _send_when_repaired(self, offset: int) -> None:
        with isolated(self.partition):
            repaired = await self.partition.repaired(offset, "follower")
            if not repaired:
                await trio.sleep(REPAIR_RETRY_DELAY)
            self._repairing = False
            if not self.machine.retired:
                self.offer()  # requests another repair if the log is still damaged

    def end(self) -> None:
        self.machine.retire()
        self._led.forget(self)


def _last_batch(log: Log) -> tuple[BatchInfo, bytes] | None:
    """Return the batch that was just appended, read from the page cache.

    Returns None if the caller must use `read_batches`, which also decrypts and handles errors.
    """
    active = log.segments.active
    position = active.last_position
    size = active.end - position
    if not position or size > MAX_INLINE_BYTES or active.fd < 0 or log.options.encryption:
        return None
    try:
        payload = active.read(position, size)
        first = ReceivedBatches(payload, 0).base_offset(0) if len(payload) == size else -1
    except (OSError, ValueError):
        return None
    if not 0 <= first < active.next_offset:
        return None
    return BatchInfo(first, active.next_offset, active.last_epoch, size), payload
