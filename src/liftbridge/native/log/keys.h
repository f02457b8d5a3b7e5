/*
 * The key table of a keyed log: where the newest record of each key is. log/keys.py describes the whole index.
 *
 * The table identifies a key by 72 bits. The low byte of its stored XXH64 selects one of 256 shards, and a SipHash
 * identifies it within the shard. Shards grow and are scanned one at a time, so no step stops a leader for long. A slot
 * has 16 bytes, and a shard is 64 to 80 % full, so a key takes 20 to 25 bytes. A table that tracks expiry needs 8
 * bytes more per slot, but only in the shards that have had a record with a time to live.
 *
 * Invariants:
 *
 * - A slot holds the link (batch.h) of the newest record of its key among those that the table has seen.
 * - The table has seen every record from `complete_from` on. It makes no claim about a key without such a record,
 *   unless all earlier records are purged.
 * - Every function whose name begins with `keys_` takes the table's lock, and none needs the GIL.
 */
#ifndef LIFTBRIDGE_KEYS_H
#define LIFTBRIDGE_KEYS_H

#include <pthread.h>
#include <sys/mman.h>

#include "compact.h"

#define KEY_SHARDS 256
#define KEY_COUNTS (KEY_SHARDS * sizeof(uint32_t))
#define MAPPED_SLOTS 4096 /* from this capacity on, a shard has a memory mapping of its own */
#define LINK_GONE 1 /* in a slot whose key has no record any more; 0 marks a free slot */

typedef struct {
    uint64_t hash, link;
} key_entry;

typedef struct {
    key_entry *slots;
    uint32_t capacity, used;
    int64_t *expiries;   /* for each slot, or 0 if its record does not expire; NULL if none does */
    int64_t next_expiry; /* with `expiries`: no record expires earlier */
} key_shard;

typedef struct {
    pthread_mutex_t lock;
    uint64_t secret[2];
    uint64_t scatter; /* odd and random, so that publishers cannot choose keys that crowd one part of a shard */
    int64_t complete_from;
    uint64_t losses;  /* how often the table has lost track of a key */
    int64_t purged;   /* the records below this offset, and those at the ascending offsets `erased`, do not count */
    const int64_t *erased;
    size_t erased_count;
    erased_keys erased_keys;
    int tracks_expiry;
    int lacks_expiries;    /* some slots have no expiry although their records do, until they are merged again */
    int64_t expiry_margin; /* how far this machine's clock may be ahead, in ns */
    int64_t margin_until;  /* the last reading of the clock for which that holds; a later one may follow a jump */
    uint32_t part, parts;  /* unless `parts` is 0, the table has only the shards with this remainder */
    key_shard shards[KEY_SHARDS];
} key_table;

/* ---- the partition of a key ---- */

static uint32_t crc32_steps[4][256]; /* for a byte that 0 to 3 others follow */

static void crc32_init(void)
{
    for (uint32_t byte = 0; byte < 256; byte++) {
        uint32_t crc = byte;
        for (int bit = 0; bit < 8; bit++)
            crc = crc >> 1 ^ (crc & 1 ? 0xEDB88320u : 0);
        crc32_steps[0][byte] = crc;
    }
    for (int n = 1; n < 4; n++)
        for (uint32_t byte = 0; byte < 256; byte++)
            crc32_steps[n][byte] = crc32_steps[n - 1][byte] >> 8 ^ crc32_steps[0][crc32_steps[n - 1][byte] & 0xFF];
}

/* Equals `partition_of_key` in protocol/keys.py, which uses the CRC-32 of zlib. */
static inline uint32_t key_partition(const uint8_t *key, size_t length, uint32_t partitions)
{
    uint32_t crc = 0xFFFFFFFFu;
    size_t i = 0;
    for (; i + 4 <= length; i += 4) {
        crc ^= load_u32(key + i);
        crc = crc32_steps[3][crc & 0xFF] ^ crc32_steps[2][crc >> 8 & 0xFF] ^ crc32_steps[1][crc >> 16 & 0xFF] ^
              crc32_steps[0][crc >> 24];
    }
    for (; i < length; i++)
        crc = crc >> 8 ^ crc32_steps[0][(crc ^ key[i]) & 0xFF];
    return ~crc % partitions;
}

