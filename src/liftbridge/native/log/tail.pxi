# The offsets of a log, and reads of its newest batches, which followers and waiting subscribers need for every batch.
#
# The subclasses `Log` (log/log.py) and `LogReader` (log/reader.py) add everything else.


cdef class LogBase:
    """The base of `Log`: its offsets, which can be read in any thread."""

    cdef readonly LogStateBase _state
    cdef readonly LogWriterBase writer

    def __init__(self, LogStateBase state not None, LogWriterBase writer not None):
        self._state = state
        self.writer = writer

    @property
    def start_offset(self):
        """The offset of the oldest record, `next_offset` if there is none."""
        return self._state.start_offset

    @property
    def next_offset(self):
        return self._state.active.next_offset

    @property
    def synced_offset(self):
        """The offset below which everything is on disk."""
        return self.writer.synced_offset

    @property
    def last_epoch(self):
        """The leader epoch of the last batch ever appended, 0 for none."""
        return self._state.active.last_epoch


cdef class LogReaderBase:
    """The base of `LogReader`. It serves the reads that need only the open active segment, and passes the others to
    the subclass's `_read_frames` and `_read_batches`, which document the arguments."""

    cdef readonly LogStateBase _state
    cdef readonly LogWriterBase _writer

    def __init__(self, LogStateBase state not None, LogWriterBase writer not None):
        self._state = state
        self._writer = writer

    @property
    def start_offset(self):
        """The offset of the oldest record."""
        return self._state.start_offset

    cdef LogSegment active_with(self, int64_t offset):
        """Return the active segment if it is open and has this offset, and otherwise None."""
        cdef LogSegment active = self._state.active
        if self._state.closed or active.fd < 0 or not active.base_offset <= offset < active.next_offset:
            return None
        self._writer.used = True
        return active

    def read_frames(self, offset, limit, framing, max_bytes=READ_BYTES, nowait=False, only=None):
        cdef LogSegment active = self.active_with(offset)
        cdef LogStateBase state = self._state
        is_plain = active is not None and not active.attributes & BATCH_EXPIRY
        if is_plain and not (state.erased and offset <= state.erased[len(state.erased) - 1]):
            try:
                read = active.read_frames(offset, limit, framing, max_bytes, nowait, 0, only, None, state.erased_keys)
                if read[0] or (read[1] > offset and (only is not None or isinstance(framing, RecordEncoder))):
                    return read
            except CorruptBatchError:
                pass  # the subclass locates the damage
        return self._read_frames(offset, limit, framing, max_bytes, nowait, only)

    def read_batches(self, offset, epoch, max_bytes=READ_BYTES, nowait=False):
        cdef LogSegment active = self._state.active
        if not self._state.closed and offset >= active.next_offset and epoch >= active.last_epoch:
            return b"", []  # the replica is up to date, so do not reopen an idle log's file
        if (active := self.active_with(offset)) is not None:
            try:
                read = read_whole_batches(active, offset, epoch, max_bytes, nowait)
                if read[1] and read[1][0][3] > BATCH_HEADER:  # a control batch may have to be trimmed
                    return read
            except CorruptBatchError:
                pass
        return self._read_batches(offset, epoch, max_bytes, nowait)

    # -- for the subclass to define

    def _read_frames(self, offset, limit, framing, max_bytes, nowait, only):
        """Do the work of `read_frames` for any segment."""
        raise NotImplementedError

    def _read_batches(self, offset, epoch, max_bytes, nowait):
        """Do the work of `read_batches` for any segment."""
        raise NotImplementedError
