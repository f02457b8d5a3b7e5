"""Tracking of messages published with `AckPolicy.NONE`, in case they are rejected or their call breaks.

Such a message counts as done once it is sent, but servers still report rejections. When a call's token
expires, the server rejects all later messages, and the publisher resends them with a fresh token. Messages
that cannot be resent are lost, which is logged as a warning. A call that breaks is logged too, because only a
call that ends cleanly proves that the server has read all messages.

Invariant: at most `_MAX_RETAINED_BYTES` are retained, and nothing if the client's token cannot change.
"""

from __future__ import annotations

import logging
import math
from collections import OrderedDict

import anyio

from liftbridge.client._publish.future import PublishFuture
from liftbridge.client.errors import Reason, RpcError

# Enough to cover all messages that were sent but that the server has not read yet.
_MAX_RETAINED_BYTES = 4 << 20
_MIN_WARNING_INTERVAL = 10.0  # seconds

logger = logging.getLogger("liftbridge.client")


class FireAndForgetTracker:
    """The recent messages of a publisher with `AckPolicy.NONE`, and the count of those possibly lost."""

    def __init__(self, stream: str) -> None:
        self._stream = stream
        self._sent: OrderedDict[str, tuple[bytes, int]] = OrderedDict()
        self._bytes = 0
        self._warned = -math.inf
        self._lost = 0  # messages rejected since the last warning
        self.unconfirmed = 0  # messages sent on the current call
        self.maybe_lost = 0
        """The number of messages that were refused, or sent on a call that broke."""

    def count_unconfirmed(self, count: int) -> None:
        """Count messages that are about to be sent on the current call."""
        self.unconfirmed += count

    def confirm(self) -> None:
        """Record that the server has read all messages of the call and ended it cleanly."""
        self.unconfirmed = 0

    def call_broke(self, cause: str) -> None:
        """Log a warning that recently sent messages may be lost, because their call did not end cleanly."""
        if self.unconfirmed:
            logger.warning(
                "publisher of stream %r: the call broke, so some of the last %d messages without acks may be "
                "lost: %s",
                self._stream,
                self.unconfirmed,
                cause,
            )
        self.maybe_lost += self.unconfirmed
        self.unconfirmed = 0

    def remember(self, future: PublishFuture) -> None:
        """Retain a message that is about to be sent, in case it must be resent."""
        self._sent[future.correlation_id] = future.frame, future.partition
        self._bytes += future.bytes
        while self._bytes > _MAX_RETAINED_BYTES:
            _, (encoded, _) = self._sent.popitem(last=False)
            self._bytes -= len(encoded)

    def forget_all(self) -> None:
        """Drop the retained messages, because their call has ended and no rejection can arrive any more."""
        self._sent.clear()
        self._bytes = 0

    def refused(self, correlation_id: str, error: RpcError) -> PublishFuture | None:
        """Handle a rejection. Return the message if it needs a fresh token, or None if it is lost."""
        encoded, partition = self._sent.pop(correlation_id, (b"", 0))
        self._bytes -= len(encoded)
        self.unconfirmed = max(0, self.unconfirmed - 1)
        if encoded and error.reason == Reason.UNAUTHENTICATED:
            return PublishFuture(correlation_id, encoded, partition)
        self._lost += 1
        self.maybe_lost += 1
        if (now := anyio.current_time()) >= self._warned + _MIN_WARNING_INTERVAL:
            logger.warning(
                "publisher of stream %r: messages without acks were refused and are lost, %d since the last "
                "warning: %s",
                self._stream,
                self._lost,
                error,
            )
            self._warned = now
            self._lost = 0
        return None
