/* Reads encoded `Message`s of proto/api.proto for tables, and decides whether they pass a filter.
 *
 * Invariant: nothing is read outside of the slice that was given. As in protobuf, the last of repeated fields counts,
 * and a field with an unknown number or another wire type is skipped.
 */
#ifndef LIFTBRIDGE_TABLE_MESSAGE_H
#define LIFTBRIDGE_TABLE_MESSAGE_H

#include "table_bytes.h"

enum { FRAME_PREFIX = 5, WIRE_VARINT = 0, WIRE_FIXED64 = 1, WIRE_BYTES = 2, WIRE_FIXED32 = 5, FIRST_OWN_FIELD = 1001 };

#define FIELD_TAG(number, wire) ((number) << 3 | (wire))

typedef struct {
    uint64_t tag, number;
    slice bytes;
} proto_field;

typedef struct {
    int64_t offset, timestamp;
    slice key, value, subject;
    slice headers;  /* from the first header to the end of the last one; other fields may be between them */
    bool is_report; /* no stored message: a server that filters tells how far it has read */
} message;

typedef struct {
    slice name, value; /* the name comes first, for `slice_order` */
} header;

PER_FIELD bool proto_varint(slice *rest, uint64_t *value)
{
    uint64_t sum = 0;
    if (__builtin_expect(rest->size && rest->at[0] < 0x80, 1)) {
        *value = rest->at[0];
        *rest = (slice){rest->at + 1, rest->size - 1};
        return true;
    }
    for (size_t i = 0; i < 10 && i < rest->size; i++) {
        sum |= (uint64_t)(rest->at[i] & 0x7F) << (7 * i);
        if (rest->at[i] < 0x80) {
            *value = sum;
            *rest = (slice){rest->at + i + 1, rest->size - i - 1};
            return true;
        }
    }
    return false;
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

/* Whether an entry of the headers is exactly this name and a short value. `begin` is all bytes before its length. */
PER_FIELD bool entry_begins(slice entry, const char *begin)
{
    size_t size = strlen(begin);
    return entry.size > size && memcmp(entry.at, begin, size) == 0 && entry.at[size] < 0x80 &&
           entry.at[size] == entry.size - size - 1;
}

PER_FIELD bool message_read(slice rest, message *m)
{
    proto_field field;
    bool has_own_field = false;
    *m = (message){0};
    while (rest.size) {
        const uint8_t *begin = rest.at;
        if (!proto_next(&rest, &field))
            return false;
        switch (field.tag) {
        case FIELD_TAG(1, WIRE_VARINT): m->offset = (int64_t)field.number; break;
        case FIELD_TAG(2, WIRE_BYTES): m->key = field.bytes; break;
        case FIELD_TAG(3, WIRE_BYTES): m->value = field.bytes; break;
        case FIELD_TAG(4, WIRE_VARINT): m->timestamp = (int64_t)field.number; break;
        case FIELD_TAG(7, WIRE_BYTES): m->subject = field.bytes; break;
        case FIELD_TAG(9, WIRE_BYTES):
            /* Most messages have only those of the server, which `message_headers` would leave out. */
            if (entry_begins(field.bytes, "\x0a\x07subject\x12") || entry_begins(field.bytes, "\x0a\x05reply\x12"))
                break;
            if (m->headers.at == NULL)
                m->headers.at = begin;
            m->headers.size = (size_t)(rest.at - m->headers.at);
            break;
        default: has_own_field |= field.tag >> 3 >= FIRST_OWN_FIELD;
        }
    }
    m->is_report = has_own_field && m->timestamp == 0 && m->subject.size == 0;
    return true;
}

/* By name, and equal names by their place in the message. */
static int header_order(const void *left, const void *right)
{
    const header *a = left, *b = right;
    int order = slice_order(&a->name, &b->name);
    return order ? order : (a->name.at > b->name.at) - (a->name.at < b->name.at);
}

/* Put the headers of a message into `list`, sorted, each name once. False if one is invalid.
 *
 * `subject` and `reply` are left out: the server adds them to what it sends, and backups do not have them. */
static inline bool message_headers(const message *m, buffer *list)
{
    proto_field field, part;
    list->size = 0;
    for (slice rest = m->headers; rest.size;) {
        if (!proto_next(&rest, &field))
            return false;
        if (field.tag != FIELD_TAG(9, WIRE_BYTES))
            continue;
        header found = {{field.bytes.at, 0}, {field.bytes.at, 0}};
        for (slice entry = field.bytes; entry.size;) {
            if (!proto_next(&entry, &part))
                return false;
            if (part.tag == FIELD_TAG(1, WIRE_BYTES))
                found.name = part.bytes;
            else if (part.tag == FIELD_TAG(2, WIRE_BYTES))
                found.value = part.bytes;
        }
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

/* ---- filters ---- */

typedef struct {
    slice *subjects, *keys; /* any of them; NULL lets all pass. Keys are sorted */
    header *headers;        /* all of them; a value at NULL stands for any */
    size_t subject_count, key_count, header_count;
} message_filter;

/* Take the next token from a subject. False if it was the last one. */
static inline bool subject_token(slice *rest, slice *token)
{
    const uint8_t *dot = rest->size ? memchr(rest->at, '.', rest->size) : NULL;
    *token = (slice){rest->at, dot ? (size_t)(dot - rest->at) : rest->size};
    if (dot != NULL)
        *rest = (slice){dot + 1, rest->size - token->size - 1};
    return dot != NULL;
}

static inline bool subject_matches(slice pattern, slice subject)
{
    for (bool more = subject.size > 0; more;) {
        slice wanted, token;
        bool wants_more = subject_token(&pattern, &wanted);
        more = subject_token(&subject, &token);
        if (slice_is(wanted, ">"))
            return true;
        if (!slice_is(wanted, "*") && !slice_equal(wanted, token))
            return false;
        if (!wants_more)
            return !more;
    }
    return false;
}

static inline bool filter_passes_message(const message_filter *filter, const message *m)
{
    if (filter->keys && !bsearch(&m->key, filter->keys, filter->key_count, sizeof(slice), slice_order))
        return false;
    for (size_t i = 0; i < filter->subject_count; i++)
        if (subject_matches(filter->subjects[i], m->subject))
            return true;
    return filter->subjects == NULL;
}

/* `list` is from `message_headers`. */
static inline bool filter_passes_headers(const message_filter *filter, const buffer *list)
{
    size_t count = list->size / sizeof(header);
    for (size_t i = 0; i < filter->header_count; i++) {
        const header *wanted = &filter->headers[i];
        const header *found = count ? bsearch(&wanted->name, list->data, count, sizeof(header), slice_order) : NULL;
        if (found == NULL || (wanted->value.at != NULL && !slice_equal(wanted->value, found->value)))
            return false;
    }
    return true;
}

#endif
