"""Initializes cursors that have no position yet, whichever servers lead the partitions of `__cursors`.

A consumer may concurrently store a later position, which must not be overwritten. Only the leader of the
cursor's partition can order the two, so other servers send it a request.

Tests: tests/virtual/test_virtual_consumers.py.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping

from liftbridge.broker.cursors.store import CursorStore, partition_of_cursor
from liftbridge.broker.requests import NoResponse, PeerRequest, RequestRouter
from liftbridge.broker.stream_info.lookup import StreamPartition
from liftbridge.core.metadata.state import ClusterState
from liftbridge.core.metadata.validation import CURSORS_STREAM
from liftbridge.net.rpc import RpcFailedError, rpc_error
from liftbridge.proto import internal_pb2
from liftbridge.protocol.reasons import Reason
from liftbridge.util.concurrency import visit_all

STORE_MISSING = PeerRequest("cursors.store-missing", internal_pb2.CursorPage, internal_pb2.CursorPage)
# The maximum number of cursors in a request.
CURSORS_PER_REQUEST = 500
RESPONSE_TIMEOUT = 10.0


class CursorInitializer:
    """Cluster-wide storage of initial cursor positions."""

    def __init__(self, state: ClusterState, cursors: CursorStore, requests: RequestRouter) -> None:
        self._state = state
        self._cursors = cursors
        self._requests = requests
        requests.serve(STORE_MISSING, self._answer)

    async def store(
        self, cursor_id: str, positions: Mapping[StreamPartition, int], *, copied: bool = False
    ) -> None:
        """Run `CursorStore.store_missing` on the leader of each cursor. Raises the first error."""
        cursors = self._state.stream(CURSORS_STREAM)
        by_leader: defaultdict[str, dict[StreamPartition, int]] = defaultdict(dict)
        for where, offset in positions.items():
            number = partition_of_cursor(*where, cursor_id, len(cursors.partitions))
            by_leader[cursors.partitions[number].leader][where] = offset

        async def store_at(leader: str) -> None:
            if leader == self._requests.own:
                await self._cursors.store_missing(cursor_id, by_leader[leader], copied=copied)
            else:
                await self._ask_leader(leader, cursor_id, by_leader[leader], copied)

        await visit_all(store_at, by_leader, keep_going=True)

    async def _ask_leader(
        self, leader: str, cursor_id: str, positions: Mapping[StreamPartition, int], copied: bool
    ) -> None:
        cursors = [
            internal_pb2.Cursor(
                stream=stream, partition=partition, cursor_id=cursor_id, offset=offset, copied=copied
            )
            for (stream, partition), offset in positions.items()
        ]
        for first in range(0, len(cursors), CURSORS_PER_REQUEST):
            page = internal_pb2.CursorPage(cursors=cursors[first : first + CURSORS_PER_REQUEST])
            response = await self._requests.ask(leader, STORE_MISSING, page, RESPONSE_TIMEOUT)
            if not isinstance(response, NoResponse):
                if response.problem:
                    raise rpc_error(Reason.INTERNAL, f"{leader}: {response.problem}")
            elif response.late:
                text = f"{leader} has not stored cursors within {RESPONSE_TIMEOUT:g} seconds"
                raise rpc_error(Reason.INTERNAL, text)
            else:
                text = f"the leader of the cursors' partition ({leader or 'none'}) does not answer"
                raise rpc_error(Reason.UNAVAILABLE, f"{text}: {response}")

    async def _answer(self, page: internal_pb2.CursorPage) -> internal_pb2.CursorPage:
        by_cursor: defaultdict[tuple[str, bool], dict[StreamPartition, int]] = defaultdict(dict)
        for cursor in page.cursors:
            by_cursor[cursor.cursor_id, cursor.copied][cursor.stream, cursor.partition] = cursor.offset
        try:
            for (cursor_id, copied), positions in by_cursor.items():
                await self._cursors.store_missing(cursor_id, positions, copied=copied)
        except RpcFailedError as error:
            return internal_pb2.CursorPage(problem=error.status.status_message)
        return internal_pb2.CursorPage()
