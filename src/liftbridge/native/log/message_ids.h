/*
 * The ids of the newest messages of a partition, with which its leader recognises resent messages.
 *
 * An id is the value of the header `Nats-Msg-Id`. The table stores two hashes of each id and the offset of its message.
 * In a keyed stream, an id counts only for the key of its message, so the first hash covers that key too.
 *
 * Entries are kept in offset order, in chunks that are allocated and freed individually. A bucket points to its newest
 * entry, and each entry to the previous one in the bucket. The table grows by one bucket at a time (linear hashing), so
 * no message waits for a full rehash.
 *
 * Invariants:
 *
 * - Offsets increase from entry to entry.
 * - A link points to an older entry. A link to an evicted entry is left in place and ends its chain, because that
 *   entry's number is outside the range of the table.
 */
#ifndef LIFTBRIDGE_MESSAGE_IDS_H
#define LIFTBRIDGE_MESSAGE_IDS_H

#include <stdlib.h>
#include <string.h>

#include "../shared/filter_rules.h"

#define ID_HEADER "Nats-Msg-Id"
#define ID_HEADER_LENGTH (sizeof(ID_HEADER) - 1)

/* ---- the header ---- */

typedef struct {
    const uint8_t *data;
    size_t length;  /* 0 for none */
    uint64_t scope; /* the XXH64 of the key for which it counts, or 0 */
} message_id;

/* Finds the id in the fields of a stored message. As in any protobuf map, the last entry with a name wins. */
static message_id id_find(const uint8_t *p, const uint8_t *end)
{
    message_id found = {0};
    stored_field entry;
    header_entry header;
    while (p < end && (p = stored_field_read(p, end, &entry)) != NULL) {
        if (entry.tag != TAG_HEADERS || entry.length <= ID_HEADER_LENGTH)
            continue;
        if (header_read(entry.data, entry.length, &header) && header.name.length == ID_HEADER_LENGTH &&
            memcmp(header.name.data, ID_HEADER, ID_HEADER_LENGTH) == 0)
            found = (message_id){header.value.data, header.value.length, 0};
    }
    return found;
}

/* ---- the table ---- */

#define ID_CHUNK_BITS 10
#define ID_CHUNK (1u << ID_CHUNK_BITS) /* entries, 32 KiB */
#define ID_FIRST_BUCKETS 64u

typedef struct {
    uint64_t hash;
    int64_t offset, timestamp;
    uint32_t crc;
    uint32_t before; /* number of the entry before it in its bucket */
} id_entry;

/*
 * Entries are numbered consecutively, wrapping around at 2^32. The table holds `count` entries starting at number
 * `first`. Chunk n is `chunks[n & (chunk_slots - 1)]`.
 */
typedef struct {
    id_entry **chunks;
    uint32_t *buckets; /* the number of the newest entry of each bucket */
    uint32_t chunk_slots, bucket_slots;
    uint32_t level, split; /* there are level + split buckets; those below `split` were split already */
    uint32_t first, count;
} id_table;

static inline id_entry *id_at(const id_table *table, uint32_t number)
{
    return &table->chunks[(number >> ID_CHUNK_BITS) & (table->chunk_slots - 1)][number & (ID_CHUNK - 1)];
}

static inline uint32_t *id_bucket(const id_table *table, uint64_t hash)
{
    uint32_t at = (uint32_t)hash & (table->level - 1);
    return &table->buckets[at < table->split ? (uint32_t)hash & (2 * table->level - 1) : at];
}

/* Whether a link points to a live entry. `below` is the position of the entry that holds the link, counted from the
 * oldest entry, or table->count if a bucket holds it. */
static inline int id_link(const id_table *table, uint32_t link, uint32_t below)
{
    return link - table->first < below;
}

static size_t id_memory(const id_table *table)
{
    size_t chunks = table->count ? (table->count + ID_CHUNK - 1) / ID_CHUNK : 0;
    return chunks * ID_CHUNK * sizeof(id_entry) + table->bucket_slots * sizeof(uint32_t);
}

