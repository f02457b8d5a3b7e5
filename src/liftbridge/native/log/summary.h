/*
 * Summaries of subjects and keys. They let a filtered read skip batches that cannot contain a match. log/summaries.py
 * keeps them in files.
 *
 * A summary is a sequence of blocks. A block stands for neighbouring batches with about 256 KiB of records:
 *
 *    0  i64  the offset after its last batch
 *    8  u32  bytes of the Bloom filter, a multiple of 8. If 0, the block may match any filter
 *   12       the Bloom filter
 *
 * The items in the Bloom filter are the key of each record, the subject, and each token of the subject together with
 * its position, so that a wildcard pattern can be looked up by its literal tokens.
 *
 * Invariants: if any record of a block passes a filter, `block_admits` returns true for that filter. A Bloom filter
 * takes at most a tenth of the stored size of its batches. Reading a summary is safe on arbitrary bytes.
 */
#ifndef LIFTBRIDGE_SUMMARY_H
#define LIFTBRIDGE_SUMMARY_H

#include "../shared/filter_rules.h"

#define SUMMARY_HEADER 12
#define SUMMARY_BLOCK_RECORDS (256 * 1024) /* bytes after which a block ends */
#define SUMMARY_BLOCK_STORED 4096          /* but only once it has this many stored, possibly compressed, bytes */
#define SUMMARY_BLOOM_MAX (64 * 1024)
#define SUMMARY_ITEMS_MAX (4 * SUMMARY_BLOOM_MAX) /* with more, a Bloom filter would admit nearly everything */
#define SUMMARY_BITS 12                           /* bits per item; the false positive rate is about 1 in 250 */
#define SUMMARY_PROBES 6
#define SUMMARY_TOKENS 16 /* later tokens of a subject are not indexed */
#define SUMMARY_RECENT 8192

/* A key is entered into the Bloom filter as its plain hash. These two functions alter the hashes of subjects and
 * tokens, so that they differ from that of a key with the same bytes. */
static inline uint64_t subject_item(uint64_t hash) { return hash ^ XXH64_P1; }
static inline uint64_t token_item(const uint8_t *token, size_t length, uint64_t place)
{
    return xxh64(token, length) + (place + 1) * XXH64_P2;
}

/*
 * Writes the Bloom filter items for the tokens of a subject, and returns their number. Skips the wildcards of a
 * pattern, and tokens whose closing dot is within the first `known` bytes, because those were already added.
 */
static inline size_t token_items(const uint8_t *p, size_t length, size_t known, int is_pattern,
                                 uint64_t items[SUMMARY_TOKENS])
{
    size_t count = 0;
    for (size_t place = 0, start = 0, stop; place < SUMMARY_TOKENS && start <= length; place++, start = stop + 1) {
        for (stop = start; stop < length && p[stop] != '.'; stop++) {
        }
        if (stop >= known && !(is_pattern && stop - start == 1 && (p[start] == '*' || p[start] == '>')))
            items[count++] = token_item(p + start, stop - start, place);
    }
    return count;
}

static inline uint32_t bloom_bit(uint64_t item, int probe, uint32_t size)
{
    uint32_t mixed = (uint32_t)item + (uint32_t)probe * (uint32_t)(item >> 32);
    return (uint32_t)((uint64_t)mixed * size * 8 >> 32);
}

/* ---- writing ---- */

/* The block that is being collected. */
typedef struct {
    size_t count, records, stored;   /* items, and bytes of the batches */
    int overflows;
    uint64_t recent[SUMMARY_RECENT]; /* a cache that filters out most repeated items */
    uint64_t items[SUMMARY_ITEMS_MAX];
    uint8_t bytes[SUMMARY_HEADER + SUMMARY_BLOOM_MAX]; /* the result of block_finish */
} summary_block;

static inline void block_begin(summary_block *b)
{
    b->count = b->records = b->stored = 0;
    b->overflows = 0;
    memset(b->recent, 0, sizeof b->recent);
    b->recent[0] = 1; /* otherwise the zeroed slot would make item 0 look like a repeat */
}

static inline void block_add(summary_block *b, uint64_t item)
{
    uint64_t *recent = &b->recent[item % SUMMARY_RECENT];
    if (*recent == item)
        return;
    *recent = item;
    if (b->count < SUMMARY_ITEMS_MAX)
        b->items[b->count++] = item;
    else
        b->overflows = 1;
}

