"""The operator API `client.cluster`, which returns typed values.

Any server takes these calls, because it forwards requests to the controller. Calls can be repeated after a
fault, because they describe the desired result and not a change: draining a drained server does nothing.

The original server does not have this service (`proto/cluster.proto`): calls to it raise `UnsupportedError`.
"""

from __future__ import annotations

import enum
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from liftbridge.client._cluster.backups import BackupCalls
from liftbridge.client._cluster.calls import Problem, problems_of, value_of
from liftbridge.client._cluster.erasures import ErasureCalls
from liftbridge.client._cluster.history import HistoryCalls
from liftbridge.client._cluster.mirrors import MirrorCalls
from liftbridge.client._cluster.queues import QueueCalls
from liftbridge.client._cluster.streams import StreamCalls
from liftbridge.client._cluster.upgrades import UpgradeCalls, UpgradeStatus, upgrade_status_of
from liftbridge.client._streams.stream_subjects import log_warnings
from liftbridge.client.errors import NotFoundError
from liftbridge.proto import cluster_pb2


class BrokerState(enum.Enum):
    """The state of a server in the cluster."""

    FENCED = "fenced"
    """It sends no heartbeats or has not caught up yet. It leads nothing and does not count as in sync."""
    ACTIVE = "active"
    DRAINING = "draining"
    """It leads only partitions that no other server can lead."""
    REMOVING = "removing"
    """Its replicas are moving to other servers; then its registration ends."""
    UNKNOWN = "unknown"
    """A state that this version of the client does not know."""


_STATES = {
    cluster_pb2.FENCED: BrokerState.FENCED,
    cluster_pb2.ACTIVE: BrokerState.ACTIVE,
    cluster_pb2.DRAINING: BrokerState.DRAINING,
    cluster_pb2.REMOVING: BrokerState.REMOVING,
}


@dataclass(frozen=True, slots=True)
class ReachedQuota:
    """A client or a stream that is above a quota of a server."""

    quota: str
    """The key of the configuration."""
    limit: int
    """Per second."""
    client: str
    """Its login, or its address. Empty for the quota of a stream."""
    stream: str
    from_nats: int
    """Bytes per second that come directly from NATS, and are not slowed down. 0 for calls that are."""

    def __str__(self) -> str:
        who = f"stream {self.stream}" if self.stream else f"client {self.client}"
        limit = f"{self.limit:,} {self.quota.rpartition('.')[2]} per second ({self.quota})"
        if not self.from_nats:
            return f"{who} is slowed down to {limit}"
        return (
            f"{who} gets {self.from_nats:,} bytes per second directly from NATS, which cannot be slowed "
            f"down to {limit}"
        )


@dataclass(frozen=True, slots=True)
class BrokerStatus:
    """The status of a server."""

    id: str
    addresses: tuple[str, ...]
    rack: str
    """Empty if none is configured."""
    state: BrokerState
    epoch: int
    """Epoch of its registration; each start has a new one."""
    replicas: int
    """Number of partitions of which it has a replica."""
    leaders: int
    """Number of partitions that it leads."""
    votes: bool
    """Whether it is a voter of the Raft group for metadata."""
    controller: bool
    """Whether it is the controller."""
    feature_level: int
    hindrance: str
    """Why its removal is stuck; empty if it is not."""
    problems: tuple[Problem, ...] = ()
    """Problems of the whole server. Servers of the first version do not report them."""
    stored_bytes: int = 0
    """Bytes of messages in complete segments."""
    checked_bytes: int = 0
    """Of these, the bytes that were checked for damage within `streams.scrub.interval`."""
    version: str = ""
    """Version of liftbridge; empty if it is unknown."""
    notices: tuple[str, ...] = ()
    """Mistakes in its files that stop nothing, such as rules of the policy that can never apply."""
    quotas: tuple[ReachedQuota, ...] = ()
    """Who was above a quota in the last ten seconds; at most 20 of each kind."""


