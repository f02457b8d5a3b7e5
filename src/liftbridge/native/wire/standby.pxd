cdef extern from "native/shared/no_ack.h" nogil:
    ctypedef struct fingerprint:
        int64_t offset
        uint64_t hash

    uint64_t fields_hash(const uint8_t* p, const uint8_t* end)
    uint64_t record_hash(const uint8_t* record)
    uint64_t xxh64(const uint8_t* data, size_t length)

cdef struct Delivery:  # a message as NATS has delivered it
    const uint8_t* subject
    size_t subject_length
    const uint8_t* reply
    size_t reply_length
    const uint8_t* data  # the header block and the payload
    size_t header_size
    size_t size

# Append a message in the NATS protocol, with subscription id 1.
cdef int put_delivery(ByteBuffer* b, const Delivery* delivery) except -1 nogil

# What a `StandbyBuffer` does with the messages that its sink offers to it.
cpdef enum StandbyMode:
    STANDBY_FOLLOW  # holds no-ack messages, and drops the others
    STANDBY_HOLD_ALL
    STANDBY_HOLD_NO_ACK  # and the sink refuses the others
    STANDBY_RECORD  # treats each message as a record at `record_offset`
    STANDBY_LEAD  # drops the messages whose records came first, and leaves the others to the sink

cdef struct MessageIdentity:
    uint64_t record_hash  # of what a leader stores, or 0 if it refuses the message
    uint64_t delivery_hash  # of what NATS delivers, or 0 if only the record is known
    bint is_awaited

cdef struct KnownRecord:
    MessageIdentity identity
    int64_t offset

# A heard message, or a record whose message was not heard yet. The subject, the reply subject, the data and the
# `IdFields` of a message follow it.
cdef struct StandbyEntry:
    StandbyEntry* newer
    StandbyEntry* next_equal
    uint64_t hash  # its key in the table: the delivery hash if it is awaited, and otherwise the record hash
    uint64_t delivery_hash
    uint64_t position
    int64_t offset  # of the record, or NO_RECORD or SETTLED
    int64_t timestamp
    uint32_t subject_length, reply_length, header_size, size, encoded_length, key_length
    uint32_t abandoned  # the unused end of the previous block, which counts as part of this entry
    uint8_t is_record, is_awaited, is_doubtful, is_numbered, begins_block

cdef struct IdFields:  # what identifies a duplicate
    const uint8_t* headers
    size_t length
    const uint8_t* key
    size_t key_length
    uint64_t[2] number  # the producer and its number, or zeros
    bint has_stored_number  # whether the log has a message with the same producer number

# Entries are freed in the order of their arrival, so consecutive ones share a block of memory.
cdef struct EntryList:
    StandbyEntry* oldest
    StandbyEntry* newest
    void* oldest_block
    uint8_t* room  # the unused end of the newest block
    size_t room_size

cdef struct EqualEntries:  # the unmatched entries with one hash, which are all messages or all records
    uint64_t hash
    StandbyEntry* oldest  # NULL in an empty slot
    StandbyEntry* newest


cdef class StandbyMemory:
    cdef readonly size_t limit, used
    cdef size_t users  # the buffers that are not empty


cdef class StandbyBuffer:
    cdef StandbyMemory memory
    cdef BatchBuilder scratch
    cdef EntryList messages, records
    cdef EqualEntries* slots
    cdef size_t capacity, occupied
    cdef bint is_aligned
    cdef bint has_numbers  # whether an entry has had a producer number
    cdef public StandbyMode mode
    cdef public int64_t record_offset
    cdef public list recovered
    cdef readonly uint64_t position, evicted
    cdef readonly size_t size

    # Returns whether the buffer has dealt with the message, so that the sink must not.
    cdef bint offer(
        self, const Delivery* delivery, const IncomingMessage* message, const IdFields* ids, bint is_valid,
    ) except -1 nogil

    # Internal to this part:
    cdef uint64_t hash_as_record(self, const IncomingMessage* message, const IdFields* ids) except? 0 nogil
    cdef bint hear(
        self, const Delivery* delivery, MessageIdentity identity, const IdFields* ids, int64_t now,
    ) except -1 nogil
    cdef int add_record(self, MessageIdentity identity, int64_t offset) except -1 nogil
    cdef StandbyEntry* take_match(self, MessageIdentity identity, bint find_record) noexcept nogil
    cdef StandbyEntry* append(self, EntryList* entries, MessageIdentity identity, size_t length) except? NULL nogil
    cdef StandbyEntry* allocate(self, EntryList* entries, size_t length) except NULL nogil
    cdef bint has_room(self, size_t size) noexcept nogil
    cdef void remove_oldest(self, EntryList* entries) noexcept nogil
    cdef EqualEntries* slot_of(self, uint64_t hash) noexcept nogil
    cdef int resize(self, size_t capacity) except -1 nogil
    cdef int index(self, StandbyEntry* entry) except -1 nogil
    cdef StandbyEntry* unindex(self, EqualEntries* slot) noexcept nogil
    cdef StandbyEntry* unindex_delivery(self, EqualEntries* slot, uint64_t delivery_hash) noexcept nogil
    cdef bint settle(self, StandbyEntry* entry) noexcept nogil
    cdef bytes unmatch(self)
    cdef int rematch(self, bytes records, int64_t first, int64_t end) except -1
