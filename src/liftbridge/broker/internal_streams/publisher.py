"""Publishes messages to the internal streams, and waits until they are stored.

The messages go through NATS, so that every stream and subscriber on the subject receives them. A client
accepts the first ack, but the server accepts only the ack of the intended stream. Another stream with a
wildcard subject may store the same message, and its ack says nothing about the intended one.

Invariants:
- An inbox has a subscription before its first message is sent.
- A late ack, or the ack of another stream, wakes no caller.

Tests: tests/system/server/test_server_cursors.py.
"""

from __future__ import annotations

import itertools
import secrets
from dataclasses import dataclass, field

import trio
from google.protobuf.message import DecodeError

from liftbridge.broker.partitions.nats.publisher import (
    NatsPublisher,
    NatsUnavailableError,
    PublishRefusedError,
)
from liftbridge.core.metadata.model import StreamRecord
from liftbridge.native._wire import MessageCollectingSink, decode_ack_envelope
from liftbridge.proto import api_pb2
from liftbridge.protocol.reasons import Reason


class MessageNotStoredError(Exception):
    """The internal stream has probably not stored the message."""


class OutcomeUnknownError(MessageNotStoredError):
    """The leader has appended the message, but cannot commit it, as after a pause or an election."""


class MessageTooLargeError(MessageNotStoredError):
    """The message exceeds the limit of NATS or of the partition."""


@dataclass
class _PendingAck:
    stream: str
    arrived: trio.Event = field(default_factory=trio.Event)
    ack: api_pb2.Ack | None = None


class InternalStreamPublisher:
    """The publisher of messages to internal streams. It uses the NATS connection of `publisher`."""

    def __init__(self, publisher: NatsPublisher, namespace: str) -> None:
        self._publisher = publisher
        self._prefix = f"{namespace}.ack.{secrets.token_hex(11)}"
        self._sink = MessageCollectingSink(self)
        self._numbers = itertools.count(1)
        self._waiting: dict[bytes, _PendingAck] = {}

    async def start(self) -> None:
        """Subscribe to the inboxes. Call this once, before the first publish. Raises NatsPermissionError."""
        await self._publisher.connection.subscribe(f"{self._prefix}.*", self._sink)

    def on_messages(self) -> None:
        """Match incoming acks to waiting callers. The NATS connection calls this."""
        for subject, _, payload in self._sink.take():
            waiting = self._waiting.get(subject)
            ack = None if waiting is None else _ack_of(payload)
            if waiting is not None and ack is not None and ack.stream == waiting.stream:
                waiting.ack = waiting.ack or ack
                waiting.arrived.set()

    async def publish(
        self,
        stream: StreamRecord,
        partition_id: int,
        *,
        key: bytes = b"",
        value: bytes,
        policy: api_pb2.AckPolicy = api_pb2.ALL,
    ) -> api_pb2.Ack | None:
        """Publish a message and return the ack of the stream. With the policy NONE, return None at once.

        This waits without a limit, so the caller has to set a deadline. Raises MessageNotStoredError.
        """
        inbox = f"{self._prefix}.{next(self._numbers)}"
        subject = stream.partition_subject(partition_id)
        message = api_pb2.Message(
            key=key, value=value, stream=stream.name, subject=subject, ackInbox=inbox, ackPolicy=policy
        )
        waiting = self._waiting[inbox.encode()] = _PendingAck(stream.name)
        try:
            await self._publisher.publish(subject, message)
            if policy == api_pb2.NONE:
                return None
            await waiting.arrived.wait()
        except PublishRefusedError as error:
            raise MessageTooLargeError(str(error)) from error
        except NatsUnavailableError as error:
            raise MessageNotStoredError(str(error)) from error
        finally:
            del self._waiting[inbox.encode()]
        ack = waiting.ack
        assert ack is not None, "an inbox was woken without an ack"
        if ack.ackError == api_pb2.Ack.TOO_LARGE:
            raise MessageTooLargeError("the message is larger than clustering.replication.max.bytes allows")
        if ack.ackError != api_pb2.Ack.OK:
            reason = f": {ack.reason}" if ack.reason else ""
            kind = OutcomeUnknownError if ack.reasonCode == Reason.OUTCOME_UNKNOWN else MessageNotStoredError
            raise kind(f"the leader of stream {stream.name} could not store the message{reason}")
        return ack


def _ack_of(payload: bytes) -> api_pb2.Ack | None:
    """Decode the ack in an envelope. Returns None if it is invalid, since anyone can publish to an inbox."""
    data = decode_ack_envelope(payload)
    try:
        return None if data is None else api_pb2.Ack.FromString(data)
    except DecodeError:
        return None
