"""Reads a stream with an ordered JetStream consumer, counts the messages in `_load`, and checks the result.

Ordered consumers read a stream from its beginning without acks, and are the fastest way to do so: they are
kept in memory, with one replica and without redelivery, and the client notices missing messages by their
sequence numbers. There are two kinds. For a *push* consumer, the server keeps sending as long as the client
responds to its flow-control requests. From a *pull* consumer, the client requests a number of
messages at a time.
"""

from __future__ import annotations

import json
import secrets
import socket
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import trio

from liftbridge.bench import messages as encoded
from liftbridge.bench._load import JetStreamMessageCounter, ProtocolError, RefusedError
from liftbridge.bench.errors import BenchError
from liftbridge.bench.sockets import connect, greet
from liftbridge.bench.target import BenchmarkSubscriber, SubscriberResult

KINDS = ("push", "pull")
HEARTBEAT_NS = 5_000_000_000  # the value that NATS clients use for ordered push consumers
PULL_MESSAGES = 8192
SILENCE_MS = 30_000


class JetStreamSubscriber(BenchmarkSubscriber):
    """A benchmark subscriber that reads through an ordered JetStream consumer."""

    _counter: JetStreamMessageCounter

    def __init__(self, connection: socket.socket, inbox: str, kind: str, stamped: int = 0) -> None:
        super().__init__(connection, JetStreamMessageCounter(stamped=stamped), stamped)
        self._inbox = inbox
        self._kind = kind

    @property
    def messages(self) -> int:
        return self._counter.messages

    @property
    def live(self) -> bool:
        return self._counter.answered

    def _receive(self, stream: str, messages: int, *, new: bool) -> SubscriberResult:
        counter = self._counter
        fd = self._connection.fileno()
        name = f"bench-{secrets.token_hex(4)}"
        cpu = time.thread_time_ns()
        begin = time.monotonic_ns()
        try:
            self._connection.sendall(self._creation(stream, name, "new" if new else "all"))
            counter.receive(fd, 0, SILENCE_MS)
            self._check_answer(stream)
            if self._kind == "pull":
                counter.pull(self._request(stream, name), PULL_MESSAGES)
            counter.receive(fd, messages, SILENCE_MS)
        except RefusedError as error:
            raise BenchError(
                f"JetStream refuses: {error.detail.decode('utf-8', 'replace').strip()}"
            ) from error
        except (OSError, ProtocolError) as error:
            raise BenchError(f"the consumer failed after {self.messages} messages: {error}") from error
        end = time.monotonic_ns()
        cpu = time.thread_time_ns() - cpu
        self._check(messages, whole=not new)
        return SubscriberResult(begin, end, cpu, counter.data_bytes, 0)

    def _check(self, messages: int, *, whole: bool) -> None:
        counter = self._counter
        if counter.messages != messages or (whole and counter.pending):
            raise BenchError(
                f"expected {messages} messages, received {counter.messages}; {counter.pending} are pending"
            )
        self._check_stamps(messages)

    def _creation(self, stream: str, name: str, start: str) -> bytes:
        """Return the request that creates the consumer."""
        config: dict[str, object] = {
            "name": name,
            "deliver_policy": start,
            "ack_policy": "none",
            "max_deliver": 1,
            "mem_storage": True,
            "num_replicas": 1,
            "inactive_threshold": HEARTBEAT_NS,
        }
        if self._kind == "push":
            config |= {
                "deliver_subject": f"{self._inbox}.messages",
                "flow_control": True,
                "idle_heartbeat": HEARTBEAT_NS,
            }
        call = json.dumps({"stream_name": stream, "config": config}).encode()
        return encoded.nats_pub(f"$JS.API.CONSUMER.CREATE.{stream}.{name}", call, f"{self._inbox}.answer")

    def _request(self, stream: str, name: str) -> bytes:
        """Return a pull request for the next messages. It stays open until they have been published."""
        call = json.dumps({"batch": PULL_MESSAGES}).encode()
        return encoded.nats_pub(f"$JS.API.CONSUMER.MSG.NEXT.{stream}.{name}", call, f"{self._inbox}.messages")

    def _check_answer(self, stream: str) -> None:
        answer = json.loads(self._counter.answer)
        if "error" in answer:
            reason = answer["error"].get("description", answer)
            raise BenchError(f"JetStream refuses a consumer of {stream}: {reason}")


@asynccontextmanager
async def consumer(
    nats: tuple[str, int], kind: str, *, stamped: int = 0
) -> AsyncIterator[JetStreamSubscriber]:
    """Connect to a nats-server for one ordered consumer. `kind` is one of `KINDS`.

    Raises BenchError if the server cannot be reached.
    """
    inbox = f"_INBOX.{secrets.token_hex(8)}"
    subscriptions = f"SUB {inbox}.messages 1\r\nSUB {inbox}.answer 2\r\n".encode()
    connection = await trio.to_thread.run_sync(_connect, nats, subscriptions)
    with connection:
        yield JetStreamSubscriber(connection, inbox, kind, stamped)


def _connect(nats: tuple[str, int], subscriptions: bytes) -> socket.socket:
    try:
        connection = connect(nats)
    except OSError as error:
        raise BenchError(f"no NATS server answers at {nats[0]}:{nats[1]}: {error}") from error
    try:
        greet(connection, subscriptions, headers=True)
        connection.settimeout(None)  # the C receive loop needs a blocking socket and has its own timeout
    except OSError as error:
        connection.close()
        raise BenchError(f"a consumer cannot connect: {error}") from error
    return connection
