"""One subscription over a raw HTTP/2 connection: sends the request, counts messages, and checks the status.

The connection has the settings of a gRPC client, and a configurable flow-control window. gRPC
libraries start with HTTP/2's default window of 64 KiB and enlarge it later, so both small and large
windows are worth measuring.
"""

from __future__ import annotations

import socket
import time
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager

import trio
from hpack import Decoder, HPACKError

from liftbridge.admin.connection import ConnectionTarget
from liftbridge.bench import grpc_sockets
from liftbridge.bench import messages as encoded
from liftbridge.bench._load import STREAM_ID, ProtocolError, RecordCounter, SubscribeMessageCounter
from liftbridge.bench.errors import BenchError
from liftbridge.bench.failures import INTERRUPTED, Failure
from liftbridge.bench.sockets import receive_in_thread
from liftbridge.bench.target import BenchmarkSubscriber, SubscriberResult
from liftbridge.proto import api_pb2
from liftbridge.protocol import http2
from liftbridge.protocol.grpc_messages import message_frame
from liftbridge.protocol.reasons import TRAILER

HTTP2_WINDOW = http2.DEFAULT_WINDOW
SILENCE_MS = 30_000
MAX_TIMEOUT_MS = 2**31 - 1
RESOURCE_EXHAUSTED = 8  # the gRPC status of a subscription that has reached its stop position


class LiftbridgeSubscriber(BenchmarkSubscriber):
    """A benchmark subscriber that reads one Liftbridge subscription over raw HTTP/2."""

    _counter: SubscribeMessageCounter

    def __init__(
        self,
        connection: socket.socket,
        authority: str,
        window: int,
        stamped: int = 0,
        *,
        batches: bool = False,
        partition: int = 0,
        fields: Mapping[str, str] | None = None,
    ) -> None:
        kind = RecordCounter if batches else SubscribeMessageCounter
        counter = kind(window=window, max_frame=http2.DEFAULT_FRAME_SIZE, stamped=stamped)
        super().__init__(connection, counter, stamped)
        self._headers = encoded.headers(
            authority, "SubscribeBatches" if batches else "Subscribe", more=fields
        )
        self._authority = authority
        self._partition = partition
        connection.sendall(encoded.opening(window))

    @property
    def messages(self) -> int:
        """Number of received messages, without the empty one that reports the subscription as ready."""
        return max(0, self._counter.messages - 1)

    @property
    def live(self) -> bool:
        return self._counter.messages > 0

    async def subscribe(self, request: api_pb2.SubscribeRequest, messages: int) -> SubscriberResult:
        """Like `run`, for any subscription that reaches its stop position after `messages` messages."""
        return await receive_in_thread(self._connection, lambda: self._count(request, messages, ends=True))

    def _receive(self, stream: str, messages: int, *, new: bool) -> SubscriberResult:
        request = api_pb2.SubscribeRequest(
            stream=stream, partition=self._partition, startPosition=api_pb2.NEW_ONLY
        )
        if not new:
            request.startPosition = api_pb2.EARLIEST
            request.stopPosition = api_pb2.STOP_LATEST
        return self._count(request, messages, ends=not new)

    def _count(self, request: api_pb2.SubscribeRequest, messages: int, *, ends: bool) -> SubscriberResult:
        counter = self._counter
        expected = messages + 1
        fd = self._connection.fileno()
        timeout_ms = min(MAX_TIMEOUT_MS, SILENCE_MS + int(self._idle_seconds * 1000))
        cpu = time.thread_time_ns()
        start = time.monotonic_ns()
        try:
            self._connection.sendall(_request(self._headers, request))
            counter.receive(fd, expected, timeout_ms)
            end = time.monotonic_ns()
            cpu = time.thread_time_ns() - cpu
            if ends:
                counter.receive(fd, expected + 1, SILENCE_MS)
        except (OSError, ProtocolError) as error:
            raise self._error(f"{error}; {INTERRUPTED}") from error
        if ends or counter.messages < expected:
            self._check_end(expected)
        else:
            self._check_stamps(messages)
        return SubscriberResult(start, end, cpu, counter.data_bytes, counter.data_frames)

    def _check_end(self, expected: int) -> None:
        counter = self._counter
        status, text, reason = grpc_status(counter.header_blocks)
        if status != RESOURCE_EXHAUSTED:
            raise self._error(Failure.of_status(status, text, reason).with_advice())
        if counter.messages != expected:
            raise self._error(f"the server ended it ({text}), but {expected - 1:,} messages were expected")

    def _error(self, cause: str) -> BenchError:
        return BenchError(
            f"the subscription to partition {self._partition} at server {self._authority} failed after "
            f"{self.messages:,} messages: {cause}"
        )


@asynccontextmanager
async def connect(
    addresses: Sequence[tuple[str, int]],
    target: ConnectionTarget,
    window: int,
    *,
    stamped: int = 0,
    batches: bool = False,
    partition: int = 0,
) -> AsyncIterator[LiftbridgeSubscriber]:
    """Connect to the first server that answers, for one subscription. `window` is the flow-control window.

    Raises BenchError if no server can be reached.
    """
    grpc = await trio.to_thread.run_sync(grpc_sockets.connect, addresses, target)
    with grpc.socket:
        yield LiftbridgeSubscriber(
            grpc.socket,
            grpc.authority,
            window,
            stamped,
            batches=batches,
            partition=partition,
            fields=grpc.fields,
        )


def grpc_status(header_blocks: list[bytes]) -> tuple[int | None, str, str]:
    """Return the status, the text and the reason in the header blocks of a call. The status may be None."""
    decoder = Decoder()
    headers: dict[str, str] = {}
    try:
        for block in header_blocks:
            headers.update(decoder.decode(block))
    except HPACKError as error:
        raise BenchError(f"the server's headers cannot be decoded: {error}") from error
    status = headers.get("grpc-status", "")
    text, reason = headers.get("grpc-message", ""), headers.get(TRAILER, "")
    return (int(status) if status.isdigit() else None), text, reason


def _request(block: bytes, request: api_pb2.SubscribeRequest) -> bytes:
    message = request.SerializeToString()
    body = message_frame(message)
    return http2.frame(http2.HEADERS, http2.END_HEADERS, STREAM_ID, block) + http2.frame(
        http2.DATA, http2.END_STREAM, STREAM_ID, body
    )
