# cython: language_level=3, boundscheck=False, wraparound=False, embedsignature=True
"""The C core of the commit log: appends batches, and reads them as gRPC messages.

Python decides when to append, read and sync. All work per message is here, and the GIL is released during system
calls and long loops. This file has the path that every message takes:

- **Framing:** `BatchBuilder` encodes records, and `LogSegment._write` adds the batch's header and CRC.
  `native/shared/batch.h` documents the format.
- **Index lookups:** `SparseIndex` finds the file position of an offset or a time.
- **Appends:** `LogSegment.append` writes a batch with one system call, and indexes it.
- **Reads:** `LogSegment.read_frames` checks batches and returns their records as gRPC messages. Records are stored in
  the client's encoding, so nothing is decoded or encoded.

The files that are included at the end have the rest, such as recovery scans, searches, compaction and syncs.

Invariants:

- Data from a segment is used only after its bounds and its checksum were checked. Invalid data raises
  `CorruptBatchError`, and can never crash the process.
- `LogSegment.end` is the end of valid data. It moves only after a whole batch was written, and a failed write is
  truncated. Bytes before `end` never change.
- The fields of a `LogSegment` change only while the GIL is held. So one thread may append while others read. Callers
  must not append in two threads at the same time, or append during a scan.
"""
cimport cython
from cpython.buffer cimport PyBUF_READ
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize
from cpython.memoryview cimport PyMemoryView_FromMemory
from libc.errno cimport EIO, ENOMEM
from libc.math cimport INFINITY
from libc.stdint cimport INT32_MAX, INT64_MAX, INT64_MIN, UINT32_MAX, UINT64_MAX
from libc.stdint cimport int64_t, uint8_t, uint16_t, uint32_t, uint64_t
from libc.stdlib cimport calloc, free, malloc, realloc
from libc.string cimport memcmp, memcpy, memmove, memset
from posix.unistd cimport close, pread

import os
import threading
import time
from bisect import bisect_left
from itertools import islice
from struct import Struct

include "native/shared/filter_rules.pxi"
include "native/log/declarations.pxi"
include "native/log/collaborators.pxi"

crc32c_init()

CRC32C_IMPLEMENTATION = crc32c_chosen_name.decode()
MAX_BATCH_BYTES = BATCH_MAX
ATTRIBUTE_EXPIRY = BATCH_EXPIRY  # in `attributes`: some records expire
ATTRIBUTE_MESSAGE_IDS = BATCH_IDS  # some messages have ids
ATTRIBUTE_NUMBERS = BATCH_NUMBERS  # some messages have producer sequence numbers

cdef enum:
    BUILDER_FIRST_CAPACITY = 1024  # bytes; small, because most partitions are idle
    BUILDER_KEPT_CAPACITY = 4096  # bytes
    INDEX_INTERVAL = 4096  # minimum number of bytes per entry of the sparse index
    RECENT_ENTRIES = 4  # of the sparse index
    # A read returns whole batches, unless that would exceed the requested size by more than this factor.
    HARD_LIMIT_FACTOR = 4
    READ_BYTES = 262144  # the default size of a read
    SMALL_WRITE = 32768
    SMALL_SYNCS_LIMIT = 32  # after this many small synced writes in a row, the file is extended with zeros

DEFAULT_READ_BYTES = READ_BYTES
CLOCK_TOLERANCE_NS = CLOCK_TOLERANCE
MAX_CLOCK_ERRORS = CLOCK_ERRORS_MAX
SEGMENT_HEADER_BYTES = 4096  # where the first batch of a segment file begins
cdef uint64_t FIRST_POSITION = SEGMENT_HEADER_BYTES


class LogError(Exception):
    """The base class of errors raised by a log."""


class CorruptBatchError(LogError):
    """A segment is damaged.

    Attributes:
        path, position, reason: where the damage begins, and what is wrong.
        first_offset, next_offset: the half-open range of lost offsets, or -1 if it is unknown.
    """

    def __init__(self, path, position, reason, first_offset=-1, next_offset=-1):
        lost = f" with the offsets {first_offset} to {next_offset - 1}" if first_offset >= 0 else ""
        super().__init__(
            f"{path}: damaged at byte {position}{lost}: {reason}; unless another replica repairs it, restore the "
            "file from a copy, or accept the loss with `liftbridge log repair`; the rest of the log stays readable"
        )
        self.path = path
        self.position = position
        self.reason = reason
        self.first_offset = first_offset
        self.next_offset = next_offset

    def __reduce__(self):
        return type(self), (self.path, self.position, self.reason, self.first_offset, self.next_offset)


