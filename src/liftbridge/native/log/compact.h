/*
 * Compaction by key: which records survive, and the map of keys that decides it.
 *
 * The map holds the offset of the last record of each key. It identifies a key by two 64-bit hashes: the XXH64 that is
 * stored with the record, and SipHash-1-3 with a secret chosen per run. XXH64 alone is not enough: a publisher can
 * construct two keys with the same XXH64, and compaction would then remove the messages of one key. The SipHash also
 * selects the slot, which prevents hash flooding.
 *
 * Invariants:
 *
 * - A record at or above the offset `limit` survives.
 * - A record with a missing or empty key survives unless it has expired.
 * - An erasure removes the records at the given offsets, and no others.
 * - Surviving records are copied unchanged.
 */
#ifndef LIFTBRIDGE_COMPACT_H
#define LIFTBRIDGE_COMPACT_H

#include "segment.h"

/* ---- the map ---- */

typedef struct {
    uint64_t secret_hash, stored_hash;
    int64_t next_offset; /* the offset after the last record of the key; 0 in a free slot */
} key_slot;

typedef struct {
    key_slot *slots;
    uint32_t capacity, room, used; /* at most `room` slots are used, so that a search finds a free one soon */
    uint64_t secret[2];
} key_map;

/* The slot at which the search for a key begins. */
static inline size_t key_home(const key_map *map, uint64_t secret_hash)
{
    return (size_t)((secret_hash >> 32) * map->capacity >> 32);
}

/* The slot of a key, or a free slot for it. */
static inline key_slot *key_find(const key_map *map, uint64_t secret_hash, uint64_t stored_hash)
{
    size_t at = key_home(map, secret_hash);
    for (;; at = at + 1 == map->capacity ? 0 : at + 1) {
        key_slot *slot = &map->slots[at];
        if (slot->next_offset == 0 || (slot->secret_hash == secret_hash && slot->stored_hash == stored_hash))
            return slot;
    }
}

/* ---- records ---- */

typedef struct {
    const uint8_t *start, *end, *key, *link;
    uint32_t key_len;
    int64_t offset, timestamp, expiry;
    uint64_t secret_hash, stored_hash; /* of the key */
    uint16_t flags;
    uint8_t keyed; /* has a key that is not empty */
} compact_record;

/* The map is much larger than a CPU cache. The slots for a group of this many records are
 * therefore prefetched together. */
#define PREFETCH_GROUP 32

/* Checks the record at p. Returns its end, or NULL if it is invalid. */
static inline const uint8_t *compact_record_check(const uint64_t secret[2], const uint8_t *p, const uint8_t *end,
                                                  const batch_info *info, int64_t *last_delta,
                                                  compact_record *record)
{
    record_ref ref;
    uint32_t delta;
    const uint8_t *stop = record_check(p, end, &delta, &record->timestamp, &ref);
    if (stop == NULL || (int64_t)delta <= *last_delta || delta > info->last_delta)
        return NULL;
    *last_delta = delta;
    record->start = p;
    record->end = stop;
    record->offset = info->base_offset + delta;
    record->expiry = ref.expiry;
    record->flags = ref.flags;
    record->link = record_link(&ref);
    record->keyed = 0;
    if (record->flags & RECORD_HAS_KEY) {
        record->key_len = load_u32(p + RECORD_HEADER + 8);
        if ((record->key = record_key(&ref, stop, record->key_len)) == NULL)
            return NULL;
        if (record->key_len) {
            record->keyed = 1;
            record->stored_hash = load_u64(p + RECORD_HEADER);
            record->secret_hash = siphash13(secret, record->key, record->key_len);
        }
    }
    return stop;
}

typedef struct {
    const uint8_t *next, *end; /* the next record, and the end of all records */
    int64_t last_delta;
    uint32_t left; /* records after this group */
    int count;
    compact_record records[PREFETCH_GROUP];
} record_group;

static inline void group_begin(record_group *group, const uint8_t *records, const batch_info *info)
{
    group->next = records;
    group->end = records + info->raw_length;
    group->last_delta = -1;
    group->left = info->count;
    group->count = 0;
}

/* Reads the next records of the batch. group->count is 0 after the last one. Returns an error, or NULL. */
static const char *group_read(record_group *group, const uint64_t secret[2], const batch_info *info)
{
    group->count = 0;
    if (group->left == 0)
        return group->next == group->end ? NULL : "bytes are left over after its records";
    while (group->left && group->count < PREFETCH_GROUP) {
        group->next = compact_record_check(secret, group->next, group->end, info, &group->last_delta,
                                           &group->records[group->count]);
        if (group->next == NULL)
            return "a record in it is malformed";
        group->count++;
        group->left--;
    }
    return NULL;
}

/* Like group_read, and prefetches the slots of the records' keys. */
static const char *group_read_for(record_group *group, const key_map *map, const batch_info *info)
{
    const char *reason = group_read(group, map->secret, info);
    for (int i = 0; i < group->count; i++)
        if (group->records[i].keyed)
            __builtin_prefetch(&map->slots[key_home(map, group->records[i].secret_hash)], 1);
    return reason;
}

/*
 * Adds the keys of the records with first <= offset < limit to the map. If a record is not added, because it is at or
 * above `limit` or the map is full, *stop is set to the offset at which adding stopped. Returns NULL, or an error
 * message if the batch is invalid.
 */
