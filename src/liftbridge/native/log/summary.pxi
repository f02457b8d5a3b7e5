# Builds and reads the summaries of subjects and keys. summary.h describes their format.

cdef extern from "native/log/summary.h" nogil:
    ctypedef struct summary_block:
        uint8_t* bytes

    ctypedef struct block_ref:
        int64_t next_offset

    void block_begin(summary_block* block)
    bint block_add_batch(summary_block* block, const uint8_t* records, const batch_info* info)
    bint block_is_full(const summary_block* block)
    size_t block_finish(summary_block* block, int64_t next_offset)
    const uint8_t* block_read(const uint8_t* p, const uint8_t* end, block_ref* block)
    bint block_admits(const block_ref* block, const filter_rules* rules)


def chunk_at(LogSegment segment not None, int64_t offset, uint64_t size):
    """Return the chunk that contains `offset`: (number, first offset, position, next offset, next position).

    The segment is divided into chunks of about `size` bytes: chunk n begins with the first indexed batch whose file
    position is at least n times `size`. The segment must have at least one batch and no holes.
    """
    assert segment.index.count and not segment.holes
    cdef uint64_t number = segment.index.entries[segment.index.entry_at(offset)].position // size
    cdef size_t first = segment.index.entry_from_position(number * size)
    cdef size_t next_entry = segment.index.entry_from_position((number + 1) * size)
    cdef bint is_last = next_entry == segment.index.count
    return (
        number,
        segment.index.offset_of(first) if first else segment.base_offset,
        segment.index.entries[first].position,
        segment.next_offset if is_last else segment.index.offset_of(next_entry),
        segment.end if is_last else segment.index.entries[next_entry].position,
    )


def summarise(LogSegment segment not None, uint64_t position, uint64_t stop):
    """Return the summary of the batches between two file positions. Raises CorruptBatchError, OSError."""
    cdef window w
    cdef batch_info info
    cdef const uint8_t* batch
    cdef const uint8_t* records
    cdef size_t entry = segment.index.entry_from_position(position), size
    cdef _SegmentReadContext bodies = _SegmentReadContext(segment.codec)
    cdef list blocks = []
    if entry == segment.index.count or stop > segment.end:
        raise ValueError(f"{segment.path} has no batches from byte {position} to {stop}")
    cdef summary_block* block = <summary_block*>malloc(sizeof(summary_block))
    if block == NULL:
        raise MemoryError
    segment._open_window(&w, stop, WINDOW_AHEAD, False, bodies)
    position = segment._begin_at(&w, entry)
    try:
        block_begin(block)
        while position < stop:
            with nogil:
                # Each decoded body is freed before the next one, because decompression can expand it greatly.
                records = NULL
                while position < stop and not block_is_full(block):
                    batch = window_batch(&w, position, &info)
                    if batch == NULL or not window_follows(&w, position, &info):
                        records = NULL
                        break
                    w.bad_at = position
                    records = window_records(&w, batch, &info)
                    if records != NULL and not block_add_batch(block, records, &info):
                        records = window_bad(&w, position, b"a record in it is malformed")
                    position += info.length
                    if records != batch + BATCH_HEADER:
                        break
            if records == NULL:
                _raise_for(&w, segment.path)
            bodies.opened.clear()
            if position >= stop or block_is_full(block):
                with nogil:
                    size = block_finish(block, batch_next(&info))
                    block_begin(block)
                blocks.append(PyBytes_FromStringAndSize(<char*>block.bytes, size))
        return b"".join(blocks)
    finally:
        free(block)
        free(w.data)


def admitted_ranges(const uint8_t[::1] summary not None, int64_t first, FilterRules only not None):
    """Return the half-open offset ranges in which records may pass a filter.

    `first` is the first offset of the chunk. Raises ValueError if the summary is malformed.
    """
    cdef const uint8_t* p = &summary[0] if summary.shape[0] else NULL
    cdef const uint8_t* end = p + summary.shape[0]
    cdef block_ref block
    cdef bint admitted = False
    cdef list ranges = []
    while p != end:
        with nogil:
            while p != end:
                p = block_read(p, end, &block)
                if p == NULL or block.next_offset < first:
                    raise ValueError("a block of the summary is malformed")
                admitted = block_admits(&block, &only.rules)
                if admitted:
                    break
                first = block.next_offset
        if admitted:
            ranges.append((first, block.next_offset))
            first = block.next_offset
    return ranges
