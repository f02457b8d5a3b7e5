# The Python interface of the key table (keys.h), and the scans of segments that fill and check it.

from array import array

cdef extern from "native/log/keys.h" nogil:
    const int KEY_SHARDS
    const size_t KEY_COUNTS

    ctypedef struct key_entry:
        pass

    ctypedef struct key_shard:
        pass

    void shard_free(key_shard* shard)

    ctypedef struct pthread_mutex_t:
        pass

    ctypedef struct key_table:
        pthread_mutex_t lock
        uint64_t secret[2]
        uint64_t scatter
        int64_t complete_from
        uint64_t losses
        int64_t purged
        bint tracks_expiry
        bint lacks_expiries
        int64_t expiry_margin
        int64_t margin_until
        uint32_t part
        uint32_t parts
        key_shard* shards

    ctypedef enum key_step:
        KEYS_NOTE
        KEYS_LINK
        KEYS_UNDO

    int pthread_mutex_init(pthread_mutex_t* lock, void* attributes)
    int pthread_mutex_destroy(pthread_mutex_t* lock)
    void crc32_init()
    uint32_t key_partition(const uint8_t* key, size_t length, uint32_t partitions)
    uint64_t keys_newest(key_table* table, const uint8_t* key, size_t length, int64_t now)
    uint64_t pending_newest(const uint8_t* p, const uint8_t* end, int64_t base, const uint8_t* key, size_t length)
    const char* keys_step(key_table* table, const uint8_t* records, const batch_info* info, key_step step)
    const char* find_misplaced(
        const uint8_t* records, const batch_info* info, int64_t first, uint32_t partition, uint32_t partitions,
        int64_t* misplaced)
    size_t keys_count(key_table* table)
    void table_dump(const key_table* table, uint8_t* out)
    int keys_merge(key_table* table, const uint8_t* dump, size_t length, int64_t first, int64_t limit)
    size_t keys_offsets(
        key_table* table, int64_t first, int64_t limit, bint tombstones, int64_t now, int64_t* out, size_t room)
    int64_t keys_mark(key_table* table, int64_t first, int64_t limit, bint tombstones, uint64_t* bits)
    int64_t keys_next_expiry(key_table* table)
    size_t keys_expired(key_table* table, int64_t now, int64_t* out, size_t room)
    void keys_hide(key_table* table, const int64_t* erased, size_t count, erased_keys keys)

crc32_init()

UNKNOWN_OFFSET = OFFSET_UNKNOWN
KEYED_BATCH_BYTES = LINKED_BATCH_BYTES


cdef uint32_t partition_of_key(const uint8_t* key, size_t length, uint32_t partitions) noexcept nogil:
    return key_partition(key, length, partitions)


