# Fills a new `LogSegment` from an existing file: by a scan of its batches, or from a saved index.
#
# Invariant: a batch enters the index only after its checksum, offsets, epoch and timestamp were checked. Damaged bytes
# between valid batches become holes, which reads report.


def scan_batches(LogSegment segment not None, uint64_t size, bint last=True):
    """Check the batches from `end` up to byte `size` of the file, and add them to the index.

    `last` is true if `size` is the end of the segment. Returns the reason why the bytes at the new `end` are not a
    valid batch, or "" if the data ends cleanly, at the end of the file or at zeros. Raises OSError.
    """
    cdef window w
    cdef bint done = False
    if size > UINT32_MAX:
        raise ValueError(f"{segment.path}: no segment file is longer than 4 GiB, this one has {size} bytes")
    if size < segment.end:
        return "the file is shorter than its data"
    segment._open_window(&w, size, WINDOW_AHEAD, False, None)
    try:
        with nogil:
            while not done and segment.end < size:
                done = scan_next_batch(segment, &w)
        if w.reason != NULL:
            return w.reason.decode()
        if w.error:
            _raise_for(&w, segment.path)
        if segment.end_offset >= 0 and last and segment.end == size:
            segment.next_offset = segment.end_offset
        return ""
    finally:
        free(w.data)


cdef bint scan_next_batch(LogSegment segment, window* w) except -1 nogil:
    """Index the batch at `end`. Returns True to stop the scan, with `w.reason` set if it is damaged."""
    cdef batch_info info
    cdef const char* wrong = NULL
    cdef uint64_t left = w.end - segment.end
    cdef size_t word = 4 if left > 4 else <size_t>left
    cdef const uint8_t* start = window_at(w, segment.end, word)
    cdef size_t i = 0
    if start == NULL:
        return True
    while i < word and start[i] == 0:
        i += 1
    if i == word or window_batch(w, segment.end, &info) == NULL:
        return True
    if segment.end_offset >= 0:
        if info.base_offset < segment.next_offset or batch_next(&info) > segment.end_offset:
            wrong = b"the batch's offsets overlap the previous batch or exceed the segment's range"
    elif info.base_offset != segment.next_offset:
        wrong = b"the batch's base offset is not the next expected offset"
    if wrong != NULL:
        pass
    elif info.epoch < segment.last_epoch:
        wrong = b"its leader epoch is older than the one before"
    elif info.base_timestamp < segment.last_timestamp:
        wrong = b"its timestamp is older than the one before"
    elif segment.end_offset < 0 and segment.last_crc >= 0 and info.prev_crc not in (0, segment.last_crc):
        wrong = b"it was written after a different batch than the one that precedes it"
    if wrong != NULL:
        window_bad(w, segment.end, wrong)
        return True
    segment._reserve(1)
    segment._index_batch(&info, segment.end)
    segment.proven_offset = max(segment.proven_offset, unsynced_proof(info.unsynced, info.base_offset))
    return False


def skip_damage(LogSegment segment not None, uint64_t position, reason):
    """Skip damaged bytes, so that the next scan begins with the undamaged batch at `position`.

    The skipped bytes become a hole, and reading from a hole raises CorruptBatchError. Each entry of `holes` is
    (first lost offset, next readable offset, start position, end position, reason). Raises CorruptBatchError if the
    batch at `position` is invalid or begins below `next_offset`.
    """
    cdef window w
    cdef batch_info info
    assert position >= segment.end
    segment._open_window(&w, position + BATCH_MAX, 0, False, None)
    try:
        w.end = segment.size
        if window_batch(&w, position, &info) != NULL and info.base_offset < segment.next_offset:
            window_bad(&w, position, b"the batch's base offset is below the offset at which the damage begins")
        if w.reason != NULL or w.error:
            _raise_for(&w, segment.path)
    finally:
        free(w.data)
    segment.holes.append((segment.next_offset, info.base_offset, segment.end, position, reason))
    segment.next_offset = info.base_offset
    segment.end = position
    segment.last_crc = -1
    segment.after_hole = True


