"""Encodes the messages between leaders and followers for the link between their brokers.

A link is an ordered byte stream that carries many partitions. Each partition is declared once and is then
identified by a short number, its alias. Within a session only changed fields are sent, and both ends remember
the last values. Everything that was encoded must therefore be sent, in the same order. When a link is lost,
both ends start over with new codecs.

A message is a sequence of records. Each starts with a byte for its kind, followed by fields of fixed size,
little endian. Batches are not part of a message: a `ReplicationDataMessage` record says how many bytes follow
the message, and both ends pass these on unchanged.

`ReplicationDataMessage.sent` and `FetchPosition.leader_time` are the same for all partitions of a link and
must be sent even when it is idle, so they have separate records. The leader sends its clock, and the follower
echoes it after all pending reports. The echo proves that the follower still followed this leader in every
declared partition at that time (`LeaderStateMachine.record_followed`).

Invariants:
- A link never reuses an alias, so a delayed message for a forgotten partition is recognized and dropped.
- Invalid input raises `CodecError`. The link must then be closed, because the rest cannot be trusted.
"""

from __future__ import annotations

import struct
import uuid
from collections.abc import Callable
from dataclasses import dataclass, field

from liftbridge.core.metadata.model import PartitionKey
from liftbridge.core.replication.messages import (
    BatchInfo,
    FenceReason,
    FetchAcceptedResponse,
    FetchFencedResponse,
    FetchPosition,
    FetchResponse,
    LogDivergedResponse,
    LogStartAheadResponse,
    ReplicationDataMessage,
    ToFollower,
)

MAX_ALIASES = 1 << 20
"""Maximum number of partitions on one link."""
MAX_BATCHES = (1 << 16) - 1
"""Maximum number of batches in one `ReplicationDataMessage`."""
MAX_NUMBER = (1 << 63) - 1
"""Maximum value of an offset, epoch or session number."""

# Records that followers send.
_DECLARE = struct.Struct("<BI16sI")
_BEGIN = struct.Struct("<BI7Q")
_POSITION = struct.Struct("<BIB")
_FORGET = struct.Struct("<BI")
_GRANT = struct.Struct("<BQ")
_CLOCK = struct.Struct("<Bd")  # sent in both directions
# Records that leaders send.
_ACCEPTED = struct.Struct("<BIQQq")
_DIVERGING = struct.Struct("<BIQQqQ")
_BEGIN_AT = struct.Struct("<BIQQQ")
_FENCED = struct.Struct("<BIQQB")
_DATA = struct.Struct("<BIBH")
_SESSION = struct.Struct("<QQqQ")
_SIGNED = struct.Struct("<q")
_UNSIGNED = struct.Struct("<Q")
_BATCH = struct.Struct("<BII")

_DECLARES, _BEGINS, _MOVES, _FORGETS, _GRANTS, _RETURNS_CLOCK = 1, 2, 3, 4, 5, 6
_ACCEPTS, _DIVERGES, _BEGINS_AT, _FENCES, _HAS_DATA, _SENDS_CLOCK = 1, 2, 3, 4, 5, 6

# Flags of a fetch position record, one per changed field. The new values follow in this order.
_NEXT, _LAST_EPOCH, _SYNCED, _LOG_START = 1, 2, 4, 8
_CHANGED = [struct.Struct(f"<{flags.bit_count()}Q") for flags in range(16)]
# Flags of a `ReplicationDataMessage` record.
_NEW_SESSION, _NEW_HIGH_WATERMARK, _NEW_START = 1, 2, 4
# Flags of a batch description.
_FIRST, _EPOCH, _WIDE = 1, 2, 4
_UINT32 = (1 << 32) - 1

_FENCE_NUMBERS = {
    FenceReason.OLD_LEADER_EPOCH: 1,
    FenceReason.UNKNOWN_LEADER_EPOCH: 2,
    FenceReason.NOT_A_REPLICA: 3,
    FenceReason.OLD_BROKER_EPOCH: 4,
    FenceReason.OLD_SESSION: 5,
    FenceReason.NOT_LEADING: 6,
}
_FENCES_BY_NUMBER = {number: fence for fence, number in _FENCE_NUMBERS.items()}


