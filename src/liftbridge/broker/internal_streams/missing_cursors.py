"""Initializes cursors that have no position yet, whichever servers lead the partitions of `__cursors`.

A consumer may concurrently store a later position, which must not be overwritten. Only the leader of the
cursor's partition can order the two, so other servers send it a request. Earlier versions do not support that
request. With them, the position is published unconditionally, and may replace one that was just stored.

Tests: tests/system/clustering/test_group_starts.py.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping
from functools import partial

import trio

from liftbridge.broker.internal_streams.cursor_listing import Ask, StreamPartition
from liftbridge.broker.internal_streams.cursors import CursorStore, finish_all, partition_of_cursor
from liftbridge.broker.metadata.forwarding import NoResponseError, ResponseLostError
from liftbridge.core.metadata.operation_format import decode_message
from liftbridge.core.metadata.state import ClusterState
from liftbridge.core.metadata.validation import CURSORS_STREAM
from liftbridge.net.rpc import RpcFailedError, rpc_error
from liftbridge.proto import internal_pb2
from liftbridge.protocol.reasons import Reason

STORE_MISSING = "cursors.store-missing"
# The maximum number of cursors in a request.
CURSORS_PER_REQUEST = 500
RESPONSE_TIMEOUT = 10.0


class CursorInitializer:
    """Cluster-wide storage of initial cursor positions. `ask` sends a request to another server."""

    def __init__(self, broker: str, state: ClusterState, cursors: CursorStore, ask: Ask) -> None:
        self._broker = broker
        self._state = state
        self._cursors = cursors
        self._ask = ask

    async def store(
        self, cursor_id: str, positions: Mapping[StreamPartition, int], *, copied: bool = False
    ) -> None:
        """Run `CursorStore.store_missing` on the leader of each cursor. Raises the first error."""
        cursors = self._state.stream(CURSORS_STREAM)
        by_leader: defaultdict[str, dict[StreamPartition, int]] = defaultdict(dict)
        for where, offset in positions.items():
            number = partition_of_cursor(*where, cursor_id, len(cursors.partitions))
            by_leader[cursors.partitions[number].leader][where] = offset
        await finish_all(
            partial(self._cursors.store_missing, cursor_id, missing, copied=copied)
            if leader == self._broker
            else partial(self._ask_leader, leader, cursor_id, missing, copied)
            for leader, missing in by_leader.items()
        )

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
            with trio.move_on_after(RESPONSE_TIMEOUT) as scope:
                try:
                    answer = await self._ask(leader, STORE_MISSING, page.SerializeToString())
                except ResponseLostError as error:
                    raise rpc_error(Reason.UNAVAILABLE, f"{leader} is gone: {error}") from error
                except NoResponseError as error:
                    # The fallback below is for old servers that do not support this request. A cluster with
                    # mirrors has none, so here the leader is really unreachable.
                    if copied:
                        raise rpc_error(
                            Reason.UNAVAILABLE,
                            f"the leader of the cursors' partition ({leader or 'none'}) does not answer",
                        ) from error
                    await self._cursors.put_all(cursor_id, positions)
                    return
                if problem := internal_pb2.CursorPage.FromString(answer).problem:
                    raise rpc_error(Reason.INTERNAL, f"{leader}: {problem}")
            if scope.cancelled_caught:
                text = f"{leader} has not stored cursors within {RESPONSE_TIMEOUT:g} seconds"
                raise rpc_error(Reason.INTERNAL, text)

    async def answer(self, payload: bytes) -> bytes:
        """Store initial positions for another server. Raises OperationError for an invalid request."""
        page = decode_message(internal_pb2.CursorPage, payload, "a request to store cursors")
        by_cursor: defaultdict[tuple[str, bool], dict[StreamPartition, int]] = defaultdict(dict)
        for each in page.cursors:
            by_cursor[each.cursor_id, each.copied][each.stream, each.partition] = each.offset
        try:
            for (cursor_id, copied), positions in by_cursor.items():
                await self._cursors.store_missing(cursor_id, positions, copied=copied)
        except RpcFailedError as error:
            return internal_pb2.CursorPage(problem=error.status.status_message).SerializeToString()
        return b""
