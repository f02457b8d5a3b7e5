# The delay of a job: the headers Liftbridge-Deliver-At and Liftbridge-Delay (proto/queue.proto).
#
# These functions are used twice: at publish time, to check that the delay is within the stream's retention, and in the
# work queue, to compute when the job is due.
#
# Uses: bytes, ttl

cdef int64_t ONE_SECOND = 1000000000
# The year 2255. A time given in milliseconds by mistake exceeds this limit, so it is rejected rather than never due.
cdef int64_t LATEST_SECONDS = 9000000000
cdef int64_t LATEST_DUE = LATEST_SECONDS * ONE_SECOND

cdef int timing_header(const ProtoField* entry, ProtoField* value) noexcept nogil:
    cdef const uint8_t* p = entry.data
    cdef const uint8_t* end = p + entry.length
    cdef ProtoField field
    cdef int kind = 0
    value.data = p
    value.length = 0
    while p < end:
        p = get_field(p, end, &field)
        if p == NULL:
            return 0
        if field.wire == 2 and field.number == MAP_KEY_FIELD:
            if is_header(field.data, field.length, b"liftbridge-deliver-at", 21):
                kind = DELIVER_AT_HEADER
            elif is_header(field.data, field.length, b"liftbridge-delay", 16):
                kind = DELAY_HEADER
            elif is_ttl_header(field.data, field.length):
                kind = EXPIRY_HEADER
            else:
                kind = 0
        elif field.wire == 2 and field.number == MAP_VALUE_FIELD:
            value[0] = field
    return kind


cdef inline bint is_blank(uint8_t byte) noexcept nogil:
    return byte == 32 or 9 <= byte <= 13


cdef inline const uint8_t* strip_blanks(const uint8_t** p, const uint8_t* end) noexcept nogil:
    """Advance `p` past leading white space, and return the end without trailing white space."""
    while p[0] < end and is_blank(p[0][0]):
        p[0] += 1
    while p[0] < end and is_blank((end - 1)[0]):
        end -= 1
    return end


cdef int64_t read_digits(const uint8_t** p, const uint8_t* end, int least, int most) noexcept nogil:
    """Parse the decimal number at `p` and advance `p` past it. Returns -1 if it has fewer than `least` digits."""
    cdef int64_t number = 0
    cdef int count = 0
    while count < most and p[0] < end and 48 <= p[0][0] <= 57:
        number = number * 10 + (p[0][0] - 48)
        p[0] += 1
        count += 1
    return number if count >= least else -1


cdef int64_t read_fraction(const uint8_t** p, const uint8_t* end) noexcept nogil:
    """Parse the digits after a decimal point as ns, and advance `p` past them."""
    cdef int64_t total = 0, scale = ONE_SECOND
    while p[0] < end and 48 <= p[0][0] <= 57:
        scale //= 10
        total += scale * (p[0][0] - 48)
        p[0] += 1
    return total


cdef int64_t parse_seconds(const uint8_t* p, const uint8_t* end) noexcept nogil:
    """Convert a decimal number of seconds to ns, or return DELAY_BAD. Results beyond LATEST_DUE are not exact."""
    cdef int64_t seconds = read_digits(&p, end, 1, 10), fraction = 0
    if p < end and p[0] == c".":
        p += 1
        fraction = read_fraction(&p, end)
    if seconds < 0 or p != end:
        return DELAY_BAD
    return min(seconds, LATEST_SECONDS + 1) * ONE_SECOND + fraction


cdef int64_t read_two_digits(const uint8_t** p, const uint8_t* end, const char* separators) noexcept nogil:
    """Parse one of `separators` followed by two digits. Returns the number, or -1."""
    if p[0] == end or memchr(separators, p[0][0], strlen(separators)) == NULL:
        return -1
    p[0] += 1
    return read_digits(p, end, 2, 2)


cdef int64_t days_before(int64_t year, int64_t month) noexcept nogil:
    """Return the days from 1970 to the first day of a month. Month 13 is January of the next year."""
    if month < 3:  # years begin with March here, so that the leap day is the last day of the year
        year = year - 1
        month = month + 12
    return year * 365 + year // 4 - year // 100 + year // 400 + (153 * (month - 3) + 2) // 5 - 719468


cdef int64_t parse_rfc_3339(const uint8_t* p, const uint8_t* end) noexcept nogil:
    """Convert an RFC 3339 time to ns since 1970, or return DELAY_BAD. Times before 1970 become 0."""
    cdef int64_t year = read_digits(&p, end, 4, 4)
    cdef int64_t month = read_two_digits(&p, end, b"-")
    cdef int64_t day = read_two_digits(&p, end, b"-")
    cdef int64_t hour = read_two_digits(&p, end, b"Tt ")
    cdef int64_t minute = read_two_digits(&p, end, b":")
    cdef int64_t second = read_two_digits(&p, end, b":")
    cdef int64_t fraction = 0, zone_hour, zone_minute, sign
    if year < 1 or not 1 <= month <= 12 or not 1 <= day <= days_before(year, month + 1) - days_before(year, month):
        return DELAY_BAD
    if not (0 <= hour < 24 and 0 <= minute < 60 and 0 <= second < 60):
        return DELAY_BAD
    if end - p > 1 and p[0] == c"." and 48 <= p[1] <= 57:
        p += 1
        fraction = read_fraction(&p, end)
    if end - p != 1 or p[0] | 32 != c"z":
        sign = -1 if p < end and p[0] == c"-" else 1
        zone_hour = read_two_digits(&p, end, b"+-")
        zone_minute = read_two_digits(&p, end, b":")
        if zone_hour < 0 or zone_minute < 0 or zone_hour * 60 + zone_minute >= 24 * 60 or p != end:
            return DELAY_BAD
        minute -= sign * (zone_hour * 60 + zone_minute)
    second += (((days_before(year, month) + day - 1) * 24 + hour) * 60 + minute) * 60
    return 0 if second < 0 else min(second, LATEST_SECONDS + 1) * ONE_SECOND + fraction


