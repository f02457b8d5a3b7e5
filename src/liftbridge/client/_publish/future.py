"""What becomes of one message of a publisher."""

from __future__ import annotations

import math
from collections.abc import Generator
from typing import Any, TypeAlias

import anyio

from liftbridge.client.errors import LiftbridgeError
from liftbridge.client.values import Ack

Result: TypeAlias = "Ack | Any"
"""An `Ack`, or None with `AckPolicy.NONE`. With `Any` in place of None, type checkers accept both
`ack.offset` and a test for None."""


class PublishFuture:
    """What will become of one message: await it for its ack (None with policy NONE).

    Awaiting raises what `Client.publish` raises. Any number of tasks may await it, any number of times.
    """

    __slots__ = (
        "_ack",
        "_error",
        "_event",
        "bytes",
        "correlation_id",
        "deadline",
        "frame",
        "give_up",
        "number",
        "partition",
        "refused",
        "seen",
        "sent",
    )

    def __init__(self, correlation_id: str, frame: bytes, partition: int) -> None:
        self.correlation_id = correlation_id
        self.frame = frame
        self.bytes = len(frame)
        self.partition = partition
        self.deadline = math.inf
        self.give_up = math.inf
        self.number = -1  # among the messages of its producer (`numbering.py`)
        self.sent = -1.0  # when it was sent for the first time with a number
        self.refused = False  # it was refused, and is to be sent again
        self.seen = False
        self._ack: Ack | None = None
        self._error: LiftbridgeError | None = None
        self._event: anyio.Event | None | bool = None  # True once it is settled

    @property
    def done(self) -> bool:
        """Whether it is settled."""
        return self._event is True

    def __await__(self) -> Generator[Any, Any, Result]:
        return self._wait().__await__()

    async def _wait(self) -> Ack | None:
        if self._event is not True:
            if self._event is None:
                self._event = anyio.Event()
            assert isinstance(self._event, anyio.Event)
            await self._event.wait()
        self.seen = True
        if self._error is not None:
            raise self._error
        return self._ack

    @property
    def error(self) -> LiftbridgeError | None:
        """What went wrong, None if nothing did or it is not settled."""
        return self._error

    def settle(self, ack: Ack | None, error: LiftbridgeError | None = None) -> None:
        """Called by the publisher, once."""
        event, self._event = self._event, True
        self._ack, self._error = ack, error
        self.frame = b""
        if isinstance(event, anyio.Event):
            event.set()
