# Copies the unsynced tails of many logs into one frame of the write-ahead log, so that one sync covers them all.
#
# `log/write_ahead.py` has the rules, and `log/write_ahead_file.py` documents the format and reads it.
#
# Invariants:
# - A log is `pending` from before its first entry is written until its segments have been synced. Both changes need
#   its `sync_lock`.
# - A frame ends at most `window` bytes after the start of the oldest frame with an entry of a pending log.
# - One frame is written and synced at a time. No frame follows a failed one.

cdef enum:
    RING_PAGE = 4096
    SECTOR = 512
    SECTOR_CONTENT = 508  # followed by its checksum
    PAGE_CONTENT = 4064
    FRAMES_PER_RING = 8  # the largest frame has this share of the capacity
    # The sync of a segment takes three requests: for the data, the file's size, and the disk's cache. A disk writes
    # about this much in their time, so a second copy of a longer tail would cost more than it saves.
    MAX_COPIED_TAIL = 98304
    IDENTITY_BYTES = 20

WRITE_AHEAD_PAGE = RING_PAGE
WRITE_AHEAD_FRAMES = FRAMES_PER_RING

cdef packed struct frame_header:
    uint8_t file_id[16]
    uint32_t crc
    uint32_t length
    uint64_t position
    int64_t previous

cdef packed struct entry_header:
    uint8_t identity[IDENTITY_BYTES]
    uint32_t length
    int64_t base_offset
    int64_t created
    uint64_t position


cdef size_t entry_bytes(LogWriterBase log) noexcept:
    """Return the size of an entry for the unsynced tail of a log, or 0 if its segments have to be synced instead."""
    cdef uint64_t end = (<LogStateBase> log._state).active.end
    if log.syncs_directly or log.unsynced or not log._synced_end < end <= log._synced_end + MAX_COPIED_TAIL:
        return 0
    return sizeof(entry_header) + end - log._synced_end


cpdef size_t stored_frame_size(size_t length) noexcept:
    """Return the size of the whole pages that hold a frame of this length."""
    return (length + PAGE_CONTENT - 1) // PAGE_CONTENT * RING_PAGE


cdef void spread_over_sectors(uint8_t* frame, size_t length, size_t size) noexcept nogil:
    """Expand a frame in place to its stored size, with a checksum at the end of each sector."""
    cdef size_t sector = size // SECTOR
    cdef uint32_t crc
    memset(frame + length, 0, sector * SECTOR_CONTENT - length)
    while sector:
        sector -= 1
        memmove(frame + sector * SECTOR, frame + sector * SECTOR_CONTENT, SECTOR_CONTENT)
        crc = crc32c_any(0, frame + sector * SECTOR, SECTOR_CONTENT)
        memcpy(frame + sector * SECTOR + SECTOR_CONTENT, &crc, sizeof(crc))


cdef list with_small_tails(list logs):
    """Return the logs whose tails should share a frame. That needs at least two."""
    cdef list small = [log for log in logs if entry_bytes(<LogWriterBase?> log)]
    return small if len(small) > 1 else []


