# The encoding of appends, and the keys in subjects.
#
# An append travels as one envelope, so a leader gets all of its messages or none. The envelope has the key, the events
# and the condition as its request had them.
#
# Uses: bytes

cdef inline void get_append_field(const ProtoField* field, Append* append) noexcept nogil:
    if field.number == EVENT_FIELD and field.wire == 2:
        append.events += 1
        append.size += varint_size(EVENT_FIELD << 3) + varint_size(field.length) + field.length
    elif field.number == AFTER_FIELD and field.wire == 0:
        append.conditional, append.after = True, <int64_t> field.value


cdef const uint8_t* next_event(const Append* append, const uint8_t* p, ProtoField* event) noexcept nogil:
    while p != NULL and p < append.end:
        p = get_field(p, append.end, event)
        if p != NULL and event.number == EVENT_FIELD and event.wire == 2:
            return p
    return NULL


cdef inline size_t append_size(const Append* append) noexcept nogil:
    if not append.conditional:
        return append.size
    return append.size + varint_size(AFTER_FIELD << 3) + varint_size(<uint64_t> append.after)


cdef void put_append(ByteBuffer* b, const Append* append) noexcept nogil:
    cdef ProtoField event
    cdef const uint8_t* p = next_event(append, append.start, &event)
    while p != NULL:
        put_varint(b, (EVENT_FIELD << 3) | 2)
        put_varint(b, event.length)
        put(b, event.data, event.length)
        p = next_event(append, p, &event)
    if append.conditional:
        put_varint(b, AFTER_FIELD << 3)
        put_varint(b, <uint64_t> append.after)


cdef inline size_t tokens_length(const uint8_t* subject, size_t length, uint32_t tokens) noexcept nogil:
    cdef size_t i
    for i in range(length):
        if subject[i] == c".":
            tokens -= 1
            if not tokens:
                return i
    return length
