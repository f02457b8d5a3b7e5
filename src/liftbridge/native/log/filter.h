/*
 * The filter of a subscription: decides from the stored bytes which records a subscriber gets. filter_rules.h has the
 * rules, and summary.h lets a search skip batches.
 *
 * Most records that a filter rejects have the wrong key or subject. The key hash and the subject are therefore checked
 * first, without decoding the rest.
 *
 * Invariant: all functions are safe on arbitrary bytes, and record_check has accepted each record that passes.
 */
#ifndef LIFTBRIDGE_FILTER_H
#define LIFTBRIDGE_FILTER_H

#include "../shared/filter_rules.h"
#include "key_hashes.h"

#define FILTER_WORK 4           /* a read ends after scanning this multiple of the requested bytes */
#define FILTER_CODED_FACTOR 4   /* the relative cost of a compressed or encrypted byte */
#define FILTER_CODED_COST 16384 /* the fixed cost of decoding a body, in scanned bytes */

typedef struct {
    const filter_rules *rules;
    int newest_only;             /* a read keeps only the last record that passes */
    int expired_deletes;         /* with newest_only: expired records are checked, too, and delete their keys */
    int tombstone_deletes;       /* with newest_only: records without a value delete their keys */
    int placeholders;            /* an expired record with a key passes, without its value and its headers */
    const int64_t *offsets;      /* unless NULL, only records at these ascending offsets pass */
    size_t offset_count;
    /* What the current read has checked: */
    int deleted;                 /* with newest_only: the record that is kept deletes its key */
    size_t cost;                 /* the sum of batch_cost, 0 before the first batch */
    int64_t first;               /* the lowest offset */
    int64_t oldest, newest;      /* the timestamps of the first and last checked batch */
} record_filter;

static inline int offsets_contain(const int64_t *ascending, size_t count, int64_t offset)
{
    size_t low = 0, high = count;
    while (low < high) {
        size_t middle = low + (high - low) / 2;
        if (ascending[middle] < offset)
            low = middle + 1;
        else
            high = middle;
    }
    return low < count && ascending[low] == offset;
}

static inline int key_passes(const filter_rules *filter, const uint8_t *record, const record_ref *ref)
{
    const filter_list *keys = &filter->keys;
    const uint8_t *p = ref->payload, *end = p + ref->payload_len;
    stored_field field;
    if (!(load_u16(record + 8) & RECORD_HAS_KEY))
        return filter->keyless;
    const filter_text *text = list_find(keys, load_u64(record + RECORD_HEADER));
    while (text != NULL && (p = stored_field_read(p, end, &field)) != NULL)
        if (field.tag == TAG_KEY)
            return list_has(keys, text, field.data, field.length);
    return 0;
}

enum { RECORD_FAILS, RECORD_UNDECIDED, RECORD_SUBJECT_PASSES };

/* Pre-filters an unchecked record of `size` bytes, using only the fields at fixed positions. */
static inline int record_prefilter(const filter_rules *filter, const uint8_t *record, uint32_t size)
{
    const uint64_t continued = 0x8080808080808080u;
    uint16_t flags = load_u16(record + 8), length = load_u16(record + 10);
    size_t start = record_header_size(flags);
    if (size < start)
        return RECORD_UNDECIDED;
    if (filter->keys.count &&
        !(flags & RECORD_HAS_KEY ? list_find(&filter->keys, load_u64(record + RECORD_HEADER)) != NULL : filter->keyless))
        return RECORD_FAILS;
    if (!filter->subjects.count && !filter->patterns.count)
        return RECORD_SUBJECT_PASSES;
    /* The usual layout puts the subject at byte 12: the timestamp takes a tag and nine bytes (for any time after 1972),
     * and a subject below 128 bytes is preceded by a tag and a one-byte length. */
    const uint8_t *p = record + start;
    if (length == 0 || length > 127 || size - start < 12u + length || (load_u64(p + 1) & continued) != continued ||
        p[9] > 127 || p[11] != length)
        return RECORD_UNDECIDED;
    return subject_passes(filter, p + 12, length) ? RECORD_SUBJECT_PASSES : RECORD_FAILS;
}

/* Whether a checked record passes. `prefiltered` is the result of record_prefilter. */
static inline int record_passes(const filter_rules *filter, const uint8_t *record, const record_ref *ref,
                                int prefiltered)
{
    if (filter->keys.count && !key_passes(filter, record, ref))
        return 0;
    if (prefiltered != RECORD_SUBJECT_PASSES &&
        !subject_passes(filter, ref->payload + ref->subject_at, ref->subject_len))
        return 0;
    const uint8_t *p = ref->payload;
    filter_headers headers = {p, p + ref->payload_len, {0, p + ref->subject_at, ref->subject_len},
                              {0, p + ref->reply_at, ref->reply_len}};
    return headers_pass(filter, &headers);
}