static void id_free(id_table *table)
{
    for (uint32_t i = 0; i < table->chunk_slots; i++)
        free(table->chunks[i]);
    free(table->chunks);
    free(table->buckets);
    memset(table, 0, sizeof *table);
}

static const id_entry *id_lookup(const id_table *table, uint64_t hash, uint32_t crc)
{
    if (table->count == 0)
        return NULL;
    uint32_t at = *id_bucket(table, hash), below = table->count;
    while (id_link(table, at, below)) {
        const id_entry *entry = id_at(table, at);
        if (entry->hash == hash && entry->crc == crc)
            return entry;
        below = at - table->first;
        at = entry->before;
    }
    return NULL;
}

/* The entry of the message at an offset, or NULL. */
static const id_entry *id_of_offset(const id_table *table, int64_t offset)
{
    uint32_t low = 0, high = table->count;
    while (low < high) {
        uint32_t middle = low + (high - low) / 2;
        const id_entry *entry = id_at(table, table->first + middle);
        if (entry->offset == offset)
            return entry;
        if (entry->offset < offset)
            low = middle + 1;
        else
            high = middle;
    }
    return NULL;
}

/* Splits the next bucket into two. Returns -1 if out of memory. */
static int id_split(id_table *table)
{
    uint32_t buckets = table->level + table->split;
    if (buckets == table->bucket_slots) {
        uint32_t *grown = realloc(table->buckets, 2 * (size_t)buckets * sizeof *grown);
        if (grown == NULL)
            return -1;
        table->buckets = grown;
        table->bucket_slots = 2 * buckets;
    }
    uint32_t removed = table->first - 1; /* a link that ends a list */
    uint32_t *lower = &table->buckets[table->split], *upper = &table->buckets[buckets];
    uint32_t at = *lower, below = table->count;
    *lower = *upper = removed;
    while (id_link(table, at, below)) {
        id_entry *entry = id_at(table, at);
        uint32_t **last = (uint32_t)entry->hash & table->level ? &upper : &lower;
        **last = at;
        *last = &entry->before;
        below = at - table->first;
        at = entry->before;
        **last = removed;
    }
    if (++table->split == table->level) {
        table->level *= 2;
        table->split = 0;
    }
    return 0;
}

static int id_begin(id_table *table)
{
    table->chunks = calloc(1, sizeof *table->chunks);
    table->buckets = malloc(ID_FIRST_BUCKETS * sizeof *table->buckets);
    if (table->chunks == NULL || table->buckets == NULL) {
        free(table->chunks);
        free(table->buckets);
        memset(table, 0, sizeof *table);
        return -1;
    }
    table->chunk_slots = 1;
    table->bucket_slots = table->level = ID_FIRST_BUCKETS;
    memset(table->buckets, 0xFF, ID_FIRST_BUCKETS * sizeof *table->buckets); /* -1: every bucket is empty */
    return 0;
}

/* Allocates the chunk for the next entry, if necessary. Returns -1 if out of memory. */
static int id_chunk(id_table *table)
{
    uint32_t number = table->first + table->count, from = table->first >> ID_CHUNK_BITS;
    uint32_t chunks_needed = (number >> ID_CHUNK_BITS) - from + 1; /* chunk numbers wrap around at 2^22 */
    chunks_needed &= (1u << (32 - ID_CHUNK_BITS)) - 1;
    if (chunks_needed > table->chunk_slots) {
        uint32_t slots = 2 * table->chunk_slots;
        id_entry **grown = calloc(slots, sizeof *grown);
        if (grown == NULL)
            return -1;
        for (uint32_t i = 0; i < table->chunk_slots; i++)
            grown[(from + i) & (slots - 1)] = table->chunks[(from + i) & (table->chunk_slots - 1)];
        free(table->chunks);
        table->chunks = grown;
        table->chunk_slots = slots;
    }
    id_entry **chunk = &table->chunks[(number >> ID_CHUNK_BITS) & (table->chunk_slots - 1)];
    if (*chunk == NULL)
        *chunk = malloc(ID_CHUNK * sizeof **chunk);
    return *chunk == NULL ? -1 : 0;
}

