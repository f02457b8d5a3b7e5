# Searches in the batches of a segment that return no messages: by position, offset and time.


def batch_at(LogSegment segment not None, uint64_t position):
    """Return (base offset, next offset, leader epoch, timestamp of the first record, size) of the batch at a
    position. Raises CorruptBatchError, OSError."""
    cdef window w
    cdef batch_info info
    segment._open_window(&w, segment.end, 0, False, None)
    try:
        if window_batch(&w, position, &info) == NULL:
            _raise_for(&w, segment.path)
        return info.base_offset, batch_next(&info), info.epoch, info.base_timestamp, info.length
    finally:
        free(w.data)


def first_offset_since(LogSegment segment not None, int64_t timestamp):
    """Return the offset of the first record that is not older than a time (ns), or -1 if all are older.

    After the clock was set back, the records of a batch may be older than the timestamps in its header, so each
    record's own timestamp is checked.
    """
    cdef window w
    cdef batch_info info
    cdef const uint8_t* batch
    cdef const uint8_t* records
    cdef size_t entry
    cdef uint64_t position, stop
    cdef int64_t first_offset = -1
    cdef _SegmentReadContext bodies
    if segment.count == 0 or segment.last_timestamp < timestamp:
        return -1
    entry = segment.index.entry_before_time(timestamp)
    bodies = _SegmentReadContext(segment.codec)
    segment._open_window(&w, segment.end, INDEX_INTERVAL, False, bodies)
    try:
        while True:
            position = segment._begin_at(&w, entry)
            stop = segment._stop_of(entry)
            with nogil:
                while position < stop and first_offset == -1:
                    batch = window_batch(&w, position, &info)
                    if batch == NULL or not window_follows(&w, position, &info):
                        break
                    if info.count and info.max_timestamp >= timestamp:
                        records = window_records(&w, batch, &info)
                        if records == NULL:
                            w.bad_at = position
                            break
                        first_offset = batch_first_since(records, &info, timestamp)
                        if first_offset < -1:
                            window_bad(&w, position, b"a record in it is malformed")
                            break
                    position += info.length
            if w.reason != NULL or w.error:
                _raise_for(&w, segment.path)
            # If nothing was found, the expected record was compacted away or lost. Continue at the next index
            # entry.
            entry += 1
            if first_offset != -1 or entry == segment.index.count:
                return first_offset
            bodies.opened.clear()
            w.ahead = WINDOW_AHEAD  # read further ahead, since the search may now cover many entries
    finally:
        free(w.data)


def truncation_boundary(LogSegment segment not None, int64_t offset):
    """Return where to cut the file for a truncation at `offset`: the position and base offset of its batch.

    Control batches with that base offset are cut too, because a follower fetches them again. If no batch has the
    offset, the result is the next batch, or the end. Raises CorruptBatchError, OSError.
    """
    cdef window w
    cdef batch_info info
    cdef uint64_t position, first = 0
    cdef int64_t begin = -1
    cdef size_t entry
    if segment.index.count == 0 or offset > segment.next_offset:
        return segment.end, segment.next_offset
    entry = segment.index.first_entry_at(offset - 1)
    segment._open_window(&w, segment.end, INDEX_INTERVAL, False, None)
    position = segment._begin_at(&w, entry - 1 if entry else 0)
    try:
        for _, hole_end, start, stop, _ in segment.holes:
            if position <= start and hole_end < offset:
                position = stop
                w.expected = hole_end
        while position < segment.end:
            if window_batch(&w, position, &info) == NULL or not window_follows(&w, position, &info):
                _raise_for(&w, segment.path)
            if info.base_offset != begin:
                begin = info.base_offset
                first = position
            if batch_next(&info) > offset or begin >= offset:
                return first, min(begin, offset)
            position += info.length
        return position, offset
    finally:
        free(w.data)


