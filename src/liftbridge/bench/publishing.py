"""Runs the publishers of a workload, each in a thread without the GIL, and combines their results."""

from __future__ import annotations

import socket
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field

import trio
from google.protobuf.message import DecodeError

from liftbridge.bench._load import GrpcPublisher, LatencyHistogram, ProtocolError, RefusedError
from liftbridge.bench.errors import BenchError
from liftbridge.bench.latency import merged
from liftbridge.bench.replay import grpc_status
from liftbridge.bench.sockets import receive_in_thread
from liftbridge.bench.target import BenchmarkTarget, Publisher, PublishWorkload
from liftbridge.proto import api_pb2

SILENCE_MS = 30_000


@dataclass(frozen=True)
class PublishResult:
    """The result of all publishers of a load. Times are monotonic ns.

    Attributes:
        first_ns: when the first message was due.
        sent_ns: when the last one had been sent.
        end_ns: when the last ack arrived or, without acks, when the server had received everything.
        cpu_ns: CPU time of the publishers.
        acks: the number of acks, each for a different message.
        latency: from a message's scheduled send time (in a closed loop, its actual send time) to its ack.
    """

    first_ns: int
    sent_ns: int
    end_ns: int
    cpu_ns: int
    acks: int
    latency: LatencyHistogram = field(compare=False)


class PublisherGroup:
    """The connected publishers of one load."""

    def __init__(
        self,
        target: BenchmarkTarget,
        load: PublishWorkload,
        members: Sequence[tuple[socket.socket, Publisher]],
    ) -> None:
        self._target = target
        self._load = load
        self._members = members

    @property
    def done(self) -> int:
        """The number of acked messages, or of sent messages if the load requests no acks."""
        return sum(
            publisher.acks.acked if self._load.acked else publisher.sent for _, publisher in self._members
        )

    async def run(self) -> PublishResult:
        """Publish all messages. Raises BenchError on a negative, missing or extra ack, or a disconnect."""
        async with trio.open_nursery() as nursery:
            for connection, publisher in self._members:
                nursery.start_soon(receive_in_thread, connection, _running(publisher, connection, self._load))
        publishers = [publisher for _, publisher in self._members]
        published = PublishResult(
            first_ns=min(publisher.first_ns for publisher in publishers),
            sent_ns=max(publisher.sent_ns for publisher in publishers),
            end_ns=max(publisher.end_ns for publisher in publishers),
            cpu_ns=sum(publisher.cpu_ns for publisher in publishers),
            acks=sum(publisher.acks.acked for publisher in publishers),
            latency=merged(publisher.acks.latency for publisher in publishers),
        )
        self._check(published, sum(publisher.acks.offset_sum for publisher in publishers))
        return published

    def _check(self, published: PublishResult, offset_sum: int) -> None:
        messages, first = self._load.messages, self._target.first_offset
        if not self._load.acked:
            return
        if published.acks != messages or published.latency.total != messages:
            raise BenchError(f"{messages} messages were published, {published.acks} were acked")
        # The stream is new, so each partition's offsets must be consecutive. Policy NONE returns no offsets.
        expected = sum(
            count * (count - 1) // 2 + count * first for count in self._load.messages_by_partition()
        )
        if self._load.policy != "none" and offset_sum != expected:
            raise BenchError("the acks of different messages have the same offset, or offsets are missing")


def _running(publisher: Publisher, connection: socket.socket, load: PublishWorkload) -> Callable[[], None]:
    def run() -> None:
        try:
            publisher.run(connection.fileno(), SILENCE_MS)
        except RefusedError as refused:
            raise BenchError(f"{refused}: {explain(refused, publisher)}") from refused
        except TimeoutError as error:
            waiting = publisher.sent - publisher.acks.acked
            missing = f"{waiting:,} of {publisher.sent:,} messages have no ack: " if load.acked else ""
            unheard = load.via == "nats" and not publisher.acks.acked
            hint = "; does --nats name the NATS server that the server uses?" if unheard else ""
            raise BenchError(f"{missing}{error}{hint}") from error
        except (OSError, ProtocolError) as error:
            raise BenchError(f"publishing failed after {publisher.sent:,} messages: {error}") from error

    return run


def explain(refused: RefusedError, publisher: Publisher) -> str:
    """Return the text of a server's refusal."""
    try:
        if refused.kind == "ack":
            ack = api_pb2.Ack.FromString(refused.detail)
            return f"ack with the error {api_pb2.Ack.Error.Name(ack.ackError)}"
        if refused.kind == "error":
            return _error_text(api_pb2.PublishAsyncError.FromString(refused.detail))
        if refused.kind == "response":
            response = api_pb2.PublishResponse.FromString(refused.detail)
            if response.HasField("asyncError"):
                return _error_text(response.asyncError)
            return f"ack with the error {api_pb2.Ack.Error.Name(response.ack.ackError)}"
    except (DecodeError, ValueError):
        return repr(refused.detail)
    if refused.kind == "call" and isinstance(publisher, GrpcPublisher):
        status, text = grpc_status(publisher.header_blocks)
        return f"gRPC status {status} ({text or 'no text'})"
    return refused.detail.decode("utf-8", "replace").strip()


def _error_text(error: api_pb2.PublishAsyncError) -> str:
    return f"{api_pb2.PublishAsyncError.Code.Name(error.code)}: {error.message}"


@asynccontextmanager
async def publishers(
    target: BenchmarkTarget, stream: str, load: PublishWorkload
) -> AsyncIterator[PublisherGroup]:
    """Connect the publishers of a load for the duration of the `async with` block. Raises BenchError."""
    members: list[tuple[socket.socket, Publisher]] = []
    try:
        for share in load.shares():
            try:
                member = await trio.to_thread.run_sync(target.publisher, stream, load, share)
            except OSError as error:
                raise BenchError(f"a publisher cannot connect: {error}") from error
            member[0].settimeout(None)  # the C publish loop has its own timeout
            members.append(member)
        yield PublisherGroup(target, load, members)
    finally:
        for connection, _ in members:
            connection.close()
