"""Throttles the messages that a call receives to the read quota of its client.

Messages leave in two ways: the task of the call sends batches, and a commit sends new messages at once
through the outlet of the call. The outlet accepts only as many bytes as remain of the quota. The call's task
sends the rest later, as it does for a slow client. Messages that a filter skips are not charged.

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
    """The read throttle of one call. It wraps the call's `NonblockingResponseSender`, and delays the batches
    that its task sends."""

    def __init__(self, quota: TokenBucketQuota, client: str, request: RpcRequest) -> None:
        self._quota = quota
        self._client = client
        self._peer = request.context.peer
        self._outlet: NonblockingResponseSender = request.outlet

    @property
    def room(self) -> int:
        """The number of bytes that `send_at_once` accepts now; 0 or less for none."""
        return int(min(self._outlet.room, self._quota.available(self._client)))

    def send_at_once(self, data: bytes) -> bool:
        """Send complete length-prefixed messages if there is room for all. Otherwise return False."""
        if len(data) > self._quota.available(self._client) or not self._outlet.send_at_once(data):
            return False
        self._quota.charge(self._client, len(data))
        return True

    def charge(self, size: int) -> bool:
        """Charge bytes that were sent without waiting. Return whether more may follow without `wait`."""
        self._quota.charge(self._client, size)
        return self._quota.available(self._client) >= 0

    async def wait(self, size: int) -> None:
        """Wait until the task may send this number of bytes."""
        await self._quota.take(self._client, size, self._peer)

    async def paced(
        self, batches: AsyncGenerator[EncodedGrpcMessages, None]
    ) -> AsyncGenerator[EncodedGrpcMessages, None]:
        """Yield a subscription's batches in slices, at the rate of the quota.

        The handshake is not delayed, because clients apply a timeout to it.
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