@dataclass(frozen=True, slots=True)
class PartitionStatus:
    """A partition that has problems or is being moved."""

    stream: str
    partition: int
    leader: str
    """Server id; empty if there is none."""
    replicas: tuple[str, ...]
    """The preferred leader first."""
    isr: tuple[str, ...]
    eligible: tuple[str, ...]
    """Servers that are not in sync, but are known to have every committed message."""
    adding: tuple[str, ...]
    """Servers that get a replica in the current move."""
    removing: tuple[str, ...]
    """Servers that lose their replica in the current move."""
    min_isr: int
    problems: tuple[Problem, ...] = ()
    """Reported by the servers of its replicas."""

    @property
    def failing(self) -> bool:
        """Whether it has a leader that cannot store or read messages."""
        return any(
            problem.broker == self.leader and not (problem.stores and problem.reads)
            for problem in self.problems
        )

    @property
    def moving(self) -> bool:
        """Whether replicas are moving to other servers."""
        return bool(self.adding or self.removing)


@dataclass(frozen=True, slots=True)
class ClusterStatus:
    """The servers, the controller, and the partitions that have problems."""

    cluster_id: str
    controller: str
    """Server id; empty if there is none."""
    brokers: tuple[BrokerStatus, ...]
    streams: int
    partitions: int
    offline: int
    """Partitions without a leader."""
    under_min_isr: int
    """Partitions that commit nothing because too few replicas are in sync."""
    under_replicated: int
    """Partitions with a replica that is not in sync."""
    moving: int
    troubled: tuple[PartitionStatus, ...]
    """At most 1000 partitions that are counted above, the worst first."""
    feature_level: int
    """The newest level that every server supports."""
    rebalancing: bool = False
    """Whether replicas are being spread evenly; more moves may begin."""
    failing: int = 0
    """Partitions with a leader that cannot store or read messages."""
    upgrade: UpgradeStatus | None = None
    """None if the answering server runs a release before 0.4.0."""

    def broker(self, server: str) -> BrokerStatus | None:
        """Return the server with this id, or None if the cluster has none."""
        return next((broker for broker in self.brokers if broker.id == server), None)


@dataclass(frozen=True, slots=True)
class Move:
    """The servers that should have the replicas of a partition."""

    stream: str
    partition: int
    replicas: tuple[str, ...]
    """Server ids, the preferred leader first."""
    before: tuple[str, ...] = ()
    """In results: the servers that had them."""


@dataclass(frozen=True, slots=True)
class ElectedLeader:
    """The result of an election for one partition."""

    stream: str
    partition: int
    leader: str
    """Id of its leader after the election; empty if it has none."""
    refusal: str
    """Why the leader did not change; empty if it did."""