/* ---- shards ---- */

static inline key_entry *shard_home(const key_table *table, const key_shard *shard, uint64_t hash)
{
    return &shard->slots[(hash * table->scatter >> 32) * shard->capacity >> 32];
}

/* The slot of a key, or a free one. The shard must have slots. */
static inline key_entry *shard_find(const key_table *table, const key_shard *shard, uint64_t hash)
{
    key_entry *slot = shard_home(table, shard, hash);
    while (slot->link && slot->hash != hash)
        slot = slot + 1 == shard->slots + shard->capacity ? shard->slots : slot + 1;
    return slot;
}

/* All shards grow at about the same time, so none can reuse what another one frees, and malloc would keep it. */
static void *slots_allocate(size_t count, size_t size)
{
    if (count < MAPPED_SLOTS)
        return calloc(count, size);
    void *slots = mmap(NULL, count * size, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANON, -1, 0);
    return slots == MAP_FAILED ? NULL : slots;
}

static void slots_free(void *slots, size_t count, size_t size)
{
    if (count < MAPPED_SLOTS)
        free(slots);
    else if (slots != NULL)
        munmap(slots, count * size);
}

static void shard_free(key_shard *shard)
{
    slots_free(shard->slots, shard->capacity, sizeof(key_entry));
    slots_free(shard->expiries, shard->capacity, sizeof(int64_t));
}

static inline int64_t slot_expiry(const key_shard *shard, const key_entry *slot)
{
    return shard->expiries == NULL ? 0 : shard->expiries[slot - shard->slots];
}

/* Returns -1 if out of memory. */
static inline int slot_set_expiry(key_shard *shard, const key_entry *slot, int64_t expiry)
{
    if (shard->expiries == NULL) {
        if (expiry == 0)
            return 0;
        if ((shard->expiries = slots_allocate(shard->capacity, sizeof(int64_t))) == NULL)
            return -1;
        shard->next_expiry = expiry;
    }
    shard->expiries[slot - shard->slots] = expiry;
    if (expiry && expiry < shard->next_expiry)
        shard->next_expiry = expiry;
    return 0;
}

/* Resizes a shard for its keys and one more, and drops the keys that are gone. Returns -1 if out of memory. */
static int shard_resize(const key_table *table, key_shard *shard)
{
    key_shard resized = {0};
    for (uint32_t i = 0; i < shard->capacity; i++)
        resized.used += shard->slots[i].link > LINK_GONE;
    resized.capacity = (uint32_t)((uint64_t)resized.used * 25 / 16 + 4);
    if ((resized.slots = slots_allocate(resized.capacity, sizeof(key_entry))) == NULL)
        return -1;
    for (uint32_t i = 0; i < shard->capacity; i++)
        if (shard->slots[i].link > LINK_GONE) {
            key_entry *slot = shard_find(table, &resized, shard->slots[i].hash);
            *slot = shard->slots[i];
            if (slot_set_expiry(&resized, slot, slot_expiry(shard, &shard->slots[i])) < 0) {
                shard_free(&resized);
                return -1;
            }
        }
    shard_free(shard);
    *shard = resized;
    return 0;
}

static inline void table_lose(key_table *table)
{
    table->complete_from = INT64_MAX;
    table->losses++;
}

/* Records a link unless the key has a newer one. Returns the link that the key had. */
static inline uint64_t shard_raise(key_table *table, key_shard *shard, uint64_t hash, uint64_t link, int64_t expiry)
{
    if (((uint64_t)shard->used + 1) * 5 > (uint64_t)shard->capacity * 4 && shard_resize(table, shard) < 0) {
        table_lose(table);
        return 0;
    }
    key_entry *slot = shard_find(table, shard, hash);
    uint64_t before = slot->link;
    shard->used += before == 0;
    if (link >= before) {
        *slot = (key_entry){hash, link};
        table->lacks_expiries |= slot_set_expiry(shard, slot, table->tracks_expiry ? expiry : 0) < 0;
    }
    return before;
}

/* What the content of a slot says about its key: a link, 0 if the key has no record, or LINK_UNKNOWN. */
static inline uint64_t table_meaning(const key_table *table, uint64_t link)
{
    int64_t offset = link_offset(link);
    if (offset + 1 < table->complete_from && table->purged < table->complete_from)
        return LINK_UNKNOWN;
    return offset < table->purged || offsets_contain(table->erased, table->erased_count, offset) ? 0 : link;
}