# ---- framing ----

cdef class BatchBuilder:
    """A buffer in which the records of one batch are encoded.

    Only a small buffer is kept between batches. A larger one returns to the allocator, so that all partitions share
    that memory.
    """

    def __cinit__(self):
        self.clear()

    def __dealloc__(self):
        free(self.buf)

    cdef void clear(self) noexcept nogil:
        if self.capacity > BUILDER_KEPT_CAPACITY:
            self._free()
        self.previous_length = self.length
        self.length = BATCH_HEADER
        self.count = 0
        self.skipped = 0
        self.base_timestamp = 0
        self.max_timestamp = 0
        self.attributes = 0

    cdef int add(
        self,
        const uint8_t* subject, size_t subject_len,
        const uint8_t* reply, size_t reply_len,
        const uint8_t* key, Py_ssize_t key_len,
        const uint8_t* value, size_t value_len,
        const uint8_t* headers, size_t headers_len,
        int64_t timestamp, int64_t expiry,
        uint64_t producer, uint64_t place,
    ) except -1 nogil:
        cdef record_fields record
        cdef size_t size
        record.subject = subject
        record.subject_len = subject_len
        record.reply = reply
        record.reply_len = reply_len
        record.key = key
        record.has_key = key_len >= 0
        record.key_len = key_len if key_len >= 0 else 0
        record.is_for_nats = False
        record.has_link = self.linked and key_len > 0
        record.value = value
        record.has_value = value != NULL
        record.value_len = value_len
        record.headers = headers
        record.headers_len = headers_len
        record.timestamp = timestamp
        record.expiry = expiry
        record.producer = producer
        record.place = place
        if subject_len > 0xFFFF or reply_len > 0xFFFF:
            raise ValueError("a subject or reply subject is longer than 65535 bytes; record not added")
        # Check each length first, so that their sum cannot overflow.
        if (
            record.key_len > BATCH_MAX or value_len > BATCH_MAX or headers_len > BATCH_MAX
            or self.length + record_size(&record) > BATCH_MAX
        ):
            raise ValueError("the batch would be longer than MAX_BATCH_BYTES; append it and start a new batch")
        size = record_size(&record)
        if self.length + size > self.capacity:
            self._grow(self.length + size)
        record_write(self.buf + self.length, &record, size, self.count + self.skipped)
        self.length += size
        if record.has_key and not record.has_value:
            self.attributes |= BATCH_TOMBSTONES
        if expiry:
            self.attributes |= BATCH_EXPIRY
        if producer:
            self.attributes |= BATCH_NUMBERS
        self._count(1, timestamp)
        return 0

    cdef int add_unstamped(
        self, const uint8_t* records, size_t length, uint32_t count, int64_t timestamp,
    ) except -1 nogil:
        cdef record_stamp stamp = record_stamp(timestamp, self.count + self.skipped, self.attributes, self.linked)
        cdef size_t needed = self.length + length + (<size_t> count * RECORD_LINK_HEADER if self.linked else 0)
        if needed > BATCH_MAX:
            raise ValueError("the batch would be longer than MAX_BATCH_BYTES; append it and start a new batch")
        if needed > self.capacity:
            self._grow(needed)
        self.length = records_stamp(self.buf + self.length, records, records + length, &stamp) - self.buf
        self.attributes = stamp.attributes
        self._count(count, timestamp)
        return 0

    cdef void _count(self, uint32_t count, int64_t timestamp) noexcept nogil:
        if self.count == 0:
            self.base_timestamp = self.max_timestamp = timestamp
        elif timestamp > self.max_timestamp:
            self.max_timestamp = timestamp
        self.count += count

    cdef int _grow(self, size_t needed) except -1 nogil:
        # Growing copies the records, whereas memory that stays unused costs nothing.
        cdef size_t capacity = self.capacity or max(2 * self.previous_length, <size_t> BUILDER_FIRST_CAPACITY)
        cdef uint8_t* buf
        while capacity < needed:
            capacity *= 2
        buf = <uint8_t*>realloc(self.buf, capacity)
        if buf == NULL:
            raise MemoryError("no memory for a batch; the record was not added")
        self.buf = buf
        self.capacity = capacity
        return 0

    def add_record(
        self,
        *,
        const uint8_t[::1] value,
        int64_t timestamp,
        const uint8_t[::1] subject not None=b"",
        const uint8_t[::1] reply not None=b"",
        const uint8_t[::1] key=None,
        const uint8_t[::1] headers not None=b"",
        int64_t expiry=0,
        uint64_t producer=0,
        uint64_t number=0,
    ):
        """Add a record from Python. Published messages use the C method `add_unstamped` instead.

        Arguments:
            value: the payload, or None for a tombstone.
            timestamp: ns since the epoch.
            subject, reply: the NATS subjects, at most 65535 bytes each.
            key: the key, or None. It may be empty.
            headers: encoded entries of field 9 of the client's Message.
            expiry: when the record expires, ns since the epoch. 0 for never.
            producer, number: the producer's id, and its sequence number for this message. 0 for none.

        Raises ValueError if the record is too large. In that case, the batch is unchanged.
        """
        cdef uint8_t nothing = 0
        cdef const uint8_t* key_data = &nothing
        cdef const uint8_t* value_data = NULL
        if key is not None and key.shape[0]:
            key_data = &key[0]
        if value is not None:
            value_data = &value[0] if value.shape[0] else &nothing
        self.add(
            &subject[0] if subject.shape[0] else &nothing, subject.shape[0],
            &reply[0] if reply.shape[0] else &nothing, reply.shape[0],
            key_data, key.shape[0] if key is not None else -1,
            value_data, value.shape[0] if value is not None else 0,
            &headers[0] if headers.shape[0] else &nothing, headers.shape[0],
            timestamp, expiry, producer, number,
        )

    @property
    def size(self):
        """Bytes of the batch, with its header."""
        return self.length

    cpdef void reset(self) noexcept:
        """Remove all records."""
        self.clear()

    def release(self):
        """Free even a small buffer, if there are no records."""
        if self.count == 0:
            self._free()

    cdef void _free(self) noexcept nogil:
        free(self.buf)
        self.buf = NULL
        self.capacity = 0


