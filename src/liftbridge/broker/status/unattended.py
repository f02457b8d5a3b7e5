"""Collects the work that nobody does: queues without workers or with dying jobs, and groups without members.

Each server responds from its latest observations, so a status costs one request per server. The entries are
reported as risks, which do not make the cluster unhealthy. They are not part of the health report, whose
problems block a rolling upgrade.

Invariant: there are at most `MAX_ENTRIES_PER_CAUSE` entries for a cause, and no server builds more.

Tests: tests/virtual/test_virtual_unattended_work.py.
"""

from __future__ import annotations

import shlex
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Iterable, Iterator

from liftbridge.broker.cluster.cluster import ClusterMember
from liftbridge.broker.cluster.live_servers import ask_members
from liftbridge.broker.cursors.store import CursorStore
from liftbridge.broker.groups.lag import GroupLagMonitor
from liftbridge.broker.queues.queues import QueueManager
from liftbridge.broker.requests import NOTHING, PeerRequest
from liftbridge.broker.stream_info.lookup import StreamPartition
from liftbridge.broker.stream_info.problems import MAX_LISTED
from liftbridge.core.metadata.validation import shown
from liftbridge.proto import cluster_pb2
from liftbridge.protocol.conditions import StatusCondition

# The response has only `risks`.
UNATTENDED = PeerRequest("server.unattended", NOTHING, cluster_pb2.StatusResponse)
MAX_ENTRIES_PER_CAUSE = 20


class UnattendedWorkCollector:
    """The collector of the entries of all servers. `own` returns those of this server."""

    def __init__(
        self, cluster: ClusterMember, own: Callable[[], Awaitable[Iterable[cluster_pb2.PlacementRisk]]]
    ) -> None:
        self._cluster = cluster
        self._own = own
        cluster.requests.serve(UNATTENDED, self._answer)

    async def _answer(self, _: None) -> cluster_pb2.StatusResponse:
        return cluster_pb2.StatusResponse(risks=await self._own())

    async def of_all(self) -> list[cluster_pb2.PlacementRisk]:
        """Return the entries of the servers that respond."""
        answers, _ = await ask_members(self._cluster, UNATTENDED, None)
        return _merged(risk for answer in answers.values() for risk in answer.risks)


async def of_groups(lags: GroupLagMonitor, cursors: CursorStore) -> list[cluster_pb2.PlacementRisk]:
    """Return this server's entries for groups."""
    entries = []
    for group, places in await lags.unattended(cursors, MAX_ENTRIES_PER_CAUSE):
        reason = f"group {shown(group)} has unread messages and no member"
        advice = f"start a member, or see `liftbridge group describe {shlex.quote(group)}`"
        entries.append(_entry(StatusCondition.NO_MEMBER.label, reason, advice, places))
    return entries


def of_queues(queues: QueueManager) -> Iterator[cluster_pb2.PlacementRisk]:
    """Yield this server's entries for queues."""
    partitions = defaultdict(list)
    for condition, (stream, partition, group) in queues.unattended():
        partitions[condition.label, group, stream].append((stream, partition))
    for cause, group, stream in _first_of_each_cause(partitions):
        queue = f"queue {shown(group)} of stream {shown(stream)}"
        names = f"{shlex.quote(stream)} --group {shlex.quote(group)}"
        if cause == StatusCondition.NO_WORKER.label:
            reason = f"{queue} has waiting jobs and no worker"
            advice = f"start a worker, or see `liftbridge queue describe {names}`"
        else:
            reason = f"the latest jobs of {queue} have all died"
            advice = f"`liftbridge queue dead {names}` shows why"
        yield _entry(cause, reason, advice, partitions[cause, group, stream])


def _merged(risks: Iterable[cluster_pb2.PlacementRisk]) -> list[cluster_pb2.PlacementRisk]:
    """Return one entry for each queue or group and cause, with the partitions of all its entries."""
    partitions: defaultdict[tuple[str, str, str], set[StreamPartition]] = defaultdict(set)
    for risk in risks:
        places = ((each.stream, each.partition) for each in risk.partitions)
        partitions[risk.cause, risk.reason, risk.advice].update(places)
    return [_entry(*key, partitions[key]) for key in _first_of_each_cause(partitions)]


def _first_of_each_cause(keys: Iterable[tuple[str, str, str]]) -> Iterator[tuple[str, str, str]]:
    """Yield the keys that are listed, in order. Each begins with its cause."""
    counts: Counter[str] = Counter()
    for key in sorted(keys):
        counts[key[0]] += 1
        if counts[key[0]] <= MAX_ENTRIES_PER_CAUSE:
            yield key


def _entry(
    cause: str, reason: str, advice: str, places: Iterable[StreamPartition]
) -> cluster_pb2.PlacementRisk:
    entry = cluster_pb2.PlacementRisk(cause=cause, reason=reason, advice=advice)
    for stream, partition in sorted(places)[:MAX_LISTED]:
        entry.partitions.add(stream=stream, partition=partition)
    return entry