cdef class KeyTable:
    """The offset of the newest record of each key in a log. Any thread may use it.

    `secret` has 16 bytes. Only tables with the same secret can be merged. A new table knows nothing: every key is
    unknown until `complete_from` is set. With `parts`, the table takes only one of that many shares of the keys.
    """

    def __cinit__(self, bytes secret not None, uint32_t part=0, uint32_t parts=0):
        cdef key_table* table = <key_table*> calloc(1, sizeof(key_table))
        assert len(secret) == 16, len(secret)
        if table == NULL:
            raise MemoryError
        self.table = table
        pthread_mutex_init(&table.lock, NULL)
        memcpy(table.secret, PyBytes_AS_STRING(secret), 16)
        table.scatter = int.from_bytes(os.urandom(8), "little") | 1
        table.complete_from = table.expiry_margin = INT64_MAX
        table.part = part
        table.parts = parts

    def __dealloc__(self):
        cdef key_table* table = <key_table*> self.table
        if table != NULL:
            for i in range(KEY_SHARDS):
                shard_free(&table.shards[i])
            pthread_mutex_destroy(&table.lock)
            free(table)

    def __len__(self):
        return keys_count(<key_table*> self.table)

    @property
    def complete_from(self) -> int:
        """The offset from which the table has seen every record. Set it only while no append is running."""
        return (<key_table*> self.table).complete_from

    @complete_from.setter
    def complete_from(self, int64_t offset):
        (<key_table*> self.table).complete_from = offset

    @property
    def is_complete(self) -> bool:
        """Whether the table knows every key."""
        return (<key_table*> self.table).complete_from <= (<key_table*> self.table).purged

    @property
    def losses(self) -> int:
        """How often the table has lost track of a key, and has therefore raised `complete_from`."""
        return (<key_table*> self.table).losses

    @property
    def tracks_expiry(self):
        """Whether the table notes when the records that are added from now on expire."""
        return (<key_table*> self.table).tracks_expiry

    @tracks_expiry.setter
    def tracks_expiry(self, bint value):
        (<key_table*> self.table).tracks_expiry = value

    @property
    def lacks_expiries(self):
        """Whether all records have to be added again, because the table may not know when some expire."""
        return (<key_table*> self.table).lacks_expiries

    @lacks_expiries.setter
    def lacks_expiries(self, bint value):
        (<key_table*> self.table).lacks_expiries = value

    def set_expiry_margin(self, int64_t margin, int64_t until):
        """Until the clock shows `until`, let conditions treat a record as deleted `margin` ns after its expiry."""
        (<key_table*> self.table).expiry_margin = margin
        (<key_table*> self.table).margin_until = until

    @property
    def next_expiry(self) -> int:
        """A time before which no key's newest record expires."""
        return keys_next_expiry(<key_table*> self.table)

    def hide(self, int64_t purged, erased, ErasedKeys keys not None=ErasedKeys()):
        """Treat the records below `purged`, at the ascending offsets `erased`, and of the erased keys as missing."""
        cdef const int64_t[::1] offsets = array("q", erased)
        (<key_table*> self.table).purged = purged
        keys_hide(<key_table*> self.table, &offsets[0] if offsets.shape[0] else NULL, offsets.shape[0], keys.known)
        self.erased = offsets, keys

    def newest(self, bytes key not None, bint tombstones=True) -> int:
        """Return the offset of a key's newest record, -1 if it has none, or UNKNOWN_OFFSET.

        Unless `tombstones` is true, a key whose newest record is a tombstone has none.
        """
        cdef bint is_tombstone = False
        cdef int64_t offset = self.find(key, len(key), None, 0, 0, &is_tombstone)
        return -1 if is_tombstone and not tombstones else offset

    cdef int64_t find(
        self, const uint8_t* key, size_t length, BatchBuilder pending, int64_t base, int64_t now, bint* is_deleted,
    ) noexcept nogil:
        cdef uint64_t link = 0
        if pending is not None and pending.count:
            link = pending_newest(pending.buf + BATCH_HEADER, pending.buf + pending.length, base, key, length)
        if link == 0:
            link = keys_newest(<key_table*> self.table, key, length, now)
        is_deleted[0] = link != LINK_UNKNOWN and link & LINK_TOMBSTONE
        return link_offset(link)

    def offsets(self, int64_t first, int64_t limit, *, bint tombstones, int64_t now=0):
        """Return the ascending offsets of the keys' newest records in a range that ends within the log.

        Those that have expired at `now` are left out. A key that gets a new record meanwhile may be, too. Blocks.
        """
        cdef size_t count = len(self)
        cdef bytes packed = PyBytes_FromStringAndSize(NULL, count * sizeof(int64_t))
        cdef int64_t* out = <int64_t*> PyBytes_AS_STRING(packed)
        with nogil:
            count = keys_offsets(<key_table*> self.table, first, limit, tombstones, now, out, count)
        return memoryview(packed).cast("q")[:count]

    def expired(self, int64_t now):
        """Return the ascending offsets of the keys' newest records that have expired at `now`. Blocks."""
        cdef size_t count = len(self)
        cdef bytes packed = PyBytes_FromStringAndSize(NULL, count * sizeof(int64_t))
        cdef int64_t* out = <int64_t*> PyBytes_AS_STRING(packed)
        with nogil:
            count = keys_expired(<key_table*> self.table, now, out, count)
        return memoryview(packed).cast("q")[:count]

    def dump(self) -> bytes:
        """Return the content for `merge`. No other thread may use the table meanwhile."""
        cdef size_t size = sizeof(key_entry) + (sizeof(int64_t) if self.tracks_expiry else 0)
        cdef bytes content = PyBytes_FromStringAndSize(NULL, KEY_COUNTS + len(self) * size)
        cdef uint8_t* out = <uint8_t*> PyBytes_AS_STRING(content)
        with nogil:
            table_dump(<key_table*> self.table, out)
        return content

    def merge(self, bytes content not None, int64_t first=0, int64_t limit=0):
        """Add a result of `dump`, in place of the records in a range of offsets. Raises ValueError if it is invalid."""
        cdef const uint8_t* dump = content
        cdef size_t length = len(content)
        cdef int status
        with nogil:
            status = keys_merge(<key_table*> self.table, dump, length, first, limit)
        if status < 0:
            raise ValueError("the keys do not have the length that their counts declare")

    def remove(self, int64_t first, int64_t limit):
        """Forget the keys whose newest record is in a range of offsets."""
        self.merge(bytes(KEY_COUNTS), first, limit)

    def add(self, LogSegment segment not None, int64_t limit=INT64_MAX):
        """Add the batches of a segment that begin below `limit`. Blocks. Raises CorruptBatchError, OSError."""
        self._scan(segment, segment.base_offset, limit, KEYS_NOTE)

    def undo(self, LogSegment segment not None, int64_t offset):
        """Return to the state before the batch with `offset`, which a truncation removes with all later ones.

        Call it for each affected segment, the oldest first. Blocks. Raises CorruptBatchError, OSError.
        """
        self._scan(segment, offset, INT64_MAX, KEYS_UNDO)

    cdef int _scan(self, segment, int64_t offset, int64_t limit, int step) except -1:
        cdef _BatchScan scan = _BatchScan(segment, offset, limit)
        cdef const char* reason
        while scan.advance():
            with nogil:
                reason = keys_step(<key_table*> self.table, scan.records, &scan.info, <key_step> step)
                while reason == NULL and scan.advance_in_memory():
                    reason = keys_step(<key_table*> self.table, scan.records, &scan.info, <key_step> step)
            scan.check(reason)
        return 0

    cdef void step_pending(self, BatchBuilder builder, int64_t base, int step) noexcept:
        """Apply a step to a batch that is not in the log."""
        cdef batch_info info
        info.base_offset = base
        info.count = builder.count
        info.last_delta = builder.count + builder.skipped - 1
        info.raw_length = <uint32_t>(builder.length - BATCH_HEADER)
        if builder.count:
            keys_step(<key_table*> self.table, builder.buf + BATCH_HEADER, &info, <key_step> step)


