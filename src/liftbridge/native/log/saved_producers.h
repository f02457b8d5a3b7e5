/*
 * Encodes a producer table for the file `producers`, whose header is described in log/saved_producers.py.
 *
 * The producers follow each other, the oldest first. Each is a `saved_producer` and its chunks (number_runs.h), with
 * little-endian integers.
 *
 * Each run of late numbers follows its producer as another `saved_producer`, with the time LATE_ENTRY. Release 0.9.0
 * skips these entries as too old.
 *
 * Invariant: `producers_load` is safe on arbitrary bytes.
 */
#ifndef LIFTBRIDGE_SAVED_PRODUCERS_H
#define LIFTBRIDGE_SAVED_PRODUCERS_H

#include "producers.h"

#define LATE_ENTRY INT64_MIN

typedef struct {
    uint64_t id, next;
    int64_t timestamp, end;
    number_run last;
    uint64_t chunks;
} saved_producer;

_Static_assert(sizeof(saved_producer) == 64 && sizeof(run_chunk) == 64, "these are stored as they are");

/* Writes the producers to `out`, unless that is NULL. Returns their size. */
static size_t producers_save(const known_producers *table, uint8_t *out)
{
    size_t size = 0;
    for (const producer *p = table->oldest; p != NULL; p = p->newer) {
        const packed_runs *packed = p->runs.earlier;
        saved_producer saved = {p->id, p->next, p->timestamp, p->end, p->runs.last, packed ? packed->count : 0};
        if (out != NULL) {
            memcpy(out + size, &saved, sizeof saved);
            if (packed != NULL)
                memcpy(out + size + sizeof saved, packed->chunks + packed->first, saved.chunks * sizeof(run_chunk));
        }
        size += sizeof saved + saved.chunks * sizeof(run_chunk);
        for (uint32_t i = 0; p->late != NULL && i < p->late->count; i++, size += sizeof saved) {
            saved = (saved_producer){.id = p->id, .timestamp = LATE_ENTRY, .last = p->late->runs[i]};
            if (out != NULL)
                memcpy(out + size, &saved, sizeof saved);
        }
    }
    return size;
}

/* Returns -1 if out of memory. */
static int producer_load(known_producers *table, const saved_producer *saved, const uint8_t *chunks)
{
    producer *p = producer_touch(table, saved->id, saved->timestamp);
    if (p == NULL)
        return -1;
    for (uint64_t i = 0; i < saved->chunks; i++) {
        run_chunk chunk;
        memcpy(&chunk, chunks + i * sizeof chunk, sizeof chunk);
        number_run run = chunk_origin(&chunk);
        for (const uint8_t *at = chunk.data; (at = run_unpack(&chunk, at, &run)) != NULL;)
            if (run.length && producer_append(table, p, run, 0) < 0)
                return -1;
    }
    if (saved->last.length && producer_append(table, p, saved->last, 0) < 0)
        return -1;
    p->next = saved->next;
    p->end = saved->end;
    return 0;
}

/* Adds the saved producers that have a message from the time `since` on. Returns -1 if they are cut off, or if out of
 * memory. */
static int producers_load(known_producers *table, const uint8_t *data, size_t size, int64_t since)
{
    while (size) {
        saved_producer saved;
        if (size < sizeof saved)
            return -1;
        memcpy(&saved, data, sizeof saved);
        data += sizeof saved;
        size -= sizeof saved;
        if (saved.chunks > size / sizeof(run_chunk))
            return -1;
        if (saved.timestamp == LATE_ENTRY) {
            if (table->count && table->newest->id == saved.id)
                producer_add_late(table, table->newest, saved.last);
        } else if (saved.timestamp >= since && producer_load(table, &saved, data) < 0) {
            return -1;
        }
        data += saved.chunks * sizeof(run_chunk);
        size -= saved.chunks * sizeof(run_chunk);
    }
    return 0;
}

#endif
