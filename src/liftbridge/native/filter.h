/*
 * The filter of a subscription: decides from the stored bytes which records a subscriber gets.
 *
 * A record passes if it has one of the keys, one of the subjects, and all headers. An empty list allows everything. The
 * filter sees a record as subscribers do: a missing key is an empty one, "subject" and "reply" are headers, and of two
 * headers with one name the last counts. client/filters.py has the same rules in Python.
 *
 * There is no index. Keys and subjects without wildcards are found by their hash in a sorted list, so their number
 * hardly matters, and no choice of them makes the search slow.
 *
 * Most records of a search fail on the hash of their key or on their subject. These are tried first, without decoding
 * the rest.
 *
 * Invariant: everything here handles any bytes, and record_check has accepted each record that passes.
 */
#ifndef LIFTBRIDGE_FILTER_H
#define LIFTBRIDGE_FILTER_H

#include "batch.h"

#define FILTER_WORK 4           /* a read ends after work for so many times the requested bytes */
#define FILTER_CODED_FACTOR 4   /* a byte of a coded body is so much more work */
#define FILTER_CODED_COST 16384 /* opening a coded body takes as long as checking so many bytes */

typedef struct {
    uint64_t hash;
    const uint8_t *data;
    size_t length;
    size_t literal; /* of a pattern: the bytes before its first wildcard */
} filter_text;

typedef struct {
    filter_text *texts;
    size_t count;
} filter_list;

typedef struct {
    filter_list keys, subjects;  /* sorted by filter_sort */
    filter_list patterns;        /* subjects with wildcards */
    filter_list names, values;   /* of headers. A value without data stands for any */
    int keyless;                 /* the empty key is one of the keys */
    int newest_only;             /* a read keeps only the last record that passes */
    int expired_deletes;         /* with newest_only: expired records are checked, too, and delete their keys */
    int tombstone_deletes;       /* with newest_only: so do records without a value */
    /* What the current read has checked: */
    int deleted;                 /* with newest_only: the record that is kept deletes its key */
    size_t cost;                 /* the sum of batch_cost, 0 before the first batch */
    int64_t first;               /* the lowest offset */
    int64_t oldest, newest;      /* the timestamps at both ends */
} record_filter;

static int filter_compare(const void *a, const void *b)
{
    uint64_t x = ((const filter_text *)a)->hash, y = ((const filter_text *)b)->hash;
    return (x > y) - (x < y);
}

static void filter_sort(filter_list *list) { qsort(list->texts, list->count, sizeof(filter_text), filter_compare); }

static inline int text_is(const filter_text *text, const uint8_t *data, size_t length)
{
    return text->length == length && memcmp(text->data, data, length) == 0;
}

/* The first text with this hash, or NULL. The list is not empty. */
static inline const filter_text *list_find(const filter_list *list, uint64_t hash)
{
    const filter_text *text = list->texts;
    for (size_t count = list->count; count > 1; count -= count / 2)
        text += text[count / 2 - 1].hash < hash ? count / 2 : 0;
    return text->hash == hash ? text : NULL;
}

/* Whether the list has these bytes. `text` is the result of list_find for their hash. */
static inline int list_has(const filter_list *list, const filter_text *text, const uint8_t *data, size_t length)
{
    for (const filter_text *each = text; each != NULL && each < list->texts + list->count; each++) {
        if (each->hash != text->hash)
            break;
        if (text_is(each, data, length))
            return 1;
    }
    return 0;
}

/* A field of protobuf. `data` is NULL unless the field has a length. */
typedef struct {
    uint64_t tag;
    const uint8_t *data;
    size_t length;
} proto_field;

/* Returns the end of the field at p, or NULL if there is none before `end`. */
static inline const uint8_t *proto_field_read(const uint8_t *p, const uint8_t *end, proto_field *field)
{
    uint64_t length;
    if ((p = varint_read(p, end, &field->tag)) == NULL)
        return NULL;
    field->data = NULL;
    field->length = 0;
    switch (field->tag & 7) {
    case 0:
        return varint_read(p, end, &length);
    case 1:
        return end - p < 8 ? NULL : p + 8;
    case 5:
        return end - p < 4 ? NULL : p + 4;
    case 2:
        if ((p = varint_read(p, end, &length)) == NULL || length > (uint64_t)(end - p))
            return NULL;
        field->data = p;
        field->length = (size_t)length;
        return p + length;
    default:
        return NULL;
    }
}

static inline int key_passes(const record_filter *filter, const uint8_t *record, const record_ref *ref)
{
    const filter_list *keys = &filter->keys;
    const uint8_t *p = ref->payload, *end = p + ref->payload_len;
    proto_field field;
    if (!(load_u16(record + 8) & RECORD_HAS_KEY))
        return filter->keyless;
    const filter_text *text = list_find(keys, load_u64(record + RECORD_HEADER));
    while (text != NULL && (p = proto_field_read(p, end, &field)) != NULL)
        if (field.tag == TAG_KEY)
            return list_has(keys, text, field.data, field.length);
    return 0;
}

/* As in NATS: the token "*" stands for any token, and ">" at the end for one or more. */
static inline int pattern_matches(const filter_text *pattern, const uint8_t *s, size_t length)
{
    const uint8_t *p = pattern->data, *p_end = p + pattern->length, *s_end = s + length;
    size_t literal = pattern->literal;
    if (length < literal)
        return 0;
    if (literal >= 8 ? load_u64(p + literal - 8) != load_u64(s + literal - 8) || load_u64(p) != load_u64(s) ||
                           (literal > 16 && memcmp(p, s, literal) != 0)
                     : memcmp(p, s, literal) != 0)
        return 0;
    for (p += literal, s += literal;; p++, s++) { /* both are at the start of a token */
        if (p_end - p == 1 && *p == '>')
            return 1;
        if (p < p_end && *p == '*' && (p + 1 == p_end || p[1] == '.')) {
            for (p++; s < s_end && *s != '.'; s++) {
            }
        } else {
            for (; p < p_end && *p != '.'; p++, s++)
                if (s == s_end || *s != *p)
                    return 0;
        }
        if (p == p_end || s == s_end)
            return p == p_end && s == s_end;
        if (*s != '.')
            return 0;
    }
}