class CodecError(ValueError):
    """A replication link received a malformed message."""


def _checked(number: int, what: str) -> int:
    if number > MAX_NUMBER:
        raise CodecError(f"{number} is not a valid {what}: larger than {MAX_NUMBER}")
    return number


@dataclass(slots=True)
class _DeltaEncodingState:
    """The values last sent in a partition's `ReplicationDataMessage` records. Both ends keep them, so only
    changes are sent."""

    leader_epoch: int
    session: int
    high_watermark: int
    log_start: int
    next_offset: int = -1  # -1 until the first batch of this session
    epoch: int = -1


@dataclass(slots=True)
class FollowerUpdate:
    """The content of a message from a follower.

    Attributes:
        fetches: the newest fetch position of each partition.
        granted: bytes of credit.
        forgotten: partitions that the follower no longer fetches over this link.
        clock: the latest leader clock that the follower has received; None if the message has none.
    """

    fetches: dict[PartitionKey, FetchPosition] = field(default_factory=dict)
    granted: int = 0
    forgotten: list[PartitionKey] = field(default_factory=list)
    clock: float | None = None


@dataclass(slots=True)
class LeaderUpdate:
    """The content of a message from a leader.

    Attributes:
        messages: by partition, in order, without those for forgotten partitions.
        payload: number of bytes of batches after the message.
        payload_for: index in `messages` of the `ReplicationDataMessage` that describes the payload; None to
            drop the payload.
        clock: the leader's clock; None if the message does not contain it.
    """

    messages: list[tuple[PartitionKey, ToFollower]] = field(default_factory=list)
    payload: int = 0
    payload_for: int | None = None
    clock: float | None = None


class _ReplicationCodecBase:
    """The state that both ends of a link keep about its partitions. `broker` is the follower's broker id."""

    def __init__(self, broker: str) -> None:
        self._broker = broker
        self._next_alias = 0
        self._aliases: dict[PartitionKey, int] = {}
        self._keys: dict[int, PartitionKey] = {}
        self._positions: dict[int, FetchPosition] = {}
        self._data_states: dict[int, _DeltaEncodingState] = {}

    def knows(self, key: PartitionKey) -> bool:
        """Whether the partition was declared and not forgotten."""
        return key in self._aliases


