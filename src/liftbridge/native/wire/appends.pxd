cdef enum:
    MAX_KEY_BYTES = 1024  # as in protocol/keys.py
    MAX_KEY_SUBJECT = 4096  # the longest result of `subject_of_key`
    MAX_EVENTS = 1000

cdef struct Append:  # the fields of an append, in a request or an envelope
    const uint8_t* start  # of the protobuf message that has them
    const uint8_t* end
    uint32_t events  # how many; 0 in an ordinary message
    size_t size  # the encoded size of the events
    bint conditional
    int64_t after

# Count `field` in `append` if it is an event or the condition.
cdef void get_append_field(const ProtoField* field, Append* append) noexcept nogil
# Find the first event at or after `p`. Returns its end, or NULL if there is none.
cdef const uint8_t* next_event(const Append* append, const uint8_t* p, ProtoField* event) noexcept nogil
cdef size_t append_size(const Append* append) noexcept nogil
cdef void put_append(ByteBuffer* b, const Append* append) noexcept nogil
# Return the length of the first tokens of a subject, or of all if it has fewer.
cdef size_t tokens_length(const uint8_t* subject, size_t length, uint32_t tokens) noexcept nogil
# Write the subject from which a stream would take a key to `out`, and return its length, or 0 if there is none.
# Each of the stream's `subjects` ends with a space. Wildcards that the key does not reach stay as they are.
cdef size_t subject_of_key(const char* subjects, const uint8_t* key, size_t length, uint8_t* out) noexcept nogil