def add_final_hole(LogSegment segment not None, int64_t next_offset, uint64_t size, reason):
    """Mark the end of the segment as damaged (a hole), up to byte `size` and up to `next_offset`."""
    assert next_offset >= segment.next_offset and size >= segment.end
    segment.holes.append((segment.next_offset, next_offset, segment.end, size, reason))
    segment.next_offset = next_offset
    segment.last_crc = -1


def find_batch(LogSegment segment not None, uint64_t start, uint64_t size):
    """Return the first position from `start` on with a whole, valid batch, or -1.

    Recovery uses this to distinguish a torn last write from damage in the middle of the file: only the latter is
    followed by a valid batch. `size` is the file's size. The search ignores batches with offsets below
    `next_offset`, and bytes inside the damaged batch at `start` that only look like a batch. Raises OSError.
    """
    cdef window w
    cdef uint64_t position
    segment._open_window(&w, size, WINDOW_AHEAD, False, None)
    try:
        with nogil:
            position = find_batch_from(&w, start, segment.next_offset)
        if w.error or w.reason != NULL:
            _raise_for(&w, segment.path)
        return -1 if position == UINT64_MAX else position
    finally:
        free(w.data)


def check_last_batch(LogSegment segment not None):
    """Read the last batch. Raises CorruptBatchError if it is not the one in the index."""
    cdef window w
    cdef batch_info info
    if segment.last_position == 0:
        return
    segment._open_window(&w, segment.end, 0, False, None)
    try:
        with nogil:
            if window_batch(&w, segment.last_position, &info) != NULL and (
                (segment.last_crc >= 0 and info.crc != segment.last_crc)
                or segment.last_position + info.length != segment.end
                or (batch_next(&info) != segment.next_offset and segment.end_offset < 0)
            ):
                window_bad(&w, segment.last_position, b"it is not the batch the index file describes")
        if w.reason != NULL or w.error:
            _raise_for(&w, segment.path)
    finally:
        free(w.data)


def restore_segment(
    LogSegment segment not None, const uint8_t[::1] entries not None, *, epochs, int64_t next_offset, uint64_t end,
    uint64_t last_position, uint64_t count, int64_t first_timestamp, int64_t last_timestamp,
    uint64_t last_epoch, int64_t last_crc, uint16_t attributes,
):
    """Restore the index from a result of `index_bytes`, and the segment's attributes as saved with it.

    Raises ValueError if the index and the attributes are inconsistent.
    """
    cdef size_t i, epoch_count = len(epochs)
    cdef SparseIndex index = SparseIndex(segment.base_offset)
    cdef epoch_entry* epoch_list
    cdef bint empty = end == FIRST_POSITION
    if (entries.shape[0] == 0) != empty or end > UINT32_MAX:
        raise ValueError("the index has an impossible length")
    if not empty and not (FIRST_POSITION <= last_position < end and next_offset >= segment.base_offset):
        raise ValueError("the index describes an impossible segment")
    if segment.end_offset >= 0 and next_offset != segment.end_offset:
        raise ValueError("the index and the segment's header disagree about the segment's offset range")
    if empty and (last_position or count or (next_offset != segment.base_offset and segment.end_offset < 0)):
        raise ValueError("the index describes an impossible empty segment")
    index.load(entries, next_offset, end)
    epoch_list = <epoch_entry*>malloc((epoch_count + 1) * sizeof(epoch_entry))
    if epoch_list == NULL:
        raise MemoryError
    for i in range(epoch_count):
        epoch_list[i].epoch, epoch_list[i].start = epochs[i]
    free(segment.epoch_list)
    segment.index = index
    segment.epoch_list = epoch_list
    segment.epoch_count = segment.epoch_capacity = epoch_count
    segment.next_offset = next_offset
    segment.end = end
    segment.last_position = last_position
    segment.count = count
    segment.first_timestamp = first_timestamp
    segment.last_timestamp = last_timestamp
    segment.follow(last_epoch, 0)  # the previous segment may have been repaired since this index was saved
    segment.last_crc = last_crc
    segment.attributes = attributes
