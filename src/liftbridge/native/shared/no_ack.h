/*
 * Marks and identifies the records of no-ack messages, which nobody will retry for their stream (native/wire/standby.pxi).
 *
 * The mark is bit 0 of byte 14 of a record. It needs a finished upgrade, because the `log` commands of versions up to
 * 0.5.0 take it for damage.
 */
#ifndef LIFTBRIDGE_NO_ACK_H
#define LIFTBRIDGE_NO_ACK_H

#include "headers.h"

typedef struct {
    int64_t offset;
    uint64_t hash;
} fingerprint;

static inline void mark_no_ack(uint8_t *record) { record[RECORD_MARKS_AT] |= MARK_NO_ACK; }

/* Hashes encoded fields of a message. The headers that NATS adds to trace a message differ by route, and do not count. */
static inline uint64_t fields_hash(const uint8_t *p, const uint8_t *end)
{
    static const char trace[] = "Nats-Trace-";
    const uint8_t *start = p, *next;
    stored_field field;
    header_entry header;
    while (p < end && (next = stored_field_read(p, end, &field)) != NULL && field.tag != TAG_HEADERS)
        p = next;
    uint64_t hash = xxh64(start, (size_t)(p - start));
    for (; p < end && (next = stored_field_read(p, end, &field)) != NULL; p = next) {
        if (field.tag != TAG_HEADERS || !header_read(field.data, field.length, &header) ||
            header.name.length < sizeof trace - 1 || memcmp(header.name.data, trace, sizeof trace - 1) != 0)
            hash = hash * 31 + xxh64(p, (size_t)(next - p));
    }
    return hash;
}

/* Hashes the part of a valid record that is the same on every server: its subjects, key, value and headers. */
static inline uint64_t record_hash(const uint8_t *record)
{
    const uint8_t *end = record + load_u32(record), *p = record + record_header_size(load_u16(record + 8));
    uint64_t timestamp;
    return fields_hash(varint_read(p + 1, end, &timestamp), end);
}

/* Writes a fingerprint for each marked record of a checked batch. Returns their end, or NULL for an invalid record. */
static inline fingerprint *batch_fingerprints(const uint8_t *p, const batch_info *info, fingerprint *out)
{
    const uint8_t *end = p + info->raw_length, *next;
    int64_t timestamp;
    uint32_t delta;
    record_ref ref;

    for (uint32_t i = 0; i < info->count; i++, p = next) {
        if ((next = record_check(p, end, &delta, &timestamp, &ref)) == NULL || delta > info->last_delta)
            return NULL;
        if (p[RECORD_MARKS_AT] & MARK_NO_ACK)
            *out++ = (fingerprint){info->base_offset + delta, record_hash(p)};
    }
    return out;
}

#endif