def with_canonical_headers(bytes fields not None):
    """Return encoded fields of a `Message` with header entries that every protobuf library decodes alike."""
    cdef bytes result = PyBytes_FromStringAndSize(NULL, canonical_copy(NULL, fields, len(fields)))
    canonical_copy(<uint8_t*> PyBytes_AS_STRING(result), fields, len(fields))
    return result


# ---- index lookups ----

cdef struct index_entry:
    uint32_t relative  # the batch's base offset minus the segment's base offset
    uint32_t position  # the batch's byte position in the file
    int64_t before     # the largest timestamp before the batch


@cython.final
cdef class SparseIndex:
    """The file positions of some batches of a segment, about one for each INDEX_INTERVAL bytes.

    A lookup returns the number of an entry, from whose position the caller scans forward. It needs at least one entry.
    """

    cdef int64_t base_offset
    cdef index_entry* entries
    cdef size_t count
    cdef size_t capacity

    def __cinit__(self, int64_t base_offset):
        self.base_offset = base_offset

    def __dealloc__(self):
        free(self.entries)

    cdef inline int64_t offset_of(self, size_t entry) noexcept nogil:
        return self.base_offset + <int64_t>self.entries[entry].relative

    cdef size_t entry_at(self, int64_t offset) noexcept:
        """Return the last entry at or below an offset, or the first entry."""
        cdef size_t low = 0, high = self.count, middle
        if high > RECENT_ENTRIES and self.offset_of(high - RECENT_ENTRIES) <= offset:
            low = high - RECENT_ENTRIES  # most reads are at the end, and each step of the search misses the CPU's cache
        while high - low > 1:
            middle = (low + high) // 2
            if self.offset_of(middle) <= offset:
                low = middle
            else:
                high = middle
        return low

    cdef size_t first_entry_at(self, int64_t offset) noexcept:
        """Like `entry_at`, but return the first of the entries that share an offset, as control batches can."""
        cdef size_t entry = self.entry_at(offset)
        while entry > 0 and self.entries[entry - 1].relative == self.entries[entry].relative:
            entry -= 1
        return entry

    cdef size_t entry_before_time(self, int64_t timestamp) noexcept:
        """Return the last entry whose preceding records are all older than `timestamp`, or the first entry."""
        cdef size_t low = 0, high = self.count, middle
        while high - low > 1:
            middle = (low + high) // 2
            if self.entries[middle].before < timestamp:
                low = middle
            else:
                high = middle
        return low

    cdef size_t entry_from_position(self, uint64_t position) noexcept:
        """Return the first entry at or after a file position, or the number of entries."""
        cdef size_t low = 0, high = self.count, middle
        while low < high:
            middle = (low + high) // 2
            if self.entries[middle].position < position:
                low = middle + 1
            else:
                high = middle
        return low

    cdef int reserve(self, size_t more) except -1 nogil:
        """Make room for `more` entries, so that `add` cannot fail."""
        cdef size_t capacity = self.capacity or 4
        cdef void* grown
        if self.count + more <= self.capacity:
            return 0
        while capacity < self.count + more:
            capacity *= 2
        grown = realloc(self.entries, capacity * sizeof(index_entry))
        if grown == NULL:
            raise MemoryError
        self.entries = <index_entry*>grown
        self.capacity = capacity
        return 0

    cdef void add(self, int64_t offset, uint64_t position, int64_t before, bint required) noexcept nogil:
        """Add an entry for a batch if it is `required`, or if the last entry is far enough away."""
        if required or self.count == 0 or position - self.entries[self.count - 1].position >= INDEX_INTERVAL:
            self.entries[self.count] = index_entry(<uint32_t>(offset - self.base_offset), <uint32_t>position, before)
            self.count += 1

    cdef int load(self, const uint8_t[::1] data, int64_t next_offset, uint64_t end) except -1:
        """Fill a new index with saved entries. Raises ValueError unless they fit a segment with these ends."""
        cdef size_t size = data.shape[0], i
        cdef const index_entry* entry
        cdef const index_entry* previous
        if size % sizeof(index_entry):
            raise ValueError("the index has an impossible length")
        if size == 0:
            return 0
        self.entries = <index_entry*>malloc(size)
        if self.entries == NULL:
            raise MemoryError
        memcpy(self.entries, &data[0], size)
        self.count = self.capacity = size // sizeof(index_entry)
        for i in range(self.count):
            entry = &self.entries[i]
            previous = entry - 1 if i else entry
            if (
                entry.position >= end or self.offset_of(i) > next_offset
                or (entry.position <= previous.position if i else entry.position != FIRST_POSITION)
                or entry.relative < previous.relative or entry.before < previous.before
            ):
                raise ValueError(f"entry {i} of the index is impossible")
        return 0