static const char *keys_add_batch(key_map *map, const uint8_t *records, const batch_info *info, int64_t first,
                             int64_t limit, int64_t *stop)
{
    const char *reason;
    record_group group;

    group_begin(&group, records, info);
    while ((reason = group_read_for(&group, map, info)) == NULL && group.count)
        for (int i = 0; i < group.count; i++) {
            const compact_record *record = &group.records[i];
            if (record->offset >= limit) {
                *stop = limit;
                return NULL;
            }
            if (record->offset < first || !record->keyed)
                continue;
            key_slot *slot = key_find(map, record->secret_hash, record->stored_hash);
            if (slot->next_offset == 0) {
                if (map->used == map->room) {
                    *stop = record->offset;
                    return NULL;
                }
                map->used++;
                slot->secret_hash = record->secret_hash;
                slot->stored_hash = record->stored_hash;
            }
            slot->next_offset = record->offset + 1;
        }
    return reason;
}

/* ---- surviving records ---- */

typedef struct {
    int64_t limit;            /* nothing at or above this offset is removed */
    int tombstones;           /* whether a record without a value deletes its key */
    int64_t deletions_below;  /* tombstones below this offset are removed, and so are records that ... */
    int64_t expired_at;       /* ... had expired at this time, in ns since the epoch */
    int64_t now;
    const clock_errors *clock;
    const int64_t *erased;    /* the offsets to erase, ascending; if there are any, no other rule applies */
    size_t erased_count;
} compaction_rules;

typedef struct {
    size_t length; /* bytes of records */
    uint32_t count;
    int64_t deletions_end; /* the offset after the last tombstone or expired record below the limit, or 0 */
    int64_t next_expiry;   /* when the first of the other records below the limit expires */
    int64_t first_timestamp, max_timestamp;
    uint16_t attributes;
} survivors;

/* The time from which a record is a deletion: 0 for a tombstone, and INT64_MAX for never. */
static inline int64_t deletes_from(const compaction_rules *rules, const compact_record *record)
{
    if (rules->tombstones && record->keyed && !(record->flags & RECORD_HAS_VALUE))
        return 0;
    if (record->expiry == 0)
        return INT64_MAX;
    /* The replicas agree on stored times, so what only this one knows of its clock must not delete a key sooner. */
    int64_t corrected = clock_expiry(rules->clock, record->timestamp, record->expiry, rules->now);
    return record->keyed && corrected < record->expiry ? record->expiry : corrected;
}

static inline int record_survives(const key_map *map, const compaction_rules *rules, const compact_record *record)
{
    if (rules->erased_count)
        return !offsets_contain(rules->erased, rules->erased_count, record->offset);
    if (record->offset >= rules->limit)
        return 1;
    if (record->offset < rules->deletions_below && deletes_from(rules, record) <= rules->expired_at)
        return 0;
    if (!record->keyed)
        return 1;
    return key_find(map, record->secret_hash, record->stored_hash)->next_offset <= record->offset + 1;
}

static inline void survivor_count(survivors *kept, const compaction_rules *rules, const compact_record *record)
{
    if (kept->count++ == 0)
        kept->first_timestamp = kept->max_timestamp = record->timestamp;
    if (record->timestamp > kept->max_timestamp)
        kept->max_timestamp = record->timestamp;
    kept->length += (size_t)(record->end - record->start);
    if (record->flags & RECORD_EXPIRES)
        kept->attributes |= BATCH_EXPIRY;
    if ((record->flags & RECORD_HAS_KEY) && !(record->flags & RECORD_HAS_VALUE))
        kept->attributes |= BATCH_TOMBSTONES;
    if (record->offset >= rules->limit)
        return;
    int64_t time = deletes_from(rules, record);
    if (time <= rules->now)
        kept->deletions_end = record->offset + 1;
    else if (time < kept->next_expiry)
        kept->next_expiry = time;
}

static inline uint8_t *run_copy(uint8_t *out, const uint8_t *run, const uint8_t *end)
{
    if (out == NULL || run == end)
        return out;
    memcpy(out, run, (size_t)(end - run));
    return out + (end - run);
}

/*
 * Copies the surviving records of a checked batch to `out`, which has space for all records. If `out` is NULL, the
 * records are only counted. Returns NULL, or an error message if the batch is invalid.
 */
static const char *survivors_copy(const key_map *map, const compaction_rules *rules, const uint8_t *records,
                                  const batch_info *info, uint8_t *out, survivors *kept)
{
    const uint8_t *run = records; /* the first surviving record that was not copied yet */
    const char *reason;
    record_group group;

    *kept = (survivors){.next_expiry = INT64_MAX};
    group_begin(&group, records, info);
    while ((reason = group_read_for(&group, map, info)) == NULL && group.count)
        for (int i = 0; i < group.count; i++) {
            const compact_record *record = &group.records[i];
            if (record_survives(map, rules, record)) {
                survivor_count(kept, rules, record);
                continue;
            }
            out = run_copy(out, run, record->start);
            run = record->end;
        }
    if (reason == NULL)
        run_copy(out, run, group.end);
    return reason;
}

/*
 * Rewrites a batch header to describe only the surviving records. Offset, last delta and epoch stay. Without surviving
 * records, it becomes a control batch, which marks the start of the epoch. With `gap`, the control batch also covers
 * the offsets of the removed records.
 */
static inline void survivors_header(batch_info *info, const survivors *kept, int gap)
{
    uint32_t offsets = (uint32_t)(batch_next(info) - info->base_offset);
    info->attributes = kept->count ? kept->attributes | (info->attributes & (BATCH_IDS | BATCH_NUMBERS)) : BATCH_CONTROL;
    info->count = kept->count;
    info->raw_length = (uint32_t)kept->length;
    info->length = BATCH_HEADER + info->raw_length;
    info->prev_crc = 0; /* the batch before it may have been removed */
    if (kept->count) {
        info->base_timestamp = kept->first_timestamp;
        info->max_timestamp = kept->max_timestamp;
    } else {
        info->last_delta = gap ? offsets : 0;
        info->max_timestamp = info->base_timestamp;
    }
}

#endif
