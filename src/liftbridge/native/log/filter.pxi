# The filter of a subscription, as reads take it. Part of `_log.pyx`; `native/log/filter.h` checks the records.


cdef class RecordFilter(FilterRules):
    """Chooses the records of reads, and describes the last read. One read at a time may use it.

    Attributes:
        passed: how many records the last read has returned.
        first: the lowest offset that it has checked, or -1.
        timestamp: the time of the log where it has ended (ns), or where an earlier read has. 0 if unknown.
    """

    cdef record_filter state
    cdef readonly size_t passed
    cdef readonly int64_t first
    cdef readonly int64_t timestamp

    def __cinit__(self, subjects=(), keys=(), headers=()):
        self.state.rules = &self.rules
        self.first = -1

    def keep_newest(self, *, bint expired_deletes, bint tombstone_deletes):
        """Let a reverse read return one record at most. The arguments say which records delete their key.

        Such a record is returned, too, and `deleted` is then true.
        """
        self.state.newest_only = True
        self.state.expired_deletes = expired_deletes
        self.state.tombstone_deletes = tombstone_deletes

    @property
    def deleted(self):
        """Whether the record of the last read deletes its key."""
        return self.passed > 0 and self.state.deleted

    cpdef void reset(self) noexcept:
        """Forget the last read, except its time."""
        self.state.cost = self.passed = 0
        self.first = -1

    cdef void _note(self, const record_list* found, int64_t following, bint reverse) noexcept:
        """Describe a read that has found these records, and continues at `following`."""
        cdef const record_ref* last
        self.passed = found.count
        if self.state.cost:
            self.first = self.state.first
            self.timestamp = self.state.oldest if reverse else self.state.newest
        if found.count:
            last = &found.refs[0 if reverse else found.count - 1]
            if following == last.offset + (-1 if reverse else 1):  # the read may have ended inside of a batch
                self.timestamp = record_timestamp(last)
