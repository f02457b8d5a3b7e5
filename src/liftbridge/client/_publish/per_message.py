# cython: annotation_typing=False
"""The steps that a publisher takes for each single message. All other code runs once for many messages.

The full package compiles this module with Cython, with the types in `per_message.pxd`, and Python then
imports the extension instead of this file. liftbridge-client runs the same code uncompiled. A change here
therefore has no effect until the extension is rebuilt.

`BatchMessage` and `PublishBatchRequest` number their fields like `PublishRequest`. A message is therefore
serialized only once, here, and `encoding.py` builds either kind of request from it. It is put together from
cached field prefixes, because filling a protobuf object with a header takes several times as long.

Invariants:
- Invalid arguments raise in `MessageEncoder.message`, in the caller's task or thread.
- The threads of a synchronous program encode their messages themselves and *stage* them, because waiting for
  the event loop would make each message a request of its own. They change nothing that the loop uses.
"""

from __future__ import annotations

import math
import threading
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from functools import lru_cache
from itertools import count
from typing import TYPE_CHECKING, Any, Protocol, TypeAlias, TypeVar
from zlib import crc32

from liftbridge.client.errors import ClientClosedError, LiftbridgeError
from liftbridge.client.values import Ack, wrong_type
from liftbridge.proto import api_pb2

if TYPE_CHECKING:
    import anyio

    from liftbridge.client._connections.uplink import Upload
    from liftbridge.client._publish.partitioners import PartitionChooser
    from liftbridge.client._sync.loop import BackgroundEventLoop
    from liftbridge.util.wakeup import Wakeup

    # `future.py` and `outbox.py` import this module, and a compiled class cannot be generic.
    PublishFuture: TypeAlias = Any
    M = TypeVar("M", bound="PendingMessage")

    class BatchAcks(Protocol):
        def ack(self, index: int, future: PublishFuture) -> Ack: ...

    class Outbox(Protocol):
        unsent: deque[PublishFuture]
        outstanding: int
        bytes: int
        stranded: int
        stranded_bytes: int
        work: Wakeup


_NEVER = math.inf
_MAX_CACHED = 4096  # prefixes of one kind
_REQUEST_OVERHEAD = 32  # roughly the bytes that a request adds to a message
_MAX_BATCH_BYTES = 128 * 1024  # a larger message is a batch of its own
_NOT_BYTES = "the parts of a message must be bytes"


class PendingMessage:
    """The state of a message from `send` to its result. `PublishFuture` adds what programs use.

    Attributes:
        frame: The serialized BatchMessage, until there is a result.
        number: The sequence number, or -1 until it is assigned.
        sent: When the message was first sent with a sequence number.
        refused: Whether the server has rejected the message, which will be resent.
        may_be_stored: Whether an earlier attempt may have stored the message.
        upload: The upload of the latest attempt.
        on_result: Called once, when the message gets its result.
    """

    __slots__ = (
        "_ack",
        "_error",
        "_event",
        "_index",
        "_is_done",
        "bytes",
        "correlation_id",
        "deadline",
        "frame",
        "give_up",
        "may_be_stored",
        "number",
        "on_result",
        "partition",
        "refused",
        "seen",
        "sent",
        "upload",
    )

    def __init__(self, correlation_id: str, frame: bytes, partition: int) -> None:
        self.correlation_id = correlation_id
        self.frame = frame
        self.bytes = len(frame)
        self.partition = partition
        self.deadline = self.give_up = _NEVER
        self.number = -1
        self.sent: float | None = None
        self.refused = self.may_be_stored = self.seen = self._is_done = False
        self.upload: Upload | None = None
        self.on_result: Callable[[Any], object] | None = None
        self._ack: Ack | BatchAcks | None = None
        self._index = 0  # in the batch
        self._error: LiftbridgeError | None = None
        self._event: anyio.Event | None = None  # exists only while tasks wait


class FutureHandle:
    """The fields of the synchronous client's `PublishFuture`."""

    __slots__ = ("_loop", "_original")

    def __init__(self, loop: BackgroundEventLoop, original: PublishFuture) -> None:
        self._loop = loop
        self._original = original


