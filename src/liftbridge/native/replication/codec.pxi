# Encodes the messages between leaders and followers for the link between their servers.
#
# A link is an ordered byte stream that carries many partitions. Each partition is declared once and is then identified
# by a short number, its alias. Within a session only changed fields are sent, and both ends remember the last values.
# Everything that was encoded must therefore be sent, in the same order. When a link is lost, both ends start over with
# new codecs.
#
# A message is a sequence of records. Each starts with a byte for its kind, followed by fields of fixed size, little
# endian. Batches are not part of a message: a data record says how many bytes follow the message, and both ends pass
# these on unchanged. The leader may send the beginning of these bytes in advance, in pieces that each have a record
# of their own. The message after the data record then has only the rest.
#
# `ReplicationDataMessage.sent` and `FetchPosition.leader_time` are the same for all partitions of a link and must be
# sent even when it is idle, so they have separate records. The leader sends its clock, and the follower echoes it after
# all pending reports. The echo proves that the follower still followed this leader in every declared partition at that
# time (`LeaderStateMachine.record_followed`).
#
# Invariants:
# - A link never reuses an alias, so a delayed message for a forgotten partition is recognized and dropped.
# - Invalid input raises `CodecError`. The link must then be closed, because the rest cannot be trusted.

cdef enum:
    MAX_ALIASES = 1048576  # partitions on one link
    MAX_BATCHES = 65535  # in one data record
    # The kinds of records that followers send, and then of those that leaders send.
    DECLARES = 1
    BEGINS = 2
    MOVES = 3
    FORGETS = 4
    GRANTS = 5  # followers of release 0.9.0 still send these, and leaders ignore them
    ACCEPTS = 1
    DIVERGES = 2
    BEGINS_AT = 3
    FENCES = 4
    HAS_DATA = 5
    HAS_CLOCK = 6  # in both directions
    HAS_PIECE = 7
    # The flags of a MOVES record, one per changed field. The new values follow in this order.
    NEW_NEXT_OFFSET = 1
    NEW_LAST_EPOCH = 2
    NEW_SYNCED_OFFSET = 4
    NEW_LOG_START = 8
    # The flags of a data record.
    NEW_SESSION = 1
    NEW_HIGH_WATERMARK = 2
    NEW_START = 4
    NEW_COPIED = 8  # release 0.9.0 does not know it
    # The flags of a batch description.
    HAS_FIRST = 1
    HAS_EPOCH = 2
    IS_WIDE = 4
    # The largest sizes of a data record without its batch descriptions, and of one description.
    MAX_DATA_BYTES = 48
    MAX_DESCRIPTION_BYTES = 33

cdef list FENCE_REASONS = list(FenceReason)


class CodecError(ValueError):
    """A replication link received a malformed message."""


cdef struct Cursor:
    const uint8_t* at
    const uint8_t* end


cdef Cursor cursor_of(bytes message) noexcept:
    cdef const uint8_t* start = <const uint8_t*> PyBytes_AS_STRING(message)
    return Cursor(start, start + len(message))


cdef const uint8_t* take_bytes(Cursor* cursor, int size) except NULL:
    if cursor.end - cursor.at < size:
        raise CodecError("a message on a replication link is incomplete")
    cursor.at += size
    return cursor.at - size


cdef int64_t take_signed(Cursor* cursor, int size) except? -1:
    """Read a field. Only one of eight bytes can be negative."""
    cdef const uint8_t* field = take_bytes(cursor, size)
    cdef uint64_t value = 0
    cdef int i
    for i in range(size):
        value |= <uint64_t> field[i] << (8 * i)
    return <int64_t> value


cdef int64_t take_number(Cursor* cursor, int size) except -1:
    cdef int64_t number = take_signed(cursor, size)
    if number < 0:
        raise CodecError(f"{<uint64_t> number} is larger than any offset, epoch or session")
    return number


cdef int64_t take_high_watermark(Cursor* cursor) except -2:
    cdef int64_t number = take_signed(cursor, 8)
    if number < -1:
        raise CodecError(f"{number} is not a valid high watermark")
    return number


cdef object take_clock(Cursor* cursor):
    return struct.unpack("<d", take_bytes(cursor, 8)[:8])[0]


cdef uint8_t* put_number(uint8_t* out, uint64_t value, int size) noexcept:
    cdef int i
    for i in range(size):
        out[i] = <uint8_t> (value >> (8 * i))
    return out + size