class Cluster(StreamCalls, HistoryCalls, QueueCalls, BackupCalls, MirrorCalls, ErasureCalls, UpgradeCalls):
    """The operator API, as `client.cluster`.

    Every method takes a timeout in seconds and raises the errors that `Client` describes. If the state of the
    cluster does not allow a call, it raises an `RpcError` with the status FAILED_PRECONDITION.
    """

    async def status(self, *, timeout: float | None = None) -> ClusterStatus:
        """Return the servers, the controller, and the partitions that have problems."""
        return _status_of(await self._call("Status", cluster_pb2.StatusRequest(), timeout))

    async def drain(self, broker: str, *, end: bool = False, timeout: float | None = None) -> None:
        """Move all leaderships away from a server and give it no new partitions, also after a restart.

        Args:
            broker: id of the server.
            end: end the drain: the server may lead partitions again.

        Raises:
            NotFoundError: there is no such server.
        """
        await self._call("DrainBroker", cluster_pb2.DrainBrokerRequest(broker=broker, end=end), timeout)

    async def remove(
        self, broker: str, *, end: bool = False, accept_loss: bool = False, timeout: float | None = None
    ) -> tuple[ElectedLeader, ...]:
        """Begin to remove a server for good: its replicas move to other servers, then its registration ends.

        `status` reports the progress. Dead servers can be removed too.

        Args:
            broker: id of the server.
            end: cancel the removal; replicas that have moved do not move back.
            accept_loss: partitions that no running server has completely continue with the most complete
                running replica, or begin empty. Without it, they prevent the removal.

        Returns:
            The partitions that may have lost messages, each with its new leader.

        Raises:
            NotFoundError: there is no such server. If an earlier attempt of this call lost its connection,
                the server counts as removed instead.
        """
        request = cluster_pb2.RemoveBrokerRequest(broker=broker, end=end, accept_loss=accept_loss)
        try:
            response = await self._call("RemoveBroker", request, timeout)
        except NotFoundError as error:
            if end or not error.cut_off:
                raise
            return ()
        return tuple(value_of(ElectedLeader, each) for each in response.given_up)

    async def rebalance(
        self, *, dry_run: bool = False, end: bool = False, timeout: float | None = None
    ) -> tuple[Move, ...]:
        """Spread replicas and leaderships evenly.

        Args:
            dry_run: only return the plan.
            end: begin no more moves; moves that have begun continue.

        Returns:
            The moves that have begun, or that the plan contains.
        """
        request = cluster_pb2.RebalanceRequest(dry_run=dry_run, end=end)
        return _moves_of(await self._call("Rebalance", request, timeout))

    async def elect(
        self,
        stream: str = "",
        partitions: Sequence[int] = (),
        *,
        leader: str = "",
        unclean: bool = False,
        timeout: float | None = None,
    ) -> tuple[ElectedLeader, ...]:
        """Make the preferred replica or a given server the leader of partitions.

        Args:
            stream: name of the stream; empty for all streams.
            partitions: numbers of the partitions; empty for all.
            leader: id of the server that should lead. It becomes the preferred leader, too.
            unclean: if no replica with all committed messages is left, elect `leader` or the most complete
                replica that can be reached. The messages that it lacks are lost. Requires a stream.

        Returns:
            The partitions whose leader should change, each with its leader after the election.

        Raises:
            NotFoundError: there is no such stream, partition or server.
        """
        request = cluster_pb2.ElectLeadersRequest(
            stream=stream, partitions=partitions, leader=leader, unclean=unclean
        )
        response = await self._call("ElectLeaders", request, timeout)
        self._router.forget(stream)
        return tuple(value_of(ElectedLeader, each) for each in response.partitions)

    async def reassign(self, moves: Sequence[Move], *, timeout: float | None = None) -> tuple[Move, ...]:
        """Begin to move replicas to the given servers. `status` reports the progress.

        Returns:
            The moves that have begun.

        Raises:
            ValueError: there are no moves.
            NotFoundError: there is no such stream, partition or server; nothing moves.
            InvalidArgumentError: a partition cannot have these replicas; nothing moves.
        """
        if not moves:
            raise ValueError("no moves were given")
        wanted = [
            cluster_pb2.Move(stream=move.stream, partition=move.partition, replicas=move.replicas)
            for move in moves
        ]
        request = cluster_pb2.ReassignPartitionsRequest(moves=wanted)
        return _moves_of(await self._call("ReassignPartitions", request, timeout))

    async def set_replication_factor(
        self, stream: str, replicas: int, *, timeout: float | None = None
    ) -> tuple[Move, ...]:
        """Begin to change the replication factor of a stream. The cluster chooses the servers.

        Returns:
            The moves that have begun.

        Raises:
            NotFoundError: there is no such stream.
            InvalidArgumentError: the cluster has too few servers.
        """
        request = cluster_pb2.ReassignPartitionsRequest(stream=stream, replication_factor=replicas)
        return _moves_of(await self._call("ReassignPartitions", request, timeout))

    async def add_partitions(self, stream: str, partitions: int, *, timeout: float | None = None) -> None:
        """Add partitions to a stream. Keys are then spread over all of them; stored messages do not move.

        Args:
            stream: name of the stream.
            partitions: total number after the change.

        Raises:
            NotFoundError: there is no such stream.
            InvalidArgumentError: the stream has more partitions already.
        """
        request = cluster_pb2.AddPartitionsRequest(stream=stream, partitions=partitions)
        log_warnings(await self._call("AddPartitions", request, timeout))
        self._router.forget(stream)


def _status_of(found: Any) -> ClusterStatus:
    brokers = tuple(
        value_of(
            BrokerStatus,
            broker,
            state=_STATES.get(broker.state, BrokerState.UNKNOWN),
            problems=problems_of(broker),
            quotas=tuple(value_of(ReachedQuota, each) for each in broker.quotas),
        )
        for broker in found.brokers
    )
    troubled = tuple(value_of(PartitionStatus, each, problems=problems_of(each)) for each in found.troubled)
    upgrade = upgrade_status_of(found.upgrade) if found.HasField("upgrade") else None
    return value_of(ClusterStatus, found, brokers=brokers, troubled=troubled, upgrade=upgrade)


def _moves_of(response: Any) -> tuple[Move, ...]:
    return tuple(value_of(Move, move) for move in response.moves)
