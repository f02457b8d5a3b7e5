# Compaction by key: reads segments to collect keys, and to count or copy the surviving records. compact.h decides which
# records survive, and log/compaction.py decides what is compacted and when.
#
# A step reads about a megabyte without the GIL. Between steps, the caller can wait or stop. A compressed or encrypted
# batch ends a step, because its codec needs the GIL.

cdef extern from "native/log/compact.h" nogil:
    ctypedef struct key_slot:
        pass

    ctypedef struct key_map:
        key_slot* slots
        uint32_t capacity
        uint32_t room
        uint32_t used
        uint64_t secret[2]

    ctypedef struct compaction_rules:
        int64_t limit
        bint tombstones
        int64_t deletions_below
        int64_t expired_at
        int64_t now
        const clock_errors* clock
        const int64_t* erased
        size_t erased_count

    ctypedef struct survivors:
        size_t length
        uint32_t count
        int64_t deletions_end
        int64_t next_expiry
        int64_t first_timestamp
        int64_t max_timestamp
        uint16_t attributes

    uint64_t c_siphash13 "siphash13"(const uint64_t* secret, const uint8_t* data, size_t length)
    const char* keys_add_batch(
        key_map* keys, const uint8_t* records, const batch_info* info, int64_t first, int64_t limit, int64_t* stop)
    const char* survivors_copy(
        const key_map* keys, const compaction_rules* rules, const uint8_t* records, const batch_info* info,
        uint8_t* out, survivors* kept)
    void survivors_header(batch_info* info, const survivors* kept, bint gap)

cdef enum:
    COMPACT_STEP_BYTES = 1024 * 1024  # bytes per step and per write


def siphash13(const uint8_t[::1] data not None, uint64_t secret_low, uint64_t secret_high):
    """Return the SipHash-1-3 of `data` with a secret of 128 bits."""
    cdef uint8_t nothing = 0
    cdef size_t length = data.shape[0]
    cdef uint64_t[2] secret
    secret[0] = secret_low
    secret[1] = secret_high
    return c_siphash13(secret, &data[0] if length else &nothing, length)


