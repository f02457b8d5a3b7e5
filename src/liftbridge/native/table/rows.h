/* Appends messages to the columns of a table.
 *
 * Invariants: after each message, all columns of the table have the same length. A value that does not fit its column
 * becomes null, and is counted in the column's `misfits`.
 */
#ifndef LIFTBRIDGE_TABLE_ROWS_H
#define LIFTBRIDGE_TABLE_ROWS_H

#include "arrow.h"
#include "json.h"
#include "message.h"

enum {
    FROM_PARTITION, FROM_OFFSET, FROM_TIMESTAMP, FROM_SUBJECT, FROM_KEY, FROM_VALUE, FROM_HEADERS,
    FROM_DOCUMENT, /* the value as JSON */
    FROM_FIELD,    /* a field of the value, which must be a JSON object */
};

/* The maximum number of values in one row. In a list of wide structs, three bytes of JSON can
 * become a thousand nulls. */
enum { MAX_CELLS = 1 << 25 };

typedef struct {
    column root; /* a struct of the columns of the table */
    const filter_rules *filter; /* NULL lets all messages pass */
    bool reads_headers, reads_fields;
    bool failed;   /* memory was short, or a row is too large */
    size_t size;   /* an estimate of the bytes in the columns */
    size_t cells;  /* values from JSON in the current row */
    int32_t partition;
    int64_t offset;
    buffer headers, scratch;
    tally no_objects;   /* values that had to be JSON objects but were not */
    tally other_fields; /* fields without a column */
    tally untyped;      /* values in columns of KIND_UNKNOWN */
} table_rows;

static inline void rows_count(const table_rows *t, tally *counted)
{
    if (counted->count++ == 0) {
        counted->partition = t->partition;
        counted->offset = t->offset;
    }
}

static inline void rows_misfit(table_rows *t, column *c)
{
    rows_count(t, &c->misfits);
    t->cells += column_add_null(c);
}

/* ---- JSON ---- */

static inline void rows_forget_fields(column *parent)
{
    for (size_t i = 0; i < parent->child_count; i++)
        parent->children[i].found.size = 0;
}

/* Sets `found` of each child column to its field in the object at `p`. Returns the position after the object, or NULL.
 * `others` counts the fields that have no column. */
static const uint8_t *rows_find_fields(table_rows *t, column *parent, const uint8_t *p, const uint8_t *end,
                                       int64_t *others)
{
    json_items items = json_open(p, end);
    size_t next = 0; /* fields usually come in the same order */
    rows_forget_fields(parent);
    while (json_next(&items, 0)) {
        slice name;
        size_t left = json_string(items.name, &t->scratch, &name) ? parent->child_count : 0;
        for (; left; left--) {
            column *child = &parent->children[next];
            next = next + 1 < parent->child_count ? next + 1 : 0;
            if (child->source == FROM_FIELD && slice_equal(child->field, name)) {
                child->found = items.value;
                break;
            }
        }
        *others += left == 0;
    }
    return items.at;
}

static inline void rows_count_others(table_rows *t, int64_t others)
{
    if (others) {
        rows_count(t, &t->other_fields);
        t->other_fields.count += others - 1;
    }
}

static void rows_add_json(table_rows *t, column *c, slice value);

static inline bool rows_add_container(table_rows *t, column *c, slice value)
{
    const uint8_t *end = value.at + value.size;
    if (value.at[0] != (c->kind == KIND_LIST ? '[' : '{'))
        return false;
    if (c->kind == KIND_LIST) {
        for (json_items items = json_open(value.at, end); t->cells <= MAX_CELLS && json_next(&items, 0);)
            rows_add_json(t, &c->children[0], items.value);
        t->failed |= t->cells > MAX_CELLS;
    } else {
        int64_t others = 0;
        rows_find_fields(t, c, value.at, end, &others);
        rows_count_others(t, others);
        for (size_t i = 0; i < c->child_count; i++)
            rows_add_json(t, &c->children[i], c->children[i].found);
    }
    column_end_row(c, true);
    return true;
}

/* Append a value that is not null. Returns false, and appends nothing, if it does not fit the column's type. */
static inline bool rows_add_converted(table_rows *t, column *c, slice value)
{
    slice text;
    union {
        uint64_t whole;
        int64_t time;
        double real;
    } number;
    bool fits;
    switch (c->kind) {
    case KIND_BOOL:
        if (value.at[0] != 't' && value.at[0] != 'f')
            return false;
        buffer_add_bit(&c->values, c->length, value.at[0] == 't');
        column_end_row(c, true);
        return true;
    case KIND_TEXT:
        if ((fits = json_string(value, &t->scratch, &text)))
            column_add_bytes(c, text);
        return fits;
    case KIND_JSON: column_add_bytes(c, value); return true;
    case KIND_UNKNOWN:
        rows_count(t, &t->untyped);
        column_add_bytes(c, json_string(value, &t->scratch, &text) ? text : value);
        return true;
    case KIND_LIST:
    case KIND_STRUCT: return rows_add_container(t, c, value);
    case KIND_INT:
    case KIND_UINT: fits = json_integer(value, c->kind == KIND_INT, &t->scratch, &number.whole); break;
    case KIND_FLOAT: fits = json_double(value, &t->scratch, &number.real); break;
    case KIND_NUMBER: fits = !json_is_large_integer(value) && json_double(value, &t->scratch, &number.real); break;
    case KIND_TIME: fits = json_string(value, &t->scratch, &text) && time_of_text(text, &number.time); break;
    default: return c->kind == KIND_SKIPPED;
    }
    if (fits)
        column_add_fixed(c, &number, 8);
    return fits;
}

