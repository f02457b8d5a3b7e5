/*
 * Marks and identifies the records of messages whose publishers wait for no ack (native/wire/standby.pxi).
 *
 * The mark is bit 0 of byte 14 of a record. It needs a finished upgrade, because the `log` commands of versions up to
 * 0.5.0 take it for damage.
 */
#ifndef LIFTBRIDGE_UNAWAITED_H
#define LIFTBRIDGE_UNAWAITED_H

#include "batch.h"

#define RECORD_MARKS_AT 14
#define MARK_UNAWAITED 1

typedef struct {
    int64_t offset;
    uint64_t hash;
} fingerprint;

static inline void mark_unawaited(uint8_t *record) { record[RECORD_MARKS_AT] |= MARK_UNAWAITED; }

/* Hashes the part of a valid record that is the same on every server: its subjects, key, value and headers. */
static inline uint64_t record_hash(const uint8_t *record)
{
    const uint8_t *end = record + load_u32(record), *p = record + record_header_size(load_u16(record + 8));
    uint64_t timestamp;
    p = varint_read(p + 1, end, &timestamp);
    return xxh64(p, (size_t)(end - p));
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
        if (p[RECORD_MARKS_AT] & MARK_UNAWAITED)
            *out++ = (fingerprint){info->base_offset + delta, record_hash(p)};
    }
    return out;
}

#endif
