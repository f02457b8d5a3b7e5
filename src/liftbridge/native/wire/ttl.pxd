cdef enum:
    TTL_BAD = -1
    TTL_NONE = 0

# Compare a header name with a lowercase name, ignoring case.
cdef bint is_header(const uint8_t* name, size_t length, const char* lower, size_t lower_length) noexcept nogil
cdef bint is_ttl_header(const uint8_t* name, size_t length) noexcept nogil
# Return a TTL in ns, TTL_NONE for "never" or no value, or TTL_BAD if it is invalid or not above zero.
cdef int64_t parse_ttl(const uint8_t* p, size_t length) noexcept nogil
# Return the TTL in the header block of a NATS message, or TTL_NONE.
cdef int64_t nats_header_ttl(const uint8_t* p, size_t length) noexcept nogil