/* ---- single keys ---- */

/* The link of a key, as table_meaning returns it. It is marked as a tombstone if it has surely expired at `now`. */
static uint64_t keys_newest(key_table *table, const uint8_t *key, size_t length, int64_t now)
{
    uint64_t stored_hash = xxh64(key, length), hash = siphash13(table->secret, key, length);
    const key_shard *shard = &table->shards[stored_hash % KEY_SHARDS];
    pthread_mutex_lock(&table->lock);
    const key_entry *slot = shard->capacity ? shard_find(table, shard, hash) : NULL;
    uint64_t link = table_meaning(table, slot == NULL ? 0 : slot->link);
    if (link != 0 && link != LINK_UNKNOWN) {
        int64_t expiry = slot_expiry(shard, slot);
        if (key_is_erased(&table->erased_keys, stored_hash, key, length, link_offset(link)))
            link = 0;
        else if (expiry && now <= table->margin_until && now - expiry >= table->expiry_margin)
            link |= LINK_TOMBSTONE;
    }
    pthread_mutex_unlock(&table->lock);
    return link;
}

/* The link of a key's last record among records that this server has just encoded, or 0. */
static uint64_t pending_newest(const uint8_t *p, const uint8_t *end, int64_t base, const uint8_t *key, size_t length)
{
    uint64_t hash = xxh64(key, length), link = 0;
    int64_t timestamp;
    uint32_t delta;
    record_ref ref;
    for (; p < end; p += load_u32(p)) {
        if (!(load_u16(p + 8) & RECORD_HAS_KEY) || load_u64(p + RECORD_HEADER) != hash)
            continue;
        const uint8_t *stop = record_check(p, end, &delta, &timestamp, &ref);
        const uint8_t *stored_key = stop == NULL ? NULL : record_key(&ref, stop, (uint32_t)length);
        if (stored_key != NULL && memcmp(stored_key, key, length) == 0)
            link = link_to(base + delta, ref.flags);
    }
    return link;
}

/* ---- batches ---- */

typedef enum {
    KEYS_NOTE, /* the records are in the log */
    KEYS_LINK, /* they are about to be appended, and get the links to their predecessors */
    KEYS_UNDO, /* they are removed from the end of the log; all later batches must follow in order */
} key_step;

static inline void table_step(key_table *table, const compact_record *record, key_step step)
{
    key_shard *shard = &table->shards[record->stored_hash % KEY_SHARDS];
    uint64_t link = link_to(record->offset, record->flags);
    if (table->parts && record->stored_hash % KEY_SHARDS % table->parts != table->part)
        return;
    if (step != KEYS_UNDO) {
        /* This does not apply to an undo, because the key may have been erased since the record was added. */
        if (key_is_erased(&table->erased_keys, record->stored_hash, record->key, record->key_len, record->offset))
            return;
        uint64_t before = shard_raise(table, shard, record->secret_hash, link, record->expiry);
        if (step == KEYS_LINK && record->link != NULL)
            store_u64((uint8_t *)record->link, table_meaning(table, before));
        return;
    }
    key_entry *slot = shard->capacity ? shard_find(table, shard, record->secret_hash) : NULL;
    if (slot == NULL || slot->link < link)
        return; /* an earlier record of the key was removed too */
    uint64_t before = record->link == NULL ? LINK_UNKNOWN : load_u64(record->link);
    if (before >= link)
        table_lose(table);
    /* The previous record may have been erased since the link was written. */
    slot->link = before >= link || before == 0 || table_meaning(table, before) == 0 ? LINK_GONE : before;
    slot_set_expiry(shard, slot, 0);
    table->lacks_expiries |= table->tracks_expiry && slot->link != LINK_GONE;
}

