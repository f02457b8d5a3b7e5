/*
 * Records that are not in a batch yet. The server that receives a message writes its record, and the leader *stamps* it
 * with what only the leader knows, while it copies the record into a batch.
 *
 * An unstamped record has the format of batch.h, but no offset delta and no link. Its timestamp is UNSTAMPED, and its
 * expiry is counted from the timestamp.
 *
 * Invariant: `unstamped_read` is safe on arbitrary bytes, and the other functions on records that it has accepted.
 */
#ifndef LIFTBRIDGE_UNSTAMPED_H
#define LIFTBRIDGE_UNSTAMPED_H

#include "batch.h"

#define UNSTAMPED (1ll << 56) /* its varint is as long as that of any time from 1973 to 2262 */
#define STAMP_BYTES 10        /* of the timestamp with its tag */
#define MAX_UNSTAMPED_EXPIRY (1ull << 62)

static inline uint32_t record_length(const uint8_t *record) { return load_u32(record); }

/* The encoded size of a record's subjects, key, value and headers. */
static inline uint32_t unstamped_content(const uint8_t *record)
{
    return record_length(record) - record_header_size(load_u16(record + 8)) - STAMP_BYTES;
}

static inline const uint8_t *unstamped_field(const uint8_t *p, const uint8_t *end, uint8_t tag, size_t length,
                                             const uint8_t **data)
{
    if (p != NULL && length)
        p = field_skip(p, end, tag, length);
    *data = p == NULL ? NULL : p - length;
    return p;
}

/* Finds the fields of the record at p. Returns its end, or NULL if it is invalid. */
static inline const uint8_t *unstamped_read(const uint8_t *p, const uint8_t *end, record_fields *r)
{
    static const uint8_t stamp[STAMP_BYTES] = {TAG_TIMESTAMP, 128, 128, 128, 128, 128, 128, 128, 128, 1};
    if (end - p < RECORD_HEADER)
        return NULL;
    uint16_t flags = load_u16(p + 8);
    uint32_t size = record_length(p), start = record_header_size(flags);
    if (flags & (RECORD_LINKED | ~RECORD_FLAGS) || size > (size_t)(end - p) || size < start + STAMP_BYTES ||
        memcmp(p + start, stamp, STAMP_BYTES) != 0)
        return NULL;
    end = p + size;
    r->has_key = (flags & RECORD_HAS_KEY) != 0;
    r->has_value = (flags & RECORD_HAS_VALUE) != 0;
    r->key_len = r->has_key ? load_u32(p + RECORD_HEADER + 8) : 0;
    r->subject_len = load_u16(p + 10);
    r->reply_len = load_u16(p + 12);
    r->expiry = flags & RECORD_EXPIRES ? (int64_t)load_u64(p + record_header_size(flags & RECORD_HAS_KEY)) : 0;
    r->producer = flags & RECORD_NUMBERED ? load_u64(p + start - RECORD_NUMBER_HEADER) : 0;
    r->place = flags & RECORD_NUMBERED ? load_u64(p + start - 8) : 0;
    p = unstamped_field(p + start + STAMP_BYTES, end, TAG_SUBJECT, r->subject_len, &r->subject);
    p = unstamped_field(p, end, TAG_REPLY, r->reply_len, &r->reply);
    p = unstamped_field(p, end, TAG_KEY, r->key_len, &r->key);
    uint64_t length = 0;
    if (p != NULL && p < end && *p == TAG_VALUE)
        p = varint_read(p + 1, end, &length);
    if (p == NULL || length > (uint64_t)(end - p) || (uint64_t)r->expiry > MAX_UNSTAMPED_EXPIRY)
        return NULL;
    r->value = p;
    r->value_len = (size_t)length;
    r->headers = p + length;
    r->headers_len = (size_t)(end - r->headers);
    return end;
}

/* What the leader adds to records. */
typedef struct {
    int64_t timestamp; /* not negative */
    uint32_t delta;    /* of the next record */
    uint16_t attributes; /* those that the records so far give their batch */
    int has_links;
} record_stamp;

/* Copies and stamps the records between p and `end`. Returns the end of the result, which has room for a link in each. */
static inline uint8_t *records_stamp(uint8_t *out, const uint8_t *p, const uint8_t *end, record_stamp *stamp)
{
    uint8_t time[STAMP_BYTES - 1];
    for (size_t i = 0; i < sizeof time; i++)
        time[i] = (uint8_t)(stamp->timestamp >> 7 * i & 0x7F) | (i + 1 < sizeof time ? 0x80 : 0);
    while (p < end) {
        uint32_t size = record_length(p);
        uint16_t flags = load_u16(p + 8);
        if (stamp->has_links && flags & RECORD_HAS_KEY && load_u32(p + RECORD_HEADER + 8)) {
            uint32_t before = record_header_size(flags & (RECORD_HAS_KEY | RECORD_EXPIRES));
            memcpy(out, p, before);
            store_u64(out + before, LINK_UNKNOWN); /* until the batch is appended */
            memcpy(out + before + RECORD_LINK_HEADER, p + before, size - before);
            store_u32(out, size + RECORD_LINK_HEADER);
            store_u16(out + 8, flags |= RECORD_LINKED);
        } else {
            memcpy(out, p, size);
        }
        store_u32(out + 4, stamp->delta++);
        memcpy(out + record_header_size(flags) + 1, time, sizeof time);
        if (flags & RECORD_EXPIRES) {
            uint32_t at = record_header_size(flags & RECORD_HAS_KEY);
            store_u64(out + at, load_u64(p + at) + (uint64_t)stamp->timestamp);
            stamp->attributes |= BATCH_EXPIRY;
        }
        if ((flags & (RECORD_HAS_KEY | RECORD_HAS_VALUE)) == RECORD_HAS_KEY)
            stamp->attributes |= BATCH_TOMBSTONES;
        if (flags & RECORD_NUMBERED)
            stamp->attributes |= BATCH_NUMBERS;
        p += size;
        out += size + (flags & RECORD_LINKED ? RECORD_LINK_HEADER : 0);
    }
    return out;
}

#endif
