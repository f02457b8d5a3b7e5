"""Asks all servers what their `Consume` calls have sent to the members of groups, and what those hold.

Only the server that has a member's call knows this. The partition's leader reads ahead of the member, and the
stored position follows behind it. A server that does not answer or is too old leaves its members out.

Tests: tests/virtual/test_virtual_group_operations.py.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from itertools import islice
from typing import NamedTuple

from liftbridge.broker.cluster.cluster import ClusterMember
from liftbridge.broker.cluster.live_servers import ask_members
from liftbridge.broker.groups.consume.call import ConsumeCall
from liftbridge.broker.requests import PeerRequest
from liftbridge.broker.stream_info.lookup import StreamPartition
from liftbridge.broker.time_slices import in_slices
from liftbridge.proto.positions_pb2 import MemberProgress, MemberProgressList, MemberQuery

PROGRESS = PeerRequest("groups.member-progress", MemberQuery, MemberProgressList)
MAX_LISTED = 20_000  # by one server


class MemberPartition(NamedTuple):
    group: str
    consumer: str
    where: StreamPartition


class MemberProgressLookup:
    """Both sides of the request. `calls` is a live view of this server's calls."""

    def __init__(self, cluster: ClusterMember, calls: Iterable[ConsumeCall]) -> None:
        self._cluster = cluster
        self._calls = calls
        cluster.requests.serve(PROGRESS, self._answer)

    async def held_in_groups(self, groups: Collection[str]) -> dict[MemberPartition, MemberProgress]:
        """Return the partitions in which the members of these groups hold records."""
        return await self._ask(MemberQuery(groups=groups)) if groups else {}

    async def of_stream(self, stream: str) -> dict[MemberPartition, MemberProgress]:
        """Return the partitions of a stream that members read."""
        return await self._ask(MemberQuery(stream=stream))

    async def _ask(self, query: MemberQuery) -> dict[MemberPartition, MemberProgress]:
        answers, _ = await ask_members(self._cluster, PROGRESS, query)
        return {
            MemberPartition(each.group, each.consumer, (each.stream, each.partition)): each
            for answer in answers.values()
            for each in answer.partitions
        }

    async def _answer(self, query: MemberQuery) -> MemberProgressList:
        groups = frozenset(query.groups)
        listed = MemberProgressList()
        async for call in in_slices(self._calls):
            if query.stream:
                found = call.sent_of(query.stream)
            elif call.member.group in groups:
                found = call.held()
            else:
                continue
            listed.partitions.extend(islice(found, MAX_LISTED - len(listed.partitions)))
        return listed
