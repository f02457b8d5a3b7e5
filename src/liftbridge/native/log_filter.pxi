# The filter of a subscription, as reads take it. Part of `_log.pyx`; `native/filter.h` has the rules.


cdef int fill_list(filter_list* filled, tuple texts) except -1:
    """Point to the bytes of texts, which the caller keeps. None becomes a text without data."""
    cdef bytes text
    cdef filter_text* entry
    filled.texts = <filter_text*>calloc(len(texts) + 1, sizeof(filter_text))
    if filled.texts == NULL:
        raise MemoryError
    for text in texts:
        entry = &filled.texts[filled.count]
        filled.count += 1
        if text is not None:
            entry.data = <const uint8_t*>PyBytes_AS_STRING(text)
            entry.length = len(text)
            entry.hash = c_xxh64(entry.data, entry.length)
    return 0


cdef class RecordFilter:
    """Chooses the records of reads, and describes the last read. One read at a time may use it.

    Arguments:
        subjects: a record has one of them. They may have the wildcards of NATS.
        keys: it has one of them.
        headers: it has all of them. Each is a name and a value, or None for any value.

    Attributes:
        comparisons: with how many wildcard subjects and headers a record is compared at most.
        passed: how many records the last read has returned.
        first: the lowest offset that it has checked, or -1.
        timestamp: the time of the log where it has ended (ns), or where an earlier read has. 0 if unknown.
    """

    cdef record_filter rules
    cdef tuple texts
    cdef readonly size_t comparisons
    cdef readonly size_t passed
    cdef readonly int64_t first
    cdef readonly int64_t timestamp

    def __cinit__(self, subjects=(), keys=(), headers=()):
        plain, patterns = [], []
        for subject in subjects:
            tokens = subject.split(b".")
            (patterns if b"*" in tokens or b">" in tokens else plain).append(subject)
        names, values = [bytes(name) for name, _ in headers], [value for _, value in headers]
        self.texts = (tuple([bytes(key) for key in keys]), tuple(plain), tuple(patterns), tuple(names), tuple(values))
        fill_list(&self.rules.keys, self.texts[0])
        fill_list(&self.rules.subjects, self.texts[1])
        fill_list(&self.rules.patterns, self.texts[2])
        fill_list(&self.rules.names, self.texts[3])
        fill_list(&self.rules.values, self.texts[4])
        for number, pattern in enumerate(patterns):
            for token in pattern.split(b"."):
                if token in (b"*", b">"):
                    break
                self.rules.patterns.texts[number].literal += len(token) + 1
        self.rules.keyless = b"" in self.texts[0]
        filter_sort(&self.rules.keys)
        filter_sort(&self.rules.subjects)
        self.comparisons = len(patterns) + len(names)
        self.first = -1

    def __dealloc__(self):
        free(self.rules.keys.texts)
        free(self.rules.subjects.texts)
        free(self.rules.patterns.texts)
        free(self.rules.names.texts)
        free(self.rules.values.texts)

    def keep_newest(self, *, bint expired_deletes, bint tombstone_deletes):
        """Let a reverse read return one record at most. The arguments say which records delete their key.

        Such a record is returned, too, and `deleted` is then true.
        """
        self.rules.newest_only = True
        self.rules.expired_deletes = expired_deletes
        self.rules.tombstone_deletes = tombstone_deletes

    @property
    def deleted(self):
        """Whether the record of the last read deletes its key."""
        return self.passed > 0 and self.rules.deleted

    cpdef void reset(self) noexcept:
        """Forget the last read, except its time."""
        self.rules.cost = self.passed = 0
        self.first = -1

    cdef void _note(self, const record_list* found, int64_t following, bint reverse) noexcept:
        """Describe a read that has found these records, and continues at `following`."""
        cdef const record_ref* last
        self.passed = found.count
        if self.rules.cost:
            self.first = self.rules.first
            self.timestamp = self.rules.oldest if reverse else self.rules.newest
        if found.count:
            last = &found.refs[0 if reverse else found.count - 1]
            if following == last.offset + (-1 if reverse else 1):  # the read may have ended inside of a batch
                self.timestamp = record_timestamp(last)
