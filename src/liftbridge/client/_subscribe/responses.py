"""Decodes the responses of a subscription, which come from `SubscribeBatches` or from `Subscribe`.

Invariant: both calls yield equal messages. A record gets the stream, the partition and the headers `subject`
and `reply` here, which the server leaves out of batches.

Tests: tests/client/subscribe/test_client_record_batches.py.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import cache, cached_property
from types import ModuleType

from liftbridge.client.values import ContinuedMessage, Message, message_of
from liftbridge.proto import api_pb2


@cache
def _compiled() -> ModuleType | None:
    """Return the compiled decoder, which only programs that read have to load."""
    try:
        from liftbridge.native import _table
    except ImportError:  # liftbridge-client has no compiled code
        return None
    return _table


class ReceivedBatch:
    """A response of `SubscribeBatches` that has records.

    Attributes:
        ends: The first and the last record, of which only the offset and the timestamp may be decoded.
    """

    def __init__(self, response: bytes, stream: str, partition: int) -> None:
        self.data = response
        self._stream = stream
        self._partition = partition
        if compiled := _compiled():
            self.count, first, last = compiled.outline_records(response)
            self.ends = api_pb2.Record(**first), api_pb2.Record(**last)
        else:
            self.count = len(self.records)
            self.ends = self.records[0], self.records[-1]

    @cached_property
    def records(self) -> Sequence[api_pb2.Record]:
        return api_pb2.RecordBatch.FromString(self.data).records

    def decode(self, messages: list[Message]) -> None:
        """Append the records to a list."""
        if compiled := _compiled():
            messages += compiled.decode_records(
                self.data, self._stream, self._partition, Message, ContinuedMessage
            )
        else:
            self.decode_in_python(messages)

    def decode_in_python(self, messages: list[Message]) -> None:
        """Like `decode`. The loop runs for each message, so it avoids calls."""
        stream = self._stream
        partition = self._partition
        new = tuple.__new__
        for r in self.records[:]:  # a slice is faster to iterate
            subject = r.subject
            reply = r.replySubject
            headers = {"subject": subject.encode(), "reply": reply.encode()}
            if own := r.headers:
                for name in own:
                    if name not in headers:
                        headers[name] = own[name]
            fields = r.offset, r.key, r.value, r.timestamp, stream, partition, subject, reply, headers
            messages.append(new(ContinuedMessage if r.continued else Message, fields))

    def encode(self, messages: list[bytes]) -> None:
        """Append the records to a list as serialized `Message`s."""
        missing = api_pb2.Message(stream=self._stream, partition=self._partition)
        headers = missing.headers
        previous = None
        suffix = b""
        for record in self.records[:]:
            if (subjects := (record.subject, record.replySubject)) != previous:
                headers["subject"], headers["reply"] = subjects[0].encode(), subjects[1].encode()
                previous = subjects
                suffix = missing.SerializeToString()
            messages.append(record.SerializeToString() + suffix)


Response = bytes | ReceivedBatch
"""A batch, or else a serialized `Message`: one message, a report, or the empty message before a report."""


def decoded(responses: Iterable[Response]) -> list[Message]:
    """Return the messages in responses that are no reports."""
    messages: list[Message] = []
    for response in responses:
        if isinstance(response, bytes):
            messages.append(message_of(response))
        else:
            response.decode(messages)
    return messages


def encoded(responses: Iterable[Response]) -> list[bytes]:
    """Like `decoded`, but return serialized `Message`s."""
    messages: list[bytes] = []
    for response in responses:
        if isinstance(response, bytes):
            messages.append(response)
        else:
            response.encode(messages)
    return messages


def record_at(response: Response, index: int) -> api_pb2.Message | api_pb2.Record:
    """Return the first (0) or the last (-1) message of a response, for its offset and timestamp."""
    return api_pb2.Message.FromString(response) if isinstance(response, bytes) else response.ends[index]