def settle(
    message: PendingMessage, ack: Ack | BatchAcks | None, error: LiftbridgeError | None, index: int
) -> None:
    """Set the result of a message, and wake the tasks that wait for it."""
    message._ack = ack
    message._index = index
    message._error = error
    message.frame = b""
    message.upload = None
    message._is_done = True  # after the result, which other threads read once they see this
    if message._event is not None:
        message._event.set()
        message._event = None
    if (on_result := message.on_result) is not None:
        message.on_result = None  # with `AckPolicy.NONE`, a resent message is settled twice
        on_result(message)


# From `send` to the outbox.


class FieldPrefixes:
    """The tag and the varint length that precede a protobuf field below number 16, by the field's size."""

    def __init__(self, number: int) -> None:
        self._tag = number << 3 | 2
        self._cached: dict[int, bytes] = {}

    def of(self, size: int) -> bytes:
        prefix = self._cached.get(size)
        if prefix is None:
            if len(self._cached) >= _MAX_CACHED:
                self._cached.clear()
            parts = [self._tag]
            rest = size
            while rest > 0x7F:
                parts.append(rest & 0x7F | 0x80)
                rest >>= 7
            prefix = self._cached[size] = bytes([*parts, rest])
        return prefix


_KEY = FieldPrefixes(api_pb2.BatchMessage.KEY_FIELD_NUMBER)
_VALUE = FieldPrefixes(api_pb2.BatchMessage.VALUE_FIELD_NUMBER)
_CORRELATION_ID = FieldPrefixes(api_pb2.BatchMessage.CORRELATIONID_FIELD_NUMBER)
_MESSAGE = FieldPrefixes(api_pb2.PublishBatchRequest.MESSAGES_FIELD_NUMBER)


@lru_cache(maxsize=_MAX_CACHED)
def _header_prefix(name: str, size: int) -> bytes:
    """Return what precedes a header's value of `size` bytes. Raises TypeError and ValueError."""
    encoded = api_pb2.BatchMessage(headers={name: bytes(size)}).SerializeToString()
    return encoded[: len(encoded) - size]


class MessageEncoder:
    """Serializes the messages of one publisher.

    Args:
        new_future: The class `PublishFuture`.
        head_of: Returns the serialized fields that the messages of a partition share.
    """

    def __init__(self, new_future: Callable[..., PublishFuture], head_of: Callable[[int], bytes]) -> None:
        self.heads: dict[int, bytes] = {}
        self._new_future = new_future
        self._head_of = head_of
        # The next message often has the same headers. `message` is reentrant, so they are replaced together.
        self._last_headers: tuple[Mapping[str, bytes] | None, bytes] = None, b""
        self._numbers = count(1)

    def message(
        self, value: bytes, key: bytes, headers: Mapping[str, bytes] | None, partition: int, expected: int
    ) -> PublishFuture:
        """Serialize a message, and return its future. Raises TypeError and ValueError."""
        if partition not in self.heads:
            self.heads[partition] = self._head_of(partition)
        if not (isinstance(value, bytes) and isinstance(key, bytes)):
            raise wrong_type(TypeError(_NOT_BYTES), value, key, headers)
        last_headers, encoded_headers = self._last_headers
        if headers is not last_headers and headers != last_headers:
            encoded_headers = self._encode_headers(headers)
        correlation_id = f"{next(self._numbers)}"
        frame = b"".join(
            (
                _KEY.of(len(key)) if key else b"",
                key,
                _VALUE.of(len(value)) if value else b"",
                value,
                encoded_headers,
                _CORRELATION_ID.of(len(correlation_id)),
                correlation_id.encode(),
            )
        )
        if expected != -1:
            condition = api_pb2.BatchMessage()
            condition.expectedOffset = expected
            frame += condition.SerializeToString()
        return self._new_future(correlation_id, frame, partition)

    def _encode_headers(self, headers: Mapping[str, bytes] | None) -> bytes:
        copy = dict(headers or ())  # the caller may change its mapping for the next message
        parts: list[bytes] = []
        for name, content in copy.items():
            if not isinstance(content, bytes):
                raise wrong_type(TypeError(_NOT_BYTES), b"", b"", copy)
            parts += _header_prefix(name, len(content)), content
        encoded = b"".join(parts)
        self._last_headers = None if headers is None else copy, encoded
        return encoded


