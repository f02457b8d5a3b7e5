"""Enforces a client's read quota on the messages that the server sends to it.

Messages are sent on two paths. The call's task sends batches from the log, and waits for the quota. A commit
also sends new messages inline, but only if they fit in the remaining quota; otherwise the task sends them
later, as it does for a slow client. Messages that a filter skips are not charged.

Tests: tests/system/server/test_server_quotas.py, tests/virtual/test_virtual_quotas.py.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import aclosing

import trio

from liftbridge.broker.quotas.buckets import TokenBucketQuota, max_wait
from liftbridge.native._wire import whole_messages
from liftbridge.net.rpc import EncodedGrpcMessages, NonblockingResponseSender, RpcRequest, rpc_error
from liftbridge.protocol.grpc_messages import PREFIX_SIZE
from liftbridge.protocol.names import DELAYS_HEADER
from liftbridge.protocol.reasons import Reason

_LARGEST_MESSAGE = (1 << 32) - 1
# A page is larger than a slice of a subscription, because each one costs the client a round trip.
_SLICES_PER_PAGE = 10
# How long a unary call waits if its client has asked to be told of delays.
_MAX_SILENT_WAIT = 0.5


class ReadThrottle:
    """Applies the client's read quota to one call.

    It wraps `outlet` to limit inline sends, and delays the batches that the call's task sends.
    """

    def __init__(self, quota: TokenBucketQuota, client: str, request: RpcRequest) -> None:
        self._quota = quota
        self._client = client
        self._context = request.context
        self._call = request.outlet
        self.outlet: NonblockingResponseSender = request.outlet

    @property
    def room(self) -> int:
        """The number of bytes that `send_at_once` accepts now; 0 or less for none."""
        return int(min(self.outlet.room, self._quota.available(self._client)))

    @property
    def slice_bytes(self) -> int:
        """How many bytes `paced` sends at a time, unless a single gRPC message is larger."""
        return self._quota.slice

    @property
    def page_bytes(self) -> int:
        """The size of a unary response that delays the client's next one only briefly."""
        return _SLICES_PER_PAGE * self._quota.slice

    def send_at_once(self, data: bytes) -> bool:
        """Send complete length-prefixed messages if there is room for all. Otherwise return False."""
        if len(data) > self._quota.available(self._client) or not self.outlet.send_at_once(data):
            return False
        self._quota.charge(self._client, len(data))
        return True

    def charge(self, size: int) -> bool:
        """Charge the quota for bytes that were already sent. Returns False if the quota is now overdrawn."""
        self._quota.charge(self._client, size)
        return self._quota.available(self._client) >= 0

    async def wait(self, size: int) -> None:
        """Wait until the task may send this number of bytes."""
        await self._quota.take(self._client, size, self._context.peer)

    async def delay(self, message: EncodedGrpcMessages) -> EncodedGrpcMessages:
        """Return a unary response once the quota allows it. Raises RpcFailedError if the call cannot wait."""
        timeout = max_wait(self._context.deadline)
        if any(name == DELAYS_HEADER for name, _ in self._context.metadata):
            timeout = min(timeout, _MAX_SILENT_WAIT)
        with self._call.charge_until_sent(message) as response:
            with trio.move_on_after(timeout) as waiting:
                await self.wait(response.size)
            if waiting.cancelled_caught:
                raise rpc_error(
                    Reason.READ_QUOTA_EXCEEDED, f"{self._quota.explain(self._client)}; call again"
                )
            return EncodedGrpcMessages(await response.load(), response.reread)

    async def paced(
        self, batches: AsyncGenerator[EncodedGrpcMessages, None]
    ) -> AsyncGenerator[EncodedGrpcMessages, None]:
        """Yield a subscription's batches in slices, at the rate of the quota.

        The first response confirms the subscription. It is not delayed, because clients time out on it.
        """
        async with aclosing(batches):
            yield await anext(batches)
            async for messages in batches:
                size = len(messages.data)
                if size <= self._quota.slice and self._quota.take_at_once(self._client, size):
                    yield messages
                    continue
                with self._call.charge_until_sent(messages) as response:
                    start = 0
                    while start < size:
                        end = start + self._slice_size((await response.load())[start:])
                        await self.wait(end - start)
                        yield await response.part(start, end)
                        start = end

    def _slice_size(self, messages: memoryview) -> int:
        """Return the size of the first messages that fit into a slice, or of the first one if none does."""
        end, _, length = whole_messages(messages[: self._quota.slice + PREFIX_SIZE], _LARGEST_MESSAGE)
        return end or PREFIX_SIZE + length
