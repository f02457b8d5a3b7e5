"""Sets or fetches many cursors with one request to each leader of a partition of `__cursors`.

Invariants:
- Each cursor has its own result, and each request is sent once.
- The leader authorizes nothing, so the caller must have done that.

Tests: tests/virtual/test_virtual_checkpoints.py.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from functools import partial

import trio

from liftbridge.broker.cursors.store import Cursors, CursorStore
from liftbridge.broker.requests import PeerRequest, RequestRouter
from liftbridge.broker.stream_info.lookup import StreamPartition
from liftbridge.core.metadata.validation import CURSORS_STREAM
from liftbridge.net.rpc import RpcFailedError, Status
from liftbridge.net.rpc.errors import ErrorStatus, reason_of, relayed_error
from liftbridge.proto.positions_pb2 import CursorBatch, CursorResults
from liftbridge.protocol.reasons import Reason
from liftbridge.stream_state.cursor_positions import CursorPosition

SET = PeerRequest("cursors.set", CursorBatch, CursorResults)
FETCH = PeerRequest("cursors.fetch", CursorBatch, CursorResults)
RESPONSE_TIMEOUT = 10.0
# A partition that hangs must leave time to respond for the leader's other partitions.
PARTITION_TIMEOUT = 8.0

Results = dict[StreamPartition, int | Status]
"""The offset or the error of each cursor."""
_Handler = Callable[[CursorBatch, int, Cursors], Awaitable[Mapping[bytes, CursorPosition | Status]]]


class CursorBatchRouter:
    """Both ends of the requests `SET` and `FETCH`."""

    def __init__(self, store: CursorStore, requests: RequestRouter) -> None:
        self._store = store
        self._requests = requests
        requests.serve(SET, partial(self._answer, store.set_all))
        requests.serve(FETCH, partial(self._answer, lambda _, *part: store.fetch_all(*part)))

    async def ask(self, kind: PeerRequest[CursorBatch, CursorResults], batch: CursorBatch) -> Results:
        """Send each leader its part of a batch."""
        try:
            parts = self._store.by_partition(batch)
        except RpcFailedError as error:
            return {(cursor.stream, cursor.partition): error.status for cursor in batch.cursors}

        def question(numbers: list[int]) -> CursorBatch:
            return CursorBatch(
                cursor_id=batch.cursor_id,
                cursors=[cursor for number in numbers for cursor in parts[number].values()],
                instance=batch.instance,
                as_owner=batch.as_owner,
                call_opened=batch.call_opened,
            )

        responses = await self._requests.ask_leaders(
            CURSORS_STREAM, parts, kind, question, RESPONSE_TIMEOUT, retry=False
        )
        results: Results = {
            (result.stream, result.partition): (
                relayed_error(result.code, result.text, result.reason).status
                if result.code
                else result.offset
            )
            for answer in responses.answers
            for result in answer.results
        }
        for number, response in responses.pending.items():
            status = _unavailable(number, f"its leader does not answer: {response}")
            results |= {(cursor.stream, cursor.partition): status for cursor in parts[number].values()}
        return results

    async def _answer(self, handle: _Handler, batch: CursorBatch) -> CursorResults:
        answer = CursorResults()

        async def answer_part(number: int, cursors: Cursors) -> None:
            results: Mapping[bytes, CursorPosition | Status]
            try:
                with trio.fail_after(PARTITION_TIMEOUT):
                    results = await handle(batch, number, cursors)
            except trio.TooSlowError:
                results = dict.fromkeys(cursors, _unavailable(number, "it is slow, or has too few replicas"))
            except RpcFailedError as error:
                results = dict.fromkeys(cursors, error.status)
            for key, cursor in cursors.items():
                entry = answer.results.add(stream=cursor.stream, partition=cursor.partition)
                result = results.get(key, CursorPosition(cursor.offset))  # a set returns only refusals
                if isinstance(result, CursorPosition):
                    entry.offset = result.offset
                else:
                    entry.code = result.status_code.value
                    entry.reason = reason_of(result)
                    entry.text = result.status_message

        async with trio.open_nursery() as tasks:
            for number, cursors in self._store.by_partition(batch).items():
                tasks.start_soon(answer_part, number, cursors)
        return answer


def _unavailable(number: int, cause: str) -> Status:
    text = f"partition {number} of stream {CURSORS_STREAM} is unavailable, because {cause}"
    return ErrorStatus(Reason.UNAVAILABLE, text)
