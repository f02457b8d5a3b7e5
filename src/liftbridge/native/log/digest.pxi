# Message digests, which are used to check that replicas hold the same messages.
#
# A digest covers the parts of a message that subscribers see: offset, time, subjects, key, value and headers. It
# does not depend on batches, compression and encryption, so replicas that store the same messages differently still
# have equal digests.

cdef extern from "native/shared/batch.h" nogil:
    const char* batch_records(
        const uint8_t* records, const batch_info* info, int64_t first, int64_t limit, int64_t now,
        const clock_errors* clock, int64_t bound, record_list* selected)


cdef struct message_digest:
    int64_t offset
    uint64_t digest


cdef struct digest_list:
    message_digest* entries
    size_t count
    size_t capacity


cdef int digests_add(digest_list* digests, const record_list* selected) noexcept nogil:
    """Append the digests of records. Returns -1 if out of memory."""
    cdef size_t i, capacity
    cdef void* grown
    if digests.count + selected.count > digests.capacity:
        capacity = 2 * (digests.count + selected.count)
        grown = realloc(digests.entries, capacity * sizeof(message_digest))
        if grown == NULL:
            return -1
        digests.entries = <message_digest*>grown
        digests.capacity = capacity
    for i in range(selected.count):
        digests.entries[digests.count].offset = selected.refs[i].offset
        digests.entries[digests.count].digest = c_xxh64(selected.refs[i].payload, selected.refs[i].payload_len)
        digests.count += 1
    return 0


def message_digests(LogSegment segment not None, int64_t first, int64_t limit, size_t max_bytes):
    """Return the digests of the messages from `first` on and below `limit`, and the offset at which to continue.

    Reads about `max_bytes` of the file. A digest has 16 bytes: the offset and a hash. Expired messages are included.
    Raises CorruptBatchError, OSError.
    """
    cdef window w
    cdef batch_info info
    cdef record_list selected
    cdef digest_list digests
    cdef const uint8_t* batch
    cdef const uint8_t* records
    cdef uint64_t position
    cdef size_t taken = 0
    cdef int64_t next_offset = first
    cdef _SegmentReadContext bodies = _SegmentReadContext(segment.codec)
    if limit > segment.next_offset:
        limit = segment.next_offset
    if segment.holes:
        limit = segment._readable_until(first, limit)
    if segment.index.count == 0 or first >= limit:
        return b"", max(first, limit)
    memset(&selected, 0, sizeof(selected))
    memset(&digests, 0, sizeof(digests))
    segment._open_window(&w, segment.end, WINDOW_AHEAD, False, bodies)
    position = segment._begin_at(&w, segment.index.entry_at(first))
    try:
        with nogil:
            while position < segment.end and next_offset < limit and taken < max_bytes:
                batch = window_batch(&w, position, &info)
                if batch == NULL or not window_follows(&w, position, &info):
                    break
                if batch_next(&info) > first:
                    records = window_records(&w, batch, &info)
                    if records == NULL:
                        w.bad_at = position
                        break
                    selected.count = 0
                    w.reason = batch_records(records, &info, first, limit, INT64_MIN, w.clock, w.bound, &selected)
                    if w.reason != NULL:
                        w.bad_at = position
                        break
                    if digests_add(&digests, &selected) < 0:
                        w.error = ENOMEM
                        break
                    next_offset = min(batch_next(&info), limit)
                    taken += info.length
                position += info.length
        if w.reason != NULL or w.error:
            _raise_for(&w, segment.path)
        if position >= segment.end:
            next_offset = limit
        return PyBytes_FromStringAndSize(<char*>digests.entries, digests.count * sizeof(message_digest)), next_offset
    finally:
        free(w.data)
        free(selected.refs)
        free(digests.entries)


def differing_digests(bytes own not None, bytes other not None):
    """Compare two results of `message_digests`. Returns (offset, own digest, other digest) for each mismatch."""
    cdef const message_digest* a = <const message_digest*>PyBytes_AS_STRING(own)
    cdef const message_digest* b = <const message_digest*>PyBytes_AS_STRING(other)
    cdef size_t i = 0, j = 0, m = len(own) // sizeof(message_digest), n = len(other) // sizeof(message_digest)
    cdef list differences = []
    while i < m and j < n:
        if a[i].offset == b[j].offset:
            if a[i].digest != b[j].digest:
                differences.append((a[i].offset, a[i].digest, b[j].digest))
            i += 1
            j += 1
        elif a[i].offset < b[j].offset:
            i += 1
        else:
            j += 1
    return differences