static inline int subject_passes(const record_filter *filter, const uint8_t *subject, size_t length)
{
    const filter_list *subjects = &filter->subjects;
    if (subjects->count && list_has(subjects, list_find(subjects, xxh64(subject, length)), subject, length))
        return 1;
    for (size_t i = 0; i < filter->patterns.count; i++)
        if (pattern_matches(&filter->patterns.texts[i], subject, length))
            return 1;
    return 0;
}

/* Returns whether a record has a header, and sets *value. */
static inline int header_find(const record_ref *ref, const filter_text *name, proto_field *value)
{
    const uint8_t *p = ref->payload, *end = p + ref->payload_len;
    proto_field entry, field;
    int found = 0;
    if (text_is(name, (const uint8_t *)"subject", 7)) {
        *value = (proto_field){0, p + ref->subject_at, ref->subject_len};
        return 1;
    }
    if (text_is(name, (const uint8_t *)"reply", 5)) {
        *value = (proto_field){0, p + ref->reply_at, ref->reply_len};
        return 1;
    }
    while ((p = proto_field_read(p, end, &entry)) != NULL) {
        if (entry.tag != TAG_HEADERS)
            continue;
        /* An entry is stored as its publisher has encoded it: in any order, and perhaps without empty parts. */
        proto_field its_name = {0, p, 0}, its_value = {0, p, 0};
        for (const uint8_t *q = entry.data; (q = proto_field_read(q, p, &field)) != NULL;) {
            if (field.tag == 0x0A)
                its_name = field;
            else if (field.tag == 0x12)
                its_value = field;
        }
        if (text_is(name, its_name.data, its_name.length)) {
            *value = its_value;
            found = 1;
        }
    }
    return found;
}

enum { RECORD_FAILS, RECORD_UNDECIDED, RECORD_SUBJECT_PASSES };

/* Tries what has a fixed place in a record of `size` bytes, which is not checked yet. */
static inline int record_glance(const record_filter *filter, const uint8_t *record, uint32_t size)
{
    const uint64_t continued = 0x8080808080808080u;
    uint16_t flags = load_u16(record + 8), length = load_u16(record + 10);
    size_t start = RECORD_HEADER + (flags & RECORD_HAS_KEY ? RECORD_KEY_HEADER : 0) +
                   (flags & RECORD_EXPIRES ? RECORD_EXPIRY_HEADER : 0) +
                   (flags & RECORD_NUMBERED ? RECORD_NUMBER_HEADER : 0);
    if (size < start)
        return RECORD_UNDECIDED;
    if (filter->keys.count &&
        !(flags & RECORD_HAS_KEY ? list_find(&filter->keys, load_u64(record + RECORD_HEADER)) != NULL : filter->keyless))
        return RECORD_FAILS;
    if (!filter->subjects.count && !filter->patterns.count)
        return RECORD_SUBJECT_PASSES;
    /* A timestamp after 1972 has a tag and nine bytes, and a short subject has a tag and one byte before it. */
    const uint8_t *p = record + start;
    if (length == 0 || length > 127 || size - start < 12u + length || (load_u64(p + 1) & continued) != continued ||
        p[9] > 127 || p[11] != length)
        return RECORD_UNDECIDED;
    return subject_passes(filter, p + 12, length) ? RECORD_SUBJECT_PASSES : RECORD_FAILS;
}

/* Whether a checked record passes. `glance` is the result of record_glance. */
static inline int record_passes(const record_filter *filter, const uint8_t *record, const record_ref *ref, int glance)
{
    if (filter->keys.count && !key_passes(filter, record, ref))
        return 0;
    if (glance != RECORD_SUBJECT_PASSES && !subject_passes(filter, ref->payload + ref->subject_at, ref->subject_len))
        return 0;
    for (size_t i = 0; i < filter->names.count; i++) {
        const filter_text *wanted = &filter->values.texts[i];
        proto_field value = {0, NULL, 0};
        if (!header_find(ref, &filter->names.texts[i], &value) ||
            (wanted->data != NULL && !text_is(wanted, value.data, value.length)))
            return 0;
    }
    return 1;
}

/* The work of checking a batch, in bytes. A compressed batch may be far more work than its size says. */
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

/* As batch_records, for the records that pass. */
static const char *filter_records(record_filter *filter, const uint8_t *records, const batch_info *info, int64_t first,
                                  int64_t limit, int64_t now, const clock_errors *clock, int64_t bound,
                                  record_list *list)
{
    const uint8_t *p = records, *end = records + info->raw_length;
    const char *wrong = NULL;
    size_t before = list->count;
    int64_t last_delta = -1, timestamp;
    record_ref ref, newest = {0};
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
        int glance = offset < first || offset >= limit ? RECORD_FAILS : record_glance(filter, p, size);
        if (glance == RECORD_FAILS)
            continue;
        if (record_check(p, end, &delta, &timestamp, &ref) == NULL) {
            wrong = "a record in it is malformed";
            break;
        }
        ref.offset = offset;
        int expired = ref.expiry && clock_expiry(clock, timestamp, ref.expiry, bound) <= now;
        if ((expired && !filter->expired_deletes) || !record_passes(filter, p, &ref, glance))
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