static void id_release(id_table *table, uint32_t number)
{
    id_entry **chunk = &table->chunks[(number >> ID_CHUNK_BITS) & (table->chunk_slots - 1)];
    free(*chunk);
    *chunk = NULL;
}

/* Removes the oldest entry. */
static void id_forget_first(id_table *table)
{
    uint32_t gone = table->first++;
    if (--table->count == 0)
        id_free(table);
    else if ((table->first & (ID_CHUNK - 1)) == 0)
        id_release(table, gone);
}

/* Removes the newest entry. It is the newest of its bucket, too. */
static void id_forget_last(id_table *table)
{
    uint32_t last = table->first + table->count - 1;
    const id_entry *entry = id_at(table, last);
    *id_bucket(table, entry->hash) = entry->before;
    if (--table->count == 0)
        id_free(table);
    else if ((last & (ID_CHUNK - 1)) == 0)
        id_release(table, last);
}

/* Adds the newest entry. Returns -1 if out of memory. */
static int id_add(id_table *table, uint64_t hash, uint32_t crc, int64_t offset, int64_t timestamp)
{
    if (table->level == 0 && id_begin(table) < 0)
        return -1;
    if (id_chunk(table) < 0 || (table->count >= table->level + table->split && id_split(table) < 0))
        return -1;
    uint32_t number = table->first + table->count++;
    uint32_t *bucket = id_bucket(table, hash);
    *id_at(table, number) = (id_entry){hash, offset, timestamp, crc, *bucket};
    *bucket = number;
    return 0;
}

/* ---- the ids of a partition ---- */

#define ID_TEXT 256u /* how many bytes of the newest id are kept for JetStream's "wrong last msg ID" error */

typedef struct {
    id_table table;
    id_table erased;  /* the ids of erased messages, which no log has any more */
    int64_t window;   /* how long an id is remembered, in ns; 0 disables deduplication by id */
    size_t max_bytes; /* of the table */
    uint64_t dropped; /* ids that were forgotten before their window ended */
    id_entry gone;    /* the last evicted entry; a truncation may make it the newest again */
    /* The newest id, which is kept even after the deduplication window: */
    uint32_t newest_crc;
    int64_t after_newest; /* offset + 1 of its message; 0 for none */
    uint8_t *newest_text;  /* of ID_TEXT bytes, or NULL */
    size_t newest_length;  /* of the text; 0 when it is unknown, as after a truncation */
} known_ids;

static inline uint64_t id_hash(const message_id *id) { return xxh64(id->data, id->length) ^ id->scope; }

static inline uint32_t id_crc(const message_id *id) { return crc32c_any(0, id->data, id->length); }

/* The offset of the message with an id that was stored within the window before `now`, or -1. */
static int64_t ids_find(const known_ids *ids, const message_id *id, int64_t now)
{
    uint64_t hash = id_hash(id);
    uint32_t crc = id_crc(id);
    const id_entry *entry = id_lookup(&ids->table, hash, crc);
    if (entry == NULL)
        entry = id_lookup(&ids->erased, hash, crc);
    if (entry == NULL && id->scope) /* version 0.5 has recorded erased ids without their keys */
        entry = id_lookup(&ids->erased, hash ^ id->scope, crc);
    return entry == NULL || now - entry->timestamp >= ids->window ? -1 : entry->offset;
}

/* Whether the message at `offset - 1` has this id, whatever its key. */
static int ids_precede(const known_ids *ids, const message_id *id, int64_t offset)
{
    size_t length = ids->newest_length;
    return offset > 0 && ids->after_newest == offset && ids->newest_crc == id_crc(id) &&
           (length == 0 || (length <= id->length && memcmp(ids->newest_text, id->data, length) == 0));
}

