"""Reads and writes a socket without waking a task, because that takes longer than a small message does.

A write goes to the socket from the task that makes it. On asyncio, a read is handled in the callback of the
event loop. Both are shortcuts for plain TCP. The stream of anyio does everything else: TLS, what the socket
does not take, errors, and the end.

Invariant: after `take` has raised, it is not called again.

Tests: tests/client/test_client_direct_socket.py.
"""

from __future__ import annotations

import math
import os
from collections.abc import Callable
from time import perf_counter
from typing import Any, NoReturn

import anyio.abc

from liftbridge.client.background import callbacks_know_their_loop

# Python allocates the whole size for each read, and malloc maps a large block anew each time. So a read is
# large only after a full one.
_SMALL_READ = 64 * 1024
_LARGE_READ = 256 * 1024
# A write that follows another so soon is left to the writer task, which sends many with one system call.
_BURST_SECONDS = 0.0001


class DirectSocket:
    """The shortcuts for a stream of anyio."""

    def __init__(self, stream: anyio.abc.ByteStream) -> None:
        self._stream = stream
        self._socket = None
        if isinstance(stream, anyio.abc.SocketStream) and os.name == "posix":
            self._socket = stream.extra(anyio.abc.SocketAttribute.raw_socket)  # noqa: S610  # not Django
        self._burst_end = -math.inf

    def write(self, data: bytes) -> int:
        """Return how many bytes the socket has taken. The stream must not be sending."""
        if self._socket is None or perf_counter() < self._burst_end:
            return 0
        try:
            # The number is -1 after the event loop has closed the socket, and never that of another file.
            count = os.write(self._socket.fileno(), data)
        except OSError:  # it is full or broken, and the stream handles both
            return 0
        self._burst_end = perf_counter() + _BURST_SECONDS
        return count

    async def read(self, take: Callable[[bytes], None]) -> NoReturn:
        """Give `take` all that arrives, perhaps outside of a task. Raises what it or the stream raises."""
        failures = self._divert(take)
        size = _SMALL_READ
        while True:
            received = await self._stream.receive(size)
            size = _next_read(received)
            if failures:
                raise failures[0]
            take(received)

    def _divert(self, take: Callable[[bytes], None]) -> list[BaseException]:
        """On asyncio, let reads call `take`. If it raises, the list gets that, and `receive` returns.

        The two attributes are private to anyio. Without them, the stream returns the data as usual.
        """
        failures: list[BaseException] = []
        protocol: Any = getattr(self._stream, "_protocol", None)
        transport: Any = getattr(self._stream, "_transport", None)
        if self._socket is None or protocol is None or transport is None or not callbacks_know_their_loop():
            return failures
        wake_stream = protocol.data_received

        has_size = hasattr(transport, "max_size")

        def data_received(data: bytes) -> None:
            if has_size:
                transport.max_size = _next_read(data)
            if not failures:
                try:
                    take(data)
                except BaseException as error:  # asyncio would log it and go on
                    failures.append(error)
                    wake_stream(data)

        protocol.data_received = data_received
        transport.set_protocol(protocol)  # uvloop keeps the method that it has looked up
        return failures


def _next_read(received: bytes) -> int:
    return _LARGE_READ if len(received) >= _SMALL_READ else _SMALL_READ
