/* Reads encoded `Message`s of proto/api.proto for tables, and decides whether they pass a filter.
 *
 * Invariant: nothing is read outside of the slice that was given. As in protobuf, the last of repeated fields counts,
 * and a field with an unknown number or another wire type is skipped.
 */
#ifndef LIFTBRIDGE_TABLE_MESSAGE_H
#define LIFTBRIDGE_TABLE_MESSAGE_H

#include "../shared/filter_rules.h"
#include "bytes.h"

enum { FRAME_PREFIX = 5, WIRE_VARINT = 0, WIRE_FIXED64 = 1, WIRE_BYTES = 2, WIRE_FIXED32 = 5 };

#define FIELD_TAG(number, wire) ((number) << 3 | (wire))

typedef struct {
    uint64_t tag, number;
    slice bytes;
} proto_field;

typedef struct {
    int64_t offset, timestamp;
    slice key, value, subject, reply;
    slice headers;    /* from the first header to the end of the last one; other fields may be between them */
    uint64_t skipped; /* set only in the progress report of a server-side filter */
    bool continued;
} message;

typedef struct {
    slice name, value; /* the name comes first, for `slice_order` */
} header;

/* varint_read for a slice, with a branch-free path for the long varints that every message has. */
PER_FIELD bool proto_varint(slice *rest, uint64_t *value)
{
    if (__builtin_expect(rest->size && rest->at[0] < 0x80, 1)) {
        *value = rest->at[0];
        *rest = (slice){rest->at + 1, rest->size - 1};
        return true;
    }
#if __BYTE_ORDER__ == __ORDER_LITTLE_ENDIAN__
    if (rest->size >= 9) { /* offsets and timestamps, without a branch for each byte */
        uint64_t word, ends;
        memcpy(&word, rest->at, 8);
        if ((ends = ~word & 0x8080808080808080u) || rest->at[8] < 0x80) {
            size_t size = ends ? (size_t)__builtin_ctzll(ends) / 8 + 1 : 9;
            word &= ends ^ (ends - 1);
            word = (word & 0x007F007F007F007Fu) | (word & 0x7F007F007F007F00u) >> 1;
            word = (word & 0x00003FFF00003FFFu) | (word & 0x3FFF00003FFF0000u) >> 2;
            word = (word & 0x000000000FFFFFFFu) | (word & 0x0FFFFFFF00000000u) >> 4;
            *value = ends ? word : word | (uint64_t)rest->at[8] << 56;
            *rest = (slice){rest->at + size, rest->size - size};
            return true;
        }
    }
#endif
    const uint8_t *next = rest->size ? varint_read(rest->at, rest->at + rest->size, value) : NULL;
    if (next == NULL)
        return false;
    *rest = (slice){next, rest->size - (size_t)(next - rest->at)};
    return true;
}

/* Take the next field from `rest`. False if it is invalid. */
PER_FIELD bool proto_next(slice *rest, proto_field *field)
{
    uint64_t size = 0;
    field->number = 0;
    if (!proto_varint(rest, &field->tag) || field->tag > UINT32_MAX || field->tag < 8)
        return false;
    switch (field->tag & 7) {
    case WIRE_VARINT:
        if (!proto_varint(rest, &field->number))
            return false;
        break;
    case WIRE_BYTES:
        if (!proto_varint(rest, &size))
            return false;
        break;
    case WIRE_FIXED64: size = 8; break;
    case WIRE_FIXED32: size = 4; break;
    default: return false;
    }
    if (size > rest->size)
        return false;
    field->bytes = (slice){rest->at, size};
    rest->at += size;
    rest->size -= size;
    return true;
}

/* Take the next gRPC message from `rest`. 0 if it is incomplete, -1 if it is compressed or longer than `limit`. */
static inline int frame_next(slice *rest, size_t limit, slice *body)
{
    if (rest->size < FRAME_PREFIX)
        return 0;
    const uint8_t *p = rest->at;
    size_t size = (size_t)p[1] << 24 | (size_t)p[2] << 16 | (size_t)p[3] << 8 | p[4];
    if (p[0] != 0 || size > limit)
        return -1;
    if (size > rest->size - FRAME_PREFIX)
        return 0;
    *body = (slice){p + FRAME_PREFIX, size};
    rest->at += FRAME_PREFIX + size;
    rest->size -= FRAME_PREFIX + size;
    return 1;
}

/* Whether a header entry consists of `begin` (the encoded name and the value's tag) and a value below 128 bytes. */
PER_FIELD bool entry_begins(slice entry, const char *begin)
{
    size_t size = strlen(begin);
    return entry.size > size && memcmp(entry.at, begin, size) == 0 && entry.at[size] < 0x80 &&
           entry.at[size] == entry.size - size - 1;
}

