"""Messages that a publisher has sent without asking for acks, in case they are refused or their call breaks.

Such a message counts as done when it is sent. But servers answer refused ones all the same. When the token of
a call has expired, they refuse everything that follows, and the publisher sends that again with a new token.
Messages that cannot be sent again are lost, and a warning says so. So does one when a call breaks: only the
orderly end of a call confirms that the server has read its messages.

Invariants:
- At most `_REMEMBERED_BYTES` are kept, and nothing for a client whose token cannot change.
- Refused messages are sent again at most once in `_RENEWAL_PAUSE`. So a client without the right to publish
  does not go on asking for tokens.
"""

from __future__ import annotations

import logging
import math
from collections import OrderedDict

import anyio

from liftbridge.client._publish.future import PublishFuture
from liftbridge.client.errors import PermissionDeniedError, RpcError

_REMEMBERED_BYTES = 4 << 20  # what a server may not have read yet
_RENEWAL_PAUSE = 10.0  # seconds
_WARNING_PAUSE = 10.0

logger = logging.getLogger("liftbridge.client")


class Unacked:
    """The newest messages of a publisher without acks."""

    def __init__(self, stream: str) -> None:
        self._stream = stream
        self._sent: OrderedDict[str, tuple[bytes, int]] = OrderedDict()
        self._bytes = 0
        self._renewed = self._warned = -math.inf
        self._lost = 0  # refused since the last warning
        self.unconfirmed = 0  # sent on the current call
        self.maybe_lost = 0
        """The number of messages that were refused, or sent on a call that broke."""

    def note_sent(self, count: int) -> None:
        """Count messages that are about to be sent on the current call."""
        self.unconfirmed += count

    def confirm(self) -> None:
        """The server has read all messages of the call, and has ended it."""
        self.unconfirmed = 0

    def call_broke(self, cause: str) -> None:
        """Warn of the messages of a call that has ended without a confirmation."""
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
        """Keep a message that is about to be sent."""
        self._sent[future.correlation_id] = future.frame, future.partition
        self._bytes += future.bytes
        while self._bytes > _REMEMBERED_BYTES:
            _, (frame, _) = self._sent.popitem(last=False)
            self._bytes -= len(frame)

    def forget_all(self) -> None:
        """Another call begins, and nobody answers the messages of the last one any more."""
        self._sent.clear()
        self._bytes = 0

    def refused(self, correlation_id: str, error: RpcError, *, renewing: bool) -> PublishFuture | None:
        """Return a refused message that is to be sent again with a new token, None if it is lost.

        Args:
            correlation_id: of the message.
            error: why the server refuses it.
            renewing: whether the call is to end for a new token already.
        """
        frame, partition = self._sent.pop(correlation_id, (b"", 0))
        self._bytes -= len(frame)
        self.unconfirmed = max(0, self.unconfirmed - 1)
        now = anyio.current_time()
        due = renewing or now >= self._renewed + _RENEWAL_PAUSE
        if frame and due and isinstance(error, PermissionDeniedError):
            self._renewed = now
            return PublishFuture(correlation_id, frame, partition)
        self._lost += 1
        self.maybe_lost += 1
        if now >= self._warned + _WARNING_PAUSE:
            logger.warning(
                "publisher of stream %r: messages without acks were refused and are lost, %d since the last "
                "warning: %s",
                self._stream,
                self._lost,
                error,
            )
            self._warned, self._lost = now, 0
        return None