# ---- appends and reads ----

cdef struct epoch_entry:
    uint64_t epoch
    int64_t start  # the first offset that can belong to the epoch


cdef class LogSegment:
    """An open segment with its sparse index.

    A new segment is empty until `scan.pxi` fills it from its file. The file is closed when the last reference goes
    away, so a reader can keep using a segment after the file was deleted.

    Arguments:
        fd: a file descriptor, which the segment closes, or -1 for none.
        path: the path to show in error messages.
        base_offset: the first offset of the segment.
        last_timestamp, last_epoch, last_crc: the values of the batch that precedes the segment. `last_crc` is
            -1 if it is unknown.
        end_offset: the end of the offset range of a sparse segment, otherwise -1. A sparse segment is one that
            compaction or repair has written, so it may have gaps in its offsets.
        codec: compresses and encrypts bodies. None leaves them unchanged.
    """

    cdef readonly int fd
    cdef readonly object path
    cdef readonly BatchCodec codec
    cdef readonly int64_t base_offset
    cdef readonly int64_t next_offset
    cdef readonly int64_t end_offset
    cdef readonly uint64_t end            # end of the last batch
    cdef readonly uint64_t last_position  # byte position of the last batch, or 0 if there is none
    cdef readonly uint64_t count          # records
    cdef readonly int64_t first_timestamp  # timestamp of the first record in this file, or 0 if there is none
    cdef readonly int64_t last_timestamp  # the largest timestamp in the log up to this segment's end
    cdef readonly uint64_t last_epoch
    cdef readonly int64_t last_crc
    cdef readonly uint16_t attributes     # the attribute flags of all batches, ORed together
    cdef readonly bint failed             # the remains of a failed write could not be truncated
    cdef readonly list holes              # see `skip_damage`
    cdef readonly int64_t proven_offset   # the scanned batches prove that all offsets below it were on disk once
    cdef public int64_t synced_offset     # the log's synced offset, which is recorded in new batches
    cdef public int64_t created           # when the file was created, ns since the epoch; INT64_MAX if unknown
    cdef public int64_t stored_until         # all records were stored before this time; INT64_MAX if unknown
    cdef bint encodes                       # whether the codec changes new batches
    cdef bint encrypted                   # whether every batch must be encrypted
    cdef bint after_hole
    cdef uint64_t preallocate             # maximum space to allocate after the data
    cdef uint64_t allocated               # end of the allocated space
    cdef uint32_t small_syncs             # how many consecutive small writes each followed a sync
    cdef SparseIndex index
    cdef epoch_entry* epoch_list
    cdef size_t epoch_count
    cdef size_t epoch_capacity

    def __cinit__(
        self, int fd, path, int64_t base_offset, *,
        int64_t last_timestamp=0, uint64_t last_epoch=0, int64_t last_crc=-1, int64_t end_offset=-1,
        BatchCodec codec=None,
    ):
        self.fd = fd
        if fd >= 0:
            skip_access_times(fd)
        self.path = path
        self.codec = codec
        self.encodes = codec is not None and codec.encodes
        self.encrypted = codec is not None and codec.encrypted
        self.base_offset = base_offset
        self.next_offset = base_offset
        self.end_offset = end_offset
        self.end = FIRST_POSITION
        self.last_timestamp = last_timestamp
        self.last_epoch = last_epoch
        self.last_crc = last_crc
        self.created = self.stored_until = INT64_MAX
        self.holes = []
        self.index = SparseIndex(base_offset)

    def __dealloc__(self):
        free(self.epoch_list)
        if self.fd >= 0:
            close(self.fd)

    def __repr__(self):
        return f"<Segment {self.path} offsets {self.base_offset} to {self.next_offset}, {self.end} bytes>"

    def fileno(self):
        """Return the file descriptor, or -1. It stays open while the segment is referenced."""
        return self.fd

    def read(self, uint64_t position, size_t length):
        """Return the bytes at a position, fewer at the end of the file. Raises OSError."""
        return os.pread(self.fd, length, position)

    @property
    def size(self):
        """The size of the file in bytes, including any bytes after the valid data. Raises OSError."""
        return (<FileStatus> os.fstat(self.fd)).st_size

    def index_bytes(self):
        """Return the index as bytes, for `restore_segment`."""
        return PyBytes_FromStringAndSize(<char*>self.index.entries, self.index.count * sizeof(index_entry))

    cpdef bint is_old(self, int64_t now, int64_t max_age) noexcept:
        """Return whether the segment must be rolled because its first record is `max_age` ns old at `now`.

        0 means no maximum age.
        """
        cdef int64_t future = now + CLOCK_TOLERANCE
        cdef int64_t begun = self.first_timestamp if self.first_timestamp <= future else self.created
        if self.count == 0:
            return False
        if self.index.count and self.last_timestamp > future and self.last_timestamp > self.index.entries[0].before:
            # The newest record is in the future, so the clock was set back. Roll now: the next segment's creation time
            # then gives an upper bound for when these records were stored.
            return True
        return 0 < max_age <= now - begun

    @property
    def epochs(self):
        """The leader epochs in this file, each with the first offset that can belong to it."""
        return tuple([(self.epoch_list[i].epoch, self.epoch_list[i].start) for i in range(self.epoch_count)])

    def follow(self, uint64_t epoch, int64_t timestamp):
        """Increase `last_epoch` and `last_timestamp` to at least those of a hole that precedes this segment."""
        self.last_epoch = max(self.last_epoch, epoch)
        self.last_timestamp = max(self.last_timestamp, timestamp)

    # ---- appends ----

    def append(self, BatchBuilder builder not None, int64_t base_offset, uint64_t epoch=0):
        """Append the records of a builder as one batch, with one write to the page cache.

        Raises OSError if the write fails, and truncates the file to its previous end. If that fails, too, `failed` is
        set, and the segment accepts no more batches. Raises ValueError if the batch's offset or leader epoch does not
        continue the segment.
        """
        self._append(builder, base_offset, epoch)

    cdef int _append(self, BatchBuilder builder, int64_t base_offset, uint64_t epoch) except -1:
        cdef batch_info info
        if builder.count == 0:
            raise ValueError("a batch without records cannot be appended")
        info.attributes = builder.attributes
        info.last_delta = builder.count + builder.skipped - 1
        info.count = builder.count
        info.raw_length = <uint32_t>(builder.length - BATCH_HEADER)
        info.base_offset = base_offset
        info.base_timestamp = builder.base_timestamp
        info.max_timestamp = builder.max_timestamp
        raise_timestamps(&info, self.last_timestamp)
        info.epoch = epoch
        if self.encodes:
            return self._write_encoded(builder.buf + BATCH_HEADER, &info)
        return self._write(builder.buf, builder.length, &info)

    def append_control(self, uint64_t epoch, int64_t timestamp):
        """Append a control batch, which marks the start of a leader epoch and has no offset of its own.

        `timestamp` is in ns since the epoch. Raises the errors of `append`.
        """
        cdef batch_info info
        cdef uint8_t batch[80]
        assert sizeof(batch) == BATCH_HEADER
        memset(&info, 0, sizeof(info))
        info.attributes = BATCH_CONTROL
        info.base_offset = self.next_offset
        info.base_timestamp = info.max_timestamp = timestamp
        info.epoch = epoch
        self._write(batch, BATCH_HEADER, &info)

    def append_gap(self, int64_t next_offset):
        """Skip to `next_offset` by appending control batches. Raises the same errors as `append`."""
        cdef batch_info info
        cdef uint8_t batch[80]
        while self.next_offset < next_offset:
            memset(&info, 0, sizeof(info))
            info.attributes = BATCH_CONTROL
            info.base_offset = self.next_offset
            info.last_delta = <uint32_t>min(next_offset - self.next_offset, UINT32_MAX)
            info.base_timestamp = info.max_timestamp = self.last_timestamp
            info.epoch = self.last_epoch
            self._write(batch, BATCH_HEADER, &info)

    cdef int _write_encoded(self, const uint8_t* content, batch_info* info) except -1:
        cdef bytes body = self.codec.encode_records(content, info), batch
        batch = PyBytes_FromStringAndSize(NULL, BATCH_HEADER + len(body))
        memcpy(PyBytes_AS_STRING(batch) + BATCH_HEADER, PyBytes_AS_STRING(body), len(body))
        return self._write(<uint8_t*> PyBytes_AS_STRING(batch), len(batch), info)

    cdef int _write(self, uint8_t* batch, size_t length, batch_info* info) except -1:
        """Write the header of a batch, then append the batch."""
        self._check_follows(info, length)
        info.length = <uint32_t>length
        info.unsynced = unsynced_encode(info.base_offset - self.synced_offset)
        info.prev_crc = <uint32_t>self.last_crc if self.last_crc >= 0 else 0
        self._reserve(1)  # allocate index space first, so that indexing cannot fail after the write
        with nogil:
            batch_finish(batch, info)
        self._put(batch, length)
        self._index_batch(info, self.end)
        return 0

    cdef int _check_follows(self, const batch_info* info, size_t length) except -1:
        """Raise an error if the batch cannot be appended to this segment. `length` is the size of the write."""
        if self.failed:
            raise LogError(f"{self.path}: an earlier write left the file in an unknown state; reopen the log")
        if info.base_offset != self.next_offset:
            raise ValueError(f"cannot append at offset {info.base_offset}, because offset {self.next_offset} is next")
        if info.epoch < self.last_epoch:
            raise ValueError(f"leader epoch {info.epoch} is older than the log's last epoch, {self.last_epoch}")
        if self.end_offset >= 0 or self.holes:
            raise ValueError(f"{self.path}: cannot append to a sparse or damaged segment; roll it first")
        if self.end + length > UINT32_MAX:
            raise ValueError(f"{self.path}: the segment would be longer than 4 GiB; roll it first")
        return 0

    cdef int _put(self, const uint8_t* data, size_t length) except -1:
        """Write batches at the end of the data. The caller then adds them to the index."""
        cdef int error, cut = 0
        with nogil:
            if length > SMALL_WRITE:
                self.small_syncs = 0
            elif self.synced_offset == self.next_offset and self.small_syncs < SMALL_SYNCS_LIMIT:
                self.small_syncs += 1
            if self.end + length > self.allocated and (self.preallocate or self.small_syncs == SMALL_SYNCS_LIMIT):
                self._allocate(self.end + length)
            error = write_all(self.fd, data, length, self.end)
            if error:
                cut = truncate_to(self.fd, self.end)
        if error:
            self.allocated = 0
            self.failed = cut != 0
            raise OSError(error, os.strerror(error), str(self.path))
        return 0

    cdef void _allocate(self, uint64_t needed) noexcept nogil:
        """Preallocate space at the end of the file, at most doubling its size so that small files stay small.

        If no preallocation is configured, the space is filled with zeros. A sync of blocks that were written before
        changes no metadata of the file system, which halves its time for small writes. Large writes get no zeros,
        because writing every byte twice would slow them down.
        """
        cdef uint64_t ahead = min(self.end, self.preallocate or <uint64_t> MAX_ZEROS)
        cdef uint64_t start = self.allocated if self.allocated > self.end else self.end
        self.allocated = needed + ahead
        if allocate_to(self.fd, start, needed + ahead) if self.preallocate else write_zeros(self.fd, ahead, needed):
            # Give up on preallocation. If the disk is full or failing, the write itself reports the error.
            self.preallocate = self.small_syncs = 0

    def set_preallocation(self, uint64_t most):
        """Set how many bytes may be preallocated at the end of the file. 0 disables preallocation."""
        self.preallocate = most

    def trim(self):
        """Free the preallocated space at the end of the file. Raises OSError."""
        cdef int error
        self.preallocate = self.small_syncs = 0
        if self.allocated > self.end:
            error = truncate_to(self.fd, self.end)
            if error:
                raise OSError(error, os.strerror(error), str(self.path))
        self.allocated = 0

    cdef int _reserve(self, size_t more) except -1 nogil:
        """Reserve index and epoch entries for `more` further batches."""
        cdef void* grown
        self.index.reserve(more)
        if self.epoch_count + more > self.epoch_capacity:
            grown = realloc(self.epoch_list, (self.epoch_count + more) * sizeof(epoch_entry))
            if grown == NULL:
                raise MemoryError
            self.epoch_list = <epoch_entry*>grown
            self.epoch_capacity = self.epoch_count + more
        return 0

    cdef void _index_batch(self, const batch_info* info, uint64_t position) noexcept nogil:
        """Index a batch that is in the file. The caller has called `_reserve`."""
        self.index.add(info.base_offset, position, self.last_timestamp, self.after_hole)
        self.after_hole = False
        if self.count == 0 and info.count:
            self.first_timestamp = info.base_timestamp
        # Always record the epoch of a segment's first batch, because earlier segments may be deleted.
        if info.epoch > self.last_epoch or (self.epoch_count == 0 and info.epoch):
            self.epoch_list[self.epoch_count].epoch = info.epoch
            self.epoch_list[self.epoch_count].start = info.base_offset
            self.epoch_count += 1
        self.count += info.count
        self.attributes |= info.attributes
        self.last_position = position
        self.last_timestamp = info.max_timestamp
        self.last_epoch = info.epoch
        # Compaction or repair may have removed the last batch of a sparse segment. The next segment's `prev_crc` may
        # refer to that batch, so it cannot be checked.
        self.last_crc = info.crc if self.end_offset < 0 else -1
        self.next_offset = batch_next(info)
        self.end = position + info.length

    # ---- reads ----

    cdef void _open_window(
        self, window* w, uint64_t end, size_t ahead, bint nowait, _SegmentReadContext bodies,
    ) noexcept:
        """Initialize a buffered reader (`window`) for the file. To read records, pass `bodies` and keep it alive."""
        memset(w, 0, sizeof(window))
        w.fd = self.fd
        w.end = end
        w.ahead = ahead
        w.nowait = nowait
        w.bad_first = w.bad_next = -1
        w.all_coded = self.encrypted
        w.opener = open_body
        w.context = <void*> bodies
        w.bound = self.stored_until
        w.clock = &bodies.clock.known if bodies is not None else NULL
        w.expected = -1
        w.sparse = self.end_offset >= 0

    cdef uint64_t _begin_at(self, window* w, size_t entry) noexcept nogil:
        """Return the file position of an index entry, and record in `w` the base offset that must be found there."""
        w.expected = self.index.offset_of(entry)
        return self.index.entries[entry].position

    cdef uint64_t _stop_of(self, size_t entry):
        """Return the file position of the next index entry, or of a hole that comes before it."""
        cdef uint64_t stop = self.index.entries[entry + 1].position if entry + 1 < self.index.count else self.end
        for hole in self.holes:
            if self.index.entries[entry].position < hole[2] < stop:
                stop = hole[2]
        return stop

    cdef int64_t _readable_until(self, int64_t offset, int64_t limit) except -1:
        """Return `limit`, or the start of the first damaged range (hole) between `offset` and `limit`.

        Raises CorruptBatchError if `offset` is in a hole.
        """
        for first, hole_end, position, _, reason in self.holes:
            if first <= offset < hole_end:
                raise CorruptBatchError(self.path, position, reason, first, hole_end)
            if offset < first < limit:
                limit = first
        return limit

    def read_frames(
        self, int64_t offset, int64_t limit, framing, size_t max_bytes=READ_BYTES,
        bint nowait=False, int64_t now=0, RecordFilter only=None, ClockSkewPeriodTable clock=None,
        ErasedKeys erased=None,
    ):
        """Return records as gRPC messages, and the offset at which to continue.

        Arguments:
            offset: the first offset. If no record has this offset, the read begins at the next record.
            limit: the read ends before this offset.
            framing: how the records are encoded; see `Framing` in log/reader.py.
            max_bytes: approximate size of the result. It has at least one record, and usually whole batches.
            nowait: raise BlockingIOError instead of waiting for the disk.
            now: omit records that have expired at this time (ns). 0 means the current time.
            only: omit records that do not pass this filter. The read then scans at most a few times `max_bytes`.
            clock: the errors of the clock, which correct the expiry times.
            erased: omit the records of these keys.

        An empty result does not mean that `limit` was reached. If a later record is damaged, the records before it are
        returned. Raises CorruptBatchError if the first record is damaged.
        """
        cdef window w
        cdef record_list selected
        cdef frame_format form = frame_format_of(framing, False)
        cdef size_t total = 0, soft = max_bytes if max_bytes else 1
        cdef RecordEncoder encoder = <RecordEncoder> framing if isinstance(framing, RecordEncoder) else None
        cdef size_t hard = soft * HARD_LIMIT_FACTOR if encoder is None else <size_t> -1
        cdef int64_t next_offset
        cdef uint64_t position
        cdef int rc
        cdef _SegmentReadContext bodies
        if offset < self.base_offset:
            offset = self.base_offset
        if limit > self.next_offset:
            limit = self.next_offset
        if offset >= limit:
            return b"", offset
        if self.holes:
            limit = self._readable_until(offset, limit)
        if self.index.count == 0:
            return b"", limit
        next_offset = offset
        bodies = _SegmentReadContext(self.codec, clock)
        self._open_window(&w, self.end, self._read_size(offset, limit, soft), nowait, bodies)
        position = self._begin_at(&w, self.index.entry_at(offset))
        w.now = now
        if erased is not None:
            w.erased = erased.known
        if only is not None:
            only.reset()
            w.filter = &only.state
        memset(&selected, 0, sizeof(selected))
        try:
            with nogil:
                rc = collect_forward(
                    &w, position, offset, limit, &form, soft, hard, &selected, &total, &next_offset)
            if rc < 0:
                _raise_for(&w, self.path)
            if only is not None:
                only._record_read(&selected, next_offset, False)
            return encode_frames(&selected, &form) if encoder is None else encoder.encode(&selected, total), next_offset
        finally:
            free(w.data)
            free(selected.refs)

    cdef size_t _read_size(self, int64_t offset, int64_t limit, size_t most) noexcept:
        """Choose how many bytes to read at a time, so that no part of a large batch is copied from the file in vain."""
        cdef size_t entry = self.index.entry_at(offset), last = self.index.entry_at(limit - 1)
        cdef uint64_t start = self.index.entries[entry].position
        while entry < last and self._stop_of(entry + 1) - start <= most:
            entry += 1
        return self._stop_of(entry) - start


