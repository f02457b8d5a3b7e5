# The mark that identifies a NATS copy, and the producer numbers of messages that were published to other streams.
#
# A copy begins with its mark, the field `copyOf` of its Message. Numbers are little-endian.
#
#   16 bytes  UUID of the stream that has stored the message
#    4        its partition
#    8        a producer id, which stands for the partition and the leader epoch of the message
#    8        the offset of the message, which is its producer number
#    4        how many of the offsets before it may arrive again
#
# Uses: bytes, envelope

cpdef bytes copy_mark(bytes stream_id, uint32_t partition):
    """Return the bytes with which the NATS copy of every message of a partition begins."""
    assert len(stream_id) == 16, "the stream id must be a 16-byte UUID"
    return MAGIC[:4] + b"\x00\x08\x00\x00\xe2\x44%c" % MARK_CONTENT + stream_id + partition.to_bytes(4, "little")


cdef inline uint64_t sequence_id(uint64_t producer, uint64_t stream, uint64_t source) noexcept nogil:
    return mix_bits(producer ^ stream ^ mix_bits(source)) or 1


cdef void number_copy(const uint8_t* mark, ProducerNumber* numbered) noexcept nogil:
    cdef uint64_t stream
    cdef uint32_t partition, unconfirmed
    if numbered.producer:
        # A leader of 0.9.0 makes a new mark for a resent message, but passes on the number of its client.
        memcpy(&stream, mark, 8)
        memcpy(&partition, mark + 16, 4)
        numbered.producer = sequence_id(numbered.producer, stream, partition)
    else:
        memcpy(&numbered.producer, mark + MARK_PARTITION, 8)
        memcpy(&numbered.number, mark + MARK_PARTITION + 8, 8)
        numbered.unacked = 0
    memcpy(&unconfirmed, mark + MARK_PARTITION + 16, 4)
    numbered.unacked = min(numbered.unacked, MAX_UNACKED) + min(unconfirmed, MAX_UNACKED)


cdef void number_by_subject(Envelope* envelope, const uint8_t* subject, size_t subject_length) noexcept nogil:
    cdef uint64_t source
    if envelope.numbered.producer:
        source = crc32c_update(0, envelope.stream, envelope.stream_length)
        source = source << 32 | crc32c_update(0, subject, subject_length)
        envelope.numbered.producer = sequence_id(envelope.numbered.producer, 0, source)
