# The encoding of appends, and the keys in subjects.
#
# An append travels as one envelope, so a leader gets all of its messages or none. The envelope has the key, the events
# and the condition as its request had them.
#
# Uses: bytes

cdef inline void get_append_field(const ProtoField* field, Append* append) noexcept nogil:
    if field.number == MESSAGE_EVENTS_FIELD and field.wire == 2:
        append.events += 1
        append.size += varint_size(MESSAGE_EVENTS_FIELD << 3) + varint_size(field.length) + field.length
    elif field.number == MESSAGE_AFTER_FIELD and field.wire == 0:
        append.conditional = True
        append.after = <int64_t> field.value


cdef const uint8_t* next_event(const Append* append, const uint8_t* p, ProtoField* event) noexcept nogil:
    while p != NULL and p < append.end:
        p = get_field(p, append.end, event)
        if p != NULL and event.number == MESSAGE_EVENTS_FIELD and event.wire == 2:
            return p
    return NULL


cdef inline size_t append_size(const Append* append) noexcept nogil:
    if not append.conditional:
        return append.size
    return append.size + varint_size(MESSAGE_AFTER_FIELD << 3) + varint_size(<uint64_t> append.after)


cdef void put_append(ByteBuffer* b, const Append* append) noexcept nogil:
    cdef ProtoField event
    cdef const uint8_t* p = next_event(append, append.start, &event)
    while p != NULL:
        put_varint(b, (MESSAGE_EVENTS_FIELD << 3) | 2)
        put_varint(b, event.length)
        put(b, event.data, event.length)
        p = next_event(append, p, &event)
    if append.conditional:
        put_varint(b, MESSAGE_AFTER_FIELD << 3)
        put_varint(b, <uint64_t> append.after)


cdef inline size_t tokens_length(const uint8_t* subject, size_t length, uint32_t tokens) noexcept nogil:
    cdef size_t i
    for i in range(length):
        if subject[i] == c".":
            tokens -= 1
            if not tokens:
                return i
    return length


cdef size_t subject_of_key(const char* subjects, const uint8_t* key, size_t length, uint8_t* out) noexcept nogil:
    cdef const uint8_t* subject = <const uint8_t*> subjects
    cdef size_t i, size
    cdef Py_ssize_t rest
    for i in range(length):
        if key[i] <= c" " or key[i] == 127 or (key[i] == c"." and (i == 0 or i + 1 == length or key[i - 1] == c".")):
            return 0
    while subject[0]:
        size = 0
        while subject[size] != c" ":
            size += 1
        rest = length_after_key(subject, size, key, length)
        if rest >= 0 and length + rest <= MAX_KEY_SUBJECT and is_utf8(key, length):
            memcpy(out, key, length)
            memcpy(out + length, subject + size - rest, rest)
            return length + rest
        subject += size + 1
    return 0


cdef Py_ssize_t length_after_key(const uint8_t* subject, size_t size, const uint8_t* key, size_t length) noexcept nogil:
    """Return how many bytes of a subject follow the tokens that match a key, or -1 if they do not match it."""
    cdef size_t token_size, given
    while True:
        token_size = tokens_length(subject, size, 1)
        given = tokens_length(key, length, 1)
        if token_size == 1 and subject[0] == c">":
            return 0
        if not (token_size == 1 and subject[0] == c"*") and not bytes_equal(subject, token_size, key, given):
            return -1
        if given == length:
            return size - token_size
        if token_size == size:
            return -1
        subject = subject + token_size + 1
        size = size - token_size - 1
        key = key + given + 1
        length = length - given - 1
