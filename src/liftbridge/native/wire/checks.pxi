# The checks of a publish request that need only its stream's route. The leader makes those that need the log.
#
# Uses: bytes, delays, appends, envelope, reasons, request, checker, batches, routes

cdef enum:
    MAX_CORRELATION_BYTES = 4096


cdef bytes invalid_request(bytes text):
    return encode_error(ERROR_BAD_REQUEST, b"BAD_REQUEST", text)


cdef inline bytes check_correlation(const DecodedRequest* request):
    if request.message.correlation_length <= MAX_CORRELATION_BYTES:
        return None
    return invalid_request(
        b"the correlationId has %d bytes, and the limit is %d; put data into the value or a header"
        % (request.message.correlation_length, MAX_CORRELATION_BYTES),
    )


cdef bytes check_batch(const DecodedRequest* common, size_t count):
    if 1 <= count <= MAX_BATCH_MESSAGES:
        return check_correlation(common)
    return invalid_request(b"a batch has 1 to %d messages, not %d; nothing was stored" % (MAX_BATCH_MESSAGES, count))


cdef inline bytes check_stream_number(const DecodedRequest* request, StreamRoute route):
    if route.group or request.inbox_length or request.policy == POLICY_NONE:
        return invalid_request(
            b"a message with a producer number has to name its partition if it has an ackInbox or the ack policy NONE, "
            b"or if the stream is in a load-balance group",
        )
    if request.numbered.number >> NUMBER_BITS:
        return invalid_request(b"a producer number is below 2^40; count from 0 with a new producer id")
    return None


cdef inline bint has_expected_offset(const DecodedRequest* request) noexcept:
    """Only a message of a batch can tell the offset 0 from a field that its client has not set."""
    return request.message.expected_offset != -1 and (request.message.expected_offset != 0 or request.is_batched)


cdef inline bytes check_request(DecodedRequest* request, bint is_append, StreamRoute route, RouteTable table):
    cdef bytes text = None
    if is_append and not route.keyed:
        text = b"the stream is not keyed; `liftbridge stream edit NAME --keyed` changes that"
        return encode_error(ERROR_BAD_REQUEST, b"NOT_KEYED", text)
    if is_append and (text := check_append(request, route, table)) is not None:
        return invalid_request(text)
    if is_append or request.partition == PARTITION_BY_KEY:
        choose_partition(request, route.partitions)
    if route.keyed and (text := place_key(request, is_append, route)) is not None:
        return invalid_request(text)
    if not 0 <= request.partition < route.partitions:
        return encode_error(ERROR_NOT_FOUND, b"PARTITION_NOT_FOUND", b"no such partition")
    if route.flags_of(request.partition) & ROUTE_READONLY:
        return readonly_error()
    if not route.check_offsets and has_expected_offset(request):
        return invalid_request(UNCHECKED_OFFSET)
    if request.message.headers.are_refused and route.name:  # `PublishToSubject` gets a negative ack instead
        return invalid_request(REFUSED_HEADERS)
    if request.message.headers.has_condition:
        return invalid_request(
            b"headers that begin with Nats-Expected- are conditions that only JetStream publishers can set; remove "
            b"them, and use an expected offset, or an append to a keyed stream"
        )
    if route.check_offsets and request.policy == POLICY_NONE:
        return invalid_request(b"stream with concurrency control must have AckPolicy set")
    if not POLICY_LEADER <= request.policy <= POLICY_NONE:
        return invalid_request(b"unknown ack policy %d; it is LEADER, ALL or NONE" % request.policy)
    if request.message.headers.are_special and not is_append:
        text = check_delay(request.message.start, request.message.end, PUBLISH_REQUEST_HEADERS_FIELD, route, table)
    return check_correlation(request) if text is None else invalid_request(text)


cdef bytes place_key(DecodedRequest* request, bint is_append, StreamRoute route):
    """Direct a message for a keyed stream to the partition of its key. Return an error message or None."""
    cdef int64_t named = request.partition
    cdef bint by_key = request.by_key
    if request.message.key_length > MAX_KEY_BYTES:
        return b"the key has %d bytes, and a keyed stream takes at most %d" % (
            request.message.key_length, MAX_KEY_BYTES,
        )
    if not request.message.key_length:
        if is_append or route.key_subjects is not None:
            return b"a message that is appended, or published to a stream with keyFromSubject, needs a key"
        return None
    choose_partition(request, route.partitions)
    if request.partition == named:
        request.by_key = by_key
    # Partition 0 looks like no choice at all, unless the publisher has numbered the message for that partition.
    elif named or request.numbered.producer:
        own = request.partition
        request.partition = named
        return (
            b"the stream is keyed, and keeps this key in partition %d, not %d; name that partition, or choose it "
            b"by the key" % (own, named)
        )
    return None


cdef bytes check_append(const DecodedRequest* request, StreamRoute route, RouteTable table):
    """Return what is wrong with an append, or None."""
    cdef ProtoField event
    cdef const uint8_t* p = request.message.start
    if not 1 <= request.append.events <= MAX_EVENTS:
        return b"an append has 1 to %d messages, not %d" % (MAX_EVENTS, request.append.events)
    if request.policy == POLICY_NONE:
        return b"an append needs an ack; its ack policy is LEADER or ALL"
    if request.append.after < -1:
        return b"`after` is the offset of the key's newest message, or -1 for none; got %d" % request.append.after
    while (p := next_event(&request.append, p, &event)) != NULL:
        refusal = check_delay(event.data, event.data + event.length, EVENT_HEADERS_FIELD, route, table)
        if refusal is not None:
            return refusal
    return None


cdef bytes check_delay(const uint8_t* p, const uint8_t* end, uint64_t number, StreamRoute route, RouteTable table):
    """Return an error message if a delayed message would be removed before it is due, otherwise None.

    The message is encoded between `p` and `end`, with its headers in field `number`.
    """
    cdef JobDelay delay = find_delay(p, end, number, 0)
    if not delay.delay or not route.name:
        return None
    retention = 0 if table.retentions is None else table.retentions[route.name]
    return refusal_of_delay(delay, route.name, retention)
