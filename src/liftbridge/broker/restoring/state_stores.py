"""Gives `liftbridge.stream_state` access to the cursors, queues and erasures of this cluster.

Tests: tests/cli/transfer/test_cli_backup_state.py, tests/system/server/test_server_mirror_state.py.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from liftbridge.broker.cursors.initializer import CursorInitializer
from liftbridge.broker.cursors.listing import PAGE_SIZE, ClusterCursorLister
from liftbridge.broker.cursors.store import CursorStore
from liftbridge.broker.erasure.handler import EraseHandler
from liftbridge.broker.queues.store import QueueStateStore
from liftbridge.core.metadata.model import StreamRecord
from liftbridge.core.metadata.state import ClusterState
from liftbridge.core.metadata.validation import CURSORS_STREAM
from liftbridge.net.rpc import RpcFailedError
from liftbridge.proto import internal_pb2, positions_pb2, queue_state_pb2
from liftbridge.stream_state.kinds import UnreadableStateError

# The timeout for listing queues. It is shorter than a client's timeout, so the client sees our error.
LIST_TIMEOUT = 4.0


class ClusterStateStores:
    """The server's implementation of the `ConsumerStateStoreSet` protocol in
    `stream_state/kinds.py`."""

    def __init__(
        self,
        metadata: ClusterState,
        cursors: CursorStore,
        listing: ClusterCursorLister,
        missing_cursors: CursorInitializer,
        queues: QueueStateStore,
        erasing: EraseHandler,
    ) -> None:
        self.metadata = metadata
        self._cursors = cursors
        self._listing = listing
        self._missing_cursors = missing_cursors
        self._queues = queues
        self.erase = erasing.copy_erasures
        self.erase_keys = erasing.copy_erased_keys

    async def cursor_page(self, stream: str, partition: int, after: bytes) -> positions_pb2.CursorList:
        query = internal_pb2.CursorQuery(partition=partition, stream=stream, after=after, most=PAGE_SIZE)
        return await self._listing.page(query)

    async def put_cursors(self, stream: StreamRecord, cursor_id: str, offsets: Mapping[int, int]) -> None:
        positions = {(stream.name, partition): offset for partition, offset in offsets.items()}
        if stream.mirror is None:
            await self._cursors.put_all(cursor_id, positions)
        else:
            await self._missing_cursors.store(cursor_id, positions, copied=True)

    async def queue_names(self, stream: str) -> Sequence[queue_state_pb2.Name]:
        if CURSORS_STREAM not in self.metadata.streams:
            return ()
        try:
            return await self._queues.names(self._queues.partition_of(stream), stream, LIST_TIMEOUT)
        except RpcFailedError as error:
            raise UnreadableStateError(error.status.status_message) from error

    async def ask_queues(self, request: queue_state_pb2.StoreRequest) -> queue_state_pb2.StoreAnswer:
        return await self._queues.ask(request)
