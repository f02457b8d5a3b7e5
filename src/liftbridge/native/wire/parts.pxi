# The frames in which published messages travel to their leader, and their results back.
#
# A part is a run of one call's messages for one partition. Numbers are little-endian, and parts.pxd has the structs.
#
#   part    PartHeader, the call's ack inbox, and for each message a PartEntry and the request as its client encoded it
#   result  ResultHeader, a MessageOutcome for each message, and PublishAsyncErrors that each have a 4-byte length
#
# A frame has either parts or results, for any number of partitions.
#
# Uses: bytes, reasons, read_cycle

cdef enum:
    FULL_FRAME_BYTES = 131072  # a frame of this size does not wait for the end of the read cycle

NO_NUMBER = 0xFFFFFFFFFFFFFFFF


cdef inline const uint8_t* skip_bytes(const uint8_t* p, const uint8_t* end, uint64_t size) except NULL:
    if size > <uint64_t> (end - p):
        raise ValueError("a frame of forwarded messages is cut off")
    return p + size


cdef const uint8_t* check_part(const uint8_t* p, const uint8_t* end) except NULL:
    cdef const PartHeader* header = <const PartHeader*> p
    cdef const PartEntry* entry
    p = skip_bytes(p, end, sizeof(PartHeader))
    end = skip_bytes(p, end, header.length)
    p = skip_bytes(p, end, header.inbox_length)
    for _ in range(header.count):
        entry = <const PartEntry*> p
        p = skip_bytes(p, end, sizeof(PartEntry))
        p = skip_bytes(p, end, entry.length)
    return end


cdef inline const PartEntry* next_entry(const PartEntry* entry) noexcept:
    return <const PartEntry*> (<const uint8_t*> (entry + 1) + entry.length)


cdef const uint8_t* check_result(const uint8_t* p, const uint8_t* end, list errors) except NULL:
    cdef const ResultHeader* header = <const ResultHeader*> p
    cdef const uint8_t* error
    cdef uint32_t index, length = 0
    p = skip_bytes(p, end, sizeof(ResultHeader))
    p = skip_bytes(p, end, header.count * <uint64_t> sizeof(MessageOutcome))
    for index in range(header.errors):
        error = skip_bytes(p, end, sizeof(length))
        memcpy(&length, p, sizeof(length))
        p = skip_bytes(error, end, length)
        if not is_valid_error(error, p):
            raise ValueError("a result has an error that is not a PublishAsyncError")
        errors.append(error[:length])
    for index in range(header.count):
        if (<const MessageOutcome*> (header + 1))[index].error > header.errors:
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
        self.write(header, sizeof(PartHeader))
        self.write(body, header.length)
        return self.flush_soon()

    cdef int add_result(self, ResultHeader header, const MessageOutcome* outcomes, errors) except -1:
        cdef bytes error
        cdef uint32_t length
        self.write(&header, sizeof(header))
        self.write(outcomes, header.count * sizeof(MessageOutcome))
        for error in errors:
            length = len(error)
            self.write(&length, sizeof(length))
            self.write(<const char*> error, length)
        return self.flush_soon()

    cdef int add_failure(self, uint64_t attempt_id, uint32_t status, bytes error) except -1:
        return self.add_result(ResultHeader(attempt_id, 0, status, 0, 1), NULL, (error,))

    cdef int write(self, const void* data, size_t length) except -1:
        if bytes_reserve(&self.data, length) < 0:
            raise MemoryError
        if length:
            put(&self.data, data, length)
        return 0

    cdef int flush_soon(self) except -1:
        if self.read_cycle is not None and self.read_cycle.is_open and self.data.length < FULL_FRAME_BYTES:
            self.read_cycle.last[self.bound_flush] = None
        else:
            self.bound_flush()
        return 0

    def flush(self) -> None:
        if self.data.length:
            self.send(bytes_take(&self.data))