cdef class NewestOffsets:
    """The offsets of the keys' newest records in a range, with one bit for each offset. Creating it blocks.

    A key that gets a new record meanwhile may be left out.
    """

    cdef uint64_t* bits
    cdef int64_t first, size
    cdef readonly int64_t next_offset  # the lowest such offset after the range, or INT64_MAX

    def __cinit__(self, KeyTable table not None, int64_t first, int64_t limit, *, bint tombstones):
        assert 0 <= first <= limit, (first, limit)
        self.first = first
        self.size = limit - first
        self.bits = <uint64_t*> calloc(self.size // 64 + 1, sizeof(uint64_t))
        if self.bits == NULL:
            raise MemoryError
        with nogil:
            self.next_offset = keys_mark(<key_table*> table.table, first, limit, tombstones, self.bits)

    def __dealloc__(self):
        free(self.bits)

    def part(self, int64_t offset, uint16_t span):
        """Return the first of the offsets from `offset` on, and those that are less than `span` above it."""
        cdef bytes packed = PyBytes_FromStringAndSize(NULL, span * sizeof(int64_t))
        cdef int64_t* out = <int64_t*> PyBytes_AS_STRING(packed)
        cdef int64_t at = max(offset, self.first) - self.first, end = self.size, count = 0
        cdef uint64_t rest
        while at < end and count < span:
            rest = self.bits[at >> 6] >> (at & 63)
            if rest & 1:
                out[count] = self.first + at
                count += 1
                end = min(end, at + span)
            at = at + 1 if rest else (at | 63) + 1
        return memoryview(packed).cast("q")[:count]


cdef class _BatchScan:
    """A scan of a segment's batches, from the one with an offset up to `limit` or the end. Damage raises an error."""

    cdef LogSegment segment
    cdef _SegmentReadContext bodies
    cdef window w
    cdef uint64_t position
    cdef int64_t first, limit
    cdef batch_info info
    cdef const uint8_t* records

    def __cinit__(self, LogSegment segment not None, int64_t offset, int64_t limit=INT64_MAX):
        self.segment = segment
        self.first = max(offset, segment.base_offset)
        self.limit = limit
        self.bodies = _SegmentReadContext(segment.codec)
        segment._readable_until(segment._readable_until(self.first, INT64_MAX), INT64_MAX)  # raises for any hole
        segment._open_window(&self.w, segment.end, WINDOW_AHEAD, False, self.bodies)
        self.position = self.w.end
        if segment.index.count:
            self.position = segment._begin_at(&self.w, segment.index.entry_at(self.first))

    def __dealloc__(self):
        free(self.w.data)

    cdef bint advance(self) except -1:
        """Read the next batch into `info` and `records`. Return False at the end."""
        cdef bint has_batch
        self.bodies.opened.clear()
        with nogil:
            has_batch = self._read()
        if self.w.reason != NULL or self.w.error:
            _raise_for(&self.w, self.segment.path)
        return has_batch

    cdef bint advance_in_memory(self) noexcept nogil:
        """Like `advance`, but only for a plain batch that was read ahead, so that small batches need no GIL."""
        return not self.info.attributes & BATCH_CODED and window_holds_batch(&self.w, self.position) and self._read()

    cdef bint _read(self) noexcept nogil:
        cdef const uint8_t* batch
        while self.position < self.w.end and self.w.reason == NULL and not self.w.error:
            batch = window_batch(&self.w, self.position, &self.info)
            if batch == NULL or not window_follows(&self.w, self.position, &self.info):
                break
            if self.info.base_offset >= self.limit:
                self.position = self.w.end
                break
            self.w.bad_at = self.position
            self.position += self.info.length
            if self.info.count and batch_next(&self.info) > self.first:
                self.records = window_records(&self.w, batch, &self.info)
                return self.records != NULL
        return False

    cdef int check(self, const char* reason) except -1:
        """Raise CorruptBatchError if there is a reason why the current batch is invalid."""
        if reason != NULL:
            raise CorruptBatchError(self.segment.path, self.w.bad_at, reason.decode())
        return 0


def first_misplaced(LogSegment segment not None, int64_t offset, uint32_t partition, uint32_t partitions):
    """Return the first offset from `offset` on whose key belongs to another partition, or -1.

    Blocks. Raises CorruptBatchError, OSError.
    """
    cdef _BatchScan scan = _BatchScan(segment, offset)
    cdef int64_t misplaced = -1
    cdef const char* reason
    while misplaced < 0 and scan.advance():
        with nogil:
            reason = find_misplaced(scan.records, &scan.info, offset, partition, partitions, &misplaced)
            while reason == NULL and misplaced < 0 and scan.advance_in_memory():
                reason = find_misplaced(scan.records, &scan.info, offset, partition, partitions, &misplaced)
        scan.check(reason)
    return misplaced


def offsets_of_erased(LogSegment segment not None, ErasedKeys erased not None):
    """Return the offsets of a segment's records that belong to erased keys. Blocks. Raises like `first_misplaced`."""
    cdef _BatchScan scan = _BatchScan(segment, segment.base_offset)
    cdef record_list selected
    cdef const char* reason
    cdef size_t i
    cdef list offsets = []
    memset(&selected, 0, sizeof(selected))
    try:
        while scan.advance():
            with nogil:
                while True:
                    selected.count = 0
                    reason = batch_records(
                        scan.records, &scan.info, 0, INT64_MAX, INT64_MIN, scan.w.clock, scan.w.bound, &selected,
                    )
                    for i in range(selected.count):
                        if record_is_erased(&erased.known, &selected.refs[i]):
                            with gil:
                                offsets.append(selected.refs[i].offset)
                    if reason != NULL or not scan.advance_in_memory():
                        break
            scan.check(reason)
        return offsets
    finally:
        free(selected.refs)
