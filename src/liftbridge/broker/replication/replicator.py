"""Replicates partitions between servers: sends the batches of leaders and appends them on followers.

The protocol core, `liftbridge.core.replication`, makes the decisions.

A server has one data link to each server that leads partitions it follows, and accepts one from each server
that follows its own. The link carries all these partitions: fetch positions one way, batches and responses
the other way. Partitions with data take turns within the link's window (`native/replication/credit.pxi`), so
they need no tasks of their own, and one with little to send goes ahead of those that are busy.

The leader appends a batch and sends it to its followers from the page cache, as stored, while its own disk
syncs. The follower checks the batch, appends it unchanged and reports its new position, after its own sync if
the sync policy is `always`. This advances the leader's high watermark and releases acks. Followers learn the
high watermark with the next batch of any partition, or within a few milliseconds.

In one read cycle, a leader sends a follower one frame for all partitions, and the follower sends one report
after its sync. Neither wakes a task (docs/internals/data-path.md).

When a link is lost, each partition on it starts a new session. No state about data in flight is kept.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Awaitable, Callable, Iterator, Mapping
from functools import partial

import trio

from liftbridge.broker.metadata.controller import MetadataController
from liftbridge.broker.peers import LinkToLeader, PeerLinkManager
from liftbridge.broker.replication.fetcher import ReplicaFetcher
from liftbridge.broker.replication.followers import LedPartitionRegistry, PartitionFollowerTracker
from liftbridge.broker.replication.handover import Handover
from liftbridge.broker.replication.replica import NatsIntake, ReplicaLog, isolated, key_of
from liftbridge.broker.replication.truncations import TruncationReporter
from liftbridge.broker.time_slices import in_slices
from liftbridge.core.metadata.broker_operations import WithdrawReplicasOperation
from liftbridge.core.metadata.model import PartitionKey, PartitionRecord
from liftbridge.core.replication.follower import FollowerStateMachine, sessions_of
from liftbridge.core.replication.lease import PartitionLeaderLease
from liftbridge.core.replication.verdict import may_replace
from liftbridge.protocol.metadata_errors import MetadataError
from liftbridge.util.containment import retrying

# An idle follower reports its position after this fraction of the maximum lag, to stay in the ISR. An open
# link is not enough, because it shows only that the server is alive, not that the replica works.
IDLE_REPORT_FRACTION = 2 / 3
# The minimum interval between these periodic reports, which cover all partitions.
MIN_IDLE_REPORT_INTERVAL = 0.5

logger = logging.getLogger("liftbridge.replication")


class _PerLeaderFetcherGroup:
    """The fetchers of all followed partitions that have the same leader, and the link to that server."""

    def __init__(self) -> None:
        self.fetchers: dict[PartitionKey, ReplicaFetcher] = {}
        self.link: LinkToLeader | None = None
        self.scope = trio.CancelScope()


class _Withdrawal:
    """A request to withdraw a replica that can still be applied. It replaces an `earlier` one.

    Attributes:
        handover: has the leaderships of the replica that have begun since the first request.
        waiting: the scope in which an unknown outcome is awaited.
    """

    def __init__(self, earlier: _Withdrawal | None) -> None:
        self.handover: Handover = Handover() if earlier is None else earlier.handover
        self.waiting = trio.CancelScope()
        if earlier is not None:
            earlier.waiting.cancel()


class PartitionReplicator:
    """Replicates all partitions that this server leads or follows. Call `run`.

    `other_appends` counts the appends of messages that publishers did not send to this server.
    """

    def __init__(
        self,
        controller: MetadataController,
        peers: PeerLinkManager,
        lease: PartitionLeaderLease,
        broker_epoch: Callable[[], int],
        ask_producers: Callable[[str, PartitionKey], Awaitable[bytes | None]],
        *,
        max_lag: float,
        max_unlinked: float = math.inf,
        max_idle: float = math.inf,
        fill_rate: int = 0,
    ) -> None:
        """Create the replicator.

        Arguments:
            broker_epoch: returns the broker epoch of this process, or 0 while it is not registered.
            ask_producers: returns a server's saved producer table of a partition.
            max_lag: for how long an in-sync replica may lag, in seconds.
            max_unlinked: for how long it may have no link to its leader, in seconds.
            max_idle: for how long a follower without new data may be silent, in seconds.
            fill_rate: bytes per second for all replicas that are not in sync. 0 for no limit.
        """
        self._controller = controller
        self.broker = controller.broker
        self._peers = peers
        self._broker_epoch = broker_epoch
        self.ask_producers = ask_producers
        self._idle_report_interval = min(
            max_lag * IDLE_REPORT_FRACTION, max(max_idle, MIN_IDLE_REPORT_INTERVAL)
        )
        self.lease = lease
        self.other_appends = 0
        self.truncations = TruncationReporter()
        self.departure = Handover()
        self._is_departing = False
        self._withdrawals: dict[PartitionKey, _Withdrawal] = {}
        self._led = LedPartitionRegistry(
            controller, lease, max_lag, max_unlinked, fill_rate, lambda: self.other_appends, peers.read_cycle
        )
        self._upstreams: dict[str, _PerLeaderFetcherGroup] = {}
        self._sessions_epoch = 0
        self._sessions: Iterator[int] = iter(())
        self._nursery: trio.Nursery | None = None

    # -- leading and following

    def lead(self, partition: ReplicaLog) -> PartitionFollowerTracker:
        """Start leading a partition. The new leader epoch must already be recorded in its log."""
        followers = self._led.begin(partition)
        if self._is_departing:
            self.departure.add(followers)
        if (withdrawal := self._withdrawals.get(followers.key)) is not None:
            withdrawal.handover.add(followers)
        if any(followers.key in follower.early_fetches for follower in self._led.links):
            self.spawn(partial(self._led.handle_early_fetches, followers.key))
        return followers

    @property
    def led(self) -> Mapping[PartitionKey, PartitionFollowerTracker]:
        """A live view of the followers of each replicated partition that this server leads."""
        return self._led.partitions

    async def hand_over_all(self) -> None:
        """Hand over every partition that this server leads, or begins to lead before `resume_acks`."""
        self._is_departing = True
        await self.departure.wait_for_all_followers(self.led.values)

    def resume_acks(self) -> None:
        self._is_departing = False
        self.departure.end()

    def follow(self, partition: ReplicaLog, intake: NatsIntake) -> ReplicaFetcher:
        """Start to follow the current leader of a partition."""
        metadata = partition.metadata
        epoch = self.broker_epoch
        if epoch != self._sessions_epoch:
            self._sessions_epoch = epoch
            self._sessions = sessions_of(epoch)
        machine = FollowerStateMachine(
            self.broker,
            epoch,
            metadata,
            partition.log,
            high_watermark=partition.high_watermark,
            sessions=self._sessions,
        )
        fetcher = ReplicaFetcher(self, partition, intake, machine, metadata.leader, epoch)
        upstream = self._upstreams.get(metadata.leader)
        if upstream is None:
            upstream = self._upstreams[metadata.leader] = _PerLeaderFetcherGroup()
            self.spawn(partial(self._follow, metadata.leader, upstream))
        if (previous := upstream.fetchers.get(fetcher.key)) is not None:
            previous.connected(None)
        upstream.fetchers[fetcher.key] = fetcher
        fetcher.connected(upstream.link)
        return fetcher

    def forget(self, fetcher: ReplicaFetcher) -> None:
        """Remove a fetcher that has ended."""
        upstream = self._upstreams.get(fetcher.leader)
        if upstream is None or upstream.fetchers.get(fetcher.key) is not fetcher:
            return
        del upstream.fetchers[fetcher.key]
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
        """Pass the current broker epochs to the partitions that this server leads."""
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
            self._peers.lead(self._led.serve)
            self.spawn(self._led.maintain_isr)
            self.spawn(self._send_positions)
            task_status.started()
            try:
                await trio.sleep_forever()
            finally:
                # Partitions are closed after the replicator stops. From here on, `spawn` ignores their tasks.
                self._nursery = None

    async def _follow(self, leader: str, upstream: _PerLeaderFetcherGroup) -> None:
        """Maintain a link to the server `leader` for as long as this server follows one of its partitions."""
        with upstream.scope:
            follow = partial(self._peers.follow, leader, partial(self._run_follow_link, upstream))
            await retrying("link", follow, f"server {leader}")

    async def _run_follow_link(self, upstream: _PerLeaderFetcherGroup, link: LinkToLeader) -> None:
        upstream.link = link
        try:
            async for fetcher in in_slices(upstream.fetchers.values()):
                with isolated(fetcher.partition):
                    if fetcher.link is not link and upstream.fetchers.get(fetcher.key) is fetcher:
                        fetcher.connected(link)
            await trio.sleep_forever()
        finally:
            upstream.link = None
            for fetcher in upstream.fetchers.values():
                fetcher.connected(None)

    async def _send_positions(self) -> None:
        """Regularly report the positions of all followed partitions, even without progress."""
        while True:
            await trio.sleep(self._idle_report_interval)
            for upstream in list(self._upstreams.values()):
                async for fetcher in in_slices(upstream.fetchers.values()):
                    with isolated(fetcher.partition):
                        fetcher.send_position()

    # -- for partitions

    def is_replaceable(self, metadata: PartitionRecord) -> bool:
        """Whether an unusable local log may be replaced with a copy of the leader's."""
        return may_replace(metadata, self._controller.state.brokers, self.broker)

    def withdraw(self, partition: ReplicaLog, *, lost: bool) -> None:
        """Ask the controller to take this unusable replica out of service, so that another one leads."""
        if len(partition.metadata.replicas) > 1 and self.broker_epoch:
            key = key_of(partition)
            withdrawal = self._withdrawals[key] = _Withdrawal(self._withdrawals.get(key))
            self.spawn(partial(self._withdraw, partition, lost, withdrawal))

    async def _withdraw(self, partition: ReplicaLog, lost: bool, withdrawal: _Withdrawal) -> None:
        key = key_of(partition)
        operation = WithdrawReplicasOperation(self.broker, self.broker_epoch, (key,), lost)
        try:
            await self._controller.propose(operation)
        except MetadataError as error:
            logger.warning("%s: this replica could not be withdrawn: %s", partition, error.text)
            with withdrawal.waiting:
                await self._controller.wait_current()  # it may have been committed nevertheless
        if self._withdrawals.get(key) is withdrawal:
            del self._withdrawals[key]
            withdrawal.handover.end()