def latest_expiry(LogSegment segment not None, ClockSkewPeriodTable clock=None, bint keys_stay=False):
    """Return the latest expiry time of all records (ns since the epoch), or 2^63 - 1 if any never expires.

    With `keys_stay`, records with a key never do. Reads the whole segment. Raises CorruptBatchError, OSError.
    """
    cdef window w
    cdef batch_info info
    cdef const uint8_t* batch
    cdef const uint8_t* records
    cdef uint64_t position = FIRST_POSITION
    cdef int64_t latest = 0, expiry
    cdef _SegmentReadContext bodies = _SegmentReadContext(segment.codec, clock)
    if segment.holes or not segment.attributes & BATCH_EXPIRY:
        return INT64_MAX
    segment._open_window(&w, segment.end, WINDOW_AHEAD, False, bodies)
    try:
        while position < segment.end and latest < INT64_MAX:
            with nogil:
                batch = window_batch(&w, position, &info)
                records = window_records(&w, batch, &info) if batch != NULL else NULL
            if records == NULL:
                w.bad_at = position
                _raise_for(&w, segment.path)
            expiry = batch_last_expiry(records, &info, w.clock, w.bound, keys_stay)
            if expiry < 0:
                raise CorruptBatchError(segment.path, position, "a record in it is malformed")
            latest = max(latest, expiry)
            bodies.opened.clear()
            position += info.length
        return latest
    finally:
        free(w.data)


def restore_deduplication(
    LogSegment segment not None, DeduplicationState known not None, int64_t ids_since, int64_t numbers_since,
):
    """Load this segment's recent message ids and producer sequence numbers into the deduplication state `known`.

    `ids_since` and `numbers_since` are the earliest timestamps (ns) to load for each.

    Raises CorruptBatchError, OSError.
    """
    cdef window w
    cdef batch_info info
    cdef const uint8_t* batch
    cdef const uint8_t* records
    cdef uint64_t position, stop
    cdef size_t entry
    cdef uint16_t kinds
    cdef int64_t since = min(ids_since, numbers_since)
    cdef _SegmentReadContext bodies = _SegmentReadContext(segment.codec)
    cdef bint has_gaps = <int64_t>segment.count != segment.next_offset - segment.base_offset
    if not segment.attributes & (BATCH_IDS | BATCH_NUMBERS) and not has_gaps:
        return
    segment._open_window(&w, segment.end, WINDOW_AHEAD, False, bodies)
    try:
        for entry in range(segment.index.count):
            if entry + 1 < segment.index.count and segment.index.entries[entry + 1].before < since:
                continue
            position = segment._begin_at(&w, entry)
            stop = segment._stop_of(entry)
            while position < stop:
                with nogil:
                    batch = window_batch(&w, position, &info)
                if batch == NULL or not window_follows(&w, position, &info):
                    _raise_for(&w, segment.path)
                record_removals(known, &info)
                kinds = BATCH_IDS if info.max_timestamp >= ids_since else 0
                if info.max_timestamp >= numbers_since:
                    kinds |= BATCH_NUMBERS
                if info.attributes & kinds:
                    records = window_records(&w, batch, &info)
                    if records == NULL:
                        w.bad_at = position
                        _raise_for(&w, segment.path)
                    try:
                        load_deduplication(known, records, &info, kinds)
                    except ValueError as error:
                        raise CorruptBatchError(segment.path, position, str(error)) from error
                    bodies.opened.clear()
                position += info.length
    finally:
        free(w.data)


def has_gaps_from(LogSegment segment not None, int64_t offset) -> bool:
    """Return whether a segment lacks records from an offset on, at which no batch may be cut.

    Raises CorruptBatchError, OSError.
    """
    cdef window w
    cdef batch_info info
    cdef const uint8_t* batch
    cdef uint64_t position
    cdef int64_t count = 0
    cdef _SegmentReadContext bodies = _SegmentReadContext(segment.codec)
    if segment.index.count == 0:
        return offset < segment.next_offset
    segment._open_window(&w, segment.end, WINDOW_AHEAD, False, bodies)
    try:
        position = segment._begin_at(&w, segment.index.entry_at(offset))
        while position < segment.end:
            with nogil:
                batch = window_batch(&w, position, &info)
            if batch == NULL or not window_follows(&w, position, &info):
                _raise_for(&w, segment.path)
            if info.base_offset >= offset:
                count += info.count
            position += info.length
        return count < segment.next_offset - offset
    finally:
        free(w.data)
