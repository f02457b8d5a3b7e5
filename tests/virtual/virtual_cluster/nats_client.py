"""A client of NATS that exchanges envelopes, as the clients of the original server do.

Invariant: it shares no code with the product, and never reconnects.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import trio

from virtual_cluster.cluster import Cluster
from virtual_cluster.network import PORTS, as_stream
from virtual_cluster.world import world

ENVELOPE = b"\xb9\x0e\x43\xb4\x00\x08\x00"  # followed by the type of the message


class NatsConnection:
    def __init__(self, stream: trio.SocketStream) -> None:
        self._stream = stream
        self._buffer = bytearray()

    async def publish(self, subject: str, message: Any, *, repeated: int = 1) -> None:
        data = ENVELOPE + b"\0" + message.SerializeToString()
        await self._stream.send_all(b"PUB %s %d\r\n%s\r\n" % (subject.encode(), len(data), data) * repeated)

    async def receive(self) -> bytes:
        """Return the content of the next envelope."""
        while not (line := await self._line()).startswith(b"MSG "):
            pass
        size = int(line.split()[-1])
        while len(self._buffer) < size:
            await self._receive_more()
        data, self._buffer = self._buffer[:size], self._buffer[size:]
        return bytes(data[len(ENVELOPE) + 1 :])

    async def subscribe(self, subject: str) -> None:
        await self._stream.send_all(b"SUB %s 1\r\nPING\r\n" % subject.encode())
        while await self._line() != b"PONG":
            pass

    async def _line(self) -> bytes:
        while b"\r\n" not in self._buffer:
            await self._receive_more()
        line, _, self._buffer = self._buffer.partition(b"\r\n")
        return bytes(line)

    async def _receive_more(self) -> None:
        if not (data := await self._stream.receive_some()):
            raise ConnectionResetError("NATS has closed the connection")
        self._buffer += data


@asynccontextmanager
async def nats_subscriber(cluster: Cluster, subject: str, nats: str = "") -> AsyncIterator[NatsConnection]:
    """Connect to a NATS server of a cluster, with one subscription."""
    async with as_stream(await world.network.connect(PORTS[nats or cluster.nats])) as stream:
        connection = NatsConnection(stream)
        await connection.subscribe(subject)
        yield connection
