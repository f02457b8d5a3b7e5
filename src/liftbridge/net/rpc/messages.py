"""Encoded gRPC messages on their way between a handler and its call.

Invariant: whoever sends or handles the messages takes their bytes. The loops and generators that have passed
them on then keep nothing in memory while they wait for the next ones.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass


@dataclass(slots=True)
class EncodedGrpcMessages:
    """One or more complete length-prefixed gRPC messages. They can be sent only once.

    Attributes:
        reread: reads a response again, so that the server need not keep it for a slow client (`budget.py`).
            If it returns other bytes, the call ends.
    """

    data: bytes | bytearray | memoryview
    reread: Callable[[], Awaitable[bytes]] | None = None

    def take(self) -> bytes | bytearray | memoryview:
        """Remove and return the bytes."""
        data = self.data
        self.data = b""
        return data
