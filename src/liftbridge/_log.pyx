# cython: language_level=3, boundscheck=False, wraparound=False, embedsignature=True
"""The C core of the commit log: appends batches, and reads them as gRPC messages.

Python decides when to append, read and sync. All work per message is here, and the GIL is released during system
calls and long loops. `native/shared/batch.h` documents the format of batches and records.

Invariants:

- Data from a segment is used only after its bounds and its checksum were checked. Invalid data raises
  `CorruptBatchError`, and can never crash the process.
- `LogSegment.end` is the end of valid data. It moves only after a whole batch was written, and a failed write is
  truncated. Bytes before `end` never change.
- The fields of a `LogSegment` change only while the GIL is held. So one thread may append while others read. Callers
  must not append in two threads at the same time, or append during a scan.
"""
from cpython.buffer cimport PyBUF_READ
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize
from cpython.memoryview cimport PyMemoryView_FromMemory
from libc.errno cimport ENOMEM
from libc.math cimport INFINITY
from libc.stdint cimport INT32_MAX, INT64_MAX, INT64_MIN, UINT32_MAX, UINT64_MAX
from libc.stdint cimport int64_t, uint8_t, uint16_t, uint32_t, uint64_t
from libc.stdlib cimport calloc, free, malloc, realloc
from libc.string cimport memcmp, memcpy, memset
from posix.unistd cimport close

import os
import threading
import time
from bisect import bisect_left

cdef extern from "native/shared/crc32c.h" nogil:
    const char* crc32c_chosen_name
    void crc32c_init()
    uint32_t crc32c_any(uint32_t crc, const uint8_t* data, size_t length)
    uint32_t crc32c_by_table(uint32_t crc, const uint8_t* data, size_t length)
    uint64_t c_xxh64 "xxh64"(const uint8_t* data, size_t length)

cdef extern from "native/shared/clock.h" nogil:
    const int CLOCK_ERRORS_MAX
    const int64_t CLOCK_TOLERANCE

    ctypedef struct clock_error:
        int64_t first
        int64_t last
        int64_t behind

    ctypedef struct clock_errors:
        int count
        clock_error* errors
        int64_t confirmed

    int64_t clock_stored(const clock_errors* clock, int64_t timestamp, int64_t bound)

cdef extern from "native/shared/batch.h" nogil:
    const uint32_t BATCH_HEADER
    const uint32_t BATCH_MAX
    const uint16_t BATCH_CODEC
    const uint16_t BATCH_ENCRYPTED
    const uint16_t BATCH_CODED
    const uint16_t BATCH_CONTROL
    const uint16_t BATCH_TOMBSTONES
    const uint16_t BATCH_EXPIRY
    const uint16_t BATCH_IDS
    const uint16_t BATCH_NUMBERS
    const uint64_t LINK_TOMBSTONE
    const uint64_t LINK_UNKNOWN

    ctypedef struct record_fields:
        const uint8_t* subject
        const uint8_t* reply
        const uint8_t* key
        const uint8_t* value
        const uint8_t* headers
        size_t subject_len
        size_t reply_len
        size_t key_len
        size_t value_len
        size_t headers_len
        bint has_key
        bint has_value
        bint has_link
        int64_t timestamp
        int64_t expiry
        uint64_t producer
        uint64_t place

    ctypedef struct batch_info:
        uint32_t length
        uint32_t crc
        uint32_t last_delta
        uint32_t count
        uint32_t prev_crc
        uint32_t raw_length
        uint16_t attributes
        uint16_t unsynced
        int64_t base_offset
        int64_t base_timestamp
        int64_t max_timestamp
        uint64_t epoch

    ctypedef struct record_ref:
        const uint8_t* payload
        int64_t offset
        uint32_t payload_len

    ctypedef struct record_list:
        record_ref* refs
        size_t count

    int64_t link_offset(uint64_t link)
    size_t record_size(const record_fields* record)
    void record_write(uint8_t* out, const record_fields* record, size_t size, uint32_t delta)
    int64_t batch_next(const batch_info* info)
    uint16_t unsynced_encode(int64_t records)
    int64_t unsynced_proof(uint16_t number, int64_t base_offset)
    void raise_timestamps(batch_info* info, int64_t latest)
    void batch_finish(uint8_t* batch, batch_info* info)
    uint32_t batch_length(const uint8_t* batch)
    const char* batch_check(const uint8_t* batch, uint32_t length, batch_info* info)
    int64_t batch_first_since(const uint8_t* records, const batch_info* info, int64_t wanted)
    int64_t batch_last_expiry(
        const uint8_t* records, const batch_info* info, const clock_errors* clock, int64_t bound, bint keys_stay)

cdef extern from "native/shared/headers.h" nogil:
    size_t canonical_copy(uint8_t* out, const uint8_t* fields, size_t length)

cdef extern from "native/log/key_hashes.h" nogil:
    ctypedef struct erased_key:
        pass

    ctypedef struct erased_keys:
        const erased_key* keys
        size_t count

    uint64_t erased_key_hash(const uint8_t* key, size_t length)
    bint key_is_erased(
        const erased_keys* erased, uint64_t stored_hash, const uint8_t* key, size_t length, int64_t offset)
    bint record_is_erased(const erased_keys* erased, const record_ref* ref)

include "native/shared/filter_rules.pxi"

cdef extern from "native/log/filter.h" nogil:
    const size_t FILTER_WORK

    ctypedef struct record_filter:
        const filter_rules* rules
        bint newest_only
        bint expired_deletes
        bint tombstone_deletes
        bint placeholders
        const int64_t* offsets
        size_t offset_count
        bint deleted
        size_t cost
        int64_t first
        int64_t oldest
        int64_t newest

    int64_t record_timestamp(const record_ref* ref)
    int64_t record_previous(const record_ref* ref)

cdef extern from "native/log/frames.h" nogil:
    ctypedef struct frame_format:
        const uint8_t* prefix
        size_t prefix_len
        size_t batch_bytes
        bint reverse

    size_t frames_size(const record_list* found, const frame_format* form)
    void frames_write(uint8_t* out, const record_list* found, const frame_format* form)