class FollowerCodec(_ReplicationCodecBase):
    """The codec at the follower's end of a link: encodes fetch positions and decodes the leader's data."""

    def fetch(self, key: PartitionKey, fetch: FetchPosition) -> bytes:
        """Encode a fetch position. Declares a partition that is new on this link."""
        assert fetch.broker == self._broker, fetch
        alias = self._aliases.get(key)
        declared = b""
        if alias is None:
            assert len(self._aliases) < MAX_ALIASES, "more partitions than a link may carry"
            alias = self._next_alias
            self._next_alias += 1
            self._aliases[key] = alias
            self._keys[alias] = key
            declared = _DECLARE.pack(_DECLARES, alias, key[0].bytes, key[1])
        before = self._positions.get(alias)
        self._positions[alias] = fetch
        if (
            before is None
            or fetch.session != before.session
            or fetch.leader_epoch != before.leader_epoch
            or fetch.broker_epoch != before.broker_epoch
        ):
            return declared + _BEGIN.pack(
                _BEGINS,
                alias,
                fetch.broker_epoch,
                fetch.leader_epoch,
                fetch.session,
                fetch.next_offset,
                fetch.last_epoch,
                fetch.synced_offset,
                fetch.log_start,
            )
        return _moved(alias, before, fetch)

    def forget(self, key: PartitionKey) -> bytes:
        """Encode the removal of a partition from this link. Returns b"" if it was never declared."""
        alias = self._aliases.pop(key, None)
        if alias is None:
            return b""
        del self._keys[alias]
        self._positions.pop(alias, None)
        self._data_states.pop(alias, None)
        return _FORGET.pack(_FORGETS, alias)

    def grant(self, size: int) -> bytes:
        """Encode a grant of `size` bytes of flow-control credit to the leader."""
        return _GRANT.pack(_GRANTS, size)

    def return_clock(self, clock: float) -> bytes:
        """Encode the echo of the leader's clock. Send it after all pending fetch positions."""
        return _CLOCK.pack(_RETURNS_CLOCK, clock)

    def decode(self, message: bytes) -> LeaderUpdate:
        """Decode a message of the leader. Raises CodecError."""
        update = LeaderUpdate()
        position, size = 0, len(message)
        try:
            while position < size:
                if update.payload:
                    raise CodecError("a data record with a payload is not the last of its message")
                decode = _LEADER_DECODERS.get(message[position])
                if decode is None:
                    raise CodecError(f"a leader sends a record of unknown kind {message[position]}")
                position = decode(self, message, position, update)
        except struct.error:
            raise CodecError("a message of a leader is incomplete") from None
        return update

    def _key(self, alias: int) -> PartitionKey | None:
        """Return the partition of an alias, or None if it was forgotten."""
        if alias >= self._next_alias:
            raise CodecError(f"a leader refers to partition {alias}, which was never declared")
        return self._keys.get(alias)

    def _add(self, update: LeaderUpdate, alias: int, answer: FetchResponse) -> None:
        _checked(answer.leader_epoch, "leader epoch")
        _checked(answer.session, "session")
        key = self._key(alias)
        if key is not None:
            update.messages.append((key, answer))

    def _clock(self, message: bytes, position: int, update: LeaderUpdate) -> int:
        update.clock = _CLOCK.unpack_from(message, position)[1]
        return position + _CLOCK.size

    def _accepted(self, message: bytes, position: int, update: LeaderUpdate) -> int:
        _, alias, epoch, session, high_watermark = _ACCEPTED.unpack_from(message, position)
        self._add(update, alias, FetchAcceptedResponse(epoch, session, _offset(high_watermark)))
        return position + _ACCEPTED.size

    def _diverging(self, message: bytes, position: int, update: LeaderUpdate) -> int:
        _, alias, epoch, session, of, end = _DIVERGING.unpack_from(message, position)
        self._add(update, alias, LogDivergedResponse(epoch, session, of, _checked(end, "offset")))
        return position + _DIVERGING.size

    def _begin_at(self, message: bytes, position: int, update: LeaderUpdate) -> int:
        _, alias, epoch, session, start = _BEGIN_AT.unpack_from(message, position)
        self._add(update, alias, LogStartAheadResponse(epoch, session, _checked(start, "offset")))
        return position + _BEGIN_AT.size

    def _fenced(self, message: bytes, position: int, update: LeaderUpdate) -> int:
        _, alias, epoch, session, number = _FENCED.unpack_from(message, position)
        reason = _FENCES_BY_NUMBER.get(number)
        if reason is None:
            raise CodecError(
                f"a leader rejects a fetch for reason {number}, which this version does not know"
            )
        self._add(update, alias, FetchFencedResponse(epoch, session, reason))
        return position + _FENCED.size

    def _data(self, message: bytes, position: int, update: LeaderUpdate) -> int:
        _, alias, flags, count = _DATA.unpack_from(message, position)
        position += _DATA.size
        key = self._key(alias)
        state = self._data_states.get(alias)
        if flags == _NEW_SESSION:
            epoch, session, high_watermark, start = _SESSION.unpack_from(message, position)
            position += _SESSION.size
            state = _DeltaEncodingState(
                _checked(epoch, "leader epoch"),
                _checked(session, "session"),
                _offset(high_watermark),
                _checked(start, "offset"),
            )
        elif flags & ~(_NEW_HIGH_WATERMARK | _NEW_START):
            raise CodecError(f"a data record has unknown flags {flags:#x}")
        elif state is None:
            if key is not None:
                raise CodecError(
                    "the record that starts the session is missing: "
                    "a leader sends data for a fetch session that it has not named in any record"
                )
            # This follower no longer fetches the partition. Use a dummy state to parse and skip the record.
            state = _DeltaEncodingState(0, 0, -1, 0, 0, 0)
        if flags & _NEW_HIGH_WATERMARK:
            state.high_watermark = _offset(_SIGNED.unpack_from(message, position)[0])
            position += _SIGNED.size
        if flags & _NEW_START:
            state.log_start = _checked(_UNSIGNED.unpack_from(message, position)[0], "offset")
            position += _UNSIGNED.size
        batches, position, size = _batches(message, position, count, state)
        if key is not None:
            self._data_states[alias] = state
            update.payload_for = len(update.messages) if size else None
            data = ReplicationDataMessage(
                state.leader_epoch, state.session, batches, state.high_watermark, state.log_start
            )
            update.messages.append((key, data))
        update.payload = size
        return position


