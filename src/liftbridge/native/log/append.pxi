# The append and sync path that every batch takes.
#
# With many partitions, nearly every message is a batch of its own, so appends and ordinary syncs avoid Python code.
# The subclasses `LogState` (log/state.py) and `LogWriter` (log/writer.py) document the attributes and handle the rare
# cases: new segments, closed files and errors.


cdef class LogStateBase:
    """The base of `LogState`: what appends and reads of the active segment need, such as size limits and failures."""

    cdef readonly Lock lock
    cdef public object failed
    cdef public object read_only
    cdef public bint closed
    cdef public KeyTable keys
    cdef public DeduplicationState deduplication
    cdef public tuple erased
    cdef public ErasedKeys erased_keys
    cdef SegmentSnapshot _segments
    cdef LogSegment active           # `segments.active`
    cdef int64_t start_offset        # `segments.start`
    cdef LogOptions _options
    cdef uint64_t segment_bytes   # this and the next three attributes are derived from `options`
    cdef uint64_t limited_bytes
    cdef double segment_messages
    cdef int64_t segment_max_age

    def __cinit__(self):
        self.lock = threading.Lock()

    @property
    def segments(self):
        return self._segments

    @segments.setter
    def segments(self, SegmentSnapshot segments):
        # Freeing the old segments can run Python code and switch threads. Keep them alive until all fields are
        # updated, so that no thread sees only some of the changes.
        before = self._segments
        start_offset = segments.start
        self.active = segments.active
        self.start_offset = start_offset
        self._segments = segments
        del before

    @property
    def options(self):
        return self._options

    @options.setter
    def options(self, LogOptions options):
        self._options = options
        self.segment_bytes = options.segment_bytes
        self.limited_bytes = options.limited_segment_bytes
        self.segment_messages = options.segment_messages
        self.segment_max_age = options.segment_max_age_ns

    cdef inline bint is_usable(self) noexcept:
        """Return whether the log accepts changes, and has its file open."""
        return self.failed is None and not self.closed and self.active.fd >= 0

    cpdef bint is_full(self, size_t size, int64_t timestamp) noexcept:
        """Return whether the log must roll before it appends a batch of `size` bytes that starts at `timestamp`."""
        cdef LogSegment active = self.active
        cdef uint64_t max_bytes = self.limited_bytes if active.count >= self.segment_messages else self.segment_bytes
        return (
            active.next_offset - active.base_offset > INT32_MAX  # index entries store 32-bit relative offsets
            or active.end - FIRST_POSITION + size > max_bytes
            or active.is_old(timestamp, self.segment_max_age)
        )