/* The cost of filtering a batch, in scanned bytes. Compressed and encrypted batches cost extra. */
static inline size_t batch_cost(uint16_t attributes, uint32_t raw_length)
{
    size_t size = (size_t)BATCH_HEADER + raw_length;
    return attributes & BATCH_CODED ? size * FILTER_CODED_FACTOR + FILTER_CODED_COST : size;
}

static inline int64_t record_timestamp(const record_ref *ref)
{
    uint64_t stamp = 0;
    varint_read(ref->payload + 1, ref->payload + ref->payload_len, &stamp);
    return (int64_t)stamp;
}

/* The offset of the previous record of a record's key, as link_offset returns it. */
static inline int64_t record_previous(const record_ref *ref)
{
    int64_t previous = link_offset(record_link(ref) == NULL ? LINK_UNKNOWN : load_u64(record_link(ref)));
    return previous < ref->offset ? previous : link_offset(LINK_UNKNOWN);
}

/* Turns an expired record into a placeholder, which still hides the older ones of its key. Returns 0 without a key. */
static inline int make_placeholder(record_ref *ref)
{
    uint32_t length;
    const uint8_t *key = checked_key(ref, &length);
    if (key == NULL)
        return 0;
    ref->payload_len = (uint32_t)(key - ref->payload) + length;
    ref->flags |= RECORD_PLACEHOLDER;
    return 1;
}

/* Like batch_records, but adds only the records that pass the filter. */
static const char *filter_records(record_filter *filter, const uint8_t *records, const batch_info *info, int64_t first,
                                  int64_t limit, int64_t now, const clock_errors *clock, int64_t bound,
                                  const erased_keys *erased, record_list *list)
{
    const uint8_t *p = records, *end = records + info->raw_length;
    const char *wrong = NULL;
    size_t before = list->count;
    int64_t last_delta = -1, timestamp;
    record_ref ref = {0}, newest = {0};
    int has_newest = 0, deleted = 0;

    for (uint32_t i = 0, size = 0; i < info->count; i++, p += size) {
        size = end - p < RECORD_SMALLEST ? 0 : load_u32(p);
        uint32_t delta = size ? load_u32(p + 4) : 0;
        if (size < RECORD_SMALLEST || size > (size_t)(end - p) || delta <= last_delta || delta > info->last_delta) {
            wrong = "a record in it is malformed";
            break;
        }
        last_delta = delta;
        int64_t offset = info->base_offset + delta;
        int prefiltered = offset < first || offset >= limit ? RECORD_FAILS : record_prefilter(filter->rules, p, size);
        if (prefiltered == RECORD_FAILS ||
            (filter->offsets != NULL && !offsets_contain(filter->offsets, filter->offset_count, offset)))
            continue;
        if (record_check(p, end, &delta, &timestamp, &ref) == NULL) {
            wrong = "a record in it is malformed";
            break;
        }
        ref.offset = offset;
        int expired = ref.expiry && clock_expiry(clock, timestamp, ref.expiry, bound) <= now;
        if (expired && !filter->expired_deletes && !(filter->placeholders && make_placeholder(&ref)))
            continue;
        if (!record_passes(filter->rules, p, &ref, prefiltered) || record_is_erased(erased, &ref))
            continue;
        if (record_list_reserve(list, 1) < 0) {
            wrong = RECORDS_OUT_OF_MEMORY;
            break;
        }
        if (filter->newest_only) {
            newest = ref;
            has_newest = 1;
            deleted = expired || (filter->tombstone_deletes && !(load_u16(p + 8) & RECORD_HAS_VALUE));
        } else {
            list->refs[list->count++] = ref;
        }
    }
    if (wrong != NULL || p != end) {
        list->count = before;
        return wrong != NULL ? wrong : "bytes are left over after its records";
    }
    if (has_newest) {
        list->refs[0] = newest;
        list->count = 1;
        filter->deleted = deleted;
    }
    if (filter->cost == 0) {
        filter->first = info->base_offset > first ? info->base_offset : first;
        filter->oldest = info->base_timestamp;
    }
    filter->newest = info->max_timestamp;
    filter->cost += batch_cost(info->attributes, info->raw_length);
    return NULL;
}

#endif