cdef class CompactionKeyMap:
    """The last offset of each key in the uncompacted part of a log, and the rules for which records survive.

    Arguments:
        memory_bytes: maximum size of the map of keys.
        records: maximum number of keys.
        secret: 16 random bytes that seed the hash function.

    Raises ValueError if `memory_bytes` is too small for one key; MemoryError.
    """

    cdef key_map keys
    cdef compaction_rules rules
    cdef ClockSkewPeriodTable clock
    cdef int64_t* erased

    def __cinit__(self, uint64_t memory_bytes, uint64_t records, const uint8_t[::1] secret not None):
        cdef uint64_t most = memory_bytes // sizeof(key_slot)
        cdef uint64_t slots = (records + 1) * 4 // 3 + 2
        if most < 2:
            raise ValueError(f"{memory_bytes} bytes of memory are too few for compaction's key map")
        if secret.shape[0] != sizeof(self.keys.secret):
            raise ValueError("the hash secret must be 16 bytes long")
        memcpy(self.keys.secret, &secret[0], sizeof(self.keys.secret))
        self.keys.capacity = <uint32_t>min(most, slots, <uint64_t>UINT32_MAX)
        self.keys.room = max(self.keys.capacity // 4 * 3, <uint32_t>1)
        self.keys.slots = <key_slot*>calloc(self.keys.capacity, sizeof(key_slot))
        if self.keys.slots == NULL:
            raise MemoryError

    def __dealloc__(self):
        free(self.keys.slots)
        free(self.erased)

    def __len__(self):
        return self.keys.used

    def decide(
        self, *, int64_t limit, bint tombstones, int64_t deletions_below, int64_t expired_at, int64_t now,
        ClockSkewPeriodTable clock not None,
    ):
        """Set the rules that decide which records survive.

        Arguments:
            limit: nothing at or above this offset is removed.
            tombstones: whether a record without a value deletes its key.
            deletions_below, expired_at: tombstones below this offset are removed, and so are the records there that
                had expired at this time.
            now: the current time, ns since the epoch.
            clock: the errors of the clock, which correct the expiry times.
        """
        self.rules.limit = limit
        self.rules.tombstones = tombstones
        self.rules.deletions_below = deletions_below
        self.rules.expired_at = min(expired_at, now)
        self.rules.now = now
        self.clock = clock
        self.rules.clock = &self.clock.known

    def erase(self, offsets):
        """Remove only the records at `offsets`, ignoring all other rules. Call once, with at least one offset."""
        cdef list ascending = sorted(offsets)
        cdef size_t at
        assert ascending and self.erased == NULL
        self.erased = <int64_t*>calloc(len(ascending), sizeof(int64_t))
        if self.erased == NULL:
            raise MemoryError
        for at in range(<size_t>len(ascending)):
            self.erased[at] = ascending[at]
        self.rules.erased = self.erased
        self.rules.erased_count = len(ascending)


cdef class CompactedSegmentWriter:
    """The writer of a compacted segment, which appends batches after the header block of a new file.

    Arguments:
        fd: open for writing. The caller closes it.
        path: the path to show in error messages.
        codec: as in `LogSegment`.
        last_timestamp: the largest timestamp of the log before the segment.
    """

    cdef int fd
    cdef object path
    cdef BatchCodec codec
    cdef bint encoding
    cdef uint8_t* buf       # batches that were not written yet
    cdef size_t length
    cdef size_t capacity
    cdef uint64_t written
    cdef int64_t last_timestamp
    cdef readonly uint64_t count  # the number of records

    def __cinit__(self, int fd, path, BatchCodec codec=None, int64_t last_timestamp=0):
        self.last_timestamp = last_timestamp
        self.fd = fd
        self.path = path
        self.codec = codec
        self.encoding = codec is not None and codec.encodes
        self.written = FIRST_POSITION

    def __dealloc__(self):
        free(self.buf)

    @property
    def end(self):
        """The file position after the last batch."""
        return self.written + self.length

    cdef int _make_room(self, size_t size) except -1 nogil:
        cdef size_t capacity
        cdef void* grown
        if self.length + size > self.capacity:
            capacity = max(self.length + size, <size_t>(2 * COMPACT_STEP_BYTES))
            grown = realloc(self.buf, capacity)
            if grown == NULL:
                raise MemoryError("no memory to copy a batch during compaction")
            self.buf = <uint8_t*>grown
            self.capacity = capacity
        return 0

    cdef int _finish_batch(self, batch_info* info) except -1 nogil:
        """Add the batch whose body is in the buffer, and write its header."""
        raise_timestamps(info, self.last_timestamp)
        self.last_timestamp = info.max_timestamp
        if self.encoding and info.count:
            with gil:
                self._encode(info)
        if self.written + self.length + info.length > UINT32_MAX:
            raise ValueError("a compacted segment would be longer than 4 GiB")
        batch_finish(self.buf + self.length, info)
        self.length += info.length
        self.count += info.count
        if self.length >= COMPACT_STEP_BYTES:
            self._flush()
        return 0

    cdef int _encode(self, batch_info* info) except -1:
        cdef bytes body = self.codec.encode_records(self.buf + self.length + BATCH_HEADER, info)
        self._make_room(BATCH_HEADER + <size_t>len(body))
        memcpy(self.buf + self.length + BATCH_HEADER, PyBytes_AS_STRING(body), len(body))
        info.length = <uint32_t>(BATCH_HEADER + len(body))
        return 0

    cdef int _flush(self) except -1 nogil:
        cdef int error = write_all(self.fd, self.buf, self.length, self.written)
        if error:
            with gil:
                raise OSError(error, os.strerror(error), str(self.path))
        self.written += self.length
        self.length = 0
        return 0

    def flush(self):
        """Write the buffered batches. Raises OSError, in which case they may be partly written."""
        with nogil:
            self._flush()


cdef class CompactionPass:
    """One stepwise pass over the batches of a segment. Use an instance with only one of `note`, `measure` and `copy`.

    Arguments:
        epoch: the last leader epoch before the segment.
        start: skip batches before this offset.

    Attributes:
        next_offset: the offset after the batches that were read.
        kept_bytes: the size of the surviving batches.
        deletions_end, next_expiry: as in `CompactionState`, for the surviving records.
        removed: how many records do not survive
        stopped: the first offset whose key `note` did not add, or -1.

    Each step returns the number of bytes that it has read. Raises CorruptBatchError, OSError, MemoryError.
    """

    cdef LogSegment segment
    cdef _SegmentReadContext bodies
    cdef window w
    cdef uint64_t position
    cdef uint64_t epoch
    cdef readonly int64_t next_offset
    cdef readonly int64_t stopped
    cdef readonly uint64_t kept_bytes
    cdef readonly int64_t deletions_end, next_expiry
    cdef readonly uint64_t removed

    def __cinit__(self, LogSegment segment not None, uint64_t epoch, int64_t start=-1):
        self.segment = segment
        self.epoch = epoch
        self.bodies = _SegmentReadContext(segment.codec)
        segment._open_window(&self.w, segment.end, WINDOW_AHEAD, False, self.bodies)
        self.position = segment.end
        if segment.index.count:
            self.position = segment.index.entries[segment.index.entry_at(max(start, segment.base_offset))].position
        self.next_offset = segment.base_offset
        self.stopped = -1
        self.next_expiry = INT64_MAX

    def __dealloc__(self):
        free(self.w.data)

    @property
    def done(self):
        """Whether all batches were read."""
        return self.position >= self.w.end

    cdef const uint8_t* _next(self, batch_info* info, const uint8_t** batch) noexcept nogil:
        """Return the records of the next batch, or NULL if it is damaged."""
        cdef const uint8_t* records
        batch[0] = window_batch(&self.w, self.position, info)
        if batch[0] == NULL:
            return NULL
        records = window_records(&self.w, batch[0], info)
        if records == NULL:
            self.w.bad_at = self.position
        return records

    cdef bint _pass(self, const batch_info* info, uint64_t start) noexcept nogil:
        """Advance past a batch. Returns whether the current step, begun at file position `start`, should end."""
        self.position += info.length
        self.next_offset = batch_next(info)
        if info.epoch > self.epoch:
            self.epoch = info.epoch
        return info.attributes & BATCH_CODED or self.position - start >= COMPACT_STEP_BYTES

    cdef uint64_t _end_step(self, uint64_t start) except? 0:
        self.bodies.opened.clear()
        if self.w.reason != NULL or self.w.error:
            _raise_for(&self.w, self.segment.path)
        return self.position - start

    def add_keys(self, CompactionKeyMap keys not None, int64_t first, int64_t limit):
        """Read the next batches, and add the keys of the records in [`first`, `limit`) to `keys`."""
        cdef uint64_t start = self.position
        cdef batch_info info
        cdef const uint8_t* batch
        cdef const uint8_t* records
        cdef const char* reason
        with nogil:
            while self.position < self.w.end:
                if self.next_offset >= limit:
                    self.stopped = limit
                    break
                records = self._next(&info, &batch)
                if records == NULL:
                    break
                reason = keys_add_batch(&keys.keys, records, &info, first, limit, &self.stopped)
                if reason != NULL:
                    window_bad(&self.w, self.position, reason)
                    break
                if self._pass(&info, start) or self.stopped >= 0:
                    break
        return self._end_key_step(start)

    cdef object _end_key_step(self, uint64_t start):
        cdef uint64_t size = self._end_step(start)
        if self.stopped >= 0:
            self.position = self.w.end
        return size

    def measure(self, CompactionKeyMap keys not None):
        """Count the surviving records of the next batches."""
        cdef uint64_t start = self.position
        cdef batch_info info
        cdef survivors kept
        cdef const uint8_t* batch
        cdef const uint8_t* records
        cdef const char* reason
        with nogil:
            while self.position < self.w.end:
                records = self._next(&info, &batch)
                if records == NULL:
                    break
                reason = survivors_copy(&keys.keys, &keys.rules, records, &info, NULL, &kept)
                if reason != NULL:
                    window_bad(&self.w, self.position, reason)
                    break
                if self._count(&info, &kept, False):
                    # This is an estimate for compressed batches.
                    self.kept_bytes += (info.length - BATCH_HEADER) * kept.length // max(info.raw_length, 1)
                if self._pass(&info, start):
                    break
        return self._end_step(start)

    cdef bint _count(self, const batch_info* info, const survivors* kept, bint gap) noexcept nogil:
        """Update the statistics for a batch, excluding its body size. Returns whether the output keeps the batch."""
        self.removed += info.count - kept.count
        self.deletions_end = max(self.deletions_end, kept.deletions_end)
        self.next_expiry = min(self.next_expiry, kept.next_expiry)
        if kept.count or gap or info.attributes & BATCH_CONTROL or info.epoch > self.epoch:
            self.kept_bytes += BATCH_HEADER
            return True
        return False

    def copy(self, CompactionKeyMap keys not None, CompactedSegmentWriter output not None):
        """Copy the surviving records of the next batches to `output`."""
        cdef uint64_t start = self.position
        cdef batch_info info, header
        cdef bint gap
        cdef survivors kept
        cdef const uint8_t* batch
        cdef const uint8_t* records
        cdef const char* reason
        with nogil:
            while self.position < self.w.end:
                records = self._next(&info, &batch)
                if records == NULL:
                    break
                output._make_room(BATCH_HEADER + <size_t>info.raw_length)
                reason = survivors_copy(
                    &keys.keys, &keys.rules, records, &info, output.buf + output.length + BATCH_HEADER, &kept)
                if reason != NULL:
                    window_bad(&self.w, self.position, reason)
                    break
                # Keep a control batch in place of erased records. They may be the last in the log, and without that
                # batch a follower could not advance past their offsets.
                gap = keys.rules.erased_count or (
                    info.attributes & BATCH_CONTROL and batch_next(&info) == self.segment.next_offset)
                if self._count(&info, &kept, gap):
                    header = info
                    survivors_header(&header, &kept, gap)
                    self.kept_bytes += header.length - BATCH_HEADER
                    output._finish_batch(&header)
                if self._pass(&info, start):
                    break
        return self._end_step(start)