/* Adds the records of a checked batch. Returns whether they are valid. */
static int block_add_batch(summary_block *b, const uint8_t *records, const batch_info *info)
{
    const uint8_t *p = records, *end = records + info->raw_length;
    uint64_t keyless = xxh64(records, 0), tokens[SUMMARY_TOKENS];
    int64_t timestamp;
    uint32_t delta;
    record_ref ref;
    filter_text before = {0};
    for (uint32_t i = 0; i < info->count; i++) {
        const uint8_t *record = p;
        if ((p = record_check(record, end, &delta, &timestamp, &ref)) == NULL)
            return 0;
        block_add(b, load_u16(record + 8) & RECORD_HAS_KEY ? load_u64(record + RECORD_HEADER) : keyless);
        const uint8_t *subject = ref.payload + ref.subject_at;
        /* The prefix shared with the previous subject is already added. Compare bytes, because a publisher can
         * make hashes collide. */
        size_t same = 0, most = before.length < ref.subject_len ? before.length : ref.subject_len;
        while (same < most && subject[same] == before.data[same])
            same++;
        if (i > 0 && same == before.length && same == ref.subject_len)
            continue;
        before = (filter_text){.data = subject, .length = ref.subject_len};
        block_add(b, subject_item(xxh64(subject, ref.subject_len)));
        for (size_t k = token_items(subject, ref.subject_len, same, 0, tokens); k > 0; k--)
            block_add(b, tokens[k - 1]);
    }
    b->records += info->raw_length;
    b->stored += info->length;
    return p == end;
}

static inline int block_is_full(const summary_block *b)
{
    return b->records >= SUMMARY_BLOCK_RECORDS && b->stored >= SUMMARY_BLOCK_STORED;
}

/* Writes the block to b->bytes, and returns its size. */
static size_t block_finish(summary_block *b, int64_t next_offset)
{
    size_t ideal = b->count * SUMMARY_BITS / 8 + 64, allowed = b->stored / 10;
    uint32_t size = (uint32_t)(ideal < allowed ? ideal : allowed);
    size = b->overflows ? 0 : (size < SUMMARY_BLOOM_MAX ? size : SUMMARY_BLOOM_MAX) / 8 * 8;
    uint8_t *bloom = b->bytes + SUMMARY_HEADER;
    store_u64(b->bytes, (uint64_t)next_offset);
    store_u32(b->bytes + 8, size);
    memset(bloom, 0, size);
    for (size_t i = 0; size && i < b->count; i++) {
        for (int probe = 0; probe < SUMMARY_PROBES; probe++) {
            uint32_t bit = bloom_bit(b->items[i], probe, size);
            bloom[bit / 8] |= (uint8_t)(1 << bit % 8);
        }
    }
    return SUMMARY_HEADER + size;
}

/* ---- reading ---- */

typedef struct {
    int64_t next_offset;
    const uint8_t *bloom;
    uint32_t size;
} block_ref;

/* Returns the end of the block at p, or NULL if there is none before `end`. */
static inline const uint8_t *block_read(const uint8_t *p, const uint8_t *end, block_ref *block)
{
    if (end - p < SUMMARY_HEADER)
        return NULL;
    *block = (block_ref){(int64_t)load_u64(p), p + SUMMARY_HEADER, load_u32(p + 8)};
    return block->size <= SUMMARY_BLOOM_MAX && block->size <= end - block->bloom ? block->bloom + block->size : NULL;
}

static inline int block_may_have(const block_ref *block, uint64_t item)
{
    for (int probe = 0; probe < SUMMARY_PROBES; probe++) {
        uint32_t bit = bloom_bit(item, probe, block->size);
        if (!(block->bloom[bit / 8] >> bit % 8 & 1))
            return 0;
    }
    return 1;
}

static inline int block_admits_keys(const block_ref *block, const filter_rules *rules)
{
    for (size_t i = 0; i < rules->keys.count; i++)
        if (block_may_have(block, rules->keys.texts[i].hash))
            return 1;
    return rules->keys.count == 0;
}

static inline int block_admits_subjects(const block_ref *block, const filter_rules *rules)
{
    uint64_t tokens[SUMMARY_TOKENS];
    for (size_t i = 0; i < rules->subjects.count; i++)
        if (block_may_have(block, subject_item(rules->subjects.texts[i].hash)))
            return 1;
    for (size_t i = 0; i < rules->patterns.count; i++) {
        size_t left = token_items(rules->patterns.texts[i].data, rules->patterns.texts[i].length, 0, 1, tokens);
        while (left > 0 && block_may_have(block, tokens[left - 1]))
            left--;
        if (left == 0)
            return 1;
    }
    return rules->subjects.count == 0 && rules->patterns.count == 0;
}

/* Whether the block may contain a record that passes the filter. */
static int block_admits(const block_ref *block, const filter_rules *rules)
{
    return block->size == 0 || (block_admits_keys(block, rules) && block_admits_subjects(block, rules));
}

#endif
