# The frames in which published messages travel to their leader, and their results back.
#
# A part has messages of one call for one partition. It consists of runs, whose messages differ only in their records.
# Most parts are a single run. Numbers are little-endian, and parts.pxd has the structs.
#
#   part    PartHeader, the client's ack inbox, and runs
#   run     MessageRun, a correlation id, and unstamped records (records.pxi) with ascending producer numbers
#   result  ResultHeader, OutcomeRanges, and PublishAsyncErrors that each have a 4-byte length
#
# A frame has either parts or results, for any number of partitions. A leader checks only the bounds of a record from
# another server, which has checked its content.
#
# Uses: bytes, envelope, records, reasons, read_cycle

cdef enum:
    FULL_FRAME_BYTES = 131072  # a frame of this size does not wait for the end of the read cycle

NO_NUMBER = 0xFFFFFFFFFFFFFFFF


cdef inline const uint8_t* skip_bytes(const uint8_t* p, const uint8_t* end, uint64_t size) except NULL:
    if size > <uint64_t> (end - p):
        raise ValueError("a frame of forwarded messages is cut off")
    return p + size


cdef const uint8_t* check_part(const uint8_t* p, const uint8_t* end) except NULL:
    cdef const PartHeader* header = <const PartHeader*> p
    cdef const MessageRun* run
    cdef const uint8_t* inbox = skip_bytes(p, end, sizeof(PartHeader))
    cdef uint64_t count = 0
    end = skip_bytes(inbox, end, header.length)
    p = skip_bytes(inbox, end, header.inbox_length)
    while p < end:
        run = <const MessageRun*> p
        p = skip_bytes(p, end, sizeof(MessageRun))
        p = skip_bytes(p, end, run.length)
        skip_bytes(<const uint8_t*> (run + 1), p, run.correlation_length)
        if not has_valid_records(run):
            raise ValueError("a forwarded part has an invalid record")
        count += run.count
    if count != header.count or header.policy > POLICY_NONE or not is_utf8(inbox, header.inbox_length):
        raise ValueError("a forwarded part has an invalid inbox, ack policy or number of messages")
    return end


cdef bint has_valid_records(const MessageRun* run) noexcept:
    cdef const uint8_t* p = first_record(run)
    cdef const uint8_t* end = <const uint8_t*> next_run(run)
    cdef record_fields record
    for _ in range(max(run.count, run.events)):
        if (p := unstamped_read(p, end, &record)) == NULL:
            return False
    return p == end and (run.count == 1 or (run.count and not run.events))


cdef inline const uint8_t* first_record(const MessageRun* run) noexcept:
    return <const uint8_t*> (run + 1) + run.correlation_length


cdef inline const MessageRun* next_run(const MessageRun* run) noexcept:
    return <const MessageRun*> (<const uint8_t*> (run + 1) + run.length)


cdef const uint8_t* check_result(const uint8_t* p, const uint8_t* end, list errors) except NULL:
    cdef const ResultHeader* header = <const ResultHeader*> p
    cdef const uint8_t* error
    cdef uint32_t index, length = 0
    p = skip_bytes(p, end, sizeof(ResultHeader))
    p = skip_bytes(p, end, header.ranges * <uint64_t> sizeof(OutcomeRange))
    for index in range(header.errors):
        error = skip_bytes(p, end, sizeof(length))
        memcpy(&length, p, sizeof(length))
        p = skip_bytes(error, end, length)
        if not is_valid_error(error, p):
            raise ValueError("a result has an error that is not a PublishAsyncError")
        errors.append(error[:length])
    for index in range(header.ranges):
        if (<const OutcomeRange*> (header + 1))[index].error > header.errors:
            raise ValueError("a result refers to an error that it lacks")
    if header.status != PART_ANSWERED and not header.errors:
        raise ValueError("the result of a failed part has no cause")
    return p


cdef class FrameWriter:
    """Collects the parts or results of a read cycle into one frame, and passes that to `send`.

    Without a read cycle, each of them is a frame of its own. `PartTransport` (broker/publishing/transport.py) creates
    the writers, and takes their frames to `PartReceiver.receive` or `LaneTable.receive_results` on the other server.

    Within one server, those two are the writers themselves. They override `add_part` (part_receiver.pxi) and
    `add_result` (lanes.pxi), so that no frame is built.
    """

    def __init__(self, send, ReadCycle read_cycle=None):
        self.send = send
        self.read_cycle = read_cycle
        self.bound_flush = self.flush

    def __dealloc__(self):
        bytes_free(&self.data)

    cdef int add_part(self, const PartHeader* header, const uint8_t* body, owner) except -1:
        add_bytes(&self.data, header, sizeof(PartHeader))
        add_bytes(&self.data, body, header.length)
        return self.flush_soon()

    cdef int add_result(self, ResultHeader header, const OutcomeRange* outcomes, errors) except -1:
        cdef bytes error
        cdef uint32_t length
        add_bytes(&self.data, &header, sizeof(header))
        add_bytes(&self.data, outcomes, header.ranges * sizeof(OutcomeRange))
        for error in errors:
            length = len(error)
            add_bytes(&self.data, &length, sizeof(length))
            add_bytes(&self.data, <const char*> error, length)
        return self.flush_soon()

    cdef int add_failure(self, uint64_t attempt_id, uint32_t status, bytes error) except -1:
        return self.add_result(ResultHeader(attempt_id, 0, status, 0, 1), NULL, (error,))

    cdef int flush_soon(self) except -1:
        if self.read_cycle is not None and self.read_cycle.is_open and self.data.length < FULL_FRAME_BYTES:
            self.read_cycle.last[self.bound_flush] = None
        else:
            self.bound_flush()
        return 0

    def flush(self) -> None:
        if self.data.length:
            self.send(bytes_take(&self.data))
