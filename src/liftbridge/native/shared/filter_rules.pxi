# Converts a message filter to the C structs of filter_rules.h. Included by both `_log.pyx` and `_table.pyx`.

cdef extern from "native/shared/filter_rules.h" nogil:
    ctypedef struct filter_text:
        uint64_t hash
        const uint8_t* data
        size_t length
        size_t literal

    ctypedef struct filter_list:
        filter_text* texts
        size_t count

    ctypedef struct filter_rules:
        filter_list keys
        filter_list subjects
        filter_list patterns
        filter_list names
        filter_list values
        bint keyless

    void filter_sort(filter_list* texts)
    uint64_t filter_hash "xxh64"(const uint8_t* data, size_t length)


cdef int fill_list(filter_list* filled, tuple texts) except -1:
    """Fill a list with pointers into `texts`, which the caller keeps alive. None becomes an entry without data."""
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
            entry.hash = filter_hash(entry.data, entry.length)
    return 0


cdef class FilterRules:
    """A filter that selects messages by subject, key and headers. An empty argument matches every message.

    Arguments:
        subjects: a message must match one of these, which may contain NATS wildcards.
        keys: a message must have one of these keys.
        headers: a message must have all of these (name, value) pairs. A value of None matches any value.
    """

    cdef filter_rules rules
    cdef tuple texts
    cdef readonly size_t comparisons  # the number of wildcard subjects and headers to check per message

    def __cinit__(self, subjects=(), keys=(), headers=()):
        cdef bytes subject, pattern
        plain = []
        patterns = []
        for subject in subjects:
            tokens = subject.split(b".")
            (patterns if b"*" in tokens or b">" in tokens else plain).append(subject)
        names = [bytes(name) for name, _ in headers]
        values = [value for _, value in headers]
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

    def __dealloc__(self):
        free(self.rules.keys.texts)
        free(self.rules.subjects.texts)
        free(self.rules.patterns.texts)
        free(self.rules.names.texts)
        free(self.rules.values.texts)
