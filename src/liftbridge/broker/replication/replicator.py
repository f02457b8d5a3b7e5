"""Replicates partitions between brokers: sends the batches of leaders and appends them on followers.

The protocol core, `liftbridge.core.replication`, makes the decisions.

A broker has one data link to each broker that leads partitions it follows, and accepts one from each broker
that follows its own. The link carries all these partitions: fetch positions one way, batches and responses
the other way. Partitions with data are served round robin (`core/replication/credit.py`), so partitions need
no tasks of their own, and a busy partition delays others only by its share.

The leader appends a batch and sends it to its followers from the page cache, as stored, while its own disk
syncs. The follower checks the batch, appends it unchanged and reports its new position, after its own sync if
the sync policy is `always`. This advances the leader's high watermark and releases acks. Followers learn the
high watermark with the next batch, or after a short delay.

Small amounts of data are handled inline, in the read cycle that received them. Larger amounts go to the
link's tasks (docs/internals/data-path.md).

When a link is lost, each partition on it starts a new session. No state about data in flight is kept.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Awaitable, Callable, Iterator
from functools import partial

import trio

from liftbridge.broker.metadata.controller import MetadataController
from liftbridge.broker.peers import LinkToFollower, LinkToLeader, PeerLinkManager
from liftbridge.broker.replication.fetcher import ReplicaFetcher
from liftbridge.broker.replication.fill_rate import CatchUpThrottle
from liftbridge.broker.replication.followers import (
    FollowerLink,
    LedPartitionRegistry,
    PartitionFollowerTracker,
)
from liftbridge.broker.replication.replica import ReplicatedLog, isolated, key_of
from liftbridge.broker.time_slices import PARTITIONS_PER_SLICE, in_slices
from liftbridge.core.metadata.broker_operations import WithdrawReplicasOperation
from liftbridge.core.metadata.model import PartitionKey, PartitionRecord
from liftbridge.core.replication.follower import FollowerStateMachine, sessions_of
from liftbridge.core.replication.lease import PartitionLeaderLease
from liftbridge.core.replication.messages import (
    FenceReason,
    FetchFencedResponse,
    FetchPosition,
    ToFollower,
)
from liftbridge.core.replication.verdict import may_replace
from liftbridge.protocol.metadata_errors import MetadataError
from liftbridge.util.containment import retrying

# The maximum number of bytes that a partition sends per round-robin turn. A larger batch is sent alone.
READ_BYTES = 256 * 1024
# An idle follower reports its position after this fraction of the maximum lag, to stay in the ISR. An open
# link is not enough, because it shows only that the broker is alive, not that the replica works.
IDLE_REPORT_FRACTION = 2 / 3
# The minimum interval between these periodic reports, which cover all partitions.
MIN_IDLE_REPORT_INTERVAL = 0.5
# How often a link without credit checks its partitions that are held back.
CREDIT_POLL_INTERVAL = 0.1

logger = logging.getLogger("liftbridge.replication")


class _PerLeaderFetcherGroup:
    """The fetchers of all followed partitions that have the same leader, and the link to that broker."""

    def __init__(self) -> None:
        self.fetchers: dict[PartitionKey, ReplicaFetcher] = {}
        self.link: LinkToLeader | None = None
        self.scope = trio.CancelScope()


class PartitionReplicator:
    """Replicates all partitions that this broker leads or follows. Call `run`.

    `other_appends` counts the appends of messages that publishers did not send to this broker.
    """

    def __init__(
        self,
        controller: MetadataController,
        peers: PeerLinkManager,
        lease: PartitionLeaderLease,
        broker_epoch: Callable[[], int],
        *,
        max_lag: float,
        max_idle: float = math.inf,
        fill_rate: int = 0,
    ) -> None:
        """Create the replicator.

        Arguments:
            broker_epoch: returns the broker epoch of this process, or 0 while it is not registered.
            max_lag: for how long an in-sync replica may lag, in seconds.
            max_idle: for how long a follower without new data may be silent, in seconds.
            fill_rate: bytes per second for all replicas that are not in sync. 0 for no limit.
        """
        self._controller = controller
        self.broker = controller.broker
        self._peers = peers
        self._broker_epoch = broker_epoch
        self._fill_rate = CatchUpThrottle(fill_rate)
        self._idle_report_interval = min(
            max_lag * IDLE_REPORT_FRACTION, max(max_idle, MIN_IDLE_REPORT_INTERVAL)
        )
        self.lease = lease
        self.other_appends = 0
        self._led = LedPartitionRegistry(controller, lease, max_lag, peers.read_cycle)
        self._upstreams: dict[str, _PerLeaderFetcherGroup] = {}
        self._sessions_epoch = 0
        self._sessions: Iterator[int] = iter(())
        self._nursery: trio.Nursery | None = None

    # -- leading and following

    def lead(self, partition: ReplicatedLog) -> PartitionFollowerTracker:
        """Start leading a partition. The new leader epoch must already be recorded in its log."""
        followers = self._led.begin(partition)
        if any(followers.key in follower.early_fetches for follower in self._led.links.values()):
            self.spawn(partial(self._handle_early_fetches, followers.key))
        return followers

    def follow(self, partition: ReplicatedLog) -> ReplicaFetcher:
        """Start to follow the current leader of a partition."""
        metadata = partition.metadata
        epoch = self.broker_epoch
        if epoch != self._sessions_epoch:
            self._sessions_epoch, self._sessions = epoch, sessions_of(epoch)
        machine = FollowerStateMachine(
            self.broker,
            epoch,
            metadata,
            partition.log,
            high_watermark=partition.high_watermark,
            sessions=self._sessions,
        )
        fetcher = ReplicaFetcher(self, partition, machine, metadata.leader, epoch)
        upstream = self._upstreams.get(metadata.leader)
        if upstream is None:
            upstream = self._upstreams[metadata.leader] = _PerLeaderFetcherGroup()
            self.spawn(partial(self._follow, metadata.leader, upstream))
        upstream.fetchers[fetcher.key] = fetcher
        fetcher.connected(upstream.link)
        return fetcher

    def forget(self, fetcher: ReplicaFetcher) -> None:
        """Remove a fetcher that has ended."""
        upstream = self._upstreams.get(fetcher.leader)
        if upstream is None or upstream.fetchers.get(fetcher.key) is not fetcher:
            return
        del upstream.fetchers[fetcher.key]
        if upstream.link is not None:
            upstream.link.forget(fetcher.key)
        if not upstream.fetchers:
            del self._upstreams[fetcher.leader]
            upstream.scope.cancel()

    @property
    def broker_epoch(self) -> int:
        """The broker epoch of this process, or 0 while it is not registered."""
        return self._broker_epoch()

    def fetchers(self) -> Iterator[ReplicaFetcher]:
        """Return the fetchers of all followed partitions."""
        for upstream in self._upstreams.values():
            yield from upstream.fetchers.values()

    def update_brokers(self) -> None:
        """Pass the current broker epochs to the partitions that this broker leads."""
        self.spawn(self._led.update_brokers)

    def spawn(self, task: Callable[[], Awaitable[None]]) -> None:
        """Start a task in the replicator's nursery, unless the replicator has stopped."""
        if self._nursery is not None:
            self._nursery.start_soon(retrying, "replication", task)

    # -- tasks

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Replicate until cancelled."""
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            self._peers.lead(self._accept)
            self.spawn(self._led.maintain_isr)
            self.spawn(self._send_positions)
            self.spawn(self._led.send_delayed_watermarks)
            task_status.started()
            try:
                await trio.sleep_forever()
            finally:
                # Partitions are closed after the replicator stops. From here on, `spawn` ignores their tasks.
                self._nursery = None

    async def _follow(self, leader: str, upstream: _PerLeaderFetcherGroup) -> None:
        """Maintain a link to the broker `leader` for as long as this broker follows one of its partitions."""
        with upstream.scope:
            follow = partial(self._peers.follow, leader, partial(self._run_follow_link, upstream))
            await retrying("link", follow, f"server {leader}")

    async def _run_follow_link(self, upstream: _PerLeaderFetcherGroup, link: LinkToLeader) -> None:
        upstream.link = link
        try:
            async for fetcher in in_slices(upstream.fetchers.values()):
                with isolated(fetcher.partition):
                    fetcher.connected(link)
            link.on_received = partial(self._receive, upstream, link)
            while True:
                received = await link.receive()
                for first in range(0, len(received), PARTITIONS_PER_SLICE):
                    self._receive(upstream, link, received[first : first + PARTITIONS_PER_SLICE])
                    await trio.lowlevel.checkpoint()
        finally:
            upstream.link = link.on_received = None
            for fetcher in upstream.fetchers.values():
                fetcher.connected(None)

    def _receive(
        self,
        upstream: _PerLeaderFetcherGroup,
        link: LinkToLeader,
        received: list[tuple[PartitionKey, ToFollower, bytes]],
    ) -> None:
        for key, message, payload in received:
            receiver = upstream.fetchers.get(key)
            if receiver is not None:
                with isolated(receiver.partition):
                    receiver.receive(message, payload)
            link.dealt_with(len(payload))

    async def _send_positions(self) -> None:
        """Regularly report the positions of all followed partitions, even without progress."""
        while True:
            await trio.sleep(self._idle_report_interval)
            for upstream in list(self._upstreams.values()):
                async for fetcher in in_slices(upstream.fetchers.values()):
                    with isolated(fetcher.partition):
                        fetcher.send_position()

    async def _accept(self, link: LinkToFollower) -> None:
        """Serve a following broker until its link is lost."""
        follower = FollowerLink(link, link.guarded(partial(self._send_in_turn, link)))
        self._led.links[link] = follower
        link.on_received = partial(self._handle_fetches, link)
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._send, follower)
                while True:
                    fetches = await link.receive()
                    self._handle_fetches(link, fetches[:PARTITIONS_PER_SLICE])
                    for first in range(PARTITIONS_PER_SLICE, len(fetches), PARTITIONS_PER_SLICE):
                        await trio.lowlevel.checkpoint()
                        self._handle_fetches(link, fetches[first : first + PARTITIONS_PER_SLICE])
        finally:
            link.on_received = None
            self._led.lost(follower)

    def _handle_fetches(
        self, link: LinkToFollower, fetches: list[tuple[PartitionKey, FetchPosition]]
    ) -> None:
        follower = self._led.links[link]
        for key in link.take_forgotten():
            if (followers := self._led.partitions.get(key)) is not None:
                followers.end_session(follower)
            follower.early_fetches.pop(key, None)
        for key, fetch in fetches:
            self._handle_fetch(follower, key, fetch)
        if link.turns.waits:  # the follower may have granted more flow-control credit
            follower.send_soon()
        if follower.held_back and self._catch_up_delay(follower) <= 0:
            follower.wake.set()

    def _handle_fetch(self, follower: FollowerLink, key: PartitionKey, fetch: FetchPosition) -> None:
        followers = self._led.partitions.get(key)
        if followers is not None and fetch.leader_epoch <= followers.machine.epoch:
            with isolated(followers.partition):
                followers.handle_fetch(key, fetch, follower)
            return
        stream = self._controller.state.stream_by_id(key[0])
        epoch = 0
        if stream is not None and key[1] < len(stream.partitions):
            epoch = stream.partitions[key[1]].leader_epoch
        if fetch.leader_epoch >= epoch:
            # The follower knows the new leader epoch before this broker does.
            follower.early_fetches[key] = fetch
        else:
            follower.link.send(key, FetchFencedResponse(epoch, fetch.session, FenceReason.NOT_LEADING))

    async def _handle_early_fetches(self, key: PartitionKey) -> None:
        """Handle the fetch positions that followers sent before this broker became the partition's leader."""
        for follower in list(self._led.links.values()):
            fetch = follower.early_fetches.pop(key, None)
            if fetch is not None:
                self._handle_fetch(follower, key, fetch)

    async def _send(self, follower: FollowerLink) -> None:
        link = follower.link
        while True:
            # Partitions that are held back take turns, so a wakeup costs the same however many there are.
            if (delay := self._catch_up_delay(follower)) <= 0:
                link.turns.offer(oldest := next(iter(follower.held_back)))
                del follower.held_back[oldest]
            turn = link.turns.next()
            if turn is None:
                follower.wake = trio.Event()
                with trio.move_on_after(delay if delay > 0 else CREDIT_POLL_INTERVAL):
                    await follower.wake.wait()
                follower.wake.set()
                continue
            key, size = turn
            followers = self._led.partitions.get(key)
            if followers is None:
                link.turns.remove(key)
                continue
            catching_up = link.broker not in followers.machine.isr.committed
            if catching_up and self._fill_rate.delay(self._led.now(), follower.window.size) > 0:
                link.turns.remove(key)
                follower.held_back[key] = None
                continue
            sent = 0
            more = False
            with isolated(followers.partition):
                sent, more = await followers.send(follower, min(size, READ_BYTES))
            link.turns.sent(key, sent, more=more and not catching_up)
            if catching_up:
                if more:
                    follower.held_back[key] = None
                now = trio.current_time()
                self._fill_rate.observe(self._led.appended_bytes, self.other_appends, now)
                self._fill_rate.sent(sent, now)
            await trio.lowlevel.checkpoint()

    def _send_in_turn(self, link: LinkToFollower) -> None:
        """Send small amounts of queued data inline, and wake the link's task for the rest."""
        follower = self._led.links.get(link)
        if follower is None:
            return  # the link was lost during this read cycle
        for _ in range(PARTITIONS_PER_SLICE):
            if follower.wake.is_set() or (turn := link.turns.next()) is None:
                return
            key, size = turn
            followers = self._led.partitions.get(key)
            if followers is None:
                link.turns.remove(key)
                continue
            # Out-of-sync replicas are throttled, which may mean waiting, so leave them to the link's task.
            catching_up = link.broker not in followers.machine.isr.committed
            sent = None
            with isolated(followers.partition):
                sent = None if catching_up else followers.send_at_once(follower, min(size, READ_BYTES))
            if sent is None:
                break
            link.turns.sent(key, sent[0], more=sent[1])
        follower.wake.set()

    def _catch_up_delay(self, follower: FollowerLink) -> float:
        """Return the seconds until a partition that is held back may send, or infinity if there is none."""
        return (
            self._fill_rate.delay(self._led.now(), follower.window.size) if follower.held_back else math.inf
        )

    # -- for partitions

    def is_replaceable(self, metadata: PartitionRecord) -> bool:
        """Whether an unusable local log may be replaced with a copy of the leader's."""
        return may_replace(metadata, self._controller.state.brokers, self.broker)

    def withdraw(self, partition: ReplicatedLog, *, lost: bool) -> None:
        """Ask the controller to take this unusable replica out of service, so that another one leads."""
        if len(partition.metadata.replicas) > 1 and self.broker_epoch:
            self.spawn(partial(self._withdraw, partition, lost))

    async def _withdraw(self, partition: ReplicatedLog, lost: bool) -> None:
        operation = WithdrawReplicasOperation(self.broker, self.broker_epoch, (key_of(partition),), lost)
        try:
            await self._controller.propose(operation)
        except MetadataError as error:
            logger.warning("%s: this replica could not be withdrawn: %s", partition, error.text)
