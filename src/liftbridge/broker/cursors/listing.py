"""Lists cursors across the cluster: the positions of consumer groups, or all cursors of a stream.

Only the leader of a partition of `__cursors` knows the newest position of each cursor. Other servers request
one page of a partition at a time, which bounds the size of responses and their memory.

Tests: tests/system/server/test_server_group_admin.py, tests/system/clustering/test_group_admin.py.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass, field

from liftbridge.broker.cursors.index import CursorIndex
from liftbridge.broker.cursors.store import ENABLE_CURSORS_ADVICE, NO_POSITION, CursorStore
from liftbridge.broker.requests import NoResponse, PeerRequest, RequestRouter
from liftbridge.broker.stream_info.lookup import StreamPartition
from liftbridge.core.metadata.state import ClusterState
from liftbridge.core.metadata.validation import CURSORS_STREAM
from liftbridge.net.rpc import RpcFailedError
from liftbridge.proto import internal_pb2, positions_pb2
from liftbridge.protocol.names import GROUP_CURSORS
from liftbridge.stream_state.cursor_positions import is_current, parse_key
from liftbridge.util.concurrency import visit_all

LIST = PeerRequest("cursors.list", internal_pb2.CursorQuery, positions_pb2.CursorList)
# The maximum number of cursors in one page.
PAGE_SIZE = 10_000
# The maximum number of group positions that are listed together.
MAX_POSITIONS = 200_000
TOO_MANY_POSITIONS = f"there are more than {MAX_POSITIONS} positions; ask for single groups by their ids"
# The pages that are on their way hold at most as many positions again.
_MAX_CONCURRENT_PAGES = MAX_POSITIONS // PAGE_SIZE
# How long the leader of a partition of `__cursors` may take to return a page.
PAGE_TIMEOUT = 5.0


@dataclass
class ConsumerGroupPositions:
    """The stored positions of groups.

    Attributes:
        by_group: the offset of the last handled message by group and partition.
        commit_ns: when each of them was stored; 0 if the leader is too old to say.
        problems: why positions may be missing.
    """

    by_group: dict[str, dict[StreamPartition, int]] = field(default_factory=lambda: defaultdict(dict))
    commit_ns: dict[tuple[str, StreamPartition], int] = field(default_factory=dict)
    problems: list[str] = field(default_factory=list)


class ClusterCursorLister:
    """The cluster-wide listing of cursors."""

    def __init__(self, state: ClusterState, cursors: CursorStore, requests: RequestRouter) -> None:
        self._state = state
        self._cursors = cursors
        self._requests = requests
        requests.serve(LIST, self._own_page)

    async def of_groups(self, groups: Collection[str] = ()) -> ConsumerGroupPositions:
        """Return the positions of the given groups, by default of all groups."""
        if CURSORS_STREAM not in self._state.streams:
            problem = f"this cluster stores no positions; {ENABLE_CURSORS_ADVICE}"
            return ConsumerGroupPositions(problems=[problem])
        return await self._of_groups_in(self._numbers(), frozenset(groups))

    async def of_cursor(self, cursor_id: str) -> tuple[dict[StreamPartition, int], list[str]]:
        """Return the positions of one cursor id, and the reasons why some may be missing."""
        positions = await self._list(
            self._numbers(), f"{cursor_id},", lambda name: name if name == cursor_id else ""
        )
        return positions.by_group[cursor_id], positions.problems

    async def of_partition(self, number: int) -> ConsumerGroupPositions:
        """Return the positions of all groups in one partition of `__cursors`."""
        return await self._of_groups_in([number], frozenset())

    def _numbers(self) -> range:
        stream = self._state.streams.get(CURSORS_STREAM)
        return range(0 if stream is None else len(stream.partitions))

    async def _of_groups_in(self, numbers: Iterable[int], groups: frozenset[str]) -> ConsumerGroupPositions:
        (only,) = groups if len(groups) == 1 else ("",)

        def group_of(cursor_id: str) -> str:
            group = cursor_id.removeprefix(GROUP_CURSORS)
            return group if not groups or group in groups else ""

        return await self._list(numbers, f"{GROUP_CURSORS}{only}," if only else GROUP_CURSORS, group_of)

    async def _list(
        self, numbers: Iterable[int], prefix: str, name_of: Callable[[str], str]
    ) -> ConsumerGroupPositions:
        """Fetch all pages of the cursors whose ids have a prefix, from some partitions of `__cursors`.

        `name_of` maps a cursor id to its key in the result, or to "" if the cursor is to be skipped.
        """
        positions = ConsumerGroupPositions()

        async def add_pages(number: int) -> list[str]:
            query = internal_pb2.CursorQuery(partition=number, prefix=prefix.encode(), most=PAGE_SIZE)
            problems = []
            while True:
                page = await self.page(query)
                if page.problem:
                    problems.append(page.problem)
                for cursor in page.cursors:
                    if cursor.offset != NO_POSITION and (name := name_of(cursor.cursor_id)):
                        where = cursor.stream, cursor.partition
                        positions.by_group[name][where] = cursor.offset
                        positions.commit_ns[name, where] = cursor.stored_time
                if not page.last:
                    return problems
                if sum(map(len, positions.by_group.values())) >= MAX_POSITIONS:
                    return [*problems, TOO_MANY_POSITIONS]
                query.after = page.last

        for problems in await visit_all(add_pages, numbers, _MAX_CONCURRENT_PAGES):
            positions.problems += problems
        return positions

    async def page(self, query: internal_pb2.CursorQuery) -> positions_pb2.CursorList:
        """Fetch one page of cursors from the partition's leader. Errors are returned in the field
        `problem`."""
        stream = self._state.streams.get(CURSORS_STREAM)
        if stream is None or query.partition >= len(stream.partitions):
            return positions_pb2.CursorList(problem=f"stream {CURSORS_STREAM} has no such partition")
        leader = stream.partitions[query.partition].leader
        where = f"partition {query.partition} of stream {CURSORS_STREAM}"
        if not leader:
            return positions_pb2.CursorList(problem=f"no server leads {where}")
        page = await self._requests.ask(leader, LIST, query, PAGE_TIMEOUT)
        if isinstance(page, NoResponse):
            what = "is still starting" if page.declined else f"cannot be reached: {page}"
            return positions_pb2.CursorList(problem=f"{leader}, which leads {where}, {what}")
        return page

    async def _own_page(self, query: internal_pb2.CursorQuery) -> positions_pb2.CursorList:
        def matches(key: bytes) -> bool:
            parsed = parse_key(key)
            return parsed is not None and (not query.stream or parsed.stream == query.stream)

        page = positions_pb2.CursorList()

        async def fill(index: CursorIndex) -> None:
            if query.stream:
                index.keep_active()
            positions, page.last = await index.page(
                query.prefix, matches, query.after, query.most or PAGE_SIZE
            )
            page.problem = index.damage
            for key, position in positions.items():
                parsed = parse_key(key)
                if parsed is not None and is_current(self._state, parsed.stream, position):
                    page.cursors.add(
                        stream=parsed.stream,
                        partition=parsed.partition,
                        cursor_id=parsed.cursor_id,
                        offset=position.offset,
                        stored_time=position.stored_ns,
                    )

        try:
            await self._cursors.read(query.partition, fill)
        except RpcFailedError as error:
            return positions_pb2.CursorList(problem=error.status.status_message)
        return page
