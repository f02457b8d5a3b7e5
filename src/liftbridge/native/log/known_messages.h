/*
 * Loads the message ids and producer numbers of a batch into the deduplication tables.
 */
#ifndef LIFTBRIDGE_KNOWN_MESSAGES_H
#define LIFTBRIDGE_KNOWN_MESSAGES_H

#include "message_ids.h"
#include "producers.h"

/* Adds the ids and producer numbers of a checked batch, which must be the newest of the log. `ids` or `producers` may
 * be NULL to skip that table. Returns NULL, or an error message if the batch is invalid. */
static const char *known_learn(known_ids *ids, known_producers *producers, const uint8_t *records,
                               const batch_info *info)
{
    const uint8_t *p = records, *end = records + info->raw_length;
    int64_t timestamp;
    uint32_t delta;
    record_ref ref;
    for (uint32_t i = 0; i < info->count; i++) {
        const uint8_t *record = p;
        if ((p = record_check(record, end, &delta, &timestamp, &ref)) == NULL)
            return "a record in it is malformed";
        int64_t offset = info->base_offset + delta;
        message_id id = {0};
        if (ids != NULL)
            id = id_find(ref.payload, p);
        const uint8_t *key_header = record + RECORD_HEADER;
        if (ref.flags & RECORD_LINKED && ref.flags & RECORD_HAS_KEY && load_u32(key_header + 8))
            id.scope = load_u64(key_header);
        if (id.length)
            ids_add(ids, &id, offset, timestamp);
        if (producers == NULL || !(ref.flags & RECORD_NUMBERED))
            continue;
        uint64_t producer = load_u64(ref.payload - RECORD_NUMBER_HEADER), place = load_u64(ref.payload - 8);
        if (producer)
            producers_add(producers, producer, place, offset, timestamp);
    }
    return NULL;
}

#endif
