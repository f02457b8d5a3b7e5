"""Stores cursors that have no position yet, whichever servers lead the partitions of `__cursors`.

Somebody else may store a position at the same time, and has read further. Only the leader of a cursor can
tell what comes first, so other servers ask it. Earlier versions do not support these requests. There, the
position is published, and may replace one that was stored a moment ago.

Tests: tests/system/clustering/test_group_starts.py.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping
from functools import partial

import trio

from liftbridge.broker.internal_streams.cursor_listing import Ask, PartitionOf
from liftbridge.broker.internal_streams.cursors import Cursors, finish_all, partition_of_cursor
from liftbridge.broker.metadata.forwarding import LostError, NoAnswerError
from liftbridge.core.metadata.operation_format import decode_message
from liftbridge.core.metadata.state import ClusterState
from liftbridge.core.metadata.validation import CURSORS_STREAM
from liftbridge.net.rpc import RpcFailedError, StatusCode, rpc_error
from liftbridge.proto import internal_pb2

STORE_MISSING = "cursors.store-missing"
# The maximum number of cursors in a request.
CURSORS_PER_REQUEST = 500
ANSWER_SECONDS = 10.0


class MissingCursors:
    """Stores the positions of cursors that have none. `ask` sends a request to another broker."""

    def __init__(self, broker: str, state: ClusterState, cursors: Cursors, ask: Ask) -> None:
        self._broker = broker
        self._state = state
        self._cursors = cursors
        self._ask = ask

    async def store(
        self, cursor_id: str, positions: Mapping[PartitionOf, int], *, copied: bool = False
    ) -> None:
        """Store the positions of one cursor as `Cursors.store_missing` does. Raises the first RpcFailedError
        after all others are stored."""
        cursors = self._state.stream(CURSORS_STREAM)
        by_leader: defaultdict[str, dict[PartitionOf, int]] = defaultdict(dict)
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
        self, leader: str, cursor_id: str, positions: Mapping[PartitionOf, int], copied: bool
    ) -> None:
        cursors = [
            internal_pb2.Cursor(
                stream=stream, partition=partition, cursor_id=cursor_id, offset=offset, copied=copied
            )
            for (stream, partition), offset in positions.items()
        ]
        for first in range(0, len(cursors), CURSORS_PER_REQUEST):
            page = internal_pb2.CursorPage(cursors=cursors[first : first + CURSORS_PER_REQUEST])
            with trio.move_on_after(ANSWER_SECONDS) as scope:
                try:
                    answer = await self._ask(leader, STORE_MISSING, page.SerializeToString())
                except LostError as error:
                    raise rpc_error(StatusCode.UNAVAILABLE, f"{leader} is gone: {error}") from error
                except NoAnswerError as error:
                    if copied:  # every server of a mirror supports the request
                        raise rpc_error(
                            StatusCode.UNAVAILABLE,
                            f"{leader or 'nobody'} leads the cursors, and does not answer",
                        ) from error
                    await self._cursors.put_all(cursor_id, positions)
                    return
                if problem := internal_pb2.CursorPage.FromString(answer).problem:
                    raise rpc_error(StatusCode.INTERNAL, f"{leader}: {problem}")
            if scope.cancelled_caught:
                text = f"{leader} has not stored cursors within {ANSWER_SECONDS:g} seconds"
                raise rpc_error(StatusCode.INTERNAL, text)

    async def answer(self, payload: bytes) -> bytes:
        """Store what another server asks for. Raises OperationError for an invalid request."""
        page = decode_message(internal_pb2.CursorPage, payload, "a request to store cursors")
        by_cursor: defaultdict[tuple[str, bool], dict[PartitionOf, int]] = defaultdict(dict)
        for each in page.cursors:
            by_cursor[each.cursor_id, each.copied][each.stream, each.partition] = each.offset
        try:
            for (cursor_id, copied), positions in by_cursor.items():
                await self._cursors.store_missing(cursor_id, positions, copied=copied)
        except RpcFailedError as error:
            return internal_pb2.CursorPage(problem=error.status.status_message).SerializeToString()
        return b""
