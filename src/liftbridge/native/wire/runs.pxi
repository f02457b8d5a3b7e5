# Writes the requests of gRPC clients into the runs of a part (parts.pxi), and reads them for the leader.
#
# Invariant: a message with a special header, an ack inbox or several events has a run of its own.
#
# Uses: bytes, ttl, appends, envelope, records, request, incoming, parts, routes

cdef inline int put_request(
    RunWriter* writer, const DecodedRequest* request, const ProducerNumber* numbered, bint allows_gaps,
    StreamRoute route, bytes subject,
) except -1:
    cdef const DecodedMessage* message = &request.message
    cdef uint8_t[MAX_KEY_SUBJECT] key_subject
    cdef record_fields record
    cdef bint is_ordinary = not (
        message.headers.are_special or message.headers.are_refused or request.append.events or request.inbox_length
    )
    if not (is_ordinary and may_join(writer, message, numbered, allows_gaps)):
        begin_run(
            writer, message.correlation,
            MessageRun(
                message.expected_offset, request.append.after, 0, 0, numbered.age, request.append.events,
                message.correlation_length if request.inbox_length else 0, request.append.conditional,
                message.headers.ttl == TTL_BAD, message.headers.are_refused, False,
            ),
        )
    record.subject, record.subject_len = key_subject, 0
    if route.key_subjects is not None:  # so that filters find the message
        record.subject_len = subject_of_key(route.key_subjects, message.key, message.key_length, key_subject)
    if not record.subject_len:
        record.subject, record.subject_len = subject, len(subject)
    record.reply_len = 0
    record.is_for_nats = route.is_copied
    record.key, record.key_len = message.key if message.key_length else NULL, message.key_length
    record.value, record.value_len = message.value if message.value_length else NULL, message.value_length
    record.headers_len = message.stored_headers_length
    record.headers = request.headers.data + message.stored_headers if record.headers_len else NULL
    record.expiry = message.headers.ttl
    record.producer, record.place = numbered.producer, number_place(numbered)
    if request.append.events:
        put_events(&writer.body, record, &request.append, True, False)
    else:
        put_record(&writer.body, &record)
    writer.last_number = numbered.number
    end_message(writer, is_ordinary)
    return 0


cdef int put_placeholder(RunWriter* writer, const ProducerNumber* numbered) except -1:
    cdef record_fields record
    memset(&record, 0, sizeof(record))
    record.producer, record.place = numbered.producer, number_place(numbered)
    begin_run(writer, b"", MessageRun(-1, 0, 0, 0, 0, 0, 0, False, False, False, True))
    put_record(&writer.body, &record)
    end_message(writer, False)
    return 0


cdef inline bint may_join(
    const RunWriter* writer, const DecodedMessage* message, const ProducerNumber* numbered, bint allows_gaps,
) noexcept:
    cdef const MessageRun* run
    if writer.open_run < 0:
        return False
    run = <const MessageRun*> (writer.body.data + writer.open_run)
    if run.age != numbered.age or run.expected_offset != message.expected_offset:
        return False
    if numbered.producer and not writer.last_number < numbered.number < <uint64_t> 1 << NUMBER_BITS:
        return False
    return not numbered.producer or allows_gaps or numbered.number == writer.last_number + 1


cdef int begin_run(RunWriter* writer, const uint8_t* correlation, MessageRun run) except -1:
    writer.open_run = writer.body.length
    add_bytes(&writer.body, &run, sizeof(MessageRun))
    add_bytes(&writer.body, correlation, run.correlation_length)
    return 0


cdef inline void end_message(RunWriter* writer, bint stays_open) noexcept:
    cdef MessageRun* run = <MessageRun*> (writer.body.data + writer.open_run)
    run.count += 1
    run.length = writer.body.length - writer.open_run - sizeof(MessageRun)
    if not stays_open:
        writer.open_run = -1


cdef inline void read_message(
    const PartHeader* header, const uint8_t* inbox, const MessageRun* run, const uint8_t* p, IncomingMessage* message,
    ByteBuffer* headers,
) noexcept:
    cdef Envelope* envelope = &message.envelope
    cdef const uint8_t* last = p
    cdef uint32_t age = run.age + min(header.age, ~run.age)  # at most the largest value
    cdef record_fields record
    memset(&record, 0, sizeof(record))
    memset(envelope, 0, sizeof(Envelope))
    message.records = p
    message.size = ENVELOPE_HEADER
    for _ in range(max(run.events, 1u)):
        last = p
        p = unstamped_read(p, <const uint8_t*> next_run(run), &record)
        message.size += record.value_len + record.headers_len
    message.size += unstamped_content(last) - record.value_len - record.headers_len  # the subject and the key
    message.records_length = p - message.records
    headers[0] = ByteBuffer(<uint8_t*> record.headers, record.headers_len, 0)
    message.reply, message.reply_length = p, 0
    message.enveloped = message.is_addressed = message.is_exclusive = True
    message.has_conditions = message.is_for_another = message.is_no_ack = message.may_be_held = False
    envelope.key, envelope.key_length = record.key, <Py_ssize_t> record.key_len or -1
    envelope.inbox, envelope.inbox_length = inbox, header.inbox_length
    envelope.correlation, envelope.correlation_length = <const uint8_t*> (run + 1), run.correlation_length
    envelope.expected_offset = run.expected_offset
    # The lane keeps a message that expects no ack until the leader has stored it.
    envelope.policy = header.policy if header.is_awaited or header.inbox_length else <int> POLICY_LEADER
    envelope.headers = HeaderSummary(
        0, <int> TTL_BAD if run.has_bad_ttl else <int> TTL_NONE, run.has_refused_headers, False, False,
    )
    envelope.numbered = ProducerNumber(
        record.producer, record.place & ((<uint64_t> 1 << NUMBER_BITS) - 1), record.place >> NUMBER_BITS, age,
    )
    envelope.append = Append(NULL, NULL, run.events, 0, run.is_conditional, run.after)
