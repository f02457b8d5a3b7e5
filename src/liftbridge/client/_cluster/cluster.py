"""The operator API `client.cluster`, with its methods for servers and replica placement.

Any server accepts these calls and forwards them to the controller. They are safe to retry because they
describe the desired result instead of a change: draining a drained server does nothing.

The original server lacks this service (`proto/cluster.proto`), so calls to it raise `UnsupportedError`.
"""

from __future__ import annotations

import enum
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

from liftbridge.client._cluster.access import ClusterAccessMixin
from liftbridge.client._cluster.access_checks import ClusterAccessCheckMixin
from liftbridge.client._cluster.backups import ClusterBackupMixin
from liftbridge.client._cluster.calls import Problem, dataclass_of, problems_of
from liftbridge.client._cluster.erasures import ClusterErasureMixin
from liftbridge.client._cluster.groups import StuckGroup
from liftbridge.client._cluster.history import ClusterMessageHistoryMixin
from liftbridge.client._cluster.mirrors import ClusterMirrorMixin
from liftbridge.client._cluster.queues import ClusterQueueAdminMixin
from liftbridge.client._cluster.streams import ClusterStreamAdminMixin
from liftbridge.client._cluster.upgrades import ClusterUpgradeMixin, UpgradeStatus, upgrade_status_of
from liftbridge.client._streams.stream_subjects import log_warnings
from liftbridge.client.errors import NotFoundError
from liftbridge.proto import cluster_pb2


class BrokerState(enum.Enum):
    """The state of a server in the cluster."""

    FENCED = "fenced"
    """The server sends no heartbeats or is still catching up. It leads nothing and is not in sync."""
    ACTIVE = "active"
    DRAINING = "draining"
    """The server leads only partitions that no other server can lead."""
    REMOVING = "removing"
    """The server's replicas are moving to other servers, after which it is unregistered."""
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
    """A client or stream that exceeds a server's quota."""

    quota: str
    """The configuration key of the quota."""
    limit: int
    """The allowed amount per second."""
    client: str
    """The client's login or address, or empty for a stream quota."""
    stream: str
    from_nats: int
    """Bytes per second that arrive directly from NATS and so cannot be throttled. It is 0 if the quota was
    exceeded by gRPC calls, which are throttled."""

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
class DiskSpace:
    """The space on the file system of a server's data directory."""

    free_bytes: int
    total_bytes: int
    min_free_bytes: int
    """The setting `streams.disk.min.free`, below which messages are refused."""
    trend: float | None
    """The change of `free_bytes` per second, without the steps of retention. It is usually None for ten
    minutes after a start of the server or a large deletion."""
    trend_seconds: int
    """The period over which `trend` was measured."""
    seconds_left: int | None
    """The time until messages are refused if the trend continues, or None unless the disk is filling."""


@dataclass(frozen=True, slots=True)
class BrokerStatus:
    """The status of a server."""

    id: str
    addresses: tuple[str, ...]
    rack: str
    """The server's zone (`clustering.zone`), or empty if none is configured."""
    state: BrokerState
    epoch: int
    """The epoch of the server's registration, which changes with each start."""
    replicas: int
    """The number of partition replicas on the server."""
    leaders: int
    """The number of partitions that the server leads."""
    votes: bool
    """Whether the server is a voter in the metadata Raft group."""
    controller: bool
    """Whether the server is the controller."""
    feature_level: int
    hindrance: str
    """Why the server's removal is stuck, or empty if it is not."""
    problems: tuple[Problem, ...] = ()
    """Problems that affect the whole server."""
    stored_bytes: int = 0
    """Bytes of messages in complete segments."""
    checked_bytes: int = 0
    """The part of `stored_bytes` that was checked for damage within `streams.scrub.interval`."""
    version: str = ""
    """Version of liftbridge; empty if it is unknown."""
    notices: tuple[str, ...] = ()
    """Harmless mistakes in the server's configuration files, such as policy rules that never apply."""
    quotas: tuple[ReachedQuota, ...] = ()
    """The clients and streams that exceeded a quota in the last ten seconds, at most 20 of each kind."""
    machine: str = ""
    """The same for all servers on one machine; empty if it is unknown."""
    disk: DiskSpace | None = field(default=None, compare=False)
    """The free space, or None if the server does not respond. Comparisons ignore it."""
    impairment: str = ""
    """Why the running server leaves its work to the others: `slow_disk`, `slow_network`, `cannot_store` or
    `no_nats`. It is empty if the server is not impaired, and `state` does not show it."""


@dataclass(frozen=True, slots=True)
class PartitionStatus:
    """A partition that has problems or is being moved."""

    stream: str
    partition: int
    leader: str
    """The id of the leading server, or empty if there is none."""
    replicas: tuple[str, ...]
    """The servers with a replica, starting with the preferred leader."""
    isr: tuple[str, ...]
    eligible: tuple[str, ...]
    """Servers outside the ISR that are known to have every committed message, and so may be elected."""
    adding: tuple[str, ...]
    """Servers that get a replica in the current move."""
    removing: tuple[str, ...]
    """Servers that lose their replica in the current move."""
    min_isr: int
    problems: tuple[Problem, ...] = ()
    """The problems that the partition's replicas report."""

    @property
    def failing(self) -> bool:
        """Whether the partition's leader cannot store or read messages."""
        return any(
            problem.broker == self.leader and not (problem.stores and problem.reads)
            for problem in self.problems
        )

    @property
    def moving(self) -> bool:
        """Whether replicas are moving to other servers."""
        return bool(self.adding or self.removing)


