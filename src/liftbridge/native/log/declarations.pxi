# The declarations of the C headers that several parts of `_log.pyx` use. The headers document them.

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
        bint is_for_nats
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
    int64_t batch_first_since(const uint8_t* records, const batch_info* info, int64_t timestamp)
    int64_t batch_last_expiry(
        const uint8_t* records, const batch_info* info, const clock_errors* clock, int64_t bound, bint keys_stay)

cdef extern from "native/shared/unstamped.h" nogil:
    enum:
        RECORD_LINK_HEADER

    ctypedef struct record_stamp:
        int64_t timestamp
        uint32_t delta
        uint16_t attributes
        bint has_links

    uint8_t* records_stamp(uint8_t* out, const uint8_t* records, const uint8_t* end, record_stamp* stamp)

cdef extern from "native/shared/headers.h" nogil:
    size_t canonical_copy(uint8_t* out, const uint8_t* fields, size_t length)

cdef extern from "native/log/key_hashes.h" nogil:
    ctypedef struct erased_key:
        int64_t last
        uint64_t stored_hash, check_hash

    ctypedef struct erased_keys:
        const erased_key* keys
        size_t count

    uint64_t erased_key_hash(const uint8_t* key, size_t length)
    bint key_is_erased(
        const erased_keys* erased, uint64_t stored_hash, const uint8_t* key, size_t length, int64_t offset)
    bint record_is_erased(const erased_keys* erased, const record_ref* ref)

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

    size_t frames_size(const record_list* selected, const frame_format* form)
    void frames_write(uint8_t* out, const record_list* selected, const frame_format* form)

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
    void skip_access_times(int fd)
    const uint8_t* window_at(window* w, uint64_t position, size_t needed)
    const uint8_t* window_bad(window* w, uint64_t position, const char* reason)
    const uint8_t* window_batch(window* w, uint64_t position, batch_info* info)
    int window_holds_batch(const window* w, uint64_t position)
    size_t window_cost(const window* w, uint64_t position, uint64_t stop)
    int window_follows(window* w, uint64_t position, const batch_info* info)
    const uint8_t* window_records(window* w, const uint8_t* batch, const batch_info* info)
    int collect_forward(
        window* w, uint64_t position, int64_t first, int64_t limit, const frame_format* form, size_t soft,
        size_t hard, record_list* selected, size_t* total, int64_t* next_offset)
    int collect_reverse(
        window* w, uint64_t position, uint64_t stop, int64_t floor, int64_t last, const frame_format* form,
        size_t hard, record_list* selected, size_t* total, int64_t* next_offset)
    uint64_t find_batch_from(window* w, uint64_t start, int64_t next_offset)