cdef extern from "native/log/segment.h" nogil:
    const size_t WINDOW_AHEAD

    ctypedef struct window
    ctypedef const uint8_t* (*body_opener)(
        window* w, const uint8_t* batch, const batch_info* info) noexcept nogil
    ctypedef struct window:
        int fd
        int nowait
        uint8_t* data
        size_t ahead
        uint64_t position
        uint64_t end
        int error
        const char* reason
        uint64_t bad_at
        int64_t bad_first
        int64_t bad_next
        int64_t now
        int64_t bound
        const clock_errors* clock
        bint all_coded
        body_opener opener
        void* context
        int64_t expected
        int sparse
        erased_keys erased
        record_filter* filter

    int allocate_to(int fd, uint64_t start, uint64_t length)
    size_t MAX_ZEROS
    int write_zeros(int fd, size_t length, uint64_t position)
    int write_all(int fd, const uint8_t* data, size_t length, uint64_t position)
    int truncate_to(int fd, uint64_t length)
    const uint8_t* window_at(window* w, uint64_t position, size_t needed)
    const uint8_t* window_bad(window* w, uint64_t position, const char* reason)
    const uint8_t* window_batch(window* w, uint64_t position, batch_info* info)
    int window_holds_batch(const window* w, uint64_t position)
    size_t window_cost(const window* w, uint64_t position, uint64_t stop)
    int window_follows(window* w, uint64_t position, const batch_info* info)
    const uint8_t* window_records(window* w, const uint8_t* batch, const batch_info* info)
    int collect_forward(
        window* w, uint64_t position, int64_t first, int64_t limit, const frame_format* form, size_t soft,
        size_t hard, record_list* found, size_t* total, int64_t* next_offset)
    int collect_reverse(
        window* w, uint64_t position, uint64_t stop, int64_t floor, int64_t last, const frame_format* form,
        size_t hard, record_list* found, size_t* total, int64_t* next_offset)
    uint64_t find_batch_from(window* w, uint64_t start, int64_t next_offset)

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
    # A read returns whole batches, unless that would exceed the requested size by more than this factor.
    HARD_LIMIT_FACTOR = 4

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


cdef uint32_t crc32c_update(uint32_t crc, const uint8_t* data, size_t length) noexcept nogil:
    return crc32c_any(crc, data, length)


def crc32c(const uint8_t[::1] data not None, uint32_t crc=0):
    """Return the CRC-32C of `data`. To continue a checksum, pass the CRC of the preceding data as `crc`."""
    cdef size_t length = data.shape[0]
    if length == 0:
        return crc
    with nogil:
        crc = crc32c_any(crc, &data[0], length)
    return crc


def crc32c_software(const uint8_t[::1] data not None, uint32_t crc=0):
    """Compute `crc32c` with lookup tables instead of the CPU's CRC instruction."""
    cdef size_t length = data.shape[0]
    if length == 0:
        return crc
    with nogil:
        crc = crc32c_by_table(crc, &data[0], length)
    return crc


def xxh64(const uint8_t[::1] data not None):
    """Return the XXH64 of `data` with seed 0, the hash that is stored with a key."""
    cdef uint8_t nothing = 0
    cdef size_t length = data.shape[0]
    return c_xxh64(&data[0] if length else &nothing, length)


def with_canonical_headers(bytes fields not None):
    """Return encoded fields of a `Message` with header entries that every protobuf library decodes alike."""
    cdef bytes result = PyBytes_FromStringAndSize(NULL, canonical_copy(NULL, fields, len(fields)))
    canonical_copy(<uint8_t*> PyBytes_AS_STRING(result), fields, len(fields))
    return result


cdef class ClockSkewPeriodTable:
    """The periods in which this machine's clock was wrong (`liftbridge.log.clock`).

    Arguments:
        errors: at most MAX_CLOCK_ERRORS tuples of (start, end, error) in ns. `start` and `end` are readings of the
            wrong clock, and `error` is how far it was behind.
    """

    cdef clock_errors known

    def __cinit__(self, errors=()):
        cdef int i
        if len(errors) > CLOCK_ERRORS_MAX:
            raise ValueError(f"too many clock errors: {len(errors)}, the limit is {CLOCK_ERRORS_MAX}")
        self.known.count, self.known.confirmed = <int>len(errors), INT64_MAX
        for i in range(self.known.count):
            self.known.errors[i].first, self.known.errors[i].last, self.known.errors[i].behind = errors[i]

    def confirmed_until(self, int64_t moment):
        """Return a copy by which no record has expired whose stored expiry is after `moment`."""
        cdef ClockSkewPeriodTable limited = ClockSkewPeriodTable()
        limited.known = self.known
        limited.known.confirmed = moment
        return limited

    def stored(self, int64_t timestamp, int64_t bound):
        """Correct a record's timestamp for the known clock errors. The result is at most `bound`."""
        return clock_stored(&self.known, timestamp, bound)