@dataclass(frozen=True, slots=True)
class PlacementRisk:
    """A reason why the cluster would not survive the loss of one zone or machine."""

    cause: str
    """A machine-readable name, such as `zone_shared`. Later versions may add names."""
    reason: str
    advice: str
    partitions: tuple[tuple[str, int], ...]
    """Up to 1000 affected partitions, as pairs of stream and partition id."""


@dataclass(frozen=True, slots=True)
class ClusterStatus:
    """The servers, the controller, and the partitions that have problems."""

    cluster_id: str
    controller: str
    """The id of the controller, or empty if there is none."""
    brokers: tuple[BrokerStatus, ...]
    streams: int
    partitions: int
    offline: int
    """The number of partitions without a leader."""
    under_min_isr: int
    """The number of partitions that cannot commit because too few replicas are in sync."""
    under_replicated: int
    """The number of partitions with a replica that is out of sync."""
    moving: int
    troubled: tuple[PartitionStatus, ...]
    """Up to 1000 partitions that have problems or are moving, the worst first."""
    feature_level: int
    """The highest feature level that every server supports."""
    rebalancing: bool = False
    """Whether a rebalance is in progress, so that more moves may begin."""
    failing: int = 0
    """The number of partitions whose leader cannot store or read messages."""
    upgrade: UpgradeStatus | None = None
    """The upgrade status, or None if the responding server has not been upgraded yet, while others have."""
    risks: tuple[PlacementRisk, ...] = ()
    """What would not survive the loss of one zone or machine, and the work that nobody does, which has the
    causes `no_worker`, `jobs_dying` and `no_member`."""
    stuck_groups: tuple[StuckGroup, ...] = ()
    """The partitions in which consumer groups are stuck. They do not make the cluster unhealthy."""
    stores_access: bool = False
    """Whether the cluster stores tokens or grants."""

    def broker(self, server: str) -> BrokerStatus | None:
        """Return the server with this id, or None if the cluster has none."""
        return next((broker for broker in self.brokers if broker.id == server), None)


@dataclass(frozen=True, slots=True)
class Move:
    """A reassignment of a partition's replicas to a list of servers."""

    stream: str
    partition: int
    replicas: tuple[str, ...]
    """Server ids, the preferred leader first."""
    before: tuple[str, ...] = ()
    """The servers that had the replicas before the move. It is set only in results."""


@dataclass(frozen=True, slots=True)
class ElectedLeader:
    """The result of an election for one partition."""

    stream: str
    partition: int
    leader: str
    """The id of the partition's leader after the election, or empty if it has none."""
    refusal: str
    """Why the leader did not change; empty if it did."""