/* The id of the message at `offset - 1`, truncated to ID_TEXT bytes; empty if it is unknown. */
static message_id ids_newest(const known_ids *ids, int64_t offset)
{
    message_id newest = {ids->newest_text, ids->after_newest == offset ? ids->newest_length : 0, 0};
    return newest;
}

static void ids_set_newest(known_ids *ids, uint32_t crc, int64_t offset)
{
    ids->newest_crc = crc;
    ids->after_newest = offset + 1;
    ids->newest_length = 0;
}

static void ids_keep_text(known_ids *ids, const message_id *id)
{
    if (ids->newest_text == NULL && (ids->newest_text = malloc(ID_TEXT)) == NULL)
        return;
    ids->newest_length = id->length < ID_TEXT ? id->length : ID_TEXT;
    memcpy(ids->newest_text, id->data, ids->newest_length);
}

/* Forgets the ids of messages from an offset on. */
static void ids_truncate(known_ids *ids, int64_t offset)
{
    id_table *table = &ids->table;
    if (ids->after_newest <= offset)
        return;
    while (table->count && id_at(table, table->first + table->count - 1)->offset >= offset)
        id_forget_last(table);
    if (table->count) {
        const id_entry *last = id_at(table, table->first + table->count - 1);
        ids_set_newest(ids, last->crc, last->offset);
    } else if (ids->gone.offset < offset) {
        ids_set_newest(ids, ids->gone.crc, ids->gone.offset);
    } else {
        ids_set_newest(ids, 0, -1);
    }
}

static void ids_forget_first(known_ids *ids)
{
    ids->gone = *id_at(&ids->table, ids->table.first);
    id_forget_first(&ids->table);
}

/* Forgets the ids of messages before an offset. The newest id stays. */
static void ids_purge(known_ids *ids, int64_t offset)
{
    id_table *table = &ids->table;
    while (table->count && id_at(table, table->first)->offset < offset)
        ids_forget_first(ids);
    while (ids->erased.count && id_at(&ids->erased, ids->erased.first)->offset < offset)
        id_forget_first(&ids->erased);
}

/* Forgets the ids that are older than the deduplication window at `now`. */
static void ids_expire(known_ids *ids, int64_t now)
{
    id_table *table = &ids->table;
    while (table->count && now - id_at(table, table->first)->timestamp >= ids->window)
        ids_forget_first(ids);
}

/* Adds the entries of another table at their offsets. Returns -1 if out of memory, and then changes nothing. */
static int ids_merge(known_ids *ids, const id_table *other)
{
    id_table merged = {0}, *own = &ids->table;
    const id_entry *entry = NULL;
    if (other->count == 0)
        return 0;
    for (uint32_t i = 0, j = 0; i < own->count || j < other->count;) {
        const id_entry *left = i < own->count ? id_at(own, own->first + i) : NULL;
        const id_entry *right = j < other->count ? id_at(other, other->first + j) : NULL;
        entry = right == NULL || (left != NULL && left->offset <= right->offset) ? left : right;
        i += entry == left;
        j += right != NULL && right->offset == entry->offset;
        if (id_add(&merged, entry->hash, entry->crc, entry->offset, entry->timestamp) < 0) {
            id_free(&merged);
            return -1;
        }
    }
    if (entry->offset >= ids->after_newest)
        ids_set_newest(ids, entry->crc, entry->offset);
    id_free(own);
    *own = merged;
    return 0;
}

/* Adds the id of the newest message. If the table is full, the oldest ids are evicted. */
static void ids_add(known_ids *ids, const message_id *id, int64_t offset, int64_t timestamp)
{
    id_table *table = &ids->table;
    uint64_t hash = id_hash(id);
    uint32_t crc = id_crc(id);
    ids_truncate(ids, offset);
    ids_expire(ids, timestamp);
    while (table->count && id_memory(table) > ids->max_bytes) {
        ids_forget_first(ids);
        ids->dropped++;
    }
    if (id_add(table, hash, crc, offset, timestamp) < 0)
        ids->dropped++;
    ids_set_newest(ids, crc, offset);
    ids_keep_text(ids, id);
}

#endif
