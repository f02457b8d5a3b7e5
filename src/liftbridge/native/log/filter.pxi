# The Python interface of subscription filters. filter.h checks the records.


cdef class RecordFilter(FilterRules):
    """A filter for log reads, with statistics of the last read. Only one read may use it at a time."""

    cdef record_filter state
    cdef readonly size_t passed  # how many records the last read has returned
    cdef readonly int64_t first  # the lowest offset that the last read checked, or -1
    cdef readonly int64_t timestamp  # the message timestamp (ns) that the last read reached; 0 if unknown
    # Where the oldest record of the last read says that its key's previous one is: an offset, -1, or UNKNOWN_OFFSET.
    cdef readonly int64_t previous
    cdef object offsets  # owns `state.offsets`

    def __cinit__(self, subjects=(), keys=(), headers=()):
        self.state.rules = &self.rules
        self.first = -1

    def keep_newest(self, *, bint expired_deletes, bint tombstone_deletes):
        """Make a reverse read return only the newest matching record.

        The arguments choose whether an expired record or a tombstone means that its key was deleted. Such a record is
        still returned, with `deleted` set.
        """
        self.state.newest_only = True
        self.state.expired_deletes = expired_deletes
        self.state.tombstone_deletes = tombstone_deletes

    def keep_placeholders(self):
        """Return each expired record that has a key as a message without a value, whose Nats-TTL is 1 ns."""
        self.state.placeholders = True

    @property
    def keeps_placeholders(self):
        return bool(self.state.placeholders)

    def keep_offsets(self, const int64_t[::1] offsets):
        """Let only the records at these ascending offsets pass. None lifts that restriction."""
        self.offsets = offsets
        self.state.offsets = NULL
        if offsets is not None:
            self.state.offsets = <int64_t*> &offsets[0]
            self.state.offset_count = offsets.shape[0]

    @property
    def deleted(self):
        """Whether the last read returned a tombstone or expired record that marks its key as deleted."""
        return self.passed > 0 and self.state.deleted

    cpdef void reset(self) noexcept:
        """Reset the statistics of the last read, except for `timestamp`."""
        self.state.cost = self.passed = 0
        self.first = -1

    cdef void _record_read(self, const record_list* selected, int64_t next_offset, bint reverse) noexcept:
        """Record the statistics of a read that returned `selected` and continues at offset `next_offset`."""
        cdef const record_ref* last
        self.passed = selected.count
        if self.state.cost:
            self.first = self.state.first
            self.timestamp = self.state.oldest if reverse else self.state.newest
        if selected.count:
            self.previous = record_previous(&selected.refs[0])
            last = &selected.refs[0 if reverse else selected.count - 1]
            # The read stopped at this record, possibly mid-batch, so use its timestamp rather than the batch's.
            if next_offset == last.offset + (-1 if reverse else 1):
                self.timestamp = record_timestamp(last)