cdef uint8_t* put_changed(uint8_t* out, int64_t before, int64_t value, uint8_t* flags, int flag) noexcept:
    """Write a field and set its flag, unless the other end has the value."""
    if value == before:
        return out
    flags[0] |= flag
    return put_number(out, value, 8)


cdef class FetchSession


@cython.final
cdef class LinkedPartition:
    """A partition on one link, from its declaration until it is forgotten.

    Attributes:
        key: the stream's UUID and the partition's number.
        receiver: at the follower's end, handles its messages.
        fetch_session: at the leader's end, its latest session, or None.
    """

    cdef readonly object key
    cdef ReplicaFetcher receiver
    cdef readonly FetchSession fetch_session
    cdef readonly bint is_declared
    cdef int64_t alias
    cdef FetchPosition position  # the last one that was sent
    # The values of the last data record. `session` is -1 before the first, and the last two before its first batch.
    cdef int64_t session, leader_epoch, high_watermark, log_start, copied, next_offset, epoch

    def __init__(self, key, ReplicaFetcher receiver=None):
        self.key = key
        self.receiver = receiver
        self.session = -1


@cython.final
cdef class LeaderUpdate:
    """The content of a message from a leader.

    Attributes:
        messages: pairs of a `LinkedPartition` and its message, without those for forgotten partitions.
        payload: the number of bytes of batches after the message.
        has_receiver: whether the last of `messages` describes the payload. Otherwise the payload is to be dropped.
        piece_start: the position of the payload in that of a later data record, or None if it is not a piece.
        clock: the leader's clock, or None.
    """

    cdef readonly list messages
    cdef readonly int64_t payload
    cdef readonly bint has_receiver
    cdef readonly object piece_start, clock


@cython.final
cdef class FollowerUpdate:
    """The content of a message from a follower.

    Attributes:
        fetches: pairs of a `LinkedPartition` and its fetch position, or None if the follower has forgotten it.
        clock: the latest leader clock that the follower has received, or None.
    """

    cdef readonly list fetches
    cdef readonly object clock


cdef class LinkCodec:
    """The partitions that both ends of a link know."""

    cdef dict partitions  # by alias
    cdef int64_t next_alias

    def __cinit__(self):
        self.partitions = {}

    cdef int declare(self, LinkedPartition partition) except -1:
        partition.alias = self.next_alias
        partition.is_declared = True
        self.partitions[partition.alias] = partition
        self.next_alias += 1
        return 0

    cdef int remove(self, LinkedPartition partition) except -1:
        del self.partitions[partition.alias]
        partition.is_declared = False
        return 0

    def clock(self, now) -> bytes:
        """Encode the leader's clock, or a follower's echo of it."""
        return struct.pack("<Bd", HAS_CLOCK, now)