cdef ClockSkewPeriodTable NO_CLOCK_ERRORS = ClockSkewPeriodTable()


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
        if self.count == 0:
            self.base_timestamp = self.max_timestamp = timestamp
        elif timestamp > self.max_timestamp:
            self.max_timestamp = timestamp
        if record.has_key and not record.has_value:
            self.attributes |= BATCH_TOMBSTONES
        if expiry:
            self.attributes |= BATCH_EXPIRY
        if producer:
            self.attributes |= BATCH_NUMBERS
        self.count += 1
        return 0

    cdef int _grow(self, size_t needed) except -1 nogil:
        cdef size_t capacity = self.capacity or max(self.previous_length, <size_t> BUILDER_FIRST_CAPACITY)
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
        """Add a record from Python. Published messages use the C method `add` instead.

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


cdef bytes encode_body(codec, const uint8_t* records, batch_info* info):
    """Compress and encrypt records with `codec`. Returns the batch body, and updates the attributes in `info`."""
    cdef bytes body
    info.attributes, body = codec.encode(
        PyMemoryView_FromMemory(<char*> records, info.raw_length, PyBUF_READ),
        attributes=info.attributes, base_offset=info.base_offset, epoch=info.epoch, count=info.count,
        last_delta=info.last_delta, base_timestamp=info.base_timestamp, max_timestamp=info.max_timestamp,
    )
    return body


cdef bytes decode_body(codec, const uint8_t* batch, const batch_info* info):
    """Decrypt and decompress the body of a batch, and return its records."""
    return codec.decode(
        PyMemoryView_FromMemory(<char*> batch + BATCH_HEADER, info.length - BATCH_HEADER, PyBUF_READ),
        attributes=info.attributes, base_offset=info.base_offset, epoch=info.epoch, count=info.count,
        last_delta=info.last_delta, base_timestamp=info.base_timestamp, max_timestamp=info.max_timestamp,
        raw_length=info.raw_length,
    )


include "native/log/erased_keys.pxi"
include "native/log/filter.pxi"
include "native/log/known.pxi"
include "native/log/received.pxi"


cdef struct index_entry:
    uint32_t relative  # the batch's base offset minus the segment's base offset
    uint32_t position  # the batch's byte position in the file
    int64_t before     # the largest timestamp before the batch


cdef struct epoch_entry:
    uint64_t epoch
    int64_t start  # the first offset that can belong to the epoch


cdef class _SegmentReadContext:
    """The objects that must stay alive while records are read: the clock errors, the codec and the decoded bodies."""

    cdef ClockSkewPeriodTable clock
    cdef object codec
    cdef list opened

    def __cinit__(self, codec, ClockSkewPeriodTable clock=None):
        self.clock = NO_CLOCK_ERRORS if clock is None else clock
        self.codec = codec
        self.opened = []


cdef const uint8_t* open_body(window* w, const uint8_t* batch, const batch_info* info) noexcept with gil:
    """Decode the body of a batch with the segment's codec. This is the `opener` callback of a window."""
    cdef _SegmentReadContext bodies = <_SegmentReadContext> w.context
    cdef bytes body
    w.reason = b"the body of the batch could not be decoded"
    if bodies.codec is None:
        w.reason = b"the batch is compressed or encrypted, but the log was opened without a codec"
        return NULL
    try:
        body = decode_body(bodies.codec, batch, info)
    except ValueError as error:
        body = str(error).encode()
        bodies.opened.append(body)  # keeps the text alive while `w.reason` points into it
        w.reason = PyBytes_AS_STRING(body)
        return NULL
    except MemoryError:
        w.reason = NULL
        w.error = ENOMEM
        return NULL
    if len(body) != info.raw_length:
        w.reason = b"the decoded body of the batch does not have the length that its header declares"
        return NULL
    w.reason = NULL
    bodies.opened.append(body)
    return <const uint8_t*> PyBytes_AS_STRING(body)


cdef frame_format frame_format_of(framing, bint reverse) except *:
    """Convert a `Framing`, which the caller keeps alive."""
    if isinstance(framing, bytes):
        return frame_format(<const uint8_t*> PyBytes_AS_STRING(framing), len(<bytes> framing), 0, reverse)
    assert framing > 0, framing
    return frame_format(NULL, 0, framing, reverse)


cdef bytes encode_frames(const record_list* found, const frame_format* form):
    cdef bytes frames = PyBytes_FromStringAndSize(NULL, frames_size(found, form))
    cdef uint8_t* out = <uint8_t*> PyBytes_AS_STRING(frames)
    with nogil:
        frames_write(out, found, form)
    return frames


cdef int _raise_for(window* w, path) except -1:
    if w.reason != NULL:
        raise CorruptBatchError(path, w.bad_at, w.reason.decode(), w.bad_first, w.bad_next)
    if w.error == ENOMEM:
        raise MemoryError
    raise OSError(w.error, os.strerror(w.error), str(path))  # EAGAIN becomes BlockingIOError


cdef enum:
    SMALL_WRITE = 32768
    SMALL_SYNCS_LIMIT = 32  # after this many small synced writes in a row, the file is extended with zeros