@cython.final
cdef class WriteAheadRing:
    """The writer of a new write-ahead file. It takes over the descriptor.

    Attributes:
        pending: the logs with entries that are still needed, each with the position of the first, the oldest first.
        identities: those of all logs that have had an entry in the file.
        is_open: whether it accepts frames.
        error: the OSError of the frame that has failed, or None.
    """

    cdef readonly int fd
    cdef readonly dict pending
    cdef readonly set identities
    cdef readonly bint is_open
    cdef readonly object error
    cdef bytes file_id
    cdef Lock lock  # keeps `close` from returning while a frame gets its logs
    cdef uint64_t capacity, window
    cdef readonly uint64_t head  # the position of the next frame
    cdef int64_t previous  # the position of the last frame
    cdef double syncs_owed

    def __cinit__(self, int fd, bytes file_id not None, uint64_t capacity):
        self.fd = fd
        assert len(file_id) == 16 and capacity and capacity % (RING_PAGE * FRAMES_PER_RING) == 0
        self.file_id = file_id
        self.capacity = capacity
        self.window = capacity - capacity // FRAMES_PER_RING
        self.previous = -1
        self.pending = {}
        self.identities = set()
        self.lock = threading.Lock()
        self.is_open = True

    def __dealloc__(self):
        close(self.fd)

    def close(self) -> None:
        """Accept no more frames. The logs of a running one are in `pending` and `identities`."""
        with self.lock:
            self.is_open = False

    cdef uint64_t room(self) except? 0:
        for oldest in self.pending.values():
            return self.window - (self.head - <uint64_t> oldest)
        return self.window

    cpdef list take_overdue(self):
        """Return the logs whose segments should be synced now, to make room for later frames."""
        cdef list logs
        cdef LogWriterBase log
        if self.syncs_owed < 1:
            return []
        logs = list(islice(self.pending, <size_t> min(self.syncs_owed, MAX_FLUSHED_LOGS)))
        self.syncs_owed %= 1
        for log in logs:
            log.syncs_directly = log._ring is not None
        return logs

    cpdef list begin_frame(self, list logs):
        """Begin the syncs of logs with small tails, and write those tails. Does not wait for the disk.

        Returns the logs that are in the frame. Unless there are none, sync `fd` and call `end_frame`.
        """
        cdef list copied = []
        cdef LogWriterBase log
        cdef size_t length = sizeof(frame_header), size
        cdef uint64_t room = 0
        with self.lock:
            room = self.room()
            for log in logs if self.is_open else ():
                size = entry_bytes(log)
                if size == 0 or stored_frame_size(length + size) > min(room, self.capacity - self.window):
                    continue
                if log.begin_sync() is None:
                    continue
                # In a worker thread, the tail may have grown or been synced since it was measured.
                if sizeof(entry_header) + log.syncing_end - log._synced_end != size:
                    unlock_sync(log)
                    continue
                length += size
                copied.append(log)
                if log._ring is None:
                    log._ring = self
                    self.pending[log] = self.head
                    self.identities.add(log.identity)
        # At this pace, all pending logs are synced before the room is used up, and the window stays two thirds full.
        # The fuller it is, the more bytes each sync of a segment covers.
        size = stored_frame_size(length)
        self.syncs_owed += len(self.pending) * size / <double> max(2 * room, size)
        if not copied:
            return copied
        try:
            self.write_frame(copied, length)
        except OSError as error:
            self.end_frame(copied, error.errno)
            return []
        return copied

    cdef int write_frame(self, list logs, size_t length) except -1:
        cdef size_t size = stored_frame_size(length), at = sizeof(frame_header), start = self.head % self.capacity
        cdef size_t before_wrap = min(size, self.capacity - start)
        cdef uint8_t* frame = <uint8_t*> malloc(size)
        cdef frame_header* header = <frame_header*> frame
        cdef LogWriterBase log
        cdef int error
        if frame == NULL:
            raise OSError(ENOMEM, os.strerror(ENOMEM))
        try:
            for log in logs:
                at += write_entry(frame + at, log)
            memcpy(header.file_id, PyBytes_AS_STRING(self.file_id), sizeof(header.file_id))
            header.length = <uint32_t> length
            header.position = self.head
            header.previous = self.previous
            at = sizeof(header.file_id) + sizeof(header.crc)
            with nogil:
                header.crc = crc32c_any(0, frame + at, length - at)
                spread_over_sectors(frame, length, size)
                error = (
                    write_all(self.fd, frame, before_wrap, RING_PAGE + start)
                    or write_all(self.fd, frame + before_wrap, size - before_wrap, RING_PAGE)
                )
        finally:
            free(frame)
        if error:
            raise OSError(error, os.strerror(error))
        self.previous = self.head
        self.head += size
        return 0

    cpdef list end_frame(self, list logs, int error):
        """End a frame with the errno of its sync, or 0.

        Returns the synced offset of each log. After an error it returns None for each, and their segments have to be
        synced instead.
        """
        cdef LogWriterBase log
        cdef list results = []
        if error:
            self.is_open = False
            self.error = OSError(error, os.strerror(error))
        for log in logs:
            if not error:
                (<LogSegment> log.syncing).small_syncs = 0  # zeros ahead of the data would only be written in vain
                log._advance_synced(log.syncing_offset, log.syncing_bytes, log.syncing_end)
            results.append(None if error else log.synced_offset)
            unlock_sync(log)
        return results


cdef Py_ssize_t write_entry(uint8_t* out, LogWriterBase log) except -1:
    """Encode the tail that a log has begun to sync, and return the size. The page cache has the tail."""
    cdef LogSegment segment = <LogSegment> log.syncing
    cdef entry_header* header = <entry_header*> out
    memcpy(header.identity, PyBytes_AS_STRING(log.identity), IDENTITY_BYTES)
    header.length = <uint32_t> (log.syncing_end - log._synced_end)
    header.base_offset = segment.base_offset
    header.created = segment.created
    header.position = log._synced_end
    if pread(segment.fd, out + sizeof(entry_header), header.length, header.position) != header.length:
        raise OSError(EIO, os.strerror(EIO))
    return sizeof(entry_header) + header.length


cdef int unlock_sync(LogWriterBase log) except -1:
    log.syncing = None
    log.sync_lock.release()
    return 0
