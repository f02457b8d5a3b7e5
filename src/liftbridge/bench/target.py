"""The interface of a benchmark target: a server that stores published messages and delivers them.

A workload uses only this interface. So the same workload, payload, window and sync policy can run against
another system in the same invocation. `liftbridge_target` and `jetstream_target` implement it.
"""

from __future__ import annotations

import abc
import socket
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass, replace
from typing import TypeAlias

from liftbridge.bench._load import (
    GrpcPublisher,
    JetStreamMessageCounter,
    LatencyHistogram,
    NatsPublisher,
    SubscribeMessageCounter,
)
from liftbridge.bench.errors import BenchError
from liftbridge.bench.messages import MessageTemplate, key
from liftbridge.bench.server import ServerUnderTest
from liftbridge.bench.sockets import connect_nats, receive_in_thread
from liftbridge.protocol.keys import partition_of_key
from liftbridge.util.addresses import address_text

Publisher: TypeAlias = NatsPublisher | GrpcPublisher


@dataclass(frozen=True)
class ConnectedPublisher:
    """A publisher with its socket. `peer` names the server at the other end, for error messages."""

    connection: socket.socket
    publisher: Publisher
    peer: str


@dataclass(frozen=True)
class PublishWorkload:
    """The parameters of a publishing workload.

    Attributes:
        messages: the total over all publishers.
        size: bytes in a value; with `payloads`, their mean.
        publishers: the number of connections that share the messages.
        window: the maximum number of unacked messages on a connection; 1 is synchronous.
        via: how to publish: "nats" (envelopes), "plain" (NATS without envelopes or acks), "async"
            (PublishAsync), "grpc" (unary Publish if the window is 1, otherwise PublishAsync), or "batches".
        policy: ack policy: "leader", "all", "none".
        rate: messages per second of all publishers, in an open loop; 0 for a closed loop.
        stamped: whether each value begins with its send time, so that subscribers can measure latency.
        partitions: those of the stream. The server chooses one by the key.
        keys: the number of keys, which the messages use in rotation; 0 for none.
        headers: the headers of each message.
        payloads: the values, which the messages use in rotation; empty for generated ones.
        largest_payload: the file, line and size of the largest of them, for error messages.

    The last five need `via="batches"`.
    """

    messages: int
    size: int
    publishers: int = 1
    window: int = 1
    via: str = "nats"
    policy: str = "leader"
    rate: float = 0.0
    stamped: bool = False
    partitions: int = 1
    keys: int = 0
    headers: tuple[tuple[str, bytes], ...] = ()
    payloads: tuple[bytes, ...] = ()
    largest_payload: str = ""

    @property
    def acked(self) -> bool:
        """Whether each message gets a response: an ack, or the result of a unary call."""
        return self.policy != "none" or self.unary

    @property
    def unary(self) -> bool:
        """Whether each message is a gRPC call of its own."""
        return self.via == "grpc" and self.window == 1

    @property
    def batches(self) -> bool:
        """Whether publishers use PublishBatches, and their subscribers SubscribeBatches."""
        return self.via == "batches"

    def only(self, messages: int) -> PublishWorkload:
        """Return the same load with fewer messages, for a warm-up."""
        return replace(self, messages=max(1, min(messages, self.messages)))

    def messages_by_partition(self) -> list[int]:
        """Return how many messages each partition gets."""
        if self.partitions == 1:
            return [self.messages]
        counts = [0] * self.partitions
        rotations, rest = divmod(self.messages, self.keys)
        for number in range(min(self.keys, self.messages)):
            counts[partition_of_key(key(number), self.partitions)] += rotations + (number < rest)
        return counts

    def shares(self) -> list[PublisherLoadShare]:
        """Divide the load among the publishers, and stagger their send times evenly."""
        count = min(self.publishers, self.messages)
        shares: list[PublisherLoadShare] = []
        first = 0
        for number in range(count):
            messages = self.messages // count + (number < self.messages % count)
            interval = 1e9 * count / self.rate if self.rate else 0.0
            shares.append(PublisherLoadShare(messages, first, interval, int(interval * number / count)))
            first += messages
        return shares


@dataclass(frozen=True)
class PublisherLoadShare:
    """One publisher's share of a `PublishWorkload`, with serial numbers from `first_serial`."""

    messages: int
    first_serial: int
    interval_ns: float
    phase_ns: int


@dataclass(frozen=True)
class SubscriberResult:
    """The measurements of one subscriber: start and end (monotonic ns), CPU time, and data received.

    `data_frames` is 0 for protocols without frames.
    """

    begin_ns: int
    end_ns: int
    cpu_ns: int
    data_bytes: int
    data_frames: int


