"""The leader side of replication: tracks the followers of each partition and sends them batches.

A follower reports its fetch position, and the leader responds with the following batches, read unchanged from
the page cache. State machines decide which batches a follower needs, what the high watermark is
(`core/replication/leader.py`), and which replicas are in the ISR (`core/replication/isr.py`).

The base classes (`native/replication/sending.pxi`) send, commit and ack in the steady state. This module has
the work that may have to wait: each link's task, repairs, and the proposals of ISR changes.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Iterable, Mapping, Set
from functools import partial

import trio

from liftbridge.broker.metadata.controller import MetadataController
from liftbridge.broker.peers import LinkToFollower
from liftbridge.broker.periodic import next_check
from liftbridge.broker.replication.fill_rate import CatchUpThrottle, CatchUpWindow
from liftbridge.broker.replication.replica import ReplicaLog, isolated, key_of
from liftbridge.broker.time_slices import in_slices
from liftbridge.core.metadata.brokers import BrokerState
from liftbridge.core.metadata.health import judge_links
from liftbridge.core.metadata.impairments import is_needed
from liftbridge.core.metadata.model import PartitionKey, PartitionRecord
from liftbridge.core.metadata.replica_operations import AlterIsrOperation, IsrChange
from liftbridge.core.metadata.replicas import ClusterOperationResult
from liftbridge.core.replication.isr import UnknownProposalOutcome
from liftbridge.core.replication.leader import LeaderStateMachine
from liftbridge.core.replication.lease import PartitionLeaderLease
from liftbridge.core.replication.messages import (
    FenceReason,
    FetchFencedResponse,
    FetchPosition,
    LogStartAheadResponse,
)
from liftbridge.log import CorruptBatchError, LogClosedError, LogError
from liftbridge.native._replication import (
    BACKLOG,
    BatchSenderBase,
    FetchSession,
    LedPartitionRegistryBase,
    LinkedPartition,
    PartitionFollowerTrackerBase,
)
from liftbridge.net.poller import run_in_thread
from liftbridge.net.sockets import ReadCycle
from liftbridge.protocol.metadata_errors import MetadataError
from liftbridge.util.containment import report_failure
from liftbridge.util.wakeup import Wakeup

# The maximum number of ISR changes in one operation, which servers apply without yielding to other tasks.
MAX_ISR_CHANGES = 128
ISR_CHECK_INTERVAL = 0.5
# The delay before a leader retries sending damaged offsets that could not be repaired.
REPAIR_RETRY_DELAY = 5.0
# An impaired follower stays out of sync, where each send costs Python code. It gets fewer and larger ones.
IMPAIRED_SEND_INTERVAL = 0.01

logger = logging.getLogger("liftbridge.replication")


class BatchSender(BatchSenderBase):
    """Sends the batches of all partitions to one follower server. Call `run`.

    The base class sends within the read cycle. The task sends what has to wait for the disk or the throttle.

    Attributes:
        early_fetches: fetch positions that arrived before this server learned that it is the leader.
        held_back: partitions with data for which this follower is out of sync. They share the link's turns of
            `BACKLOG`, which the catch-up throttle delays.
        window: the batches of those partitions that were sent, but not yet confirmed by the follower.
    """

    __slots__ = ("_rests_until", "_woken", "early_fetches")

    link: LinkToFollower
    window: CatchUpWindow
    _led: LedPartitionRegistry

    def __init__(self, link: LinkToFollower, led: LedPartitionRegistry) -> None:
        super().__init__(link, led, CatchUpWindow())
        link.receiver = self
        self.early_fetches: dict[PartitionKey, tuple[LinkedPartition, FetchPosition]] = {}
        self._woken = Wakeup()
        self._rests_until = -math.inf

    def on_first_fetch(self, partition: LinkedPartition, fetch: FetchPosition) -> None:
        """Handle a fetch position for which this link has no session in that leader epoch."""
        followers = self._led.partitions.get(partition.key)
        if followers is not None and fetch.leader_epoch <= followers.machine.epoch:
            followers.on_fetch(self, partition, fetch)
        elif fetch.leader_epoch >= (epoch := self._led.known_epoch(partition.key)):
            # The follower knows the new leader epoch before this server does.
            self.early_fetches[partition.key] = partition, fetch
        else:
            self.link.send(partition, FetchFencedResponse(epoch, fetch.session, FenceReason.NOT_LEADING))

    def on_forgotten(self, partition: LinkedPartition) -> None:
        if partition.fetch_session is not None:
            partition.fetch_session.followers.end_session(self)
        self.early_fetches.pop(partition.key, None)
        self.held_back.pop(partition, None)

    def wake_task(self) -> None:
        self.task_sleeps = False
        self._woken.set()

    def is_catch_up_due(self) -> bool:
        return self._catch_up_delay() <= 0

    def _catch_up_delay(self) -> float:
        """Return the seconds until a partition that is held back may send, or infinity if there is none."""
        return self._turn_delay() if self.held_back else math.inf

    def _turn_delay(self) -> float:
        now = self._led.now()
        unstored = self.window.size - self.link.window.in_transit
        return max(self._led.throttle.delay(now, unstored), self._rests_until - now)

    async def run(self) -> None:
        """Send what cannot be sent in a read cycle, until cancelled."""
        while True:
            if self.is_catch_up_due():
                self.link.turns.offer(BACKLOG)
            with self.link.read_cycle:
                turn = self.send_ready({})
            if turn is not None:
                key, size = turn
                await (
                    self._send_turn(key, size)
                    if isinstance(key, LinkedPartition)
                    else self._send_backlog(size)
                )
            if turn is not None or self.can_send():
                await trio.lowlevel.checkpoint()
            else:
                await self._sleep(math.inf if self.link.turns.has_backlog else max(self._catch_up_delay(), 0))

    async def _sleep(self, seconds: float) -> None:
        self.task_sleeps = True
        try:
            with trio.move_on_after(seconds):
                await self._woken.wait()
        finally:
            self.task_sleeps = False

    async def _send_turn(self, partition: LinkedPartition, size: int) -> None:
        """Use the turn of an in-sync replica whose batches have to be read from the disk."""
        sent, more = await self._send(partition, size)
        self.link.turns.sent(partition, sent, more)

    async def _send_backlog(self, size: int) -> None:
        """Use a turn of the replicas that are out of sync, for the one that has waited longest."""
        sent = 0
        if self.is_catch_up_due():  # other links may have used up the rate meanwhile
            partition = next(iter(self.held_back))
            del self.held_back[partition]
            sent, more = await self._send(partition, size)
            if more:
                self.link.turns.offer(partition)  # it is held back again, unless it is in sync by now
            elif sent and self._is_unneeded(partition):
                self._rests_until = self._led.now() + IMPAIRED_SEND_INTERVAL
        self.link.turns.sent(BACKLOG, sent, False)

    async def _send(self, partition: LinkedPartition, size: int) -> tuple[int, bool]:
        if (session := partition.fetch_session) is not None:
            followers: PartitionFollowerTracker = session.followers
            with isolated(followers.partition):
                return await followers.send(session, size)
        return 0, False

    def _is_unneeded(self, partition: LinkedPartition) -> bool:
        session = partition.fetch_session
        return session is not None and self.link.broker in self._led.unneeded(session.followers.partition)


class LedPartitionRegistry(LedPartitionRegistryBase):
    """All replicated partitions that this server leads, with their shared links and timers.

    The base class lets the links send at the end of each read cycle. This class maintains the ISRs.

    Arguments:
        lease: the leader lease. While it is valid, no other leader can be elected, so acks are safe to send.
        max_lag: for how long an in-sync replica may lag, in seconds.
        max_unlinked: for how long it may have no link, in seconds.
        fill_rate: bytes per second for all replicas that are not in sync. 0 for no limit.
        other_appends: counts the appends of messages that publishers did not send to this server.
        read_cycle: used to combine the writes to followers that one pass over the sockets causes.
    """

    _awaiting_lease: dict[PartitionFollowerTracker, None]  # partitions whose acks may wait for the lease

    def __init__(
        self,
        controller: MetadataController,
        lease: PartitionLeaderLease,
        max_lag: float,
        max_unlinked: float,
        fill_rate: int,
        other_appends: Callable[[], int],
        read_cycle: ReadCycle,
    ) -> None:
        now = trio.lowlevel.current_clock().current_time  # faster than `trio.current_time`
        super().__init__(lease, read_cycle, now)
        self.throttle = CatchUpThrottle(fill_rate)
        self._other_appends = other_appends
        self.partitions: dict[PartitionKey, PartitionFollowerTracker] = {}
        self.links: dict[BatchSender, None] = {}
        self._controller = controller
        self._max_lag = max_lag
        self._max_unlinked = max_unlinked
        self._link_lost_at: dict[str, float] = {}  # by follower
        self._isr_to_check: dict[PartitionKey, None] = {}
        self._isr_changed = trio.Event()

    def begin(self, partition: ReplicaLog) -> PartitionFollowerTracker:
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
        if (previous := self.partitions.get(followers.key)) is not None:
            self.forget(previous)
        self.partitions[followers.key] = followers
        self._isr_to_check[followers.key] = None  # a follower may never open its link
        return followers

    def forget(self, followers: PartitionFollowerTracker) -> None:
        """Remove a partition that this server no longer leads."""
        if self.partitions.get(followers.key) is followers:
            del self.partitions[followers.key]
            self._isr_to_check.pop(followers.key, None)
            self._awaiting_lease.pop(followers, None)
            continued = followers.partition.metadata.leader_epoch == followers.machine.epoch
            for follower in self.links:
                session = followers.end_session(follower)
                if session is not None and continued:
                    # Pausing or resuming reopens the log in the same epoch. Make the follower fetch again.
                    fenced = FetchFencedResponse(
                        followers.machine.epoch, session.number, FenceReason.OLD_SESSION
                    )
                    follower.link.send(session.partition, fenced)

    async def serve(self, link: LinkToFollower) -> None:
        """Serve a following server until its link is lost."""
        follower = BatchSender(link, self)
        self.links[follower] = None
        try:
            await follower.run()
        finally:
            del self.links[follower]
            self._link_lost_at[link.broker] = trio.current_time()
            for followers in self.partitions.values():
                followers.end_session(follower)
                if link.broker in followers.machine.isr.committed:
                    self._isr_to_check[followers.key] = None

    async def handle_early_fetches(self, key: PartitionKey) -> None:
        """Handle the fetch positions that followers sent before this server became the partition's leader."""
        for follower in list(self.links):
            if (early := follower.early_fetches.pop(key, None)) is not None:
                follower.on_first_fetch(*early)

    def known_epoch(self, key: PartitionKey) -> int:
        """Return a partition's leader epoch in this server's metadata, or 0 if it does not know it."""
        stream = self._controller.state.stream_by_id(key[0])
        return (
            0
            if stream is None or key[1] >= len(stream.partitions)
            else stream.partitions[key[1]].leader_epoch
        )

    def count_catch_up(self, size: int) -> None:
        """Count bytes that were sent to a replica that is out of sync."""
        now = trio.current_time()
        self.throttle.observe(self.appended_bytes, self._other_appends(), now)
        self.throttle.sent(size, now)

    def broker_epochs(self) -> Mapping[str, int]:
        """Return the broker epochs of the servers that may join an ISR."""
        brokers = self._controller.state.brokers.values()
        return {broker.id: broker.epoch for broker in brokers if broker.state is BrokerState.ACTIVE}

    def check_isr(self, followers: PartitionFollowerTracker) -> None:
        """Check soon whether the ISR of a partition has to change."""
        machine = followers.machine
        is_complete = len(machine.isr.committed) == len(followers.partition.metadata.replicas)
        if machine.is_handing_over or machine.isr.must_end_epoch or not is_complete:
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
            # No event marks the moment at which a follower has become a straggler.
            self._isr_to_check = {each.key: None for each in candidates if each.machine.is_handing_over}
            proposals = []
            async for followers in in_slices(candidates):
                with isolated(followers.partition):
                    followers.record_live_links()
                    unneeded = self.unneeded(followers.partition)
                    change = followers.machine.propose(now, unneeded, self._unreachable(followers, now))
                    if change is not None:
                        proposals.append((followers, change))
            async with trio.open_nursery() as nursery:
                for first in range(0, len(proposals), MAX_ISR_CHANGES):
                    nursery.start_soon(self._alter, proposals[first : first + MAX_ISR_CHANGES])

    def _unreachable(self, followers: PartitionFollowerTracker, now: float) -> list[str]:
        """Return the in-sync followers with broken links. While any has no link, the check is repeated."""
        in_sync = {*followers.machine.isr.committed} - {followers.machine.broker}
        unlinked = {
            broker: now - max(followers.began_at, self._link_lost_at.get(broker, -math.inf))
            for broker in in_sync.difference(follower.link.broker for follower in self.links)
        }
        if unlinked:
            self._isr_to_check[followers.key] = None
        return judge_links(len(in_sync), unlinked, self._max_unlinked)

    def unneeded(self, partition: ReplicaLog) -> list[str]:
        """Return the impaired servers that stay out of a partition's ISR."""
        metadata = partition.metadata
        brokers = self._controller.state.registry
        return [
            broker
            for broker in metadata.replicas
            if broker not in metadata.isr
            and not is_needed(broker, metadata, partition.stream.guarantees, brokers)
        ]

    def _retry_acks(self) -> None:
        """Send acks that have waited for a lease, if they may be sent now."""
        unleased = list(self._awaiting_lease)
        self._awaiting_lease.clear()
        for followers in unleased:
            if not followers.machine.retired:
                with isolated(followers.partition):
                    followers.partition.role.commit_replicated()

    async def _alter(self, proposals: list[tuple[PartitionFollowerTracker, IsrChange]]) -> None:
        # A leader that hands over may have a stuck journal, with which `propose` would send nothing.
        is_handing_over = any(followers.machine.is_handing_over for followers, _ in proposals)
        propose = self._controller.submit if is_handing_over else self._controller.propose
        try:
            outcome = await propose(AlterIsrOperation(tuple(change for _, change in proposals)))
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
                followers.partition.role.commit_replicated()
                followers.offer()

    async def update_brokers(self) -> None:
        """Pass the current broker epochs to all partitions that this server leads."""
        epochs = self.broker_epochs()
        async for followers in in_slices(self.partitions.values()):
            if self.partitions.get(followers.key) is followers and followers.machine.broker_epochs != epochs:
                with isolated(followers.partition):
                    followers.apply_metadata(followers.partition.metadata)


