# Copies whole batches between replicas: the leader reads them, and a follower appends them.
#
# Invariant: batches cross the network decrypted, because each server has its own data keys.


cpdef tuple read_whole_batches(
    LogSegment segment, int64_t offset, uint64_t epoch, size_t max_bytes, bint nowait,
):
    """Return whole batches for another replica. See `LogReader.read_batches`."""
    assert segment is not None
    cdef window w
    cdef batch_info info
    cdef uint64_t position, start
    cdef size_t total = 0
    cdef int64_t place = offset
    cdef bint has_batch = False
    cdef _SegmentReadContext bodies = _SegmentReadContext(segment.codec)
    cdef list described = [], decoded = []
    if segment.holes:
        segment._readable_until(offset, INT64_MAX)
    if segment.index.count == 0:
        return b"", described
    segment._open_window(&w, segment.end, max(max_bytes, INDEX_INTERVAL), nowait, bodies)
    try:
        position = position_for_follower(segment, &w, offset, epoch)
        with nogil:
            while position < segment.end:
                if window_batch(&w, position, &info) == NULL or not window_follows(&w, position, &info):
                    break
                has_batch = batch_next(&info) > offset or (info.base_offset == offset and info.epoch > epoch)
                if has_batch:
                    break
                position += info.length
        if w.reason != NULL or w.error:
            _raise_for(&w, segment.path)
        start = position
        while has_batch:
            if segment.encrypted:
                decoded.append(decoded_batch(segment, &w, position, &info))
            described.append((place, batch_next(&info), info.epoch, info.length))
            place = batch_next(&info)
            total += info.length
            position += info.length if not segment.encrypted else batch_length(w.data + (position - w.position))
            if position >= segment.end or total >= max_bytes or not window_holds_batch(&w, position):
                break
            with nogil:
                has_batch = (
                    window_batch(&w, position, &info) != NULL
                    and window_follows(&w, position, &info)
                    and total + info.length <= max_bytes
                )
        if segment.encrypted:
            return b"".join(decoded), described
        if total == 0:
            return b"", described
        return PyBytes_FromStringAndSize(<char*> w.data + (start - w.position), total), described
    finally:
        free(w.data)


cdef uint64_t position_for_follower(LogSegment segment, window* w, int64_t offset, uint64_t epoch) except? 0:
    """Return the file position at which to start scanning for a follower whose log ends at `offset` in `epoch`."""
    cdef batch_info info
    cdef size_t entry = segment.index.entry_at(offset)
    if segment.index.offset_of(entry) == offset and segment.last_epoch > epoch:
        if window_batch(w, segment.index.entries[entry].position, &info) == NULL:
            _raise_for(w, segment.path)
        if info.epoch > epoch:
            entry = segment.index.first_entry_at(offset - 1)
    return segment._begin_at(w, entry)


cdef bytes decoded_batch(LogSegment segment, window* w, uint64_t position, batch_info* info):
    """Return a batch with its body decrypted and decompressed, and change `info` accordingly."""
    cdef const uint8_t* batch = w.data + (position - w.position)
    cdef const uint8_t* records = window_records(w, batch, info)
    cdef bytes plain
    if records == NULL:
        w.bad_at = position
        _raise_for(w, segment.path)
    plain = PyBytes_FromStringAndSize(NULL, BATCH_HEADER + info.raw_length)
    info.attributes &= ~BATCH_CODED
    info.length = BATCH_HEADER + info.raw_length
    memcpy(PyBytes_AS_STRING(plain) + BATCH_HEADER, records, info.raw_length)
    batch_finish(<uint8_t*> PyBytes_AS_STRING(plain), info)
    return plain


cdef int append_whole_batches(LogSegment segment, ReceivedBatches received, size_t first, size_t stop) except -1:
    """Append the received batches with the indexes `first` to `stop - 1`, which must have no gaps between them.

    The records stay unchanged, but each header is rewritten with this log's synced offset and the checksum of the
    previous batch. Raises the errors of `LogSegment.append`. All batches are written at once, so a failure stores
    none of them. Only an encrypted segment writes them one by one.
    """
    assert first < stop <= received.number, (first, stop, received.number)
    if segment.encrypted:
        for at in range(first, stop):
            append_reencoded(segment, received, at)
    else:
        append_unchanged(segment, received, first, stop)
    return 0


cdef int append_reencoded(LogSegment segment, ReceivedBatches received, size_t at) except -1:
    cdef batch_info info = received.infos[at]
    cdef const uint8_t* batch = received.at(at)
    cdef uint8_t control[80]
    cdef bytes opened
    raise_timestamps(&info, segment.last_timestamp)
    if info.attributes & BATCH_CONTROL:
        segment._write(control, BATCH_HEADER, &info)
        return 0
    if not info.attributes & BATCH_CODEC:
        segment._write_encoded(batch + BATCH_HEADER, &info)
        return 0
    opened = UNENCRYPTED.decode_batch(batch, &info)
    info.attributes &= ~BATCH_CODEC
    segment._write_encoded(<const uint8_t*> PyBytes_AS_STRING(opened), &info)
    return 0


cdef int append_unchanged(LogSegment segment, ReceivedBatches received, size_t first, size_t stop) except -1:
    cdef size_t start = received.positions[first], at
    cdef size_t length = received.positions[stop - 1] + received.infos[stop - 1].length - start
    cdef batch_info* info = &received.infos[first]
    cdef bytes copied
    cdef uint8_t* out
    cdef uint32_t before = <uint32_t>segment.last_crc if segment.last_crc >= 0 else 0
    cdef uint64_t position = segment.end
    cdef int64_t latest = segment.last_timestamp
    segment._check_follows(info, length)
    segment._reserve(stop - first)
    copied = PyBytes_FromStringAndSize(NULL, length)
    out = <uint8_t*> PyBytes_AS_STRING(copied)
    with nogil:
        memcpy(out, received.data + start, length)
        for at in range(first, stop):
            info = &received.infos[at]
            raise_timestamps(info, latest)
            latest = info.max_timestamp
            info.unsynced = unsynced_encode(info.base_offset - segment.synced_offset)
            info.prev_crc = before
            batch_finish(out + (received.positions[at] - start), info)
            before = info.crc
    segment._put(out, length)
    for at in range(first, stop):
        segment._index_batch(&received.infos[at], position)
        position += received.infos[at].length
    return 0
