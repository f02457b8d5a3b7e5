cdef enum:
    MARK_PARTITION = 20
    MARK_BYTES = 43  # with tag and length
    MARKED_START = 31  # the prefix shared by a partition's copies: envelope header, tag, length, stream, partition
    COPY_OVERHEAD = 62  # what every copy has besides its content: the envelope header, the mark, and the offset -1

cpdef bytes copy_mark(bytes stream_id, uint32_t partition)
# Return the id under which a log keeps one of several sequences of a producer. `stream` and `source` tell the sequences
# apart. Logs contain these ids, so neither this function nor what its callers pass may change.
cdef uint64_t sequence_id(uint64_t producer, uint64_t stream, uint64_t source) noexcept nogil
# Give the NATS copy of another partition's message the producer number by which its repetitions are recognized.
cdef void number_copy(const uint8_t* mark, ProducerNumber* numbered) noexcept nogil
# Likewise for a message without a mark that names another stream or none. Its subject stands for its partition.
cdef void number_by_subject(Envelope* envelope, const uint8_t* subject, size_t subject_length) noexcept nogil
