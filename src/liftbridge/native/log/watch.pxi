# Finds the keys and subjects that subscribers wait for in the result of a read (native/replication/delivery.pxi).
#
# Each key and subject of a filter becomes a hash, called a term. Patterns form a tree with a term for each prefix of
# tokens, so the cost of a record does not depend on their number. A bitmap rules out most terms that nobody waits for
# without creating a Python object.
#
# Invariant: a search may find too many owners, but never too few.

cdef extern from "native/shared/filter_rules.h" nogil:
    enum:
        GRPC_PREFIX
        TAG_KEY
        TAG_SUBJECT
        TAG_TIMESTAMP

    ctypedef struct stored_field:
        uint64_t tag
        const uint8_t* data
        size_t length

    const uint8_t* stored_field_read(const uint8_t* p, const uint8_t* end, stored_field* field)
    const uint8_t* read_varint "varint_read"(const uint8_t* p, const uint8_t* end, uint64_t* value)

cdef enum:
    # The roots of terms, and the steps from one term to the next that are not the hash of a text.
    TERM_KEY = 1
    TERM_SUBJECT
    TERM_PATTERN
    TERM_ANY_TOKEN
    TERM_ANY_REST
    TERM_END
    PATTERN_DEPTH = 8  # later tokens match anything, which bounds the branches that a subject can take
    BITS_PER_TERM = 32
    RECENT_TERMS = 256


cdef inline uint64_t term_after(uint64_t term, uint64_t step) noexcept nogil:
    term = (term * 0x9E3779B97F4A7C15ULL ^ step) * 0xC2B2AE3D27D4EB4FULL
    return term ^ term >> 32


cdef set terms_of(FilterRules rules):
    """Return the terms of a filter's keys, or else of its subjects."""
    cdef uint64_t term
    cdef bytes pattern, token
    if rules.rules.keys.count:
        return {term_after(TERM_KEY, rules.rules.keys.texts[i].hash) for i in range(rules.rules.keys.count)}
    terms = {term_after(TERM_SUBJECT, rules.rules.subjects.texts[i].hash) for i in range(rules.rules.subjects.count)}
    for pattern in rules.texts[2]:
        term = TERM_PATTERN
        for depth, token in enumerate(pattern.split(b".", PATTERN_DEPTH)):
            terms.add(term)
            if token == b">" or depth == PATTERN_DEPTH:
                terms.add(term_after(term, TERM_ANY_REST))
                break
            term = term_after(term, <uint64_t> TERM_ANY_TOKEN if token == b"*" else filter_hash(token, len(token)))
        else:
            terms.update((term, term_after(term, TERM_END)))
    return terms


cdef class FilterIndex:
    """A set of filters with keys or subjects, each of which has an owner."""

    cdef dict owners  # the set of owners for each term
    cdef uint8_t[::1] bits
    cdef uint64_t mask
    cdef size_t marked  # how many terms the bitmap has, including those that were removed since it was built
    cdef set matched_terms  # the terms of the current search
    cdef uint64_t recent[RECENT_TERMS]  # some of them, so that a repeated key creates no Python object
    cdef readonly int64_t timestamp  # of the last record that was searched

    def __cinit__(self):
        self.owners = {}
        self._rebuild()

    def add(self, FilterRules rules not None, owner):
        for term in terms_of(rules):
            if term not in self.owners:
                self.owners[term] = set()
                self._mark(term)
            (<set> self.owners[term]).add(owner)
        if self.marked * BITS_PER_TERM > self.mask:
            self._rebuild()

    def remove(self, FilterRules rules not None, owner):
        for term in terms_of(rules):
            (<set> self.owners[term]).remove(owner)
            if not self.owners[term]:
                del self.owners[term]

    cdef int _rebuild(self) except -1:
        cdef size_t size = 512
        while size * 8 < <size_t> len(self.owners) * 2 * BITS_PER_TERM:
            size *= 2
        self.bits = bytearray(size)
        self.mask = size * 8 - 1
        self.marked = 0
        for term in self.owners:
            self._mark(term)
        return 0

    cdef inline void _mark(self, uint64_t term) noexcept:
        self.bits[(term & self.mask) >> 3] |= 1 << (term & 7)
        self.marked += 1

    cdef inline bint _may_have(self, uint64_t term) noexcept:
        return self.bits[(term & self.mask) >> 3] >> (term & 7) & 1

    def search(self, bytes frame not None) -> set:
        """Return the owners of the filters that may pass a record of one length-prefixed `RecordBatch`, if any."""
        cdef const uint8_t* p = frame
        cdef const uint8_t* end = p + len(frame)
        cdef stored_field record
        self.matched_terms = set()
        memset(self.recent, 0, sizeof(self.recent))
        p += min(len(frame), <Py_ssize_t> GRPC_PREFIX)
        while p < end:
            p = stored_field_read(p, end, &record)
            if p == NULL or record.data == NULL:
                raise ValueError("this is not a single RecordBatch")
            self._search_record(record.data, p)
        return set().union(*[self.owners.get(term, ()) for term in self.matched_terms])

    cdef int _search_record(self, const uint8_t* p, const uint8_t* end) except -1:
        cdef stored_field field, key = stored_field(0, p, 0), subject = key
        while p < end:
            if p[0] == TAG_TIMESTAMP:
                read_varint(p + 1, end, <uint64_t*> &self.timestamp)
            p = stored_field_read(p, end, &field)
            if p == NULL:
                break
            if field.tag == TAG_SUBJECT:
                subject = field
            elif field.tag == TAG_KEY:
                key = field
                break
        self._find(term_after(TERM_KEY, filter_hash(key.data, key.length)))
        self._find(term_after(TERM_SUBJECT, filter_hash(subject.data, subject.length)))
        return self._walk(TERM_PATTERN, subject.data, subject.data + subject.length, 0)

    cdef int _walk(self, uint64_t term, const uint8_t* token, const uint8_t* end, int depth) except -1:
        """Find the patterns below a term that match the rest of a subject. `token` is NULL if there is no rest."""
        cdef const uint8_t* dot = token
        cdef const uint8_t* rest
        if depth > PATTERN_DEPTH or not self._may_have(term):
            return 0
        if token == NULL:
            return self._find(term_after(term, TERM_END))
        self._find(term_after(term, TERM_ANY_REST))
        while dot < end and dot[0] != c".":
            dot += 1
        rest = dot + 1 if dot < end else NULL
        self._walk(term_after(term, TERM_ANY_TOKEN), rest, end, depth + 1)
        return self._walk(term_after(term, filter_hash(token, dot - token)), rest, end, depth + 1)

    cdef inline int _find(self, uint64_t term) except -1:
        if self._may_have(term) and (self.recent[term % RECENT_TERMS] != term or term == 0):
            self.recent[term % RECENT_TERMS] = term
            self.matched_terms.add(term)
        return 0
