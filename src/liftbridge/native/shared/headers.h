/*
 * Reads and writes the entries of a message's headers map.
 *
 * A canonical entry has at most a name and then a value, with the shortest tags and lengths. Protobuf libraries
 * disagree about other entries: they may ignore the excess, drop the header, or refuse the whole message.
 *
 * Leaders store only canonical entries. Releases up to 0.6.0 stored the publisher's bytes, so the readers here also
 * accept padded varints, any order, repeated and unknown fields, and groups.
 *
 * Invariants: all functions are safe on arbitrary bytes, and making an entry canonical never makes it longer.
 */
#ifndef LIFTBRIDGE_HEADERS_H
#define LIFTBRIDGE_HEADERS_H

#include "batch.h"

#define TAG_HEADER_NAME (MAP_KEY_FIELD << 3 | 2)
#define TAG_HEADER_VALUE (MAP_VALUE_FIELD << 3 | 2)

enum { GROUP_START = 3, GROUP_END = 4 }; /* wire types */

/* A protobuf field. `data` is NULL unless the field has a length. */
typedef struct {
    uint64_t tag;
    const uint8_t *data;
    size_t length;
} stored_field;

/* Returns the end of the field at p, or NULL if there is none before `end`. */
static inline const uint8_t *stored_field_read(const uint8_t *p, const uint8_t *end, stored_field *field)
{
    uint64_t length;
    if ((p = varint_read(p, end, &field->tag)) == NULL)
        return NULL;
    field->data = NULL;
    field->length = 0;
    switch (field->tag & 7) {
    case 0:
        return varint_read(p, end, &length);
    case 1:
        return end - p < 8 ? NULL : p + 8;
    case GROUP_START:
    case GROUP_END:
        return p;
    case 5:
        return end - p < 4 ? NULL : p + 4;
    case 2:
        if ((p = varint_read(p, end, &length)) == NULL || length > (uint64_t)(end - p))
            return NULL;
        field->data = p;
        field->length = (size_t)length;
        return p + length;
    default:
        return NULL;
    }
}

/* A name or value that the entry omits is empty, and has the tag 0. */
typedef struct {
    stored_field name, value;
} header_entry;

/* Returns whether the entry is valid. Of several names or values, the last counts. */
static inline int header_read(const uint8_t *p, size_t length, header_entry *header)
{
    const uint8_t *end = p + length;
    stored_field field;
    size_t depth = 0;
    header->name = header->value = (stored_field){0, p, 0};
    while (p < end) {
        if ((p = stored_field_read(p, end, &field)) == NULL || field.tag < 8 || field.tag > UINT32_MAX)
            return 0;
        if (field.tag == TAG_HEADER_NAME && depth == 0)
            header->name = field;
        else if (field.tag == TAG_HEADER_VALUE && depth == 0)
            header->value = field;
        else if ((field.tag & 7) == GROUP_START)
            depth++;
        else if ((field.tag & 7) == GROUP_END && depth-- == 0)
            return 0;
    }
    return depth == 0;
}

/* The length of the canonical entry. */
static inline size_t header_length(const header_entry *header)
{
    return (header->name.tag ? field_size(header->name.length) : 0) +
           (header->value.tag ? field_size(header->value.length) : 0);
}

/* Writes the canonical entry as a field of Message, and returns its end. */
static inline uint8_t *header_write(uint8_t *out, const header_entry *header)
{
    *out++ = TAG_HEADERS;
    out = varint_write(out, header_length(header));
    if (header->name.tag)
        out = field_write(out, TAG_HEADER_NAME, header->name.data, header->name.length);
    if (header->value.tag)
        out = field_write(out, TAG_HEADER_VALUE, header->value.data, header->value.length);
    return out;
}

/* Returns the end of the field at p if it has this tag and the shortest encoding of its length, and otherwise p. */
static inline const uint8_t *canonical_skip(const uint8_t *p, const uint8_t *end, uint8_t tag, const uint8_t **data)
{
    if (end - p < 2 || *p != tag)
        return p;
    uint64_t length = p[1];
    *data = p + 2;
    if (length >= 0x80 &&
        ((*data = varint_read(p + 1, end, &length)) == NULL || (size_t)(*data - p) != 1 + varint_size(length)))
        return p;
    return length <= (uint64_t)(end - *data) ? *data + length : p;
}

/* Whether all header entries of a checked record are canonical. Every read calls this, so it only follows lengths. */
static inline int record_is_canonical(const record_ref *ref)
{
    const uint8_t *end = ref->payload + ref->payload_len, *data = NULL;
    const uint8_t *p = ref->payload + (ref->reply_len ? ref->reply_at + ref->reply_len
                                                      : ref->subject_at + ref->subject_len);
    uint64_t timestamp;
    if (p == ref->payload)
        p = varint_read(p + 1, end, &timestamp);
    p = canonical_skip(p, end, TAG_KEY, &data);
    p = canonical_skip(p, end, TAG_VALUE, &data);
    for (const uint8_t *next; (next = canonical_skip(p, end, TAG_HEADERS, &data)) != p; p = next) {
        const uint8_t *value = canonical_skip(data, next, TAG_HEADER_NAME, &data);
        if (canonical_skip(value, next, TAG_HEADER_VALUE, &data) != next)
            return 0;
    }
    return 1;
}

/* Copies fields of a Message with canonical header entries, and returns their new length. Invalid bytes are copied
 * unchanged. If `out` is NULL, this only measures. */
static size_t canonical_copy(uint8_t *out, const uint8_t *p, size_t length)
{
    size_t size = 0;
    for (const uint8_t *end = p + length, *next; p < end; p = next) {
        stored_field field;
        header_entry header;
        next = stored_field_read(p, end, &field);
        if (next != NULL && field.tag == TAG_HEADERS && header_read(field.data, field.length, &header)) {
            if (out != NULL)
                header_write(out + size, &header);
            size += field_size(header_length(&header));
            continue;
        }
        if (next == NULL)
            next = end;
        if (out != NULL)
            memcpy(out + size, p, (size_t)(next - p));
        size += (size_t)(next - p);
    }
    return size;
}

#endif