class MessageIntake:
    """Admits messages to a publisher's outbox, within its limits.

    Attributes:
        encode: Replaces `MessageEncoder.message`, unless it is None.
        stream_checks_offsets: Whether expected offsets are known to take effect.
    """

    def __init__(
        self,
        outbox: Outbox,
        partitions: PartitionChooser,
        encoder: MessageEncoder,
        max_in_flight: int,
        max_bytes: int,
    ) -> None:
        self.encode: Callable[..., PublishFuture] | None = None
        self.is_closed = self.stream_checks_offsets = False
        self.staged: deque[PublishFuture] = deque()
        self._outbox = outbox
        self._partitions = partitions
        self._encoder = encoder
        self._max_in_flight = max_in_flight
        self._max_bytes = max_bytes
        # A signal handler may send, or wait for the event loop, while its thread has this lock. The lock is
        # therefore reentrant, and the loop never takes it. No thread waits for room while it has the lock.
        self._staging = threading.RLock()
        self._is_take_due = False
        self._bytes_staged = self._bytes_taken = 0  # totals, so that each has one writer

    def is_full(self) -> bool:
        outbox = self._outbox
        messages = len(self.staged) + outbox.outstanding
        size = self._bytes_staged - self._bytes_taken + outbox.bytes
        if messages < self._max_in_flight and size < self._max_bytes:
            return False
        return (
            messages - min(outbox.stranded, self._max_in_flight) >= self._max_in_flight
            or size - min(outbox.stranded_bytes, self._max_bytes) >= self._max_bytes
        )

    def _try_encode(
        self,
        value: bytes,
        key: bytes,
        headers: Mapping[str, bytes] | None,
        partition: int | None,
        expected: int,
    ) -> PublishFuture | None:
        if self.is_closed:
            raise ClientClosedError("the publisher is closed: use it inside its `async with` block")
        if self.is_full() or (expected != -1 and not self.stream_checks_offsets):
            return None
        if partition is None:
            partitions = self._partitions
            if not (key or partitions.has_partitioner):
                partition = 0
            elif partitions.is_expired:
                return None
            elif (by_key := partitions.count_by_key) and isinstance(key, bytes):
                partition = crc32(key) % by_key  # `partition_of_key`, without the cost of its call
            else:
                partition = partitions.choose(key, value)
        if self.encode is not None:
            return self.encode(value, key, headers, partition, expected)
        return self._encoder.message(value, key, headers, partition, expected)

    def add(
        self,
        value: bytes,
        key: bytes,
        headers: Mapping[str, bytes] | None,
        partition: int | None,
        expected: int,
    ) -> PublishFuture | None:
        """Queue a message and return its future, or return None if the publisher has to wait first."""
        future = self._try_encode(value, key, headers, partition, expected)
        if future is not None:
            self._account(1, future.bytes).append(future)
        return future

    def _account(self, messages: int, size: int) -> deque[PublishFuture]:
        """Count new messages in the outbox, and return the queue to which the caller has to append them."""
        outbox = self._outbox
        if not outbox.unsent:
            outbox.work.wake()
        outbox.outstanding += messages
        outbox.bytes += size
        return outbox.unsent

    def stage(
        self,
        wake_loop: Callable[[], None],
        value: bytes,
        key: bytes,
        headers: Mapping[str, bytes] | None,
        partition: int | None,
        expected: int,
    ) -> PublishFuture | None:
        """Act like `add` in any thread. `wake_loop` has to make the event loop call `take_staged`."""
        with self._staging:
            future = self._try_encode(value, key, headers, partition, expected)
            if future is not None:
                self.staged.append(future)
                self._bytes_staged += future.bytes
                if not self._is_take_due:
                    self._is_take_due = True
                    try:
                        wake_loop()
                    except BaseException:  # such as Ctrl-C, after which the next message has to wake the loop
                        self._is_take_due = False
                        raise
            return future

    def take_staged(self) -> None:
        self._is_take_due = False
        if not self.staged:
            return
        taken = list(self.staged)  # in one step, because other threads append
        size = 0
        for message in taken:
            size += message.bytes
        self._account(len(taken), size).extend(taken)
        # These come last, so that `is_full` never misses a message.
        self._bytes_taken += size
        remove = self.staged.popleft
        for _ in taken:
            remove()


