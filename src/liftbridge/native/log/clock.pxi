# Corrects the timestamps of records that were stored while the machine's clock was wrong.


cdef class ClockSkewPeriodTable:
    """The periods in which this machine's clock was wrong (`liftbridge.log.clock`).

    Arguments:
        errors: at most MAX_CLOCK_ERRORS tuples of (start, end, error) in ns. `start` and `end` are readings of the
            wrong clock, and `error` is how far it was behind.
    """

    cdef clock_errors known

    def __cinit__(self, errors=()):
        cdef int i
        if len(errors) > CLOCK_ERRORS_MAX:
            raise ValueError(f"too many clock errors: {len(errors)}, the limit is {CLOCK_ERRORS_MAX}")
        self.known.count = <int>len(errors)
        self.known.confirmed = INT64_MAX
        for i in range(self.known.count):
            self.known.errors[i].first, self.known.errors[i].last, self.known.errors[i].behind = errors[i]

    def confirmed_until(self, int64_t moment):
        """Return a copy by which no record has expired whose stored expiry is after `moment`."""
        cdef ClockSkewPeriodTable limited = ClockSkewPeriodTable()
        limited.known = self.known
        limited.known.confirmed = moment
        return limited

    def stored(self, int64_t timestamp, int64_t bound):
        """Correct a record's timestamp for the known clock errors. The result is at most `bound`."""
        return clock_stored(&self.known, timestamp, bound)


cdef ClockSkewPeriodTable NO_CLOCK_ERRORS = ClockSkewPeriodTable()