PER_FIELD bool message_read(slice rest, message *m)
{
    proto_field field;
    *m = (message){0};
    while (rest.size) {
        const uint8_t *begin = rest.at;
        if (!proto_next(&rest, &field))
            return false;
        switch (field.tag) {
        case FIELD_TAG(MESSAGE_OFFSET_FIELD, WIRE_VARINT): m->offset = (int64_t)field.number; break;
        case FIELD_TAG(MESSAGE_KEY_FIELD, WIRE_BYTES): m->key = field.bytes; break;
        case FIELD_TAG(MESSAGE_VALUE_FIELD, WIRE_BYTES): m->value = field.bytes; break;
        case FIELD_TAG(MESSAGE_TIMESTAMP_FIELD, WIRE_VARINT): m->timestamp = (int64_t)field.number; break;
        case FIELD_TAG(MESSAGE_SUBJECT_FIELD, WIRE_BYTES): m->subject = field.bytes; break;
        case FIELD_TAG(MESSAGE_REPLY_SUBJECT_FIELD, WIRE_BYTES): m->reply = field.bytes; break;
        case FIELD_TAG(MESSAGE_HEADERS_FIELD, WIRE_BYTES):
            /* Most messages have only the server's two headers, which `message_headers` would omit anyway. */
            if (entry_begins(field.bytes, "\x0a\x07subject\x12") || entry_begins(field.bytes, "\x0a\x05reply\x12"))
                break;
            if (m->headers.at == NULL)
                m->headers.at = begin;
            m->headers.size = (size_t)(rest.at - m->headers.at);
            break;
        case FIELD_TAG(MESSAGE_SKIPPED_FIELD, WIRE_VARINT): m->skipped = field.number; break;
        case FIELD_TAG(MESSAGE_CONTINUED_FIELD, WIRE_VARINT): m->continued = field.number != 0; break;
        }
    }
    return true;
}

/* Orders headers by name, and equal names by their position in the message. */
static int header_order(const void *left, const void *right)
{
    const header *a = left, *b = right;
    int order = slice_order(&a->name, &b->name);
    return order ? order : (a->name.at > b->name.at) - (a->name.at < b->name.at);
}

/* Put the headers of a message into `list`, sorted, each name once. False if one is invalid.
 *
 * `subject` and `reply` are left out: the server adds these two headers on delivery, so messages from a
 * backup lack them. */
static inline bool message_headers(const message *m, buffer *list)
{
    proto_field field;
    header_entry entry;
    list->size = 0;
    for (slice rest = m->headers; rest.size;) {
        if (!proto_next(&rest, &field))
            return false;
        if (field.tag != FIELD_TAG(MESSAGE_HEADERS_FIELD, WIRE_BYTES))
            continue;
        if (!header_read(field.bytes.at, field.bytes.size, &entry))
            return false;
        header found = {{entry.name.data, entry.name.length}, {entry.value.data, entry.value.length}};
        if (!slice_is(found.name, "subject") && !slice_is(found.name, "reply"))
            buffer_add(list, &found, sizeof found);
    }
    size_t count = list->size / sizeof(header), kept = 0;
    if (count > 1) {
        header *all = (header *)list->data;
        qsort(all, count, sizeof(header), header_order);
        for (size_t i = 0; i < count; i++)
            if (i + 1 == count || !slice_equal(all[i].name, all[i + 1].name))
                all[kept++] = all[i];
        list->size = kept * sizeof(header);
    }
    return true;
}

/* Reads only `offset` and `timestamp`. Servers and backups write each once, near the start of a message. */
PER_FIELD bool message_read_place(slice rest, message *m)
{
    proto_field field;
    *m = (message){0};
    while (rest.size && !(m->offset && m->timestamp)) {
        if (!proto_next(&rest, &field))
            return false;
        if (field.tag == FIELD_TAG(MESSAGE_OFFSET_FIELD, WIRE_VARINT))
            m->offset = (int64_t)field.number;
        else if (field.tag == FIELD_TAG(MESSAGE_TIMESTAMP_FIELD, WIRE_VARINT))
            m->timestamp = (int64_t)field.number;
    }
    return true;
}

static inline bool message_passes(const filter_rules *rules, const message *m)
{
    static const uint8_t nothing[1];
    const filter_list *keys = &rules->keys;
    const uint8_t *key = m->key.size ? m->key.at : nothing, *subject = m->subject.size ? m->subject.at : nothing;
    if (keys->count && !list_has(keys, list_find(keys, xxh64(key, m->key.size)), key, m->key.size))
        return false;
    if ((rules->subjects.count || rules->patterns.count) && !subject_passes(rules, subject, m->subject.size))
        return false;
    const uint8_t *fields = m->headers.size ? m->headers.at : nothing;
    filter_headers headers = {fields, fields + m->headers.size, {0, subject, m->subject.size},
                              {0, m->reply.at, m->reply.size}};
    return headers_pass(rules, &headers);
}

#endif