# From the outbox to a request.


def take_unsent(unsent: deque[M], total: int, largest: int) -> list[M]:
    """Dequeue about `total` bytes of messages, up to the first one with more than `largest` bytes."""
    messages = []
    size = 0
    while unsent and size < total:
        message = unsent[0]
        if message.bytes > largest:
            break
        messages.append(unsent.popleft())
        size += message.bytes + _REQUEST_OVERHEAD
    return messages


def by_partition(messages: list[M]) -> Iterable[list[M]]:
    groups: dict[int, list[M]] = {}
    for message in messages:
        group = groups.get(message.partition)
        if group is None:
            group = groups[message.partition] = []
        group.append(message)
    return groups.values()


def number_messages(messages: list[M], next_number: int, now: float) -> int:
    """Record the first attempt that may store each message, and return the next free sequence number."""
    for message in messages:
        if message.sent is None:
            message.sent = now
            if message.number < 0:
                message.number = next_number
                next_number += 1
    return next_number


def split_into_batches(messages: list[M], max_messages: int) -> list[list[M]]:
    """Divide numbered messages, so that each batch has consecutive numbers and only one age."""
    batches = []
    batch: list[M] = []
    next_number = -1
    batch_sent = None
    size = 0
    for message in messages:
        size += message.bytes
        if (
            message.number != next_number
            or (message.sent is not batch_sent and message.sent != batch_sent)
            or size > _MAX_BATCH_BYTES
            or len(batch) == max_messages
        ):
            batch = []
            batch_sent = message.sent
            size = message.bytes
            batches.append(batch)
        batch.append(message)
        next_number = message.number + 1
    return batches


def batch_fields(name: bytes, messages: list[M], parts: list[bytes]) -> int:
    """Append the correlation id and the messages of a PublishBatchRequest to `parts`. Return their size."""
    prefix = _CORRELATION_ID.of(len(name))
    parts += prefix, name
    size = len(prefix) + len(name)
    for message in messages:
        prefix = _MESSAGE.of(message.bytes)
        parts.append(prefix)
        parts.append(message.frame)
        size += len(prefix) + message.bytes
    return size


def start_timeouts(messages: list[M], upload: Upload, deadline: float, give_up: float) -> None:
    for message in messages:
        message.upload = upload
        message.deadline = deadline
        if message.give_up > give_up:
            message.give_up = give_up


def put_in_flight(messages: list[M], in_flight: dict[str, M]) -> None:
    for message in messages:
        in_flight[message.correlation_id] = message


# From a response to the results.


def acknowledge(
    batch: list[M], in_flight: dict[str, M], acks: Ack | BatchAcks, offsets: list[int]
) -> tuple[list[M], int, int, Upload | None]:
    """Settle the messages of a batch that are still in flight, except those whose offset is negative.

    Returns:
        Those messages, their total size, the size of the largest, and the upload of the last.
    """
    settled = []
    size = largest = 0
    upload = None
    for index in range(min(len(batch), len(offsets))):
        message = batch[index]
        if offsets[index] >= 0 and in_flight.pop(message.correlation_id, None) is not None:
            upload = message.upload
            settled.append(message)
            size += message.bytes
            if message.bytes > largest:
                largest = message.bytes
            settle(message, acks, None, index)
    return settled, size, largest, upload
