"""The table source for `start="latest_per_key"`.

A server knows only the present value of a key, and all queries of a table must see the same rows. This source
therefore reads the values once, and keeps them in memory.

Invariant: a key has at most one row, even if it changes while the values are being read.
"""

from __future__ import annotations

from collections.abc import Container, Generator
from operator import itemgetter

from liftbridge.client._connections.routing import RpcRouter
from liftbridge.client._streams.keyed import KeyReader
from liftbridge.client._subscribe.subscription import Subscription, SubscriptionSpec
from liftbridge.client.arrow.query import TableQuery
from liftbridge.client.arrow.table import MessageChunk
from liftbridge.client.options import Options
from liftbridge.proto import api_pb2
from liftbridge.protocol.grpc_messages import message_frame

_CHUNK_ROWS = 1000


class CurrentValuesSource:
    """The `TableRowSource` with the newest message of each key. `load` must run for each partition first."""

    def __init__(
        self, router: RpcRouter, options: Options, query: TableQuery, resume: bool, partition_count: int
    ) -> None:
        self._router = router
        self._options = options
        self._query = query
        self._resume = resume
        self._chunks: list[tuple[int, bytes]] = []
        self.partition_count = partition_count

    async def load(self, number: int) -> None:
        """Read the current values of a partition."""
        query = self._query
        spec = SubscriptionSpec(
            query.stream, number, "latest_per_key", "latest", resume=self._resume, filter=query.filter
        )
        newest: dict[bytes, bytes] = {}
        emptied: set[bytes] = set()
        async with Subscription(self._router, spec, self._options) as messages:
            while batch := await messages.encoded_batch():
                for raw in batch:
                    message = api_pb2.Message.FromString(raw)
                    newest.pop(message.key, None)  # keeps the rows in the order of their offsets
                    newest[message.key] = message_frame(raw)
                    (emptied.discard if message.value else emptied.add)(message.key)
        if await self._are_deleted(emptied):
            for key in emptied:
                del newest[key]
        frames = list(newest.values())
        self._chunks += [
            (number, b"".join(frames[first : first + _CHUNK_ROWS]))
            for first in range(0, len(frames), _CHUNK_ROWS)
        ]

    async def _are_deleted(self, emptied: set[bytes]) -> bool:
        """Return whether an empty value deletes its key. A reader may not be allowed to see the settings."""
        reader = KeyReader(self._router, self._options, self._query.stream, self._resume)
        for key in emptied:
            newest = await reader.newest(key)
            if newest is None or not newest.value:  # otherwise the key has changed again
                return newest is None
        return True

    def read(self, enough: Container[int] | None = None) -> Generator[MessageChunk, None, None]:
        for count, (number, frames) in enumerate(sorted(self._chunks, key=itemgetter(0)), 1):
            if enough is None or number not in enough:
                yield MessageChunk(number, frames, count / len(self._chunks))
