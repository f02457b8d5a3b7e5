# Translates between the frames of parts.pxi and those of release 0.9.0, for a rolling upgrade.
#
# The headers are the same. But a part of 0.9.0 has an `OldEntry` and the client's request for each message, and always
# has an inbox. Its result has an `OldOutcome` for each message.
#
# The functions that take another server's frame raise ValueError if it is invalid. The others trust this server's.
#
# Uses: bytes, envelope, records, request, parts, batches, routes, runs

cdef packed struct OldEntry:
    uint64_t message  # its number in the call
    uint64_t number  # this and the next two are as in `ProducerNumber`
    uint32_t unacked
    uint32_t age
    uint32_t size  # of its envelope; 0 for a placeholder
    uint32_t length  # of the request that follows

cdef packed struct OldOutcome:
    int64_t offset
    int64_t timestamp
    uint32_t error
    uint8_t is_duplicate

cdef enum:
    REQUEST_OVERHEAD = 64  # space for the tags and lengths of a request or an event


def parts_from_old(bytes frame not None, RouteTable table not None) -> bytes:
    cdef const uint8_t* p = frame
    cdef const uint8_t* end = p + len(frame)
    cdef const uint8_t* body
    cdef PartHeader header
    cdef RunWriter runs = RunWriter(ByteBuffer(NULL, 0, 0), -1, 0)
    cdef ByteBuffer headers = ByteBuffer(NULL, 0, 0)
    cdef list pieces = []
    try:
        while p < end:
            body = skip_bytes(p, end, sizeof(PartHeader))
            header = (<const PartHeader*> p)[0]
            p = skip_bytes(body, end, header.length)
            # The leader refuses the part of an unknown stream before it looks at the records.
            route = table.routes_by_id.get((<const uint8_t*> header.stream_id)[:16]) or StreamRoute(b"", b"", 1, False)
            put_old_entries(&runs, &header, body, p, route, &headers)
            header.length = runs.body.length
            pieces += (<const char*> &header)[:sizeof(header)], bytes_take(&runs.body)
            runs.open_run = -1
    finally:
        bytes_free(&runs.body)
        bytes_free(&headers)
    return b"".join(pieces)


cdef int put_old_entries(
    RunWriter* runs, PartHeader* header, const uint8_t* p, const uint8_t* end, StreamRoute route, ByteBuffer* headers,
) except -1:
    cdef bytes subject = route.subject_of(header.partition)
    cdef const OldEntry* entry
    cdef DecodedRequest request
    cdef ProducerNumber numbered
    p = skip_bytes(p, end, header.inbox_length)
    header.inbox_length = 0
    for _ in range(header.count):
        entry = <const OldEntry*> p
        p = skip_bytes(p, end, sizeof(OldEntry))
        p = skip_bytes(p, end, entry.length)
        numbered = ProducerNumber(header.producer, entry.number, entry.unacked, entry.age)
        if header.numbering == NUMBERED_BY_SERVER:
            numbered.unacked = min(entry.number - header.oldest_number, <uint64_t> MAX_UNACKED)
        begin_request(p - entry.length, p, headers, &request)
        if not (
            decode_batch_message(&request.message, headers) if header.kind == BATCH_CALL
            else decode_request(&request, header.kind == APPEND_CALL)
        ):
            raise ValueError("a forwarded part has an invalid request")
        if header.kind != UNARY_CALL or runs.body.length:
            request.inbox_length = 0
        if request.inbox_length:
            header.inbox_length = request.inbox_length
            add_bytes(&runs.body, request.inbox, request.inbox_length)
        if entry.size:
            put_request(runs, &request, &numbered, header.numbering != NUMBERED_PER_PARTITION, route, subject)
        else:
            put_placeholder(runs, &numbered)
    return 0


def parts_to_old(bytes frame not None) -> bytes:
    cdef const uint8_t* p = frame
    cdef const uint8_t* end = p + len(frame)
    cdef const uint8_t* inbox
    cdef const MessageRun* run
    cdef PartHeader header
    cdef ByteBuffer body = ByteBuffer(NULL, 0, 0)
    cdef list pieces = []
    try:
        while p < end:
            inbox = p + sizeof(PartHeader)
            p = check_part(p, end)
            header = (<const PartHeader*> inbox - 1)[0]
            add_bytes(&body, inbox, header.inbox_length)
            run = <const MessageRun*> (inbox + header.inbox_length)
            while <const uint8_t*> run < p:
                put_old_run(&body, run, inbox, header.inbox_length)
                run = next_run(run)
            header.length = body.length
            pieces += (<const char*> &header)[:sizeof(header)], bytes_take(&body)
    finally:
        bytes_free(&body)
    return b"".join(pieces)