class Cluster(
    ClusterStreamAdminMixin,
    ClusterMessageHistoryMixin,
    ClusterQueueAdminMixin,
    ClusterBackupMixin,
    ClusterAccessCheckMixin,
    ClusterMirrorMixin,
    ClusterErasureMixin,
    ClusterUpgradeMixin,
    ClusterAccessMixin,
):
    """The operator API, available as `client.cluster`.

    Every method takes a `timeout` in seconds and may raise the errors that `Client` lists. If the state of
    the cluster does not allow a call, it raises an `RpcError` with the code FAILED_PRECONDITION.
    """

    async def status(self, *, timeout: float | None = None) -> ClusterStatus:
        """Return the servers, the controller, and the partitions that have problems."""
        return _status_of(await self._call("Status", cluster_pb2.StatusRequest(), timeout))

    async def drain(self, broker: str, *, end: bool = False, timeout: float | None = None) -> None:
        """Transfer all leaderships of a server and assign it no new partitions, even after a restart.

        Args:
            broker: The id of the server.
            end: End the drain, so that the server may lead partitions again.

        Raises:
            NotFoundError: The server does not exist.
        """
        await self._call("DrainBroker", cluster_pb2.DrainBrokerRequest(broker=broker, end=end), timeout)

    async def remove(
        self, broker: str, *, end: bool = False, accept_loss: bool = False, timeout: float | None = None
    ) -> tuple[ElectedLeader, ...]:
        """Start removing a server permanently: move its replicas to other servers, then unregister it.

        `status` reports the progress. Dead servers can be removed too.

        Args:
            broker: The id of the server.
            end: Cancel the removal. Replicas that have already moved do not move back.
            accept_loss: Proceed even if no running server has all messages of a partition. Such a partition
                continues from its most complete running replica, or starts empty.

        Returns:
            The partitions that may have lost messages, each with its new leader.

        Raises:
            NotFoundError: The server does not exist. This is not raised if an interrupted earlier attempt of
                this call may have removed it.
        """
        request = cluster_pb2.RemoveBrokerRequest(broker=broker, end=end, accept_loss=accept_loss)
        try:
            response = await self._call("RemoveBroker", request, timeout)
        except NotFoundError as error:
            if end or not error.cut_off:
                raise
            return ()
        return tuple(dataclass_of(ElectedLeader, each) for each in response.given_up)

    async def rebalance(
        self, *, dry_run: bool = False, end: bool = False, timeout: float | None = None
    ) -> tuple[Move, ...]:
        """Spread replicas over zones and machines, and replicas and leaderships evenly over the servers.

        Args:
            dry_run: Only return the plan.
            end: Start no more moves. Moves in progress continue.

        Returns:
            The moves that were started or planned.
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
        """Make the preferred replica, or a given server, the leader of partitions.

        Args:
            stream: The name of the stream. Defaults to all streams.
            partitions: The partitions of `stream`. Defaults to all.
            leader: The id of the server that should lead. It also becomes the preferred leader.
            unclean: If no replica with all committed messages is left, elect `leader` or the most complete
                reachable replica. The messages that it lacks are lost. Requires `stream`.

        Returns:
            The partitions whose leader was meant to change, each with its leader after the election.

        Raises:
            NotFoundError: The stream, partition or server does not exist.
        """
        request = cluster_pb2.ElectLeadersRequest(
            stream=stream, partitions=partitions, leader=leader, unclean=unclean
        )
        response = await self._call("ElectLeaders", request, timeout)
        self._router.forget(stream)
        return tuple(dataclass_of(ElectedLeader, each) for each in response.partitions)

    async def reassign(self, moves: Sequence[Move], *, timeout: float | None = None) -> tuple[Move, ...]:
        """Start moving replicas to the given servers. `status` reports the progress.

        Returns:
            The moves that were started.

        Raises:
            ValueError: `moves` is empty.
            NotFoundError: A stream, partition or server does not exist. Nothing moves.
            InvalidArgumentError: A list of replicas is invalid. Nothing moves.
        """
        if not moves:
            raise ValueError("no moves were given")
        encoded_moves = [
            cluster_pb2.Move(stream=move.stream, partition=move.partition, replicas=move.replicas)
            for move in moves
        ]
        request = cluster_pb2.ReassignPartitionsRequest(moves=encoded_moves)
        return _moves_of(await self._call("ReassignPartitions", request, timeout))

    async def set_replication_factor(
        self, stream: str, replicas: int, *, timeout: float | None = None
    ) -> tuple[Move, ...]:
        """Start changing the replication factor of a stream. The cluster chooses the servers.

        Returns:
            The moves that were started.

        Raises:
            NotFoundError: The stream does not exist.
            InvalidArgumentError: The cluster has too few servers.
        """
        request = cluster_pb2.ReassignPartitionsRequest(stream=stream, replication_factor=replicas)
        return _moves_of(await self._call("ReassignPartitions", request, timeout))

    async def add_partitions(self, stream: str, partitions: int, *, timeout: float | None = None) -> None:
        """Add partitions to a stream. Keys are then spread over all of them, but stored messages do not move.

        Args:
            partitions: The total number of partitions after the change.

        Raises:
            NotFoundError: The stream does not exist.
            InvalidArgumentError: The stream already has more partitions.
        """
        request = cluster_pb2.AddPartitionsRequest(stream=stream, partitions=partitions)
        log_warnings(await self._call("AddPartitions", request, timeout))
        self._router.forget(stream)


def _status_of(found: Any) -> ClusterStatus:
    brokers = tuple(
        dataclass_of(
            BrokerStatus,
            broker,
            state=_STATES.get(broker.state, BrokerState.UNKNOWN),
            problems=problems_of(broker),
            quotas=tuple(dataclass_of(ReachedQuota, each) for each in broker.quotas),
            disk=_disk_of(broker.disk) if broker.HasField("disk") else None,
        )
        for broker in found.brokers
    )
    troubled = tuple(
        dataclass_of(PartitionStatus, each, problems=problems_of(each)) for each in found.troubled
    )
    upgrade = upgrade_status_of(found.upgrade) if found.HasField("upgrade") else None
    if upgrade and upgrade.finished and any(b.feature_level > upgrade.feature_level for b in found.brokers):
        upgrade = None  # the responding server means the upgrade to its own release
    risks = tuple(
        dataclass_of(PlacementRisk, risk, partitions=tuple((p.stream, p.partition) for p in risk.partitions))
        for risk in found.risks
    )
    stuck = tuple(dataclass_of(StuckGroup, each) for each in found.stuck_groups)
    return dataclass_of(
        ClusterStatus,
        found,
        brokers=brokers,
        troubled=troubled,
        upgrade=upgrade,
        risks=risks,
        stuck_groups=stuck,
    )


def _disk_of(disk: Any) -> DiskSpace:
    absent = {name: None for name in ("trend", "seconds_left") if not disk.HasField(name)}
    return dataclass_of(DiskSpace, disk, **absent)


def _moves_of(response: Any) -> tuple[Move, ...]:
    return tuple(dataclass_of(Move, move) for move in response.moves)