/* Applies a step to the records of a checked batch. Returns NULL, or an error message if the batch is invalid. */
static const char *keys_step(key_table *table, const uint8_t *records, const batch_info *info, key_step step)
{
    const char *reason;
    record_group group;
    group_begin(&group, records, info);
    pthread_mutex_lock(&table->lock);
    while ((reason = group_read(&group, table->secret, info)) == NULL && group.count) {
        const compact_record *record, *end = group.records + group.count;
        for (record = group.records; record < end; record++)
            if (record->keyed && table->shards[record->stored_hash % KEY_SHARDS].capacity)
                __builtin_prefetch(
                    shard_home(table, &table->shards[record->stored_hash % KEY_SHARDS], record->secret_hash), 1);
        for (record = group.records; record < end; record++)
            if (record->keyed)
                table_step(table, record, step);
    }
    if (reason != NULL)
        table_lose(table);
    pthread_mutex_unlock(&table->lock);
    return reason;
}

/* Sets *misplaced to the offset of the first record from `first` on whose key belongs to another partition, if there is
 * one. Returns the same as keys_step. */
static const char *find_misplaced(const uint8_t *records, const batch_info *info, int64_t first, uint32_t partition,
                                  uint32_t partitions, int64_t *misplaced)
{
    static const uint64_t unused[2];
    const char *reason;
    record_group group;
    group_begin(&group, records, info);
    while ((reason = group_read(&group, unused, info)) == NULL && group.count)
        for (const compact_record *record = group.records; record < group.records + group.count; record++)
            if (record->keyed && record->offset >= first &&
                key_partition(record->key, record->key_len, partitions) != partition) {
                *misplaced = record->offset;
                return NULL;
            }
    return reason;
}

/* ---- whole tables ---- */

static size_t keys_count(key_table *table)
{
    size_t count = 0;
    pthread_mutex_lock(&table->lock);
    for (int i = 0; i < KEY_SHARDS; i++)
        count += table->shards[i].used;
    pthread_mutex_unlock(&table->lock);
    return count;
}

/* Writes a table that no other thread uses: a u32 count for each shard, and then the entries of all shards. If
 * the table tracks expiry, an i64 with that time follows each entry. */
static void table_dump(const key_table *table, uint8_t *out)
{
    uint8_t *p = out + KEY_COUNTS;
    for (int i = 0; i < KEY_SHARDS; i++) {
        const key_shard *shard = &table->shards[i];
        store_u32(out + i * sizeof(uint32_t), shard->used);
        for (uint32_t at = 0; at < shard->capacity; at++)
            if (shard->slots[at].link) {
                store_u64(p, shard->slots[at].hash);
                store_u64(p + 8, shard->slots[at].link);
                p += sizeof(key_entry);
                if (table->tracks_expiry) {
                    store_u64(p, (uint64_t)slot_expiry(shard, &shard->slots[at]));
                    p += sizeof(int64_t);
                }
            }
    }
}

/* Adds the entries of a dump, in place of those with first <= offset < limit. A key that stays is never missing in
 * between. Returns -1, and changes nothing, if the dump is invalid. */
static int keys_merge(key_table *table, const uint8_t *dump, size_t length, int64_t first, int64_t limit)
{
    uint64_t count = 0;
    for (int i = 0; length >= KEY_COUNTS && i < KEY_SHARDS; i++)
        count += load_u32(dump + i * sizeof(uint32_t));
    int has_expiries = length != KEY_COUNTS + count * sizeof(key_entry);
    size_t size = sizeof(key_entry) + (has_expiries ? sizeof(int64_t) : 0);
    if (length != KEY_COUNTS + count * size)
        return -1;
    const uint8_t *p = dump + KEY_COUNTS;
    for (int i = 0; i < KEY_SHARDS; i++) {
        key_shard *shard = &table->shards[i];
        int has_gone = 0;
        pthread_mutex_lock(&table->lock);
        for (uint32_t at = 0; first < limit && at < shard->capacity; at++) {
            int64_t offset = link_offset(shard->slots[at].link);
            if (first <= offset && offset < limit)
                shard->slots[at].link = LINK_GONE, has_gone = 1;
        }
        for (uint32_t left = load_u32(dump + i * sizeof(uint32_t)); left; left--, p += size)
            shard_raise(table, shard, load_u64(p), load_u64(p + 8), has_expiries ? (int64_t)load_u64(p + 16) : 0);
        if (has_gone)
            shard_resize(table, shard); /* without memory, the shard just stays as large as it is */
        pthread_mutex_unlock(&table->lock);
    }
    return 0;
}