cdef class LogWriterBase:
    """The base of `LogWriter`: appends to the open active segment, and syncs that need only that segment."""

    def __init__(self, LogStateBase state not None, bytes identity not None):
        self._state = state
        self.identity = identity
        self.sync_lock = threading.Lock()
        self.unsynced = []

    cdef int64_t next_offset(self) noexcept:
        return (<LogStateBase> self._state).active.next_offset

    @property
    def unsynced_bytes(self):
        """The number of bytes appended since the last sync began."""
        return self._written_bytes - self._synced_bytes

    cpdef int64_t append(self, BatchBuilder builder, uint64_t epoch=0) except -1:
        """Append the records of a builder as one batch of a leader epoch. Returns the offset of the first.

        Raises OSError if the file system refuses the write. Nothing is appended in that case, and the log remains
        usable. Raises LogFailedError if the log has failed, and ValueError if the batch is empty, or if the epoch is
        older than the last one.
        """
        cdef LogStateBase state = <LogStateBase> self._state
        cdef LogSegment active
        cdef KeyTable keys
        cdef int64_t offset
        if builder is None:
            raise TypeError("the builder is None")
        if state.active.fd < 0:
            self._make_room()
        state.lock.acquire()
        try:
            active = state.active if state.is_usable() and state.read_only is None else self._appendable()
            self.used = True
            if active.count and state.is_full(builder.length, builder.base_timestamp):
                active = self._roll_full(builder.base_timestamp)
            offset = active.next_offset
            keys = state.keys
            if keys is not None:
                keys.step_pending(builder, offset, KEYS_LINK)
            try:
                active._append(builder, offset, epoch)
            except BaseException as error:
                if keys is not None:
                    keys.step_pending(builder, offset, KEYS_UNDO)
                if isinstance(error, OSError):
                    self._check_failed_write(active, error)
                raise
            self._written_bytes += builder.length
            return offset
        finally:
            state.lock.release()

    def append_batches(self, ReceivedBatches received not None, size_t count) -> None:
        """Append the last `count` batches that were received from the leader, at their offsets in its log.

        Missing offsets before and between them are stored as gaps. Raises the errors of `append`. After an OSError, the
        batches before the failed write remain.
        """
        cdef LogStateBase state = <LogStateBase> self._state
        cdef LogSegment active
        cdef size_t at, stop
        cdef uint64_t before
        assert count <= received.number, (count, received.number)
        at = received.number - count
        known = state.deduplication
        if state.active.fd < 0:
            self._make_room()
        with state.lock:
            active = state.active if state.is_usable() and state.read_only is None else self._appendable()
            self.used = True
            # If this replica was the leader before, it may have recorded ids of messages that it never appended.
            forget_unappended(known, active.next_offset)
            while at < received.number:
                if active.count and state.is_full(received.infos[at].length, received.infos[at].base_timestamp):
                    active = self._roll_full(time.time_ns())  # local time, not the leader's timestamp
                before = active.end
                try:
                    if received.infos[at].base_offset > active.next_offset:
                        active.append_gap(received.infos[at].base_offset)
                        known.record_removed(active.next_offset, time.time_ns())
                    stop = end_of_write(state, received, at)
                    append_whole_batches(active, received, at, stop)
                except OSError as error:
                    self._check_failed_write(active, error)
                    raise
                finally:
                    self._written_bytes += active.end - before
                received.learn(known, state.keys, at, stop)
                at = stop

    def begin_sync(self):
        """Begin a sync for which one fdatasync of the active segment is enough. Does not block.

        Returns the descriptor, which stays open until the caller has synced it and called `end_sync`. Returns None if
        the caller has to use `sync` instead, because more work is needed or another sync is in progress.
        """
        cdef LogStateBase state = <LogStateBase> self._state
        if not self.sync_lock.acquire(False):
            return None
        with state.lock:
            if (
                state.is_usable() and not self.unsynced and state.active.end < self._next_checkpoint
                and (self._written_bytes != self._synced_bytes or self._ring is not None)
            ):
                self.syncing = state.active
                self.syncing_offset = state.active.next_offset
                self.syncing_bytes = self._written_bytes
                self.syncing_end = state.active.end
                return state.active.fd
        self.sync_lock.release()
        return None

    def end_sync(self, int error):
        """End a sync with the errno of the fdatasync, or 0. Returns the synced offset; raises like `sync`."""
        cdef LogStateBase state = <LogStateBase> self._state
        assert self.syncing is not None, "end_sync was called without begin_sync"
        self.syncing = None
        try:
            if error:
                self._fail(OSError(error, os.strerror(error)))
            with state.lock:
                self._advance_synced(self.syncing_offset, self.syncing_bytes, self.syncing_end)
            self._release_entries()
            return self.synced_offset
        finally:
            self.sync_lock.release()

    cpdef int _advance_synced(self, int64_t offset, uint64_t written_bytes, uint64_t end) except -1:
        self.synced_offset = (<LogStateBase> self._state).active.synced_offset = offset
        self._synced_bytes = written_bytes
        self._synced_end = end
        return 0

    cpdef int _release_entries(self) except -1:
        """Tell the write-ahead log that the segments have been synced. The caller holds `sync_lock`."""
        if self._ring is not None:
            del (<WriteAheadRing> self._ring).pending[self]
            self._ring = None
            self.syncs_directly = False
        return 0

    # -- for the subclass to define

    def _make_room(self):
        """Close the files of other logs if too many are open, before this one opens its own."""
        raise NotImplementedError

    def _appendable(self):
        """Return the open active segment, or raise if appends are impossible. Needs the state lock."""
        raise NotImplementedError

    def _roll_full(self, now):
        """Seal the active segment, and return the new one. Needs the state lock."""
        raise NotImplementedError

    def _check_failed_write(self, active, error):
        """Raise LogFailedError if a failed write has left partial data that could not be truncated."""
        raise NotImplementedError

    def _fail(self, error):
        """Mark the log as failed after a failed sync, and raise."""
        raise NotImplementedError


cdef size_t end_of_write(LogStateBase state, ReceivedBatches received, size_t at) noexcept:
    """Return the end index of the run of batches, starting at `at`, that one write can append."""
    cdef size_t end = at + 1, size = received.infos[at].length
    while end < received.number and received.infos[end].base_offset == batch_next(&received.infos[end - 1]):
        size += received.infos[end].length
        if state.is_full(size, received.infos[end].base_timestamp):
            break
        end += 1
    return end
