# The time to live (TTL) of a message, from the header Nats-TTL of an envelope or a NATS message.
#
# The value has the format of NATS (ADR-43): whole seconds, a duration such as 1h30m or 250ms, with or without a +, or
# "never" in upper or lower case. A message with another value is refused.
#
# Uses: nothing

cdef const char* TTL_HEADER = b"nats-ttl"
cdef size_t TTL_HEADER_LENGTH = 8
cdef int64_t MAX_TTL = <int64_t> 1 << 61  # 73 years, so that the sum with the current time cannot overflow


cdef inline bint is_header(const uint8_t* name, size_t length, const char* lower, size_t lower_length) noexcept nogil:
    cdef size_t i
    if length != lower_length:
        return False
    for i in range(length):
        if (name[i] | 32 if 65 <= name[i] <= 90 else name[i]) != <uint8_t> lower[i]:
            return False
    return True


cdef inline bint is_ttl_header(const uint8_t* name, size_t length) noexcept nogil:
    return is_header(name, length, TTL_HEADER, TTL_HEADER_LENGTH)


cdef int64_t duration_unit(const uint8_t** p, const uint8_t* end) noexcept nogil:
    """Return the duration unit at `p` in ns and advance `p` past it, or return 0 if there is no unit."""
    cdef size_t left = end - p[0]
    cdef int64_t unit = 0
    cdef size_t length = 2
    if left >= 2 and memcmp(p[0], b"ns", 2) == 0:
        unit = 1
    elif left >= 2 and memcmp(p[0], b"us", 2) == 0:
        unit = 1000
    elif left >= 2 and memcmp(p[0], b"ms", 2) == 0:
        unit = 1000000
    elif left >= 1:
        length = 1
        if p[0][0] == c"s":
            unit = 1000000000
        elif p[0][0] == c"m":
            unit = <int64_t> 60 * 1000000000
        elif p[0][0] == c"h":
            unit = <int64_t> 3600 * 1000000000
    p[0] += length if unit else 0
    return unit


cdef inline bint is_never(const uint8_t* p) noexcept nogil:
    cdef const char* word = b"never"
    cdef int i
    for i in range(5):
        if (p[i] | 32) != <uint8_t> word[i]:
            return False
    return True


cdef int64_t parse_ttl(const uint8_t* p, size_t length) noexcept nogil:
    cdef const uint8_t* end
    cdef int64_t total = 0, unit
    cdef double part
    cdef double scale
    cdef int digits
    while length and p[0] == 32:
        p += 1
        length -= 1
    while length and p[length - 1] == 32:
        length -= 1
    end = p + length
    if length == 0 or (length == 5 and is_never(p)):
        return TTL_NONE
    if length and p[0] == c"+":
        p += 1
        length -= 1
    while p < end:
        part = 0
        digits = 0
        while p < end and 48 <= p[0] <= 57:
            part = part * 10 + (p[0] - 48)
            digits += 1
            p += 1
        if p < end and p[0] == c".":
            p += 1
            scale = 1
            while p < end and 48 <= p[0] <= 57:
                scale /= 10
                part += scale * (p[0] - 48)
                digits += 1
                p += 1
        if digits == 0:
            return TTL_BAD
        if p == end and total == 0 and digits == <int> length:
            unit = 1000000000
        else:
            unit = duration_unit(&p, end)
            if unit == 0:
                return TTL_BAD
        if part * unit >= MAX_TTL or total + <int64_t> (part * unit) >= MAX_TTL:
            return TTL_BAD
        total += <int64_t> (part * unit)
    return total if total > 0 else TTL_BAD


def ttl_of(name: str, bytes value not None) -> int:
    """Return the TTL that a header sets, in ns, or 0 if it is not a valid Nats-TTL header."""
    cdef bytes encoded = name.encode()
    if not is_ttl_header(<const uint8_t*> PyBytes_AS_STRING(encoded), len(encoded)):
        return 0
    return max(0, parse_ttl(<const uint8_t*> PyBytes_AS_STRING(value), len(value)))


cdef int64_t nats_header_ttl(const uint8_t* p, size_t length) noexcept nogil:
    cdef const uint8_t* end = p + length
    cdef const uint8_t* line_end
    cdef const uint8_t* colon
    while p < end:
        line_end = <const uint8_t*> memchr(p, 13, end - p)
        if line_end == NULL:
            return TTL_NONE
        colon = <const uint8_t*> memchr(p, c":", line_end - p)
        if colon != NULL and is_ttl_header(p, colon - p):
            return parse_ttl(colon + 1, line_end - colon - 1)
        p = line_end + 2
    return TTL_NONE
