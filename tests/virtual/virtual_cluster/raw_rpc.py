"""gRPC calls to one server, which show what any client gets from that server.

Invariants:
- A call has its own connection. It is never retried or routed elsewhere, and has no deadline.
- No code of the product's client takes part.
- A request must fit into one frame of HTTP/2, which is 16 kB.
"""

from __future__ import annotations

import gzip
from collections import deque
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any
from urllib.parse import unquote

import h2.config
import h2.connection
import h2.events
import trio
import zstandard
from google.protobuf.message_factory import GetMessageClass
from hyperframe.frame import Frame, GoAwayFrame

from liftbridge.client import StatusCode
from liftbridge.proto import api_pb2, cluster_pb2, health_pb2, queue_pb2
from virtual_cluster.network import HOST, PORTS, as_stream
from virtual_cluster.world import world

PREFIX_SIZE = 5
FRAME_HEADER_SIZE = 9
NO_FORWARDING = {"liftbridge-forwarded": ""}  # a call that was forwarded is not forwarded again
DECOMPRESS = {
    "gzip": gzip.decompress,
    "zstd": lambda data: zstandard.ZstdDecompressor().decompress(data, allow_extra_data=False),
}
METHODS = {
    method.name: method
    for module in (api_pb2, cluster_pb2, health_pb2, queue_pb2)
    for service in module.DESCRIPTOR.services_by_name.values()
    for method in service.methods
}


class CallEndedError(Exception):
    """The server has ended the call with a status. A lost connection is a `ConnectionError` instead."""

    def __init__(self, trailers: dict[str, str]) -> None:
        self.code = StatusCode(int(trailers["grpc-status"]))
        self.trailers = trailers
        super().__init__(f"{self.code.name}: {unquote(trailers.get('grpc-message', ''))}")


class RawCall:
    def __init__(self, stream: trio.SocketStream, method: Any) -> None:
        self._stream = stream
        self._method = method
        self._http = h2.connection.H2Connection(h2.config.H2Configuration(header_encoding="utf-8"))
        self._events: deque[h2.events.Event] = deque()
        self._received = bytearray()  # an incomplete frame
        self._data = bytearray()
        self._sending = trio.StrictFIFOLock()  # one task may send while another receives
        self._awaits_ping_ack = False
        self.is_half_closed = False
        self.server = ""
        self._encoding = ""

    def begin(self, server: str, metadata: dict[str, str]) -> None:
        self.server = server
        headers = {
            ":method": "POST",
            ":scheme": "http",
            ":authority": f"{HOST}:{PORTS[server]}",
            ":path": f"/{self._method.containing_service.full_name}/{self._method.name}",
            "content-type": "application/grpc",
            "te": "trailers",
        }
        self._http.initiate_connection()
        self._http.send_headers(1, list((headers | metadata).items()))

    async def send(self, **fields: Any) -> None:
        """Send a request. It is the last one, unless the method takes a stream of them."""
        request = GetMessageClass(self._method.input_type)(**fields).SerializeToString()
        frame = len(request).to_bytes(PREFIX_SIZE, "big") + request
        self._http.send_data(1, frame, end_stream=not self._method.client_streaming)
        await self._flush()

    async def half_close(self) -> None:
        self.is_half_closed = True
        self._http.end_stream(1)
        await self._flush()

    async def keep_alive(self, seconds: float) -> None:
        """Raise ConnectionError once a ping is unanswered for `seconds`. Another task must be receiving."""
        while not self._awaits_ping_ack:
            self._awaits_ping_ack = True
            self._http.ping(bytes(8))
            await self._flush()
            await trio.sleep(seconds)
        raise ConnectionAbortedError("the server does not answer pings")

    async def _flush(self) -> None:
        if pending := self._http.data_to_send():
            async with self._sending:
                await self._stream.send_all(pending)

    async def receive(self) -> Any:
        """Return the next response. Raises CallEndedError at the end of the call."""
        while len(self._data) < (end := PREFIX_SIZE + int.from_bytes(self._data[1:PREFIX_SIZE], "big")):
            self._handle(await self._next_event())
        message = bytes(self._data[PREFIX_SIZE:end])
        if self._data[0]:
            message = DECOMPRESS[self._encoding](message)
        response = GetMessageClass(self._method.output_type).FromString(message)
        del self._data[:end]
        return response

    async def _next_event(self) -> h2.events.Event:
        while not self._events:
            try:
                await self._flush()
                data = await self._stream.receive_some()
            except trio.BrokenResourceError:
                data = b""
            if not data:
                raise ConnectionResetError("the server has closed the connection")
            self._received += data
            self._parse_frames()
        return self._events.popleft()

    def _parse_frames(self) -> None:
        """Continue after a GOAWAY, as gRPC libraries do. h2 would refuse all further frames."""
        while len(self._received) >= FRAME_HEADER_SIZE:
            frame, length = Frame.parse_frame_header(memoryview(self._received[:FRAME_HEADER_SIZE]))
            if len(self._received) < (end := FRAME_HEADER_SIZE + length):
                return
            if not isinstance(frame, GoAwayFrame):
                self._events.extend(self._http.receive_data(bytes(self._received[:end])))
            del self._received[:end]

    def _handle(self, event: h2.events.Event) -> None:
        if isinstance(event, h2.events.DataReceived):
            self._data += event.data
            self._http.acknowledge_received_data(event.flow_controlled_length, event.stream_id)
        elif isinstance(event, h2.events.ResponseReceived | h2.events.TrailersReceived):
            headers = dict(event.headers)
            self._encoding = headers.get("grpc-encoding", self._encoding)
            if "grpc-status" in headers:
                raise CallEndedError(headers)
        elif isinstance(event, h2.events.PingAckReceived):
            self._awaits_ping_ack = False
        elif isinstance(event, h2.events.StreamReset):
            raise ConnectionResetError("the server has reset the call")


@asynccontextmanager
async def open_call(
    server: str, method: str, *, metadata: dict[str, str] | None = None, **fields: Any
) -> AsyncIterator[RawCall]:
    """Begin a call of a method with a request that has these fields."""
    async with as_stream(await world.network.connect(PORTS[server])) as stream:
        opened = RawCall(stream, METHODS[method])
        opened.begin(server, metadata or {})
        await opened.send(**fields)
        yield opened


async def call(server: str, method: str, **fields: Any) -> Any:
    """Return the response of a unary call. Raises CallEndedError if the call fails."""
    async with open_call(server, method, **fields) as opened:
        return await opened.receive()