class BenchmarkSubscriber(abc.ABC):
    """A connection for one subscription, whose messages the C extension `_load` counts.

    If `stamped` is not 0, that many messages begin with a timestamp, and their latencies are measured.
    """

    def __init__(
        self,
        connection: socket.socket,
        counter: SubscribeMessageCounter | JetStreamMessageCounter,
        stamped: int,
    ) -> None:
        self._connection = connection
        self._counter = counter
        self._stamped = stamped
        self._idle_seconds = 0.0

    @property
    @abc.abstractmethod
    def live(self) -> bool:
        """Whether the server has reported the subscription as ready."""

    @property
    @abc.abstractmethod
    def messages(self) -> int:
        """Number of received messages."""

    @property
    def latency(self) -> LatencyHistogram:
        """Latencies of stamped messages."""
        return self._counter.stamps.latency

    async def run(self, stream: str, messages: int) -> SubscriberResult:
        """Receive all `messages` messages of a stream, from its beginning to its end.

        Raises BenchError if their number is wrong, or the subscription ends with an error.
        """
        return await receive_in_thread(self._connection, lambda: self._receive(stream, messages, new=False))

    async def follow(self, stream: str, messages: int, idle_seconds: float = 0.0) -> SubscriberResult:
        """Receive the next `messages` new messages. Raises BenchError if some are missing or arrive twice.

        `idle_seconds` is how long the publishers may send nothing to this subscriber's partition.
        """
        self._idle_seconds = idle_seconds
        return await receive_in_thread(self._connection, lambda: self._receive(stream, messages, new=True))

    @abc.abstractmethod
    def _receive(self, stream: str, messages: int, *, new: bool) -> SubscriberResult:
        """Receive the messages, in a dedicated thread. Returns early if the socket is shut down."""

    def _check_stamps(self, messages: int) -> None:
        stamped = self._counter.stamps.total
        if self._stamped and stamped != messages:
            raise BenchError(f"{messages} messages were delivered, but {stamped} of them came from this run")


class BenchmarkTarget(abc.ABC):
    """A running server under test.

    A target that supports only one publishing method names it in `via`, which overrides
    `PublishWorkload.via`.
    """

    name: str
    via: str | None = None
    replicas: int = 1
    server: ServerUnderTest
    first_offset: int

    @abc.abstractmethod
    def stream(self, partitions: int = 1) -> AbstractAsyncContextManager[str]:
        """Create a stream for the block. Yields its name, which is also its subject."""

    @abc.abstractmethod
    async def stored(self, stream: str) -> tuple[int, int]:
        """Return how many messages of a stream are committed and stored."""

    async def reached_quotas(self) -> list[str] | None:
        """Describe the quotas that may have slowed the last run. Returns None if the server does not tell."""
        return []

    @abc.abstractmethod
    def publisher(self, stream: str, load: PublishWorkload, share: PublisherLoadShare) -> ConnectedPublisher:
        """Connect a publisher. This blocks for a moment. Raises BenchError and OSError."""

    @abc.abstractmethod
    def subscriber(
        self, window: int, *, stamped: int = 0, batches: bool = False, partition: int = 0
    ) -> AbstractAsyncContextManager[BenchmarkSubscriber]:
        """Connect a subscriber to a partition of the newest stream.

        `window` is its flow-control window in bytes, if the protocol has one. `batches` selects Liftbridge's
        SubscribeBatches. Raises BenchError if the server cannot be reached.
        """


def nats_publisher(
    address: tuple[str, int],
    template: MessageTemplate,
    load: PublishWorkload,
    share: PublisherLoadShare,
    *,
    size: int,
    inbox: str,
    headers: bool = False,
    acks: str = "envelope",
) -> ConnectedPublisher:
    """Connect a publisher to a NATS server. This blocks for a moment.

    Args:
        size: the payload size in bytes, which is checked against the NATS server's `max_payload`.
        inbox: the subject for acks; the publisher subscribes to it.
        headers: whether it sends NATS headers.
        acks: the form of acks, "envelope" or "json".

    Raises BenchError if messages are too large, or NATS cannot be used.
    """
    try:
        connection, limit = connect_nats(address, f"{inbox} 1", headers)
    except OSError as error:
        raise BenchError(
            f"cannot publish through NATS at {address_text(address)}: {error}; give --nats a NATS server "
            "without TLS and login, or publish over gRPC with `publish --via batches`, `mixed --via batches` "
            "or `subscribe --batches`"
        ) from error
    if size > limit:
        connection.close()
        raise BenchError(
            f"NATS takes messages of at most {limit} bytes, not of {size}; choose a smaller --size"
        )
    publisher = NatsPublisher(
        template.data,
        messages=share.messages,
        window=load.window,
        serial_at=template.serial_at,
        stamp_at=template.stamp_at,
        acked=load.policy != "none",
        first_serial=share.first_serial,
        interval_ns=share.interval_ns,
        phase_ns=share.phase_ns,
        acks=acks,
    )
    return ConnectedPublisher(connection, publisher, f"NATS server {address_text(address)}")
