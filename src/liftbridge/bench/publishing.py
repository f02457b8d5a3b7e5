"""Runs the publishers of a workload, each in a thread without the GIL, and combines their results."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field

import trio
from google.protobuf.message import DecodeError

from liftbridge.bench._load import GrpcPublisher, LatencyHistogram, ProtocolError, RefusedError
from liftbridge.bench.errors import BenchError
from liftbridge.bench.failures import INTERRUPTED, Failure
from liftbridge.bench.latency import merged
from liftbridge.bench.replay import grpc_status
from liftbridge.bench.sockets import receive_in_thread
from liftbridge.bench.target import BenchmarkTarget, ConnectedPublisher, Publisher, PublishWorkload
from liftbridge.proto import api_pb2
from liftbridge.protocol.error_texts import reason_in_text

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
        members: Sequence[ConnectedPublisher],
    ) -> None:
        self._target = target
        self._load = load
        self._members = members

    @property
    def done(self) -> int:
        """The number of acked messages, or of sent messages if the load requests no acks."""
        return sum(
            each.publisher.acks.acked if self._load.acked else each.publisher.sent for each in self._members
        )

    async def run(self) -> PublishResult:
        """Publish all messages. Raises BenchError on a negative, missing or extra ack, or a disconnect."""
        async with trio.open_nursery() as nursery:
            for member in self._members:
                nursery.start_soon(receive_in_thread, member.connection, _running(member, self._load))
        publishers = [member.publisher for member in self._members]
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
        messages = self._load.messages
        first = self._target.first_offset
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


def _running(member: ConnectedPublisher, load: PublishWorkload) -> Callable[[], None]:
    publisher = member.publisher

    def failed(cause: str) -> BenchError:
        return BenchError(f"publishing to {member.peer} failed after {publisher.sent:,} messages: {cause}")

    def run() -> None:
        try:
            publisher.run(member.connection.fileno(), SILENCE_MS)
        except RefusedError as refused:
            failure = explain(refused, publisher)
            if failure.reason == "MESSAGE_TOO_LARGE" or failure.code == "TOO_LARGE":
                step = f"shorten {load.largest_payload}" if load.payloads else "choose a smaller --size"
                raise failed(f"{failure.text}; {step}, or raise that limit") from refused
            raise failed(failure.with_advice() if failure.code else failure.text) from refused
        except TimeoutError as error:
            waiting = publisher.sent - publisher.acks.acked
            missing = f"{waiting:,} of them have no ack: " if load.acked else ""
            unheard = load.via == "nats" and not publisher.acks.acked
            advice = "does --nats name the NATS server that the server uses?" if unheard else INTERRUPTED
            raise failed(f"{missing}{error}; {advice}") from error
        except (OSError, ProtocolError) as error:
            raise failed(f"{error}; {INTERRUPTED}") from error

    return run


def explain(refused: RefusedError, publisher: Publisher) -> Failure:
    """Decode a server's refusal. The code is empty if it is not one of Liftbridge."""
    try:
        if refused.kind == "ack":
            return _ack_failure(api_pb2.Ack.FromString(refused.detail))
        if refused.kind == "error":
            return _async_failure(api_pb2.PublishAsyncError.FromString(refused.detail))
        if refused.kind == "response":
            response = api_pb2.PublishResponse.FromString(refused.detail)
            if response.HasField("asyncError"):
                return _async_failure(response.asyncError)
            return _ack_failure(response.ack)
    except (DecodeError, ValueError):
        return Failure(repr(refused.detail))
    if refused.kind == "call" and isinstance(publisher, GrpcPublisher):
        return Failure.of_status(*grpc_status(publisher.header_blocks))
    return Failure(f"{refused}: {refused.detail.decode('utf-8', 'replace').strip()}")


def _ack_failure(ack: api_pb2.Ack) -> Failure:
    code = api_pb2.Ack.Error.Name(ack.ackError)
    cause = f": {ack.reason}" if ack.reason else ""
    return Failure(f"ack with the error {code}{cause}", code, ack.reasonCode)


def _async_failure(error: api_pb2.PublishAsyncError) -> Failure:
    code = api_pb2.PublishAsyncError.Code.Name(error.code)
    return Failure(f"{code}: {error.message}", code, error.reasonCode or reason_in_text(code, error.message))


@asynccontextmanager
async def publishers(
    target: BenchmarkTarget, stream: str, load: PublishWorkload
) -> AsyncIterator[PublisherGroup]:
    """Connect the publishers of a load for the duration of the `async with` block. Raises BenchError."""
    members: list[ConnectedPublisher] = []
    try:
        for share in load.shares():
            try:
                member = await trio.to_thread.run_sync(target.publisher, stream, load, share)
            except OSError as error:
                raise BenchError(f"a publisher cannot connect: {error}") from error
            member.connection.settimeout(None)  # the C publish loop has its own timeout
            members.append(member)
        yield PublisherGroup(target, load, members)
    finally:
        for member in members:
            member.connection.close()