def _moved(alias: int, before: FetchPosition, fetch: FetchPosition) -> bytes:
    flags = 0
    changed: list[int] = []
    if fetch.next_offset != before.next_offset:
        flags |= _NEXT
        changed.append(fetch.next_offset)
    if fetch.last_epoch != before.last_epoch:
        flags |= _LAST_EPOCH
        changed.append(fetch.last_epoch)
    if fetch.synced_offset != before.synced_offset:
        flags |= _SYNCED
        changed.append(fetch.synced_offset)
    if fetch.log_start != before.log_start:
        flags |= _LOG_START
        changed.append(fetch.log_start)
    return _POSITION.pack(_MOVES, alias, flags) + _CHANGED[flags].pack(*changed)


def _offset(number: int) -> int:
    """Validate a received high watermark, which is -1 if nothing is committed."""
    if number < -1:
        raise CodecError(f"{number} is not a valid high watermark")
    return number


def _batches(
    message: bytes, position: int, count: int, state: _DeltaEncodingState
) -> tuple[tuple[BatchInfo, ...], int, int]:
    """Decode batch descriptions. Returns the batches, the position after them, and their total size."""
    batches: list[BatchInfo] = []
    total = 0
    for _ in range(count):
        flags, size, span = _BATCH.unpack_from(message, position)
        position += _BATCH.size
        if flags & ~(_FIRST | _EPOCH | _WIDE):
            raise CodecError(f"a batch header has unknown flags {flags:#x}")
        if flags & _FIRST:
            (state.next_offset,) = _UNSIGNED.unpack_from(message, position)
            position += _UNSIGNED.size
        if flags & _EPOCH:
            (state.epoch,) = _UNSIGNED.unpack_from(message, position)
            position += _UNSIGNED.size
        if flags & _WIDE:
            (span,) = _UNSIGNED.unpack_from(message, position)
            position += _UNSIGNED.size
        if state.next_offset < 0 or state.epoch < 0:
            raise CodecError("the first batch of a session has no start offset")
        if not size:
            raise CodecError("a batch has no bytes")
        first, epoch = state.next_offset, _checked(state.epoch, "leader epoch")
        state.next_offset = _checked(first + span, "offset")
        batches.append(BatchInfo(first, state.next_offset, epoch, size))
        total += size
    return tuple(batches), position, total


_LEADER_DECODERS: dict[int, Callable[[FollowerCodec, bytes, int, LeaderUpdate], int]] = {
    _ACCEPTS: FollowerCodec._accepted,
    _DIVERGES: FollowerCodec._diverging,
    _BEGINS_AT: FollowerCodec._begin_at,
    _FENCES: FollowerCodec._fenced,
    _HAS_DATA: FollowerCodec._data,
    _SENDS_CLOCK: FollowerCodec._clock,
}


