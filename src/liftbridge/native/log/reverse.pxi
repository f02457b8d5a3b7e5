# Reads the records of a segment from the newest to the oldest.


def read_frames_backwards(
    LogSegment segment not None, int64_t offset, int64_t floor, framing, size_t max_bytes=READ_BYTES,
    bint nowait=False, int64_t now=0, RecordFilter only=None, ClockSkewPeriodTable clock=None,
    ErasedKeys erased=None,
):
    """Return records from `offset` down to `floor`, the newest first, and the offset at which to continue.

    If the returned offset is below `floor`, there are no more records. The other arguments are as in
    `LogSegment.read_frames`.
    """
    cdef window w
    cdef record_list selected
    cdef frame_format form = frame_format_of(framing, True)
    cdef size_t total = 0, soft = max_bytes if max_bytes else 1
    cdef size_t last, first
    cdef int64_t next_offset
    cdef uint64_t position, stop
    cdef int rc
    cdef _SegmentReadContext bodies
    if offset >= segment.next_offset:
        offset = segment.next_offset - 1
    if floor < segment.base_offset:
        floor = segment.base_offset
    if offset < floor:
        return b"", offset
    if segment.holes:
        floor = readable_from(segment, offset, floor)
    if segment.index.count == 0:
        return b"", segment.base_offset - 1
    next_offset = offset
    first = last = segment.index.entry_at(offset)
    stop = segment._stop_of(last)
    while first > 0 and not segment.holes and stop - segment.index.entries[first - 1].position <= soft:
        first -= 1
    bodies = _SegmentReadContext(segment.codec, clock)
    segment._open_window(&w, stop, 0, nowait, bodies)
    w.now = now
    if erased is not None:
        w.erased = erased.known
    memset(&selected, 0, sizeof(selected))
    try:
        if only is not None:
            w.filter = &only.state
            first = first_entry_within_budget(segment, &w, first, last, soft * FILTER_WORK)
        while True:
            if only is not None:
                only.reset()
            position = segment._begin_at(&w, first)
            with nogil:
                rc = collect_reverse(
                    &w, position, stop, floor, offset, &form, soft * HARD_LIMIT_FACTOR,
                    &selected, &total, &next_offset)
            if rc == 0 or w.reason == NULL or first == last:
                break
            # The range contains a damaged batch. Retry with only the newest index interval, so that damage in older
            # records does not hide the newer ones.
            first = last
            w.reason = NULL
            w.bad_first = w.bad_next = -1
            selected.count = total = 0
        if rc < 0:
            _raise_for(&w, segment.path)
        if next_offset >= offset:  # nothing was read, because the segment's first batch begins after `offset`
            next_offset = floor - 1
        if only is not None:
            only._record_read(&selected, next_offset, True)
        return encode_frames(&selected, &form), next_offset
    finally:
        free(w.data)
        free(selected.refs)


cdef int64_t readable_from(LogSegment segment, int64_t offset, int64_t floor) except -1:
    """Return `floor`, or the end of the last damaged range (hole) between `floor` and `offset`.

    Raises CorruptBatchError if `offset` is in a hole.
    """
    for first, hole_end, position, _, reason in segment.holes:
        if first <= offset < hole_end:
            raise CorruptBatchError(segment.path, position, reason, first, hole_end)
        if floor < hole_end <= offset:
            floor = hole_end
    return floor


cdef size_t first_entry_within_budget(
    LogSegment segment, window* w, size_t first, size_t last, size_t most,
) noexcept:
    """Choose the index entry, between `first` and `last`, at which a filtered reverse read starts.

    The choice limits the read to about `most` bytes. Compressed and encrypted batches count as larger than they
    are, because they have to be decoded.
    """
    cdef uint64_t position = segment.index.entries[first].position, stop = w.end
    cdef size_t cost = 0
    if not segment.attributes & BATCH_CODED:
        return first
    with nogil:
        window_at(w, position, stop - position)
    if w.error or w.reason != NULL:  # the actual read will hit the same error and report it
        w.error = 0
        w.reason = NULL
        return last
    while last > first:
        cost += window_cost(w, segment.index.entries[last].position, stop)
        if cost >= most:
            break
        stop = segment.index.entries[last].position
        last -= 1
    return last