cdef class RecordEncoder:
    """The base of a `Framing` that is not for gRPC. A forward read never splits a batch for it."""

    cdef bytes encode(self, const void* records, size_t size):
        raise NotImplementedError


cdef frame_format frame_format_of(framing, bint reverse) except *:
    """Convert a `Framing`, which the caller keeps alive."""
    if isinstance(framing, bytes):
        return frame_format(<const uint8_t*> PyBytes_AS_STRING(framing), len(<bytes> framing), 0, reverse)
    if isinstance(framing, RecordEncoder):
        return frame_format(NULL, 0, 0, reverse)
    assert framing > 0, framing
    return frame_format(NULL, 0, framing, reverse)


cdef bytes encode_frames(const record_list* selected, const frame_format* form):
    cdef bytes frames = PyBytes_FromStringAndSize(NULL, frames_size(selected, form))
    cdef uint8_t* out = <uint8_t*> PyBytes_AS_STRING(frames)
    with nogil:
        frames_write(out, selected, form)
    return frames


cdef int _raise_for(window* w, path) except -1:
    if w.reason != NULL:
        raise CorruptBatchError(path, w.bad_at, w.reason.decode(), w.bad_first, w.bad_next)
    if w.error == ENOMEM:
        raise MemoryError
    raise OSError(w.error, os.strerror(w.error), str(path))  # EAGAIN becomes BlockingIOError


include "native/log/checksums.pxi"
include "native/log/clock.pxi"
include "native/log/codec.pxi"
include "native/log/bodies.pxi"
include "native/log/erased_keys.pxi"
include "native/log/filter.pxi"
include "native/log/known.pxi"
include "native/log/received.pxi"
include "native/log/scan.pxi"
include "native/log/searches.pxi"
include "native/log/reverse.pxi"
include "native/log/copying.pxi"
include "native/log/keys.pxi"
include "native/log/append.pxi"
include "native/log/compact.pxi"
include "native/log/digest.pxi"
include "native/log/original.pxi"
include "native/log/summary.pxi"
include "native/log/sync.pxi"
include "native/log/write_ahead.pxi"
include "native/log/flusher.pxi"
include "native/log/tail.pxi"
include "native/log/watch.pxi"
include "native/log/copied_messages.pxi"
