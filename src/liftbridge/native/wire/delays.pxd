cdef enum:
    DELAY_BAD = -1
    MAX_DELAY_BYTES = 40
    DELIVER_AT_HEADER = 1
    DELAY_HEADER = 2
    EXPIRY_HEADER = 3

cdef struct JobDelay:
    int64_t delay  # ns from the timestamp of the message; 0 if it is due, or if a header is invalid
    int64_t ttl  # as `parse_ttl` returns it

# Classify an entry of a headers map as DELIVER_AT_HEADER, DELAY_HEADER, EXPIRY_HEADER or 0, and set its `value`.
cdef int timing_header(const ProtoField* entry, ProtoField* value) noexcept nogil
# Return the delay of an encoded message whose headers are in protobuf field `number`. `now` is its timestamp, or 0 for
# the current time.
cdef JobDelay find_delay(const uint8_t* p, const uint8_t* end, uint64_t number, int64_t now) noexcept nogil
# Return an error message if a delayed message would be removed before it is due, otherwise None.
cdef bytes refusal_of_delay(JobDelay job, bytes stream, int64_t retention)


cdef class JobDelayTracker:
    cdef readonly int64_t longest  # the delay and the offset of the message with the longest delay
    cdef readonly int64_t offset
    cdef readonly int64_t until  # when that message is due, but at most a day after it was stored
    cdef readonly int64_t expiring_until  # like `until`, for the last message that expires before it is due

    cdef void record(self, JobDelay job, int64_t offset, int64_t now) noexcept nogil