@cython.final
cdef class FollowerCodec(LinkCodec):
    """The codec at the follower's end of a link: encodes fetch positions and decodes the leader's data."""

    cpdef bytes fetch(self, LinkedPartition partition, FetchPosition fetch):
        """Encode a fetch position. Declares a partition that is new on this link."""
        cdef uint8_t record[38]
        cdef uint8_t* out
        cdef bytes declaration = b""
        cdef Uuid stream_id
        cdef FetchPosition before = partition.position
        if not partition.is_declared:
            assert before is None, "a forgotten partition needs a new alias"
            assert len(self.partitions) < MAX_ALIASES, "more partitions than a link may carry"
            self.declare(partition)
            stream_id, number = partition.key
            declaration = struct.pack("<BI16sI", DECLARES, partition.alias, stream_id.bytes, number)
        partition.position = fetch
        if (
            before is None or fetch.session != before.session or fetch.leader_epoch != before.leader_epoch
            or fetch.broker_epoch != before.broker_epoch
        ):
            return declaration + struct.pack(
                "<BI7Q", BEGINS, partition.alias, fetch.broker_epoch, fetch.leader_epoch, fetch.session,
                fetch.next_offset, fetch.last_epoch, fetch.synced_offset, fetch.log_start,
            )
        record[0] = MOVES
        record[5] = 0
        out = put_number(record + 1, partition.alias, 4) + 1
        out = put_changed(out, before.next_offset, fetch.next_offset, &record[5], NEW_NEXT_OFFSET)
        out = put_changed(out, before.last_epoch, fetch.last_epoch, &record[5], NEW_LAST_EPOCH)
        out = put_changed(out, before.synced_offset, fetch.synced_offset, &record[5], NEW_SYNCED_OFFSET)
        out = put_changed(out, before.log_start, fetch.log_start, &record[5], NEW_LOG_START)
        return record[:out - record]

    cpdef bytes forget(self, LinkedPartition partition):
        """Encode the removal of a partition from this link. Returns b"" if it is not declared."""
        if not partition.is_declared:
            return b""
        self.remove(partition)
        return struct.pack("<BI", FORGETS, partition.alias)

    cpdef LeaderUpdate decode(self, bytes message):
        """Decode a message of the leader. Raises CodecError."""
        cdef Cursor cursor = cursor_of(message)
        cdef LeaderUpdate update = LeaderUpdate.__new__(LeaderUpdate)
        cdef int64_t kind, alias
        update.messages = []
        while cursor.at < cursor.end:
            if update.payload:
                raise CodecError("a data record with a payload is not the last of its message")
            kind = take_number(&cursor, 1)
            if kind == HAS_CLOCK:
                update.clock = take_clock(&cursor)
                continue
            if kind == HAS_PIECE:
                update.piece_start = take_number(&cursor, 4)
                update.payload = take_number(&cursor, 4)
                if not update.payload:
                    raise CodecError("a piece of a batch has no bytes")
                continue
            if not ACCEPTS <= kind <= HAS_DATA:
                raise CodecError(f"a leader sends a record of unknown kind {kind}")
            alias = take_number(&cursor, 4)
            if alias >= self.next_alias:
                raise CodecError(f"a leader refers to partition {alias}, which was never declared")
            partition = self.partitions.get(alias)
            if kind == HAS_DATA:
                decoded = take_data(&cursor, partition or LinkedPartition(None), update)
            else:
                decoded = take_answer(&cursor, kind)
            if partition is not None:
                update.messages.append((partition, decoded))
                update.has_receiver = update.payload > 0
        return update


cdef object take_answer(Cursor* cursor, int64_t kind):
    cdef int64_t epoch = take_number(cursor, 8), session = take_number(cursor, 8), number
    if kind == ACCEPTS:
        return FetchAcceptedResponse(epoch, session, take_high_watermark(cursor))
    if kind == BEGINS_AT:
        return LogStartAheadResponse(epoch, session, take_number(cursor, 8))
    if kind == DIVERGES:
        number = take_signed(cursor, 8)
        return LogDivergedResponse(epoch, session, number, take_number(cursor, 8))
    number = take_number(cursor, 1)
    if not 1 <= number <= len(FENCE_REASONS):
        raise CodecError(f"a leader rejects a fetch for reason {number}, which this version does not know")
    return FetchFencedResponse(epoch, session, FENCE_REASONS[number - 1])


cdef ReplicationDataMessage take_data(Cursor* cursor, LinkedPartition last, LeaderUpdate update):
    """Read a data record. That of a forgotten partition is only skipped, so its earlier values do not matter."""
    cdef int64_t flags = take_number(cursor, 1), count = take_number(cursor, 2)
    cdef BatchInfo batch
    cdef list batches = []
    if flags & ~NEW_COPIED == NEW_SESSION:
        last.leader_epoch = take_number(cursor, 8)
        last.session = take_number(cursor, 8)
        last.copied = last.next_offset = last.epoch = -1
        flags |= NEW_HIGH_WATERMARK | NEW_START
    elif flags & ~(NEW_HIGH_WATERMARK | NEW_START | NEW_COPIED):
        raise CodecError(f"a data record has unknown flags {hex(flags)}")
    elif last.session < 0 and last.is_declared:
        raise CodecError("a leader sends data for a fetch session that it has not named in any record")
    if flags & NEW_HIGH_WATERMARK:
        last.high_watermark = take_high_watermark(cursor)
    if flags & NEW_START:
        last.log_start = take_number(cursor, 8)
    if flags & NEW_COPIED:
        last.copied = take_number(cursor, 8)
    while len(batches) < count:
        batch = take_description(cursor, last)
        batches.append(batch)
        update.payload += batch.size
    return ReplicationDataMessage(
        last.leader_epoch, last.session, tuple(batches), last.high_watermark, last.log_start, -INFINITY, last.copied,
    )