class LeaderCodec(_ReplicationCodecBase):
    """The codec at the leader's end of a replication link.

    `broker` is the follower's authenticated id, which is filled into every decoded fetch position.
    """

    def decode(self, message: bytes) -> FollowerUpdate:
        """Decode a message of the follower. Raises CodecError."""
        update = FollowerUpdate()
        position, size = 0, len(message)
        try:
            while position < size:
                decode = _FOLLOWER_DECODERS.get(message[position])
                if decode is None:
                    raise CodecError(f"a follower sends a record of unknown kind {message[position]}")
                position = decode(self, message, position, update)
        except struct.error:
            raise CodecError("a message of a follower is incomplete") from None
        return update

    def _declare(self, message: bytes, position: int, update: FollowerUpdate) -> int:
        _, alias, stream, partition = _DECLARE.unpack_from(message, position)
        key = uuid.UUID(bytes=stream), partition
        if alias != self._next_alias or key in self._aliases:
            raise CodecError(
                "a follower sent an unexpected or duplicate partition alias: "
                f"partition {partition} of stream {key[0]} is declared as {alias}, out of sequence"
            )
        if len(self._aliases) >= MAX_ALIASES:
            raise CodecError(f"a follower declares more than {MAX_ALIASES} partitions")
        self._next_alias += 1
        self._aliases[key] = alias
        self._keys[alias] = key
        return position + _DECLARE.size

    def _declared(self, alias: int) -> PartitionKey:
        key = self._keys.get(alias)
        if key is None:
            raise CodecError(f"a follower refers to partition {alias}, which it has not declared")
        return key

    def _begin(self, message: bytes, position: int, update: FollowerUpdate) -> int:
        _, alias, *numbers = _BEGIN.unpack_from(message, position)
        self._state(alias, FetchPosition(self._broker, *numbers), update)
        return position + _BEGIN.size

    def _move(self, message: bytes, position: int, update: FollowerUpdate) -> int:
        _, alias, flags = _POSITION.unpack_from(message, position)
        position += _POSITION.size
        before = self._positions.get(alias)
        if before is None or flags >= len(_CHANGED):
            raise CodecError(
                "a follower sent an invalid fetch position update: "
                f"partition {alias} reports a position with bad flags {flags:#x}, or its session was not "
                "begun"
            )
        changed: struct.Struct = _CHANGED[flags]
        values = iter(changed.unpack_from(message, position))
        fetch = FetchPosition(
            before.broker,
            before.broker_epoch,
            before.leader_epoch,
            before.session,
            next(values) if flags & _NEXT else before.next_offset,
            next(values) if flags & _LAST_EPOCH else before.last_epoch,
            next(values) if flags & _SYNCED else before.synced_offset,
            next(values) if flags & _LOG_START else before.log_start,
        )
        self._state(alias, fetch, update)
        return position + changed.size

    def _state(self, alias: int, fetch: FetchPosition, update: FollowerUpdate) -> None:
        key = self._declared(alias)
        largest = max(
            fetch.broker_epoch,
            fetch.leader_epoch,
            fetch.session,
            fetch.next_offset,
            fetch.last_epoch,
            fetch.synced_offset,
            fetch.log_start,
        )
        _checked(largest, "number of a fetch position")
        if fetch.log_start > fetch.next_offset:
            raise CodecError(
                "a follower reports a log start offset beyond its log end offset: "
                f"a log of partition {key[1]} of stream {key[0]} begins at {fetch.log_start} and ends "
                f"at {fetch.next_offset}"
            )
        self._positions[alias] = fetch
        update.fetches[key] = fetch

    def _forget(self, message: bytes, position: int, update: FollowerUpdate) -> int:
        _, alias = _FORGET.unpack_from(message, position)
        key = self._declared(alias)
        del self._aliases[key], self._keys[alias]
        self._positions.pop(alias, None)
        self._data_states.pop(alias, None)
        update.fetches.pop(key, None)
        update.forgotten.append(key)
        return position + _FORGET.size

    def _granted(self, message: bytes, position: int, update: FollowerUpdate) -> int:
        granted: int = _GRANT.unpack_from(message, position)[1]
        update.granted += _checked(granted, "credit")
        return position + _GRANT.size

    def _returned_clock(self, message: bytes, position: int, update: FollowerUpdate) -> int:
        update.clock = _CLOCK.unpack_from(message, position)[1]
        return position + _CLOCK.size

    def clock(self, now: float) -> bytes:
        """Encode the clock of the leader's broker."""
        return _CLOCK.pack(_SENDS_CLOCK, now)

    def answer(self, key: PartitionKey, answer: FetchResponse) -> bytes:
        """Encode the response to a fetch position. Returns b"" if the follower has dropped the partition."""
        alias = self._aliases.get(key)
        if alias is None:
            return b""
        epoch, session = answer.leader_epoch, answer.session
        if isinstance(answer, FetchAcceptedResponse):
            return _ACCEPTED.pack(_ACCEPTS, alias, epoch, session, answer.high_watermark)
        if isinstance(answer, LogDivergedResponse):
            return _DIVERGING.pack(_DIVERGES, alias, epoch, session, answer.epoch, answer.end_offset)
        if isinstance(answer, LogStartAheadResponse):
            return _BEGIN_AT.pack(_BEGINS_AT, alias, epoch, session, answer.log_start)
        return _FENCED.pack(_FENCES, alias, epoch, session, _FENCE_NUMBERS[answer.reason])

    def data(self, key: PartitionKey, data: ReplicationDataMessage) -> bytes:
        """Encode the header of a data message. The caller must send the batches' bytes right after it.

        Returns b"" if the follower has dropped the partition, in which case the batches must not be sent.
        """
        alias = self._aliases.get(key)
        if alias is None:
            return b""
        state = self._data_states.get(alias)
        if state is not None and (state.session != data.session or state.leader_epoch != data.leader_epoch):
            state = None
        assert len(data.batches) <= MAX_BATCHES, len(data.batches)
        parts = [b""]
        flags = 0
        if state is None:
            state = _DeltaEncodingState(data.leader_epoch, data.session, data.high_watermark, data.log_start)
            self._data_states[alias] = state
            flags = _NEW_SESSION
            parts.append(_SESSION.pack(data.leader_epoch, data.session, data.high_watermark, data.log_start))
        else:
            if state.high_watermark != data.high_watermark:
                state.high_watermark = data.high_watermark
                flags |= _NEW_HIGH_WATERMARK
                parts.append(_SIGNED.pack(data.high_watermark))
            if state.log_start != data.log_start:
                state.log_start = data.log_start
                flags |= _NEW_START
                parts.append(_UNSIGNED.pack(data.log_start))
        parts[0] = _DATA.pack(_HAS_DATA, alias, flags, len(data.batches))
        for batch in data.batches:
            _describe(batch, state, parts)
        return b"".join(parts)


def _describe(batch: BatchInfo, state: _DeltaEncodingState, parts: list[bytes]) -> None:
    flags = 0
    span = batch.next_offset - batch.first
    explicit: list[bytes] = []
    if batch.first != state.next_offset:
        flags |= _FIRST
        explicit.append(_UNSIGNED.pack(batch.first))
    if batch.epoch != state.epoch:
        flags |= _EPOCH
        explicit.append(_UNSIGNED.pack(batch.epoch))
    if span > _UINT32:
        flags |= _WIDE
        explicit.append(_UNSIGNED.pack(span))
        span = 0
    state.next_offset, state.epoch = batch.next_offset, batch.epoch
    parts.append(_BATCH.pack(flags, batch.size, span))
    parts += explicit


_FOLLOWER_DECODERS: dict[int, Callable[[LeaderCodec, bytes, int, FollowerUpdate], int]] = {
    _DECLARES: LeaderCodec._declare,
    _BEGINS: LeaderCodec._begin,
    _MOVES: LeaderCodec._move,
    _FORGETS: LeaderCodec._forget,
    _GRANTS: LeaderCodec._granted,
    _RETURNS_CLOCK: LeaderCodec._returned_clock,
}