static int compare_offsets(const void *a, const void *b)
{
    return (*(const int64_t *)a > *(const int64_t *)b) - (*(const int64_t *)a < *(const int64_t *)b);
}

/* Writes at most `room` of the offsets in the table with first <= offset < limit to `out` in ascending order, and
 * returns how many. Records that have expired at `now` are left out, and tombstones unless `tombstones` is set. */
static size_t keys_offsets(key_table *table, int64_t first, int64_t limit, int tombstones, int64_t now, int64_t *out,
                           size_t room)
{
    size_t count = 0;
    for (int i = 0; i < KEY_SHARDS; i++) {
        const key_shard *shard = &table->shards[i];
        pthread_mutex_lock(&table->lock);
        for (uint32_t at = 0; at < shard->capacity && count < room; at++) {
            uint64_t link = shard->slots[at].link;
            int64_t expiry = slot_expiry(shard, &shard->slots[at]);
            if ((expiry && expiry <= now) || table_meaning(table, link) == 0)
                continue;
            if (first <= link_offset(link) && link_offset(link) < limit && (tombstones || !(link & LINK_TOMBSTONE)))
                out[count++] = link_offset(link);
        }
        pthread_mutex_unlock(&table->lock);
    }
    qsort(out, count, sizeof *out, compare_offsets);
    return count;
}

/* Sets the bit `offset - first` for each offset in the table with first <= offset < limit. Returns the lowest offset
 * from `limit` on, or INT64_MAX. Tombstones count only if `tombstones` is set. */
static int64_t keys_mark(key_table *table, int64_t first, int64_t limit, int tombstones, uint64_t *bits)
{
    int64_t next = INT64_MAX;
    for (const key_shard *shard = table->shards; shard < table->shards + KEY_SHARDS; shard++) {
        pthread_mutex_lock(&table->lock);
        for (uint32_t at = 0; at < shard->capacity; at++) {
            uint64_t link = shard->slots[at].link;
            int64_t offset = link_offset(link);
            if (offset < first || offset >= next || (link & LINK_TOMBSTONE && !tombstones) ||
                table_meaning(table, link) == 0)
                continue;
            if (offset < limit)
                bits[(offset - first) / 64] |= 1ull << (offset - first) % 64;
            else
                next = offset;
        }
        pthread_mutex_unlock(&table->lock);
    }
    return next;
}

/* A time before which no key's newest record expires. */
static int64_t keys_next_expiry(key_table *table)
{
    int64_t next = INT64_MAX;
    pthread_mutex_lock(&table->lock);
    for (const key_shard *shard = table->shards; shard < table->shards + KEY_SHARDS; shard++)
        if (shard->expiries != NULL && shard->next_expiry < next)
            next = shard->next_expiry;
    pthread_mutex_unlock(&table->lock);
    return next;
}

/* Like keys_offsets, for the records that have expired at `now`. Only the shards that may have any are scanned. */
static size_t keys_expired(key_table *table, int64_t now, int64_t *out, size_t room)
{
    size_t count = 0;
    for (key_shard *shard = table->shards; shard < table->shards + KEY_SHARDS; shard++) {
        pthread_mutex_lock(&table->lock);
        if (shard->expiries != NULL && shard->next_expiry <= now) {
            shard->next_expiry = INT64_MAX;
            for (uint32_t at = 0; at < shard->capacity; at++) {
                int64_t expiry = shard->expiries[at];
                uint64_t link = expiry && expiry <= now ? table_meaning(table, shard->slots[at].link) : LINK_UNKNOWN;
                if (expiry && link != 0 && expiry < shard->next_expiry)
                    shard->next_expiry = expiry;
                if (link != 0 && link != LINK_UNKNOWN && count < room)
                    out[count++] = link_offset(link);
            }
        }
        pthread_mutex_unlock(&table->lock);
    }
    qsort(out, count, sizeof *out, compare_offsets);
    return count;
}

static void keys_hide(key_table *table, const int64_t *erased, size_t count, erased_keys keys)
{
    pthread_mutex_lock(&table->lock);
    table->erased = erased;
    table->erased_count = count;
    table->erased_keys = keys;
    pthread_mutex_unlock(&table->lock);
}

#endif
