"""The handler of `SetCursor` and `FetchCursor`. It raises WrongServerError unless this server leads."""

from __future__ import annotations

from liftbridge.broker.cursors.store import CursorStore
from liftbridge.broker.stream_info.lookup import PartitionLookup
from liftbridge.net.rpc import CallContext
from liftbridge.proto import api_pb2


class CursorHandler:
    def __init__(self, store: CursorStore, lookup: PartitionLookup) -> None:
        self._store = store
        self._lookup = lookup

    async def set(self, message: api_pb2.SetCursorRequest, context: CallContext) -> api_pb2.SetCursorResponse:
        await self._store.set(message, context.metadata, deadline=context.has_deadline)
        return api_pb2.SetCursorResponse()

    async def fetch(
        self, message: api_pb2.FetchCursorRequest, context: CallContext
    ) -> api_pb2.FetchCursorResponse:
        self._lookup.refuse_if_cut_off()
        offset = await self._store.fetch(
            message.stream,
            message.partition,
            message.cursorId,
            deadline=context.has_deadline,
        )
        return api_pb2.FetchCursorResponse(offset=offset)