class PartitionFollowerTracker(PartitionFollowerTrackerBase):
    """The followers of one partition, in one leader epoch.

    The base class handles fetch positions, sends from the page cache and commits. This class adds changes of
    the metadata, handovers, and reads that have to wait or that fail.
    """

    __slots__ = ("_repairing", "began_at")

    key: PartitionKey
    machine: LeaderStateMachine
    partition: ReplicaLog
    _led: LedPartitionRegistry

    def __init__(self, led: LedPartitionRegistry, partition: ReplicaLog, machine: LeaderStateMachine) -> None:
        super().__init__(led, partition, partition.log.reader, key_of(partition), machine)
        self._repairing = False
        self.began_at = trio.current_time()

    @property
    def high_watermark(self) -> int:
        """The last offset that is committed."""
        return self.machine.high_watermark

    def begins_anew(self) -> None:
        """Notify all followers that the leader's log was emptied and now starts at another offset."""
        start = self.partition.log.start_offset
        for follower, session in self._sessions.items():
            follower.link.send(
                session.partition, LogStartAheadResponse(self.machine.epoch, session.number, start)
            )

    def record_live_links(self) -> None:
        """Record which followers have live links."""
        for follower, session in self._sessions.items():
            self.machine.record_followed(follower.link.broker, session.number, follower.link.followed_at)

    def apply_metadata(self, metadata: PartitionRecord) -> None:
        """Apply changed metadata. This server is still the leader."""
        before = self.machine.high_watermark
        now = trio.current_time()
        held_back_acks = self.machine.may_be_replaced
        self.machine.apply_metadata(metadata, self._led.broker_epochs(), now)
        self._led.check_isr(self)
        self._moved(before, now)
        if held_back_acks:
            self.partition.role.commit_replicated()

    def awaited_successors(self) -> Set[str]:
        """Return the followers that could be elected, without eligible ones that have no link to this server.

        A member of the ISR counts even without a link, because congestion can close that for a moment.
        """
        if self.machine.retired:
            return frozenset()
        isr = self.machine.isr
        return isr.successors & {*isr.maximal, *(follower.link.broker for follower in self._led.links)}

    def lacking_acked(self) -> int:
        """Return how many offsets that may have been acked the awaited successors lack, added up."""
        return sum(map(self.machine.lacking_acked, self.awaited_successors()))

    def begin_handover(self) -> None:
        self.machine.begin_handover()
        self._led.check_isr(self)

    def end_handover(self) -> None:
        """Undo `begin_handover`, and send the acks that need no longer wait."""
        self.machine.end_handover()
        if not self.machine.retired:
            with isolated(self.partition):
                self.partition.role.commit_replicated()

    def revoke_replacement(self) -> None:
        """Go on leading after a proposed change of the leader that has had no effect so far."""
        if not self.machine.retired:
            self.machine.revoke_replacement()
            self._led.check_isr(self)

    async def send(self, session: FetchSession, size: int) -> tuple[int, bool]:
        """Send a follower the next batches, about `size` bytes. Returns the size and whether more remain."""
        follower = session.sender
        place = self.machine.send_from(follower.link.broker)
        if place is None or place.session != session.number:
            return 0, False
        read = partial(self.partition.log.reader.read_batches, place.next_offset, place.last_epoch, size)
        try:
            try:
                payload, described = read(nowait=True)
            except BlockingIOError:
                payload, described = await run_in_thread(partial(read, nowait=False))
        except (OSError, LogError) as error:
            return self._unreadable(place.next_offset, error)
        with follower.link.read_cycle:
            sent = self.send_batches(session, payload, described)
        is_on_its_way = sent or follower.is_splitting(session)
        if is_on_its_way and follower.link.broker not in self.machine.isr.committed:
            self._led.count_catch_up(len(payload))
            if self._sessions.get(follower) is session:
                follower.window.sent(self.key, described[-1][1], len(payload))
        return sent, self.has_more(session)

    def _unreadable(self, offset: int, error: Exception) -> tuple[int, bool]:
        """Handle an error from reading the log for a follower: start a repair or fail the partition."""
        is_needed = offset <= self.partition.high_watermark or len(self.machine.isr.committed) == 1
        if isinstance(error, CorruptBatchError) and is_needed:
            if not self._repairing:
                self._repairing = True
                self.partition.role.spawn(partial(self._send_when_repaired, offset))
        elif not isinstance(error, LogClosedError):  # a closed log means that the role is changing
            # The followers may never be able to get these messages, so let one of them lead without them.
            self.end()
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
