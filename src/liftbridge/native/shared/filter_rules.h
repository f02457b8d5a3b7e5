/*
 * The rules of filters, for the stored records of a server (filter.h) and the received messages of a table.
 *
 * A message passes if it has one of the keys, one of the subjects, and all headers. An empty list matches everything.
 * The rules see a message as subscribers do: a missing key is an empty one, "subject" and "reply" are headers, and of
 * two headers with one name the last counts. protocol/filters.py has the same rules in Python.
 *
 * Keys and subjects without wildcards are found by their hash in a sorted list, so a lookup takes logarithmic time,
 * whichever keys and subjects a client chooses.
 *
 * Invariant: all functions are safe on arbitrary bytes.
 */
#ifndef LIFTBRIDGE_FILTER_RULES_H
#define LIFTBRIDGE_FILTER_RULES_H

#include "headers.h"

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
    filter_list keys, subjects; /* sorted by filter_sort */
    filter_list patterns;       /* subjects with wildcards */
    filter_list names, values;  /* header filters; a value whose data is NULL matches any value */
    int keyless;                /* the empty key is one of the keys */
} filter_rules;

static int filter_compare(const void *a, const void *b)
{
    uint64_t x = ((const filter_text *)a)->hash, y = ((const filter_text *)b)->hash;
    return (x > y) - (x < y);
}

static void filter_sort(filter_list *list) { qsort(list->texts, list->count, sizeof(filter_text), filter_compare); }

static inline int text_is(const filter_text *text, const uint8_t *data, size_t length)
{
    return text->length == length && (length == 0 || memcmp(text->data, data, length) == 0);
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

static inline int subject_passes(const filter_rules *filter, const uint8_t *subject, size_t length)
{
    const filter_list *subjects = &filter->subjects;
    if (subjects->count && list_has(subjects, list_find(subjects, xxh64(subject, length)), subject, length))
        return 1;
    for (size_t i = 0; i < filter->patterns.count; i++)
        if (pattern_matches(&filter->patterns.texts[i], subject, length))
            return 1;
    return 0;
}

/* The locations of a message's headers. */
typedef struct {
    const uint8_t *fields, *end; /* encoded protobuf fields, including the header entries */
    stored_field subject, reply;
} filter_headers;

/* Returns whether a message has a header, and sets *value. */
static inline int header_find(const filter_headers *headers, const filter_text *name, stored_field *value)
{
    const uint8_t *p = headers->fields, *end = headers->end;
    stored_field entry;
    header_entry header;
    int found = 0;
    if (text_is(name, (const uint8_t *)"subject", 7)) {
        *value = headers->subject;
        return 1;
    }
    if (text_is(name, (const uint8_t *)"reply", 5)) {
        *value = headers->reply;
        return 1;
    }
    while ((p = stored_field_read(p, end, &entry)) != NULL) {
        if (entry.tag == TAG_HEADERS && header_read(entry.data, entry.length, &header) &&
            text_is(name, header.name.data, header.name.length)) {
            *value = header.value;
            found = 1;
        }
    }
    return found;
}

static inline int headers_pass(const filter_rules *filter, const filter_headers *headers)
{
    for (size_t i = 0; i < filter->names.count; i++) {
        const filter_text *expected = &filter->values.texts[i];
        stored_field value = {0, NULL, 0};
        if (!header_find(headers, &filter->names.texts[i], &value) ||
            (expected->data != NULL && !text_is(expected, value.data, value.length)))
            return 0;
    }
    return 1;
}

#endif