cdef class LogSegment:
    """An open segment with its sparse index.

    A new segment is empty until `scan` or `load` is called. Its file is closed when the last reference goes away, so a
    reader can keep using a segment after the file was deleted.

    Arguments:
        fd: a file descriptor, which the segment closes, or -1 for none.
        path: the path to show in error messages.
        base_offset: the first offset of the segment.
        last_timestamp, last_epoch, last_crc: the values of the batch that precedes the segment. `last_crc` is
            -1 if it is unknown.
        end_offset: the end of the offset range of a sparse segment, otherwise -1. A sparse segment is one that
            compaction or repair has written, so it may have gaps in its offsets.
        codec: compresses and encrypts bodies (`liftbridge.log.batch_codec`). None leaves them unchanged.
    """

    cdef readonly int fd
    cdef readonly object path
    cdef readonly object codec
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
    cdef readonly list holes              # see `skip`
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
    cdef index_entry* index
    cdef size_t index_count
    cdef size_t index_capacity
    cdef epoch_entry* epoch_list
    cdef size_t epoch_count
    cdef size_t epoch_capacity

    def __cinit__(
        self, int fd, path, int64_t base_offset, *,
        int64_t last_timestamp=0, uint64_t last_epoch=0, int64_t last_crc=-1, int64_t end_offset=-1,
        codec=None,
    ):
        self.fd = fd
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

    def __dealloc__(self):
        free(self.index)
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
        return os.fstat(self.fd).st_size

    # ---- writing ----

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

    def append_received(self, ReceivedBatches received not None, size_t first, size_t stop, opener):
        """Append the received batches with the indexes `first` to `stop - 1`, which must have no gaps between them.

        The records stay unchanged, but each header is rewritten with this log's synced offset and the checksum of the
        previous batch. `opener` is the codec for compressed bodies. Raises the same errors as `append`. All batches are
        written at once, so a failure stores none of them. Only an encrypted segment writes them one by one.
        """
        assert first < stop <= received.number, (first, stop, received.number)
        if self.encrypted:
            for at in range(first, stop):
                self._encode_received(received, at, opener)
        else:
            self._write_received(received, first, stop)

    cdef int _encode_received(self, ReceivedBatches received, size_t at, opener) except -1:
        cdef batch_info info = received.infos[at]
        cdef const uint8_t* batch = received.at(at)
        cdef uint8_t control[80]
        cdef bytes opened
        raise_timestamps(&info, self.last_timestamp)
        if info.attributes & BATCH_CONTROL:
            self._write(control, BATCH_HEADER, &info)
            return 0
        if not info.attributes & BATCH_CODEC:
            self._write_encoded(batch + BATCH_HEADER, &info)
            return 0
        opened = decode_body(opener, batch, &info)
        info.attributes &= ~BATCH_CODEC
        self._write_encoded(<const uint8_t*> PyBytes_AS_STRING(opened), &info)
        return 0

    cdef int _write_received(self, ReceivedBatches received, size_t first, size_t stop) except -1:
        cdef size_t start = received.positions[first], at
        cdef size_t length = received.positions[stop - 1] + received.infos[stop - 1].length - start
        cdef batch_info* info = &received.infos[first]
        cdef bytes copied
        cdef uint8_t* out
        cdef uint32_t before = <uint32_t>self.last_crc if self.last_crc >= 0 else 0
        cdef uint64_t position = self.end
        cdef int64_t latest = self.last_timestamp
        self._check_follows(info, length)
        self._reserve(stop - first)
        copied = PyBytes_FromStringAndSize(NULL, length)
        out = <uint8_t*> PyBytes_AS_STRING(copied)
        with nogil:
            memcpy(out, received.data + start, length)
            for at in range(first, stop):
                info = &received.infos[at]
                raise_timestamps(info, latest)
                latest = info.max_timestamp
                info.unsynced = unsynced_encode(info.base_offset - self.synced_offset)
                info.prev_crc = before
                batch_finish(out + (received.positions[at] - start), info)
                before = info.crc
        self._put(out, length)
        for at in range(first, stop):
            self._note(&received.infos[at], position)
            position += received.infos[at].length
        return 0

    cdef int _write_encoded(self, const uint8_t* content, batch_info* info) except -1:
        cdef bytes body = encode_body(self.codec, content, info), batch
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
        self._note(info, self.end)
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
        cdef size_t capacity
        cdef void* grown
        if self.index_count + more > self.index_capacity:
            capacity = self.index_capacity * 2 if self.index_capacity else 4
            while capacity < self.index_count + more:
                capacity *= 2
            grown = realloc(self.index, capacity * sizeof(index_entry))
            if grown == NULL:
                raise MemoryError
            self.index = <index_entry*>grown
            self.index_capacity = capacity
        if self.epoch_count + more > self.epoch_capacity:
            grown = realloc(self.epoch_list, (self.epoch_count + more) * sizeof(epoch_entry))
            if grown == NULL:
                raise MemoryError
            self.epoch_list = <epoch_entry*>grown
            self.epoch_capacity = self.epoch_count + more
        return 0

    cdef void _note(self, const batch_info* info, uint64_t position) noexcept nogil:
        """Index a batch that is in the file. The caller has called `_reserve`."""
        cdef index_entry* entry
        if (
            self.index_count == 0 or self.after_hole
            or position - self.index[self.index_count - 1].position >= INDEX_INTERVAL
        ):
            entry = &self.index[self.index_count]
            entry.relative = <uint32_t>(info.base_offset - self.base_offset)
            entry.position = <uint32_t>position
            entry.before = self.last_timestamp
            self.index_count += 1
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

    # ---- scanning ----

    def scan(self, uint64_t size, bint last=True):
        """Check the batches from `end` up to byte `size` of the file, and add them to the index.

        `last` is true if `size` is the end of the segment. Returns the reason why the bytes at the new `end` are not a
        valid batch, or "" if the data ends cleanly, at the end of the file or at zeros. Raises OSError.
        """
        cdef window w
        cdef bint done = False
        if size > UINT32_MAX:
            raise ValueError(f"{self.path}: no segment file is longer than 4 GiB, this one has {size} bytes")
        if size < self.end:
            return "the file is shorter than its data"
        self._open_window(&w, size, WINDOW_AHEAD, False, None)
        try:
            with nogil:
                while not done and self.end < size:
                    done = self._scan_one(&w)
            if w.reason != NULL:
                return w.reason.decode()
            if w.error:
                _raise_for(&w, self.path)
            if self.end_offset >= 0 and last and self.end == size:
                self.next_offset = self.end_offset
            return ""
        finally:
            free(w.data)

    cdef bint _scan_one(self, window* w) except -1 nogil:
        """Index the batch at `end`. Returns True to stop the scan, with `w.reason` set if it is damaged."""
        cdef batch_info info
        cdef const char* wrong = NULL
        cdef uint64_t left = w.end - self.end
        cdef size_t word = 4 if left > 4 else <size_t>left
        cdef const uint8_t* start = window_at(w, self.end, word)
        cdef size_t i = 0
        if start == NULL:
            return True
        while i < word and start[i] == 0:
            i += 1
        if i == word or window_batch(w, self.end, &info) == NULL:
            return True
        if self.end_offset >= 0:
            if info.base_offset < self.next_offset or batch_next(&info) > self.end_offset:
                wrong = b"the batch's offsets overlap the previous batch or exceed the segment's range"
        elif info.base_offset != self.next_offset:
            wrong = b"the batch's base offset is not the next expected offset"
        if wrong != NULL:
            pass
        elif info.epoch < self.last_epoch:
            wrong = b"its leader epoch is older than the one before"
        elif info.base_timestamp < self.last_timestamp:
            wrong = b"its timestamp is older than the one before"
        elif self.end_offset < 0 and self.last_crc >= 0 and info.prev_crc not in (0, self.last_crc):
            wrong = b"it was written after a different batch than the one that precedes it"
        if wrong != NULL:
            window_bad(w, self.end, wrong)
            return True
        self._reserve(1)
        self._note(&info, self.end)
        self.proven_offset = max(self.proven_offset, unsynced_proof(info.unsynced, info.base_offset))
        return False

    def skip(self, uint64_t position, reason):
        """Skip damaged bytes, so that the next `scan` begins with the undamaged batch at `position`.

        The skipped bytes become a hole, and reading from a hole raises CorruptBatchError. Each entry of `holes` is
        (first lost offset, next readable offset, start position, end position, reason). Raises CorruptBatchError if the
        batch at `position` is invalid or begins below `next_offset`.
        """
        cdef window w
        cdef batch_info info
        assert position >= self.end
        self._open_window(&w, position + BATCH_MAX, 0, False, None)
        try:
            w.end = self.size
            if window_batch(&w, position, &info) != NULL and info.base_offset < self.next_offset:
                window_bad(&w, position, b"the batch's base offset is below the offset at which the damage begins")
            if w.reason != NULL or w.error:
                _raise_for(&w, self.path)
        finally:
            free(w.data)
        self.holes.append((self.next_offset, info.base_offset, self.end, position, reason))
        self.next_offset = info.base_offset
        self.end = position
        self.last_crc = -1
        self.after_hole = True

    def add_final_hole(self, int64_t next_offset, uint64_t size, reason):
        """Mark the end of the segment as damaged (a hole), up to byte `size` and up to `next_offset`."""
        assert next_offset >= self.next_offset and size >= self.end
        self.holes.append((self.next_offset, next_offset, self.end, size, reason))
        self.next_offset = next_offset
        self.last_crc = -1

    def find_batch(self, uint64_t start, uint64_t size):
        """Return the first position from `start` on with a whole, valid batch, or -1.

        Recovery uses this to distinguish a torn last write from damage in the middle of the file: only the latter is
        followed by a valid batch. `size` is the file's size. The search ignores batches with offsets below
        `next_offset`, and bytes inside the damaged batch at `start` that only look like a batch. Raises OSError.
        """
        cdef window w
        cdef uint64_t position
        self._open_window(&w, size, WINDOW_AHEAD, False, None)
        try:
            with nogil:
                position = find_batch_from(&w, start, self.next_offset)
            if w.error or w.reason != NULL:
                _raise_for(&w, self.path)
            return -1 if position == UINT64_MAX else position
        finally:
            free(w.data)

    def batch_at(self, uint64_t position):
        """Return (base offset, next offset, leader epoch, timestamp of the first record, size) of the batch at a
        position. Raises CorruptBatchError, OSError."""
        cdef window w
        cdef batch_info info
        self._open_window(&w, self.end, 0, False, None)
        try:
            if window_batch(&w, position, &info) == NULL:
                _raise_for(&w, self.path)
            return info.base_offset, batch_next(&info), info.epoch, info.base_timestamp, info.length
        finally:
            free(w.data)

    def check_last(self):
        """Read the last batch. Raises CorruptBatchError if it is not the one in the index."""
        cdef window w
        cdef batch_info info
        if self.last_position == 0:
            return
        self._open_window(&w, self.end, 0, False, None)
        try:
            with nogil:
                if window_batch(&w, self.last_position, &info) != NULL and (
                    (self.last_crc >= 0 and info.crc != self.last_crc)
                    or self.last_position + info.length != self.end
                    or (batch_next(&info) != self.next_offset and self.end_offset < 0)
                ):
                    window_bad(&w, self.last_position, b"it is not the batch the index file describes")
            if w.reason != NULL or w.error:
                _raise_for(&w, self.path)
        finally:
            free(w.data)

    def index_bytes(self):
        """Return the index as bytes, for `load`."""
        return PyBytes_FromStringAndSize(<char*>self.index, self.index_count * sizeof(index_entry))

    cpdef bint is_old(self, int64_t now, int64_t max_age) noexcept:
        """Return whether the segment must be rolled because its first record is `max_age` ns old at `now`.

        0 means no maximum age.
        """
        cdef int64_t future = now + CLOCK_TOLERANCE
        cdef int64_t begun = self.first_timestamp if self.first_timestamp <= future else self.created
        if self.count == 0:
            return False
        if self.index_count and self.last_timestamp > future and self.last_timestamp > self.index[0].before:
            # The newest record is in the future, so the clock was set back. Roll now: the next segment's creation time
            # then gives an upper bound for when these records were stored.
            return True
        return 0 < max_age <= now - begun

    @property
    def epochs(self):
        """The leader epochs in this file, each with the first offset that can belong to it."""
        return tuple([(self.epoch_list[i].epoch, self.epoch_list[i].start) for i in range(self.epoch_count)])

    def load(
        self, const uint8_t[::1] entries not None, *, epochs, int64_t next_offset, uint64_t end,
        uint64_t last_position, uint64_t count, int64_t first_timestamp, int64_t last_timestamp,
        uint64_t last_epoch, int64_t last_crc, uint16_t attributes,
    ):
        """Restore the index from a result of `index_bytes`, and the segment's attributes as saved with it.

        Raises ValueError if the index and the attributes are inconsistent.
        """
        cdef size_t size = entries.shape[0], i
        cdef size_t number = size // sizeof(index_entry), epoch_count = len(epochs)
        cdef index_entry* index
        cdef epoch_entry* epoch_list
        cdef bint empty = end == FIRST_POSITION
        if size % sizeof(index_entry) or (number == 0) != empty or end > UINT32_MAX:
            raise ValueError("the index has an impossible length")
        if not empty and not (FIRST_POSITION <= last_position < end and next_offset >= self.base_offset):
            raise ValueError("the index describes an impossible segment")
        if self.end_offset >= 0 and next_offset != self.end_offset:
            raise ValueError("the index and the segment's header disagree about the segment's offset range")
        if empty and (last_position or count or (next_offset != self.base_offset and self.end_offset < 0)):
            raise ValueError("the index describes an impossible empty segment")
        index = <index_entry*>malloc(size if size else 1)
        epoch_list = <epoch_entry*>malloc((epoch_count + 1) * sizeof(epoch_entry))
        if index == NULL or epoch_list == NULL:
            free(index)
            free(epoch_list)
            raise MemoryError
        if size:
            memcpy(index, &entries[0], size)
        for i in range(number):
            if (
                index[i].position >= end
                or self.base_offset + index[i].relative > next_offset
                or (i == 0 and index[i].position != FIRST_POSITION)
                or (i > 0 and (index[i].position <= index[i - 1].position
                               or index[i].relative < index[i - 1].relative
                               or index[i].before < index[i - 1].before))
            ):
                free(index)
                free(epoch_list)
                raise ValueError(f"entry {i} of the index is impossible")
        for i in range(epoch_count):
            epoch_list[i].epoch, epoch_list[i].start = epochs[i]
        free(self.index)
        free(self.epoch_list)
        self.index = index
        self.index_count = self.index_capacity = number
        self.epoch_list = epoch_list
        self.epoch_count = self.epoch_capacity = epoch_count
        self.next_offset = next_offset
        self.end = end
        self.last_position = last_position
        self.count = count
        self.first_timestamp = first_timestamp
        self.last_timestamp = last_timestamp
        self.follow(last_epoch, 0)  # the previous segment may have been repaired since this index was saved
        self.last_crc = last_crc
        self.attributes = attributes

    def follow(self, uint64_t epoch, int64_t timestamp):
        """Increase `last_epoch` and `last_timestamp` to at least those of a hole that precedes this segment."""
        self.last_epoch = max(self.last_epoch, epoch)
        self.last_timestamp = max(self.last_timestamp, timestamp)

    # ---- reading ----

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
        w.expected = self.base_offset + <int64_t>self.index[entry].relative
        return self.index[entry].position

    cdef size_t _entry_at(self, int64_t offset) noexcept:
        """Return the last index entry at or below an offset of the segment."""
        cdef size_t low = 0, high = self.index_count, middle
        while high - low > 1:
            middle = (low + high) // 2
            if self.base_offset + <int64_t>self.index[middle].relative <= offset:
                low = middle
            else:
                high = middle
        return low

    cdef uint64_t _stop_of(self, size_t entry):
        """Return the file position of the next index entry, or of a hole that comes before it."""
        cdef uint64_t stop = self.index[entry + 1].position if entry + 1 < self.index_count else self.end
        for hole in self.holes:
            if self.index[entry].position < hole[2] < stop:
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

    cdef int64_t _readable_from(self, int64_t offset, int64_t floor) except -1:
        """Return `floor`, or the end of the last damaged range (hole) between `floor` and `offset`.

        Raises CorruptBatchError if `offset` is in a hole.
        """
        for first, hole_end, position, _, reason in self.holes:
            if first <= offset < hole_end:
                raise CorruptBatchError(self.path, position, reason, first, hole_end)
            if floor < hole_end <= offset:
                floor = hole_end
        return floor

    def read_frames(
        self, int64_t offset, int64_t limit, framing, size_t max_bytes=262144,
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
        cdef record_list found
        cdef frame_format form = frame_format_of(framing, False)
        cdef size_t total = 0, soft = max_bytes if max_bytes else 1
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
        if self.index_count == 0:
            return b"", limit
        next_offset = offset
        bodies = _SegmentReadContext(self.codec, clock)
        self._open_window(&w, self.end, self._read_size(offset, limit, soft), nowait, bodies)
        position = self._begin_at(&w, self._entry_at(offset))
        w.now = now
        if erased is not None:
            w.erased = erased.known
        if only is not None:
            only.reset()
            w.filter = &only.state
        memset(&found, 0, sizeof(found))
        try:
            with nogil:
                rc = collect_forward(
                    &w, position, offset, limit, &form, soft, soft * HARD_LIMIT_FACTOR,
                    &found, &total, &next_offset)
            if rc < 0:
                _raise_for(&w, self.path)
            if only is not None:
                only._note(&found, next_offset, False)
            return encode_frames(&found, &form), next_offset
        finally:
            free(w.data)
            free(found.refs)

    cdef size_t _read_size(self, int64_t offset, int64_t limit, size_t most) noexcept:
        """Choose how many bytes to read at a time, so that no part of a large batch is copied from the file in vain."""
        cdef size_t entry = self._entry_at(offset), last = self._entry_at(limit - 1)
        cdef uint64_t start = self.index[entry].position
        while entry < last and self._stop_of(entry + 1) - start <= most:
            entry += 1
        return self._stop_of(entry) - start

    def read_batches(self, int64_t offset, uint64_t epoch, size_t max_bytes, bint nowait=False):
        """Return whole batches for another replica. See `LogReader.read_batches`."""
        cdef window w
        cdef batch_info info
        cdef uint64_t position, start
        cdef size_t total = 0
        cdef int64_t place = offset
        cdef bint found = False
        cdef _SegmentReadContext bodies = _SegmentReadContext(self.codec)
        cdef list described = [], decoded = []
        if self.holes:
            self._readable_until(offset, INT64_MAX)
        if self.index_count == 0:
            return b"", described
        self._open_window(&w, self.end, max(max_bytes, INDEX_INTERVAL), nowait, bodies)
        try:
            position = self._place_of(&w, offset, epoch)
            with nogil:
                while position < self.end:
                    if window_batch(&w, position, &info) == NULL or not window_follows(&w, position, &info):
                        break
                    found = batch_next(&info) > offset or (info.base_offset == offset and info.epoch > epoch)
                    if found:
                        break
                    position += info.length
            if w.reason != NULL or w.error:
                _raise_for(&w, self.path)
            start = position
            while found:
                if self.encrypted:
                    decoded.append(self._decoded(&w, position, &info))
                described.append((place, batch_next(&info), info.epoch, info.length))
                place = batch_next(&info)
                total += info.length
                position += info.length if not self.encrypted else batch_length(w.data + (position - w.position))
                if position >= self.end or total >= max_bytes or not window_holds_batch(&w, position):
                    break
                with nogil:
                    found = (
                        window_batch(&w, position, &info) != NULL
                        and window_follows(&w, position, &info)
                        and total + info.length <= max_bytes
                    )
            if self.encrypted:
                return b"".join(decoded), described
            if total == 0:
                return b"", described
            return PyBytes_FromStringAndSize(<char*> w.data + (start - w.position), total), described
        finally:
            free(w.data)

    cdef uint64_t _place_of(self, window* w, int64_t offset, uint64_t epoch) except? 0:
        """Return the file position at which to start scanning for a follower whose log ends at `offset` in `epoch`."""
        cdef batch_info info
        cdef size_t entry = self._entry_at(offset)
        if self.base_offset + <int64_t>self.index[entry].relative == offset:
            if window_batch(w, self.index[entry].position, &info) == NULL:
                _raise_for(w, self.path)
            if info.epoch > epoch:
                entry = self._entry_at(offset - 1)
                while entry > 0 and self.index[entry].relative == self.index[entry - 1].relative:
                    entry -= 1
        return self._begin_at(w, entry)

    cdef bytes _decoded(self, window* w, uint64_t position, batch_info* info):
        """Return a batch with its body decrypted and decompressed, and change `info` accordingly."""
        cdef const uint8_t* batch = w.data + (position - w.position)
        cdef const uint8_t* records = window_records(w, batch, info)
        cdef bytes plain
        if records == NULL:
            w.bad_at = position
            _raise_for(w, self.path)
        plain = PyBytes_FromStringAndSize(NULL, BATCH_HEADER + info.raw_length)
        info.attributes &= ~BATCH_CODED
        info.length = BATCH_HEADER + info.raw_length
        memcpy(PyBytes_AS_STRING(plain) + BATCH_HEADER, records, info.raw_length)
        batch_finish(<uint8_t*> PyBytes_AS_STRING(plain), info)
        return plain

    def read_frames_reverse(
        self, int64_t offset, int64_t floor, framing, size_t max_bytes=262144,
        bint nowait=False, int64_t now=0, RecordFilter only=None, ClockSkewPeriodTable clock=None,
        ErasedKeys erased=None,
    ):
        """Return records from `offset` down to `floor`, the newest first, and the offset at which to continue.

        If the returned offset is below `floor`, there are no more records. The other arguments are as in `read_frames`.
        """
        cdef window w
        cdef record_list found
        cdef frame_format form = frame_format_of(framing, True)
        cdef size_t total = 0, soft = max_bytes if max_bytes else 1
        cdef size_t last, first
        cdef int64_t next_offset
        cdef uint64_t position, stop
        cdef int rc
        cdef _SegmentReadContext bodies
        if offset >= self.next_offset:
            offset = self.next_offset - 1
        if floor < self.base_offset:
            floor = self.base_offset
        if offset < floor:
            return b"", offset
        if self.holes:
            floor = self._readable_from(offset, floor)
        if self.index_count == 0:
            return b"", self.base_offset - 1
        next_offset = offset
        first = last = self._entry_at(offset)
        stop = self._stop_of(last)
        while first > 0 and not self.holes and stop - self.index[first - 1].position <= soft:
            first -= 1
        bodies = _SegmentReadContext(self.codec, clock)
        self._open_window(&w, stop, 0, nowait, bodies)
        w.now = now
        if erased is not None:
            w.erased = erased.known
        memset(&found, 0, sizeof(found))
        try:
            if only is not None:
                w.filter = &only.state
                first = self._first_entry_within_budget(&w, first, last, soft * FILTER_WORK)
            while True:
                if only is not None:
                    only.reset()
                position = self._begin_at(&w, first)
                with nogil:
                    rc = collect_reverse(
                        &w, position, stop, floor, offset, &form, soft * HARD_LIMIT_FACTOR,
                        &found, &total, &next_offset)
                if rc == 0 or w.reason == NULL or first == last:
                    break
                # The range contains a damaged batch. Retry with only the newest index interval, so that damage in older
                # records does not hide the newer ones.
                first = last
                w.reason = NULL
                w.bad_first = w.bad_next = -1
                found.count = total = 0
            if rc < 0:
                _raise_for(&w, self.path)
            if next_offset >= offset:  # nothing was read, because the segment's first batch begins after `offset`
                next_offset = floor - 1
            if only is not None:
                only._note(&found, next_offset, True)
            return encode_frames(&found, &form), next_offset
        finally:
            free(w.data)
            free(found.refs)

    cdef size_t _first_entry_within_budget(self, window* w, size_t first, size_t last, size_t most) noexcept:
        """Choose the index entry, between `first` and `last`, at which a filtered reverse read starts.

        The choice limits the read to about `most` bytes. Compressed and encrypted batches count as larger than they
        are, because they have to be decoded.
        """
        cdef uint64_t position = self.index[first].position, stop = w.end
        cdef size_t cost = 0
        if not self.attributes & BATCH_CODED:
            return first
        with nogil:
            window_at(w, position, stop - position)
        if w.error or w.reason != NULL:  # the actual read will hit the same error and report it
            w.error = 0
            w.reason = NULL
            return last
        while last > first:
            cost += window_cost(w, self.index[last].position, stop)
            if cost >= most:
                break
            stop = self.index[last].position
            last -= 1
        return last

    def offset_at_or_after(self, int64_t timestamp):
        """Return the offset of the first record that is not older than a time (ns), or -1 if all are older.

        After the clock was set back, the records of a batch may be older than the timestamps in its header, so each
        record's own timestamp is checked.
        """
        cdef window w
        cdef batch_info info
        cdef const uint8_t* batch
        cdef const uint8_t* records
        cdef size_t low = 0, high = self.index_count, middle
        cdef uint64_t position, stop
        cdef int64_t found = -1
        cdef _SegmentReadContext bodies
        if self.count == 0 or self.last_timestamp < timestamp:
            return -1
        # Binary search for the last index entry whose preceding records are all older than `timestamp`. The wanted
        # record is between that entry and the next.
        while high - low > 1:
            middle = (low + high) // 2
            if self.index[middle].before < timestamp:
                low = middle
            else:
                high = middle
        bodies = _SegmentReadContext(self.codec)
        self._open_window(&w, self.end, INDEX_INTERVAL, False, bodies)
        try:
            while True:
                position = self._begin_at(&w, low)
                stop = self._stop_of(low)
                with nogil:
                    while position < stop and found == -1:
                        batch = window_batch(&w, position, &info)
                        if batch == NULL or not window_follows(&w, position, &info):
                            break
                        if info.count and info.max_timestamp >= timestamp:
                            records = window_records(&w, batch, &info)
                            if records == NULL:
                                w.bad_at = position
                                break
                            found = batch_first_since(records, &info, timestamp)
                            if found < -1:
                                window_bad(&w, position, b"a record in it is malformed")
                                break
                        position += info.length
                if w.reason != NULL or w.error:
                    _raise_for(&w, self.path)
                # If nothing was found, the expected record was compacted away or lost. Continue at the next index
                # entry.
                low += 1
                if found != -1 or low == self.index_count:
                    return found
                bodies.opened.clear()
                w.ahead = WINDOW_AHEAD  # read further ahead, since the search may now cover many entries
        finally:
            free(w.data)

    def last_expiry(self, ClockSkewPeriodTable clock=None, bint keys_stay=False):
        """Return the latest expiry time of all records (ns since the epoch), or 2^63 - 1 if any never expires.

        With `keys_stay`, records with a key never do. Reads the whole segment. Raises CorruptBatchError, OSError.
        """
        cdef window w
        cdef batch_info info
        cdef const uint8_t* batch
        cdef const uint8_t* records
        cdef uint64_t position = FIRST_POSITION
        cdef int64_t latest = 0, expiry
        cdef _SegmentReadContext bodies = _SegmentReadContext(self.codec, clock)
        if self.holes or not self.attributes & BATCH_EXPIRY:
            return INT64_MAX
        self._open_window(&w, self.end, WINDOW_AHEAD, False, bodies)
        try:
            while position < self.end and latest < INT64_MAX:
                with nogil:
                    batch = window_batch(&w, position, &info)
                    records = window_records(&w, batch, &info) if batch != NULL else NULL
                if records == NULL:
                    w.bad_at = position
                    _raise_for(&w, self.path)
                expiry = batch_last_expiry(records, &info, w.clock, w.bound, keys_stay)
                if expiry < 0:
                    raise CorruptBatchError(self.path, position, "a record in it is malformed")
                latest = max(latest, expiry)
                bodies.opened.clear()
                position += info.length
            return latest
        finally:
            free(w.data)

    def load_deduplication(self, DeduplicationState known not None, int64_t ids_since, int64_t numbers_since):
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
        cdef _SegmentReadContext bodies = _SegmentReadContext(self.codec)
        if not self.attributes & (BATCH_IDS | BATCH_NUMBERS) and self.count == self.next_offset - self.base_offset:
            return
        self._open_window(&w, self.end, WINDOW_AHEAD, False, bodies)
        try:
            for entry in range(self.index_count):
                if entry + 1 < self.index_count and self.index[entry + 1].before < since:
                    continue
                position, stop = self._begin_at(&w, entry), self._stop_of(entry)
                while position < stop:
                    with nogil:
                        batch = window_batch(&w, position, &info)
                    if batch == NULL or not window_follows(&w, position, &info):
                        _raise_for(&w, self.path)
                    note_removals(known, &info)
                    kinds = BATCH_IDS if info.max_timestamp >= ids_since else 0
                    if info.max_timestamp >= numbers_since:
                        kinds |= BATCH_NUMBERS
                    if info.attributes & kinds:
                        records = window_records(&w, batch, &info)
                        if records == NULL:
                            w.bad_at = position
                            _raise_for(&w, self.path)
                        try:
                            load_deduplication(known, records, &info, kinds)
                        except ValueError as error:
                            raise CorruptBatchError(self.path, position, str(error)) from error
                        bodies.opened.clear()
                    position += info.length
        finally:
            free(w.data)

    def boundary(self, int64_t offset):
        """Return where to cut the file for a truncation at `offset`: the position and base offset of its batch.

        Control batches with that base offset are cut too, because a follower fetches them again. If no batch has the
        offset, the result is the next batch, or the end. Raises CorruptBatchError, OSError.
        """
        cdef window w
        cdef batch_info info
        cdef uint64_t position, first = 0
        cdef int64_t begin = -1
        cdef size_t entry
        if self.index_count == 0 or offset > self.next_offset:
            return self.end, self.next_offset
        entry = self._entry_at(offset - 1)
        while entry > 0 and self.index[entry - 1].relative == self.index[entry].relative:
            entry -= 1
        self._open_window(&w, self.end, INDEX_INTERVAL, False, None)
        position = self._begin_at(&w, entry - 1 if entry else 0)
        try:
            for _, hole_end, start, stop, _ in self.holes:
                if position <= start and hole_end < offset:
                    position = stop
                    w.expected = hole_end
            while position < self.end:
                if window_batch(&w, position, &info) == NULL or not window_follows(&w, position, &info):
                    _raise_for(&w, self.path)
                if info.base_offset != begin:
                    begin = info.base_offset
                    first = position
                if batch_next(&info) > offset or begin >= offset:
                    return first, min(begin, offset)
                position += info.length
            return position, offset
        finally:
            free(w.data)


include "native/log/keys.pxi"
include "native/log/append.pxi"
include "native/log/compact.pxi"
include "native/log/digest.pxi"
include "native/log/original.pxi"
include "native/log/summary.pxi"
include "native/log/sync.pxi"
include "native/log/flusher.pxi"
include "native/log/tail.pxi"
include "native/log/watch.pxi"
