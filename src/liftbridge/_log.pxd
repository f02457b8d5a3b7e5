# The part of the log core that `_wire.pyx` uses from C.
from libc.stdint cimport int64_t, uint8_t, uint16_t, uint32_t, uint64_t

ctypedef object Lock  # _thread.LockType


cdef class BatchBuilder:
    # The batch is built in one growing buffer: space for the header, followed by the records.
    cdef uint8_t* buf            # NULL before the first record
    cdef size_t length           # bytes used, with the header
    cdef size_t capacity
    cdef size_t previous_length  # of the last batch, which predicts the size of the next one
    cdef readonly uint32_t count  # records added
    cdef uint32_t skipped        # the number of skipped offsets before and between the records
    cdef readonly int64_t base_timestamp  # of the first record
    cdef readonly int64_t max_timestamp  # of all records
    cdef uint16_t attributes     # BATCH_TOMBSTONES, BATCH_EXPIRY, BATCH_IDS and BATCH_NUMBERS
    cdef public bint linked      # whether records with a key get space for a link, as a keyed log needs

    cpdef void reset(self) noexcept
    cdef void clear(self) noexcept nogil  # `reset` without the GIL
    cdef void _free(self) noexcept nogil
    cdef void _count(self, uint32_t count, int64_t timestamp) noexcept nogil
    cdef int _grow(self, size_t needed) except -1 nogil

    # Add a record. `key_len` is -1 without a key. `value` is NULL for a tombstone, and not NULL for an empty value.
    # `headers` has encoded entries of field 9 of the client's Message. `expiry` is 0 for never. Timestamps are in ns
    # since the epoch. `place` is the packed producer number (PLACE_NUMBER in batch.h); it and `producer` are 0 if there
    # is none. Raises MemoryError; ValueError if a subject is longer than 65535 bytes, or the batch longer than
    # BATCH_MAX. After an error, the batch is unchanged.
    cdef int add(
        self,
        const uint8_t* subject, size_t subject_len,
        const uint8_t* reply, size_t reply_len,
        const uint8_t* key, Py_ssize_t key_len,
        const uint8_t* value, size_t value_len,
        const uint8_t* headers, size_t headers_len,
        int64_t timestamp, int64_t expiry,
        uint64_t producer, uint64_t place,
    ) except -1 nogil
    # Add `count` unstamped records (native/shared/unstamped.h). Raises the same errors.
    cdef int add_unstamped(
        self, const uint8_t* records, size_t length, uint32_t count, int64_t timestamp,
    ) except -1 nogil


cdef class RecordEncoder:
    # Encode a `record_list` (batch.h) that has whole batches. `size` is that of its records as gRPC messages.
    cdef bytes encode(self, const void* records, size_t size)


cdef enum:
    OFFSET_UNKNOWN = -2  # the result of link_offset in batch.h for LINK_UNKNOWN
    # A keyed log has small batches, because reading one message means reading its whole batch.
    LINKED_BATCH_BYTES = 32768


cdef class KeyTable:
    cdef void* table
    cdef object erased  # owns the table's lists of erased offsets and keys

    # Return the offset of a key's newest record, -1 for none, or OFFSET_UNKNOWN. `pending`, unless it is None, has the
    # records that will be appended next, at offset `base`. `is_deleted` says whether that record is a tombstone, or
    # has surely expired at `now`.
    cdef int64_t find(
        self, const uint8_t* key, size_t length, BatchBuilder pending, int64_t base, int64_t now, bint* is_deleted,
    ) noexcept nogil

    # Internal to the log core:
    cdef int _scan(self, segment, int64_t offset, int64_t limit, int step) except -1
    cdef void step_pending(self, BatchBuilder builder, int64_t base, int step) noexcept


cdef class LogWriterBase:
    cdef readonly object _state  # a LogStateBase
    cdef readonly Lock sync_lock
    cdef public list unsynced
    cdef public bint used
    cdef public int64_t synced_offset
    cdef public uint64_t _written_bytes    # since the log was opened
    cdef public uint64_t _synced_bytes
    cdef public uint64_t _synced_end       # the position in the active segment up to which it is synced
    cdef public uint64_t _next_checkpoint  # a sync also writes the index once the active segment has this size
    # Set between `begin_sync` and `end_sync`: the segment, and its next offset, the byte count and its end when the
    # sync began.
    cdef object syncing
    cdef int64_t syncing_offset
    cdef uint64_t syncing_bytes, syncing_end
    # For the write-ahead log (`native/log/write_ahead.pxi`):
    cdef readonly bytes identity
    cdef readonly object _ring  # the ring, while it has synced bytes that the segments may lack
    cdef bint syncs_directly    # the ring needs the room of those bytes

    cdef int64_t next_offset(self) noexcept
    cpdef int64_t append(self, BatchBuilder builder, uint64_t epoch=*) except -1
    cpdef int _advance_synced(self, int64_t offset, uint64_t written_bytes, uint64_t end) except -1
    cpdef int _release_entries(self) except -1


cdef enum:
    NEW_ID = -1
    NO_ID = -2
    NUMBER_NEXT = -1  # as in native/log/producers.h
    NUMBER_PASSED = -3
    NUMBER_UNKNOWN = -4


cdef class DeduplicationState:
    cdef void* ids
    cdef void* producers
    cdef readonly int64_t window  # how long message ids are remembered, in ns; 0 disables deduplication by id

    # Return the offset of the message with the id in these headers, or NEW_ID or NO_ID. Unless `key_length` is 0,
    # the id counts only for that key.
    cdef int64_t find(
        self, const uint8_t* headers, size_t length, const uint8_t* key, size_t key_length, int64_t now,
    ) noexcept nogil
    # Return whether the message at `offset - 1` has this id, even if the deduplication window has passed.
    cdef bint precede(self, const uint8_t* data, size_t length, int64_t offset) noexcept nogil
    # Return the id of the message at `offset - 1`, truncated to ID_TEXT bytes.
    cdef const uint8_t* newest(self, int64_t offset, size_t* length) noexcept nogil
    # Record the producer numbers, and with `has_ids` the ids, of the last `count` records of the newest batch. They
    # begin at byte `start`, and the batch at offset `base`.
    cdef void learn(self, BatchBuilder batch, size_t start, uint32_t count, int64_t base, bint has_ids) noexcept nogil
    # Return the offset of the message with this producer number, or a NUMBER_ code (`producers.h`).
    cdef int64_t find_number(self, uint64_t producer, uint64_t number) noexcept nogil
    # Return whether the producer table covers all messages stored since `sent` (ns).
    cdef bint rules_out(self, uint64_t producer, int64_t sent) noexcept nogil
    # Record that this producer number will never be stored.
    cdef void pass_number(self, uint64_t producer, uint64_t place, int64_t now) noexcept nogil


cdef uint32_t partition_of_key(const uint8_t* key, size_t length, uint32_t partitions) noexcept nogil
cdef uint32_t crc32c_update(uint32_t crc, const uint8_t* data, size_t length) noexcept nogil