cdef int put_old_run(ByteBuffer* b, const MessageRun* run, const uint8_t* inbox, size_t inbox_length) except -1:
    cdef const uint8_t* p = first_record(run)
    cdef record_fields record
    cdef OldEntry* entry
    cdef size_t start, length
    cdef uint32_t records = max(run.events, 1u)
    memset(&record, 0, sizeof(record))
    if bytes_reserve(b, run.length + (run.count + run.events + 1) * (inbox_length + 2 * REQUEST_OVERHEAD)) < 0:
        raise MemoryError
    for _ in range(run.count):
        start = b.length
        b.length += sizeof(OldEntry)
        for _ in range(records):
            p = unstamped_read(p, <const uint8_t*> next_run(run), &record)
            if run.events:
                put_varint(b, APPEND_REQUEST_EVENTS_FIELD << 3 | 2)
                put_varint(b, field_size(record.value_len) + record.headers_len)
                put_field(b, EVENT_VALUE_FIELD, record.value, record.value_len)
                put(b, record.headers, record.headers_len)
        put_field(b, PUBLISH_REQUEST_KEY_FIELD, record.key, record.key_len)
        if run.is_conditional:
            put_varint(b, APPEND_REQUEST_AFTER_FIELD << 3)
            put_varint(b, run.after)
        if not run.events:
            put_old_fields(b, &record, run, inbox, inbox_length)
        length = b.length - start - sizeof(OldEntry)
        entry = <OldEntry*> (b.data + start)
        entry[0] = OldEntry(
            NO_NUMBER, record.place & ((<uint64_t> 1 << NUMBER_BITS) - 1), record.place >> NUMBER_BITS, run.age,
            0 if run.is_placeholder else ENVELOPE_HEADER + length, length,
        )
    return 0


cdef void put_old_fields(
    ByteBuffer* b, const record_fields* record, const MessageRun* run, const uint8_t* inbox, size_t inbox_length,
) noexcept:
    cdef const uint8_t* p = record.headers
    cdef const uint8_t* end = p + record.headers_len
    cdef ProtoField header
    put_field(b, PUBLISH_REQUEST_VALUE_FIELD, record.value, record.value_len)
    while p < end and (p := get_field(p, end, &header)) != NULL:
        put_byte(b, PUBLISH_REQUEST_HEADERS_FIELD << 3 | 2)
        put_varint(b, header.length)
        put(b, header.data, header.length)
    put_field(b, PUBLISH_REQUEST_ACK_INBOX_FIELD, inbox, inbox_length)
    put_field(b, PUBLISH_REQUEST_CORRELATION_ID_FIELD, <const uint8_t*> (run + 1), run.correlation_length)
    put_byte(b, PUBLISH_REQUEST_EXPECTED_OFFSET_FIELD << 3)
    put_varint(b, run.expected_offset)


def results_from_old(bytes frame not None) -> bytes:
    cdef const uint8_t* p = frame
    cdef const uint8_t* end = p + len(frame)
    cdef const ResultHeader* header
    cdef const OldOutcome* outcome
    cdef OutcomeRange single
    cdef ByteBuffer out = ByteBuffer(NULL, 0, 0)
    try:
        while p < end:
            header = <const ResultHeader*> p
            p = skip_bytes(p, end, sizeof(ResultHeader))
            add_bytes(&out, header, sizeof(ResultHeader))
            for _ in range(header.ranges):
                outcome = <const OldOutcome*> p
                p = skip_bytes(p, end, sizeof(OldOutcome))
                single = OutcomeRange(outcome.offset, outcome.timestamp, 1, outcome.error, outcome.is_duplicate)
                add_bytes(&out, &single, sizeof(single))
            p = copy_errors(&out, p, end, header.errors)
        return bytes_take(&out)
    finally:
        bytes_free(&out)


def results_to_old(bytes frame not None) -> bytes:
    cdef const uint8_t* p = frame
    cdef const uint8_t* end = p + len(frame)
    cdef const ResultHeader* header
    cdef const OutcomeRange* outcomes
    cdef OldOutcome single
    cdef ByteBuffer out = ByteBuffer(NULL, 0, 0)
    cdef size_t start
    try:
        while p < end:
            header = <const ResultHeader*> p
            start = out.length
            p = skip_bytes(p, end, sizeof(ResultHeader))
            add_bytes(&out, header, sizeof(ResultHeader))
            for _ in range(header.ranges):
                outcomes = <const OutcomeRange*> p
                p = skip_bytes(p, end, sizeof(OutcomeRange))
                single = OldOutcome(outcomes.offset, outcomes.timestamp, outcomes.error, outcomes.is_duplicate)
                for _ in range(outcomes.count):
                    add_bytes(&out, &single, sizeof(single))
                    single.offset += single.offset >= 0
            (<ResultHeader*> (out.data + start)).ranges = (out.length - start - sizeof(ResultHeader)) // sizeof(single)
            p = copy_errors(&out, p, end, header.errors)
        return bytes_take(&out)
    finally:
        bytes_free(&out)


cdef const uint8_t* copy_errors(ByteBuffer* out, const uint8_t* p, const uint8_t* end, uint32_t count) except NULL:
    cdef const uint8_t* start = p
    cdef uint32_t length = 0
    for _ in range(count):
        p = skip_bytes(p, end, sizeof(length))
        memcpy(&length, p - sizeof(length), sizeof(length))
        p = skip_bytes(p, end, length)
    add_bytes(out, start, p - start)
    return p
