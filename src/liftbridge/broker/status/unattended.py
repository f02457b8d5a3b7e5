"""Collects the work that nobody does: queues without workers or with dying jobs, and groups without members.

Each server responds from its latest observations, so a status costs one request per server. The entries are
reported as risks, which released clients print without calling the cluster unhealthy. They are not part of
the health report, because a released server would pass them on as problems, which block a rolling upgrade.

Tests: tests/virtual/test_virtual_unattended_work.py.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable

from liftbridge.broker.cluster.cluster import ClusterMember
from liftbridge.broker.cluster.live_servers import ask_members
from liftbridge.broker.requests import NOTHING, PeerRequest
from liftbridge.broker.stream_info.problems import MAX_LISTED
from liftbridge.proto import cluster_pb2

# The response has only `risks`.
UNATTENDED = PeerRequest("server.unattended", NOTHING, cluster_pb2.StatusResponse)
MAX_ENTRIES_PER_CAUSE = 20


class UnattendedWorkCollector:
    """The collector of the entries of all servers. `own` returns those of this server."""

    def __init__(
        self, cluster: ClusterMember, own: Callable[[], Iterable[cluster_pb2.PlacementRisk]]
    ) -> None:
        self._cluster = cluster
        self._own = own
        cluster.requests.serve(UNATTENDED, self._answer)

    async def _answer(self, _: None) -> cluster_pb2.StatusResponse:
        return cluster_pb2.StatusResponse(risks=_merged(self._own()))

    async def of_all(self) -> list[cluster_pb2.PlacementRisk]:
        """Return the entries of the servers that respond. Older servers decline the request."""
        answers, _ = await ask_members(self._cluster, UNATTENDED, None)
        return _merged(risk for answer in answers.values() for risk in answer.risks)


def _merged(risks: Iterable[cluster_pb2.PlacementRisk]) -> list[cluster_pb2.PlacementRisk]:
    """Return one entry for each queue or group and cause, with the partitions of all its entries."""
    partitions: dict[tuple[str, str, str], set[tuple[str, int]]] = {}
    for risk in risks:
        places = partitions.setdefault((risk.cause, risk.reason, risk.advice), set())
        places.update((each.stream, each.partition) for each in risk.partitions)
    merged = []
    counts: Counter[str] = Counter()
    for (cause, reason, advice), places in sorted(partitions.items()):
        counts[cause] += 1
        if counts[cause] <= MAX_ENTRIES_PER_CAUSE:
            merged.append(entry := cluster_pb2.PlacementRisk(cause=cause, reason=reason, advice=advice))
            for stream, partition in sorted(places)[:MAX_LISTED]:
                entry.partitions.add(stream=stream, partition=partition)
    return merged
