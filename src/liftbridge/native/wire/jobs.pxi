# Converts the messages that a log reader returns into the jobs of a work queue.
#
# The five-byte gRPC prefix of each message is overwritten with the tag and length of the field `jobs` of a WorkResponse
# (proto/queue.proto). The length is padded to four bytes, which protobuf allows, so nothing has to move.
#
# Uses: bytes, grpc, delays

cdef extern from "native/shared/crc32c.h" nogil:
    uint64_t job_key_hash "xxh64"(const uint8_t* data, size_t length)


def jobs_in(bytes frames not None, bint with_keys=False):
    """Convert gRPC messages of type Message to encoded jobs. Raises ValueError if they are malformed.

    Returns (encoded, offsets, positions, delays, keys). `positions` has the start of each job in `encoded`, and the end
    of the last. `delays` has (offset, timestamp, Liftbridge-Deliver-At, Liftbridge-Delay) for each delayed job, with
    None for a missing header. With `with_keys`, `keys` has a hash of each job's key, which is 0 only without a key.
    """
    cdef size_t size = len(frames), at = 0, length
    cdef bytes encoded = PyBytes_FromStringAndSize(NULL, size)
    cdef uint8_t* data = <uint8_t*> PyBytes_AS_STRING(encoded)
    cdef const uint8_t* p
    cdef const uint8_t* end
    cdef ProtoField field, value
    cdef int64_t offset, timestamp
    cdef int kind
    cdef list offsets = [], positions = [0], delays = [], keys = []
    cdef uint64_t key
    memcpy(data, PyBytes_AS_STRING(frames), size)
    while at < size:
        if size - at < GRPC_PREFIX:
            raise ValueError("a message is cut off")
        length = message_length(data + at)
        if length > size - at - GRPC_PREFIX or length >> 28:
            raise ValueError("a message is cut off or too long")
        p = data + at + GRPC_PREFIX
        end = p + length
        offset = timestamp = 0
        key = 0
        deliver_at = delay = None
        while p < end:
            p = get_field(p, end, &field)
            if p == NULL:
                raise ValueError("a message is malformed")
            if field.wire == 0 and field.number == MESSAGE_OFFSET_FIELD:
                offset = <int64_t> field.value
            elif field.wire == 0 and field.number == MESSAGE_TIMESTAMP_FIELD:
                timestamp = <int64_t> field.value
            elif field.wire == 2 and field.number == MESSAGE_KEY_FIELD and with_keys and field.length:
                key = job_key_hash(field.data, field.length) or 1
            elif field.wire == 2 and field.number == MESSAGE_HEADERS_FIELD:
                kind = timing_header(&field, &value)
                if kind == DELIVER_AT_HEADER:
                    deliver_at = PyBytes_FromStringAndSize(<const char*> value.data, value.length)
                elif kind == DELAY_HEADER:
                    delay = PyBytes_FromStringAndSize(<const char*> value.data, value.length)
        data[at] = 0x0A
        data[at + 1] = <uint8_t> (length | 0x80)
        data[at + 2] = <uint8_t> ((length >> 7) | 0x80)
        data[at + 3] = <uint8_t> ((length >> 14) | 0x80)
        data[at + 4] = <uint8_t> (length >> 21)
        at += GRPC_PREFIX + length
        offsets.append(offset)
        positions.append(at)
        if with_keys:
            keys.append(key)
        if deliver_at is not None or delay is not None:
            delays.append((offset, timestamp, deliver_at, delay))
    return encoded, offsets, positions, delays, keys