cdef BatchInfo take_description(Cursor* cursor, LinkedPartition last):
    cdef int64_t flags = take_number(cursor, 1), size = take_number(cursor, 4), span = take_number(cursor, 4)
    if flags & ~(HAS_FIRST | HAS_EPOCH | IS_WIDE):
        raise CodecError(f"a batch header has unknown flags {hex(flags)}")
    if flags & HAS_FIRST:
        last.next_offset = take_number(cursor, 8)
    if flags & HAS_EPOCH:
        last.epoch = take_number(cursor, 8)
    if flags & IS_WIDE:
        span = take_number(cursor, 8)
    if last.next_offset < 0 or last.epoch < 0:
        raise CodecError("the first batch of a session has no start offset")
    if not size:
        raise CodecError("a batch has no bytes")
    if span > INT64_MAX - last.next_offset:
        raise CodecError("a batch ends beyond the largest offset")
    last.next_offset += span
    return BatchInfo(last.next_offset - span, last.next_offset, last.epoch, size)


@cython.final
cdef class LeaderCodec(LinkCodec):
    """The codec at the leader's end of a link. `broker` is the follower's authenticated id, for its fetch positions."""

    cdef str broker
    cdef set keys  # of the declared partitions

    def __init__(self, str broker not None):
        self.broker = broker
        self.keys = set()

    cpdef FollowerUpdate decode(self, bytes message):
        """Decode a message of the follower. Raises CodecError."""
        cdef Cursor cursor = cursor_of(message)
        cdef FollowerUpdate update = FollowerUpdate.__new__(FollowerUpdate)
        cdef LinkedPartition partition
        cdef int64_t kind, number
        update.fetches = []
        while cursor.at < cursor.end:
            kind = take_number(&cursor, 1)
            if kind == GRANTS:
                take_number(&cursor, 8)
            elif kind == HAS_CLOCK:
                update.clock = take_clock(&cursor)
            elif kind == DECLARES:
                self.take_declaration(&cursor)
            elif kind in (BEGINS, MOVES, FORGETS):
                number = take_number(&cursor, 4)
                if (partition := self.partitions.get(number)) is None:
                    raise CodecError(f"a follower refers to partition {number}, which it has not declared")
                if kind == FORGETS:
                    self.remove(partition)
                    self.keys.remove(partition.key)
                partition.position = None if kind == FORGETS else self.take_position(&cursor, partition, kind)
                update.fetches.append((partition, partition.position))
            else:
                raise CodecError(f"a follower sends a record of unknown kind {kind}")
        return update

    cdef int take_declaration(self, Cursor* cursor) except -1:
        cdef int64_t alias = take_number(cursor, 4)
        stream_id = uuid.UUID(bytes=take_bytes(cursor, 16)[:16])
        key = stream_id, take_number(cursor, 4)
        if alias != self.next_alias or key in self.keys:
            raise CodecError(f"partition {key[1]} of stream {stream_id} is declared as {alias}, out of sequence")
        if len(self.keys) >= MAX_ALIASES:
            raise CodecError(f"a follower declares more than {MAX_ALIASES} partitions")
        self.keys.add(key)
        return self.declare(LinkedPartition(key))

    cdef FetchPosition take_position(self, Cursor* cursor, LinkedPartition partition, int64_t kind):
        cdef FetchPosition before = partition.position, fetch = FetchPosition.__new__(FetchPosition)
        cdef int64_t all_flags = NEW_NEXT_OFFSET | NEW_LAST_EPOCH | NEW_SYNCED_OFFSET | NEW_LOG_START, flags = all_flags
        fetch.broker = self.broker
        fetch.leader_time = -INFINITY
        if kind == BEGINS:
            fetch.broker_epoch = take_number(cursor, 8)
            fetch.leader_epoch = take_number(cursor, 8)
            fetch.session = take_number(cursor, 8)
        else:
            flags = take_number(cursor, 1)
            if before is None or flags & ~all_flags:
                raise CodecError(f"a follower's position has bad flags {hex(flags)}, or its session was not begun")
            fetch.broker_epoch = before.broker_epoch
            fetch.leader_epoch = before.leader_epoch
            fetch.session = before.session
        fetch.next_offset = take_number(cursor, 8) if flags & NEW_NEXT_OFFSET else before.next_offset
        fetch.last_epoch = take_number(cursor, 8) if flags & NEW_LAST_EPOCH else before.last_epoch
        fetch.synced_offset = take_number(cursor, 8) if flags & NEW_SYNCED_OFFSET else before.synced_offset
        fetch.log_start = take_number(cursor, 8) if flags & NEW_LOG_START else before.log_start
        if fetch.log_start > fetch.next_offset:
            raise CodecError(f"a follower's log begins at {fetch.log_start} and ends at {fetch.next_offset}")
        return fetch

    cpdef bytes answer(self, LinkedPartition partition, LeaderMessage answer):
        """Encode the response to a fetch position. Returns b"" if the follower has forgotten the partition."""
        if not partition.is_declared:
            return b""
        if isinstance(answer, FetchAcceptedResponse):
            kind = ACCEPTS
            rest = struct.pack("<q", (<FetchAcceptedResponse> answer).high_watermark)
        elif isinstance(answer, LogDivergedResponse):
            kind = DIVERGES
            rest = struct.pack("<qQ", (<LogDivergedResponse> answer).epoch, (<LogDivergedResponse> answer).end_offset)
        elif isinstance(answer, LogStartAheadResponse):
            kind = BEGINS_AT
            rest = struct.pack("<Q", (<LogStartAheadResponse> answer).log_start)
        else:
            kind = FENCES
            rest = struct.pack("B", FENCE_REASONS.index((<FetchFencedResponse?> answer).reason) + 1)
        return struct.pack("<BIQQ", kind, partition.alias, answer.leader_epoch, answer.session) + rest

    cpdef bytes piece(self, int64_t start, int64_t size):
        """Encode the record of a piece, which the caller must send right after it. A `start` of 0 begins anew."""
        return struct.pack("<BII", HAS_PIECE, start, size)

    cpdef bytes data(self, LinkedPartition last, ReplicationDataMessage data):
        """Encode a data record. The caller must send the bytes of its batches right after it.

        Returns b"" if the follower has forgotten the partition, in which case the batches must not be sent.
        """
        cdef size_t count = len(data.batches)
        cdef bytes buffer = PyBytes_FromStringAndSize(NULL, MAX_DATA_BYTES + count * MAX_DESCRIPTION_BYTES)
        cdef uint8_t* record = <uint8_t*> PyBytes_AS_STRING(buffer)
        cdef uint8_t* out
        if not last.is_declared:
            return b""
        assert count <= MAX_BATCHES, count
        record[0] = HAS_DATA
        record[5] = 0
        put_number(record + 1, last.alias, 4)
        out = put_number(record + 6, count, 2)
        if last.session != data.session or last.leader_epoch != data.leader_epoch:
            record[5] = NEW_SESSION
            last.session = data.session
            last.leader_epoch = data.leader_epoch
            last.copied = last.next_offset = last.epoch = -1
            out = put_number(put_number(out, data.leader_epoch, 8), data.session, 8)
            out = put_number(put_number(out, data.high_watermark, 8), data.log_start, 8)
        else:
            out = put_changed(out, last.high_watermark, data.high_watermark, &record[5], NEW_HIGH_WATERMARK)
            out = put_changed(out, last.log_start, data.log_start, &record[5], NEW_START)
        if data.copied >= 0:
            out = put_changed(out, last.copied, data.copied, &record[5], NEW_COPIED)
            last.copied = data.copied
        last.high_watermark = data.high_watermark
        last.log_start = data.log_start
        for batch in data.batches:
            out = put_description(out, <BatchInfo?> batch, last)
        return record[:out - record]


cdef uint8_t* put_description(uint8_t* record, BatchInfo batch, LinkedPartition last) noexcept:
    cdef uint64_t span = <uint64_t> batch.next_offset - <uint64_t> batch.first
    cdef uint8_t* out = put_number(put_number(record + 1, batch.size, 4), span if span <= UINT32_MAX else 0, 4)
    record[0] = 0
    out = put_changed(out, last.next_offset, batch.first, record, HAS_FIRST)
    out = put_changed(out, last.epoch, batch.epoch, record, HAS_EPOCH)
    if span > UINT32_MAX:
        record[0] |= IS_WIDE
        out = put_number(out, span, 8)
    last.next_offset = batch.next_offset
    last.epoch = batch.epoch
    return out