cdef int64_t parse_deliver_at(const uint8_t* p, size_t length) noexcept nogil:
    """Return the value of Liftbridge-Deliver-At in ns since 1970, or DELAY_BAD."""
    cdef const uint8_t* end = strip_blanks(&p, p + length)
    cdef int64_t at
    if end - p > MAX_DELAY_BYTES:
        return DELAY_BAD
    at = parse_seconds(p, end)
    if at == DELAY_BAD:
        at = parse_rfc_3339(p, end)
    return DELAY_BAD if at > LATEST_DUE else at


cdef bint is_no_delay(const uint8_t* p, const uint8_t* end) noexcept nogil:
    """Return whether a duration is zero or negative, as when a publisher computes a delay to a past time."""
    cdef uint8_t highest = c"9" if p < end and p[0] == c"-" else c"0"
    if p < end and (p[0] == c"-" or p[0] == c"+"):
        p += 1
    if p == end or not c"0" <= p[0] <= highest:
        return False
    while p < end and (c"0" <= p[0] <= highest or memchr(b".nusmh", p[0], 6) != NULL):
        p += 1
    return p == end


cdef int64_t parse_delay(const uint8_t* p, size_t length) noexcept nogil:
    """Return the value of Liftbridge-Delay in ns, or DELAY_BAD."""
    cdef const uint8_t* end = strip_blanks(&p, p + length)
    cdef int64_t delay
    if end - p > MAX_DELAY_BYTES:
        return DELAY_BAD
    delay = parse_seconds(p, end)
    if delay != DELAY_BAD:
        return delay
    delay = parse_ttl(p, end - p)
    return delay if delay > 0 else 0 if is_no_delay(p, end) else DELAY_BAD


def deliver_at_of(bytes value not None) -> int:
    """Return the time in a header Liftbridge-Deliver-At, in ns since 1970. -1 if it is invalid."""
    return parse_deliver_at(<const uint8_t*> PyBytes_AS_STRING(value), len(value))


def delay_of(bytes value not None) -> int:
    """Return the duration in a header Liftbridge-Delay, in ns. -1 if it is invalid."""
    return parse_delay(<const uint8_t*> PyBytes_AS_STRING(value), len(value))


cdef JobDelay find_delay(const uint8_t* p, const uint8_t* end, uint64_t number, int64_t now) noexcept nogil:
    cdef JobDelay job
    cdef ProtoField field, value
    cdef int64_t at = 0
    cdef int kind
    job.delay = 0
    job.ttl = TTL_NONE
    while p != NULL and p < end:
        p = get_field(p, end, &field)
        kind = timing_header(&field, &value) if p != NULL and field.number == number and field.wire == 2 else 0
        if kind == DELIVER_AT_HEADER:
            at = parse_deliver_at(value.data, value.length)
        elif kind == DELAY_HEADER:
            job.delay = parse_delay(value.data, value.length)
        elif kind == EXPIRY_HEADER:
            job.ttl = parse_ttl(value.data, value.length)
    if at == DELAY_BAD or job.delay == DELAY_BAD:  # a job with an invalid delay is dead-lettered at once
        job.delay = 0
    elif at:
        job.delay = max(job.delay, at - (now if now else wall_clock()))
    return job


cdef bytes refusal_of_delay(JobDelay job, bytes stream, int64_t retention):
    cdef str name
    if 0 < job.ttl <= job.delay:
        return (
            f"the delay of {job.delay / 1e9:.10g} s is not shorter than the message's time to live of "
            f"{job.ttl / 1e9:.10g} s, so the job would never run; raise its ttl (the header Nats-TTL) or leave it out"
        ).encode()
    if not 0 < retention < job.delay:
        return None
    name = stream.decode(errors="replace")
    return (
        f"the delay of {job.delay / 1e9:.10g} s is longer than the retention of stream {name!r}, "
        f"{retention / 1e9:.10g} s, so the job would never run; raise it with `liftbridge stream edit "
        "--retention-max-age` (its default is streams.retention.max.age)"
    ).encode()


def delay_refusal(bytes message not None, bytes stream not None, int64_t retention) -> str:
    """Check the delay of a serialized Message against a stream's retention (ns). Returns an error message, or ""."""
    cdef const uint8_t* p = <const uint8_t*> PyBytes_AS_STRING(message)
    cdef JobDelay delay = find_delay(p, p + len(message), MESSAGE_HEADERS_FIELD, 0)
    return (refusal_of_delay(delay, stream, retention) or b"").decode()


@cython.final
cdef class JobDelayTracker:
    """The longest delay that a partition has stored recently, for the health report. Times are in ns."""

    cdef void record(self, JobDelay job, int64_t offset, int64_t now) noexcept nogil:
        cdef int64_t until = now + min(job.delay, 86400 * ONE_SECOND)
        if 0 < job.ttl <= job.delay:
            self.expiring_until = max(self.expiring_until, until)
        elif job.delay >= self.longest or now >= self.until:
            self.longest = job.delay
            self.offset = offset
            self.until = until