/* Append valid JSON. An empty slice is a field that is missing. */
static void rows_add_json(table_rows *t, column *c, slice value)
{
    if (value.size == 0 || value.at[0] == 'n')
        t->cells += column_add_null(c);
    else if (rows_add_converted(t, c, value))
        t->cells++;
    else
        rows_misfit(t, c);
}

/* Where the JSON of a value begins. Programs on Windows put a byte order mark before it. */
static inline const uint8_t *json_begin(slice value)
{
    size_t mark = value.size >= 3 && memcmp(value.at, "\xEF\xBB\xBF", 3) == 0 ? 3 : 0;
    return json_space(value.at + mark, value.at + value.size);
}

/* The JSON in a value, without blanks around it. An empty value, such as a tombstone, counts as null. */
static inline bool json_document(slice value, slice *document)
{
    *document = value;
    if (value.size == 0)
        return true;
    const uint8_t *end = value.at + value.size, *p = json_begin(value), *after = json_skip(p, end, 0);
    if (after == NULL)
        return false;
    *document = (slice){p, (size_t)(after - p)};
    return json_space(after, end) == end;
}

/* Find the fields of a value for the columns of the table. This also checks the whole value. */
static inline void rows_read_object(table_rows *t, slice value)
{
    slice document;
    if (value.size) {
        const uint8_t *end = value.at + value.size, *p = json_begin(value);
        int64_t others = 0;
        if (p < end && *p == '{' && (p = rows_find_fields(t, &t->root, p, end, &others)) &&
            json_space(p, end) == end) {
            rows_count_others(t, others);
            return;
        }
        if (!json_document(value, &document) || document.at[0] != 'n')
            rows_count(t, &t->no_objects);
    }
    rows_forget_fields(&t->root);
}

/* ---- the other parts of a message ---- */

static inline void rows_add_part(table_rows *t, column *c, slice part)
{
    if (c->kind == KIND_BASE64) {
        buffer_add_base64(&c->values, part);
        column_end_row(c, true);
    } else if (c->kind == KIND_BYTES || utf8_valid(part)) {
        column_add_bytes(c, part);
    } else {
        rows_misfit(t, c);
    }
}

/* Appends the headers as an Arrow map or as the text of a JSON object. */
static inline void rows_add_headers(table_rows *t, column *c)
{
    const header *all = (const header *)t->headers.data;
    size_t count = t->headers.size / sizeof(header);
    for (size_t i = 0; i < count; i++) {
        if (!utf8_valid(all[i].name) || (c->kind == KIND_JSON && !utf8_valid(all[i].value))) {
            rows_misfit(t, c);
            return;
        }
    }
    if (c->kind == KIND_JSON) {
        buffer_add(&c->values, "{", 1);
        for (size_t i = 0; i < count; i++) {
            buffer_add(&c->values, ",", i > 0);
            json_write_string(&c->values, all[i].name);
            buffer_add(&c->values, ":", 1);
            json_write_string(&c->values, all[i].value);
        }
        buffer_add(&c->values, "}", 1);
    }
    for (size_t i = 0; c->kind == KIND_MAP && i < count; i++) {
        column *entries = &c->children[0];
        column_add_bytes(&entries->children[0], all[i].name);
        column_add_bytes(&entries->children[1], all[i].value);
        column_end_row(entries, true);
    }
    column_end_row(c, true);
}

static inline void rows_add_message(table_rows *t, const message *m)
{
    slice document;
    t->offset = m->offset;
    if (t->reads_fields)
        rows_read_object(t, m->value);
    for (size_t i = 0; i < t->root.child_count; i++) {
        column *c = &t->root.children[i];
        switch (c->source) {
        case FROM_PARTITION: column_add_fixed(c, &t->partition, 4); break;
        case FROM_OFFSET: column_add_fixed(c, &m->offset, 8); break;
        case FROM_TIMESTAMP: column_add_fixed(c, &m->timestamp, 8); break;
        case FROM_SUBJECT: rows_add_part(t, c, m->subject); break;
        case FROM_VALUE: rows_add_part(t, c, m->value); break;
        case FROM_HEADERS: rows_add_headers(t, c); break;
        case FROM_FIELD: rows_add_json(t, c, c->found); break;
        case FROM_KEY:
            if (m->key.size)
                rows_add_part(t, c, m->key);
            else
                column_add_null(c);
            break;
        case FROM_DOCUMENT:
            if (json_document(m->value, &document))
                rows_add_json(t, c, document);
            else
                rows_misfit(t, c);
        }
    }
    t->root.length++;
}

/* Reads the next message in `rest` that passes the filter. Returns 1, 0 at the end, or -1 for an invalid message. */
static inline int rows_next_message(table_rows *t, slice *rest, message *m)
{
    while (rest->size) {
        slice body;
        if (frame_next(rest, UINT32_MAX, &body) <= 0 || !message_read(body, m))
            return -1;
        if (t->filter == NULL || message_passes(t->filter, m))
            return !t->reads_headers || message_headers(m, &t->headers) ? 1 : -1;
    }
    return 0;
}

/* Append messages until the columns have about `limit` bytes. False if a message is invalid. */
static bool rows_add_frames(table_rows *t, slice *rest, size_t limit)
{
    message m;
    int found = 0;
    while (t->size < limit && !t->failed && (found = rows_next_message(t, rest, &m)) > 0) {
        rows_add_message(t, &m);
        t->size += 8 * (t->root.child_count + t->cells) + m.key.size + m.value.size + m.subject.size + m.headers.size;
        t->cells = 0;
    }
    return found >= 0;
}

#endif
