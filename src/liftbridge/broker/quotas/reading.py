"""Enforces a client's read quota on the messages that the server sends to it.

Messages are sent on two paths. The call's task sends batches from the log, and waits for the quota. A commit
also sends new messages inline, but only if they fit in the remaining quota; otherwise the task sends them
later, as it does for a slow client. Messages that a filter skips are not charged.

Tests: tests/system/server/test_server_quotas.py.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import aclosing

from liftbridge.broker.quotas.buckets import TokenBucketQuota
from liftbridge.native._wire import whole_messages
from liftbridge.net.rpc import EncodedGrpcMessages, NonblockingResponseSender, RpcRequest
from liftbridge.protocol.grpc_messages import PREFIX_SIZE

_LARGEST_MESSAGE = (1 << 32) - 1


class ReadThrottle:
    """Applies the client's read quota to one call.

    It wraps the call's `NonblockingResponseSender` to limit inline sends, and delays the batches that the
    call's task sends.
    """

    def __init__(self, quota: TokenBucketQuota, client: str, request: RpcRequest) -> None:
        self._quota = quota
        self._client = client
        self._peer = request.context.peer
        self._outlet: NonblockingResponseSender = request.outlet

    @property
    def room(self) -> int:
        """The number of bytes that `send_at_once` accepts now; 0 or less for none."""
        return int(min(self._outlet.room, self._quota.available(self._client)))

    @property
    def slice_bytes(self) -> int:
        """How many bytes `paced` sends at a time, unless a single gRPC message is larger."""
        return self._quota.slice

    def send_at_once(self, data: bytes) -> bool:
        """Send complete length-prefixed messages if there is room for all. Otherwise return False."""
        if len(data) > self._quota.available(self._client) or not self._outlet.send_at_once(data):
            return False
        self._quota.charge(self._client, len(data))
        return True

    def charge(self, size: int) -> bool:
        """Charge the quota for bytes that were already sent. Returns False if the quota is now overdrawn."""
        self._quota.charge(self._client, size)
        return self._quota.available(self._client) >= 0

    async def wait(self, size: int) -> None:
        """Wait until the task may send this number of bytes."""
        await self._quota.take(self._client, size, self._peer)

    async def paced(
        self, batches: AsyncGenerator[EncodedGrpcMessages, None]
    ) -> AsyncGenerator[EncodedGrpcMessages, None]:
        """Yield a subscription's batches in slices, at the rate of the quota.

        The first response confirms the subscription. It is not delayed, because clients time out on it.
        """
        async with aclosing(batches):
            yield await anext(batches)
            async for frames in batches:
                rest = memoryview(frames.data)
                while rest:
                    end, _, length = whole_messages(rest[: self._quota.slice + PREFIX_SIZE], _LARGEST_MESSAGE)
                    end = end or PREFIX_SIZE + length
                    await self.wait(end)
                    yield EncodedGrpcMessages(rest[:end])
                    rest = rest[end:]
