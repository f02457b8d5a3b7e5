/*
 * Columns in the memory layout of Apache Arrow, and their export through its C data interface.
 *
 * https://arrow.apache.org/docs/format/CDataInterface.html defines the three structs.
 *
 * Invariants: an exported array or schema owns all its memory, and so does each child, because a reader may move
 * children. Releasing one calls nothing but `free`, so any thread may do it, even after the interpreter has shut down.
 */
#ifndef LIFTBRIDGE_TABLE_ARROW_H
#define LIFTBRIDGE_TABLE_ARROW_H

#include "bytes.h"

struct ArrowSchema {
    const char *format, *name, *metadata;
    int64_t flags, n_children;
    struct ArrowSchema **children, *dictionary;
    void (*release)(struct ArrowSchema *);
    void *private_data;
};

struct ArrowArray {
    int64_t length, null_count, offset, n_buffers, n_children;
    const void **buffers;
    struct ArrowArray **children, *dictionary;
    void (*release)(struct ArrowArray *);
    void *private_data;
};

struct ArrowArrayStream {
    int (*get_schema)(struct ArrowArrayStream *, struct ArrowSchema *);
    int (*get_next)(struct ArrowArrayStream *, struct ArrowArray *);
    const char *(*get_last_error)(struct ArrowArrayStream *);
    void (*release)(struct ArrowArrayStream *);
    void *private_data;
};

enum { ARROW_NULLABLE = 2 };

typedef enum {
    KIND_BOOL, KIND_INT32, KIND_INT, KIND_UINT, KIND_FLOAT, KIND_TIME, KIND_BYTES, KIND_TEXT, KIND_BASE64, KIND_JSON,
    KIND_LIST, KIND_MAP, KIND_STRUCT,
    KIND_NUMBER,  /* an inferred float column, which rejects integers that it would round */
    KIND_UNKNOWN, /* text for a field without a value in the sample: strings as they are, other values as JSON */
    KIND_SKIPPED, /* a known JSON field that has no column */
} column_kind;

static const struct {
    const char *format;
    int width; /* bytes of a value */
    bool has_offsets, has_values;
} LAYOUTS[] = {
    [KIND_BOOL] = {"b", 0, false, true},     [KIND_INT32] = {"i", 4, false, true},
    [KIND_INT] = {"l", 8, false, true},      [KIND_UINT] = {"L", 8, false, true},
    [KIND_FLOAT] = {"g", 8, false, true},    [KIND_TIME] = {"tsn:UTC", 8, false, true},
    [KIND_BYTES] = {"z", 0, true, true},     [KIND_TEXT] = {"u", 0, true, true},
    [KIND_BASE64] = {"u", 0, true, true},    [KIND_JSON] = {"u", 0, true, true},
    [KIND_LIST] = {"+l", 0, true, false},    [KIND_MAP] = {"+m", 0, true, false},
    [KIND_STRUCT] = {"+s", 0, false, false}, [KIND_SKIPPED] = {"n", 0, false, false},
    [KIND_NUMBER] = {"g", 8, false, true},   [KIND_UNKNOWN] = {"u", 0, true, true},
};

/* A count of events, with the partition and offset of the message in which the first one occurred. */
typedef struct {
    int64_t count, partition, offset;
} tally;

typedef struct column {
    column_kind kind;
    int source; /* the part of a message that a column of the table shows */
    bool nullable;
    const char *name;
    slice field; /* its name in JSON */
    slice found; /* its value in the object that is being read; empty if there is none */
    struct column *children;
    size_t child_count;
    int64_t length, null_count;
    buffer validity, offsets, values;
    tally misfits;
} column;

/* Appends a validity bit. The bitmap is created when the column gets its first null. */
static void column_add_validity(column *c, bool valid)
{
    for (int64_t row = 0; c->null_count == 0 && row < c->length; row++)
        buffer_add_bit(&c->validity, row, true);
    buffer_add_bit(&c->validity, c->length, valid);
    c->null_count += !valid;
}

/* Ends a row. The caller has already appended its bytes, or its items to the child column. */
PER_FIELD void column_end_row(column *c, bool valid)
{
    if (LAYOUTS[c->kind].has_offsets) {
        size_t end = LAYOUTS[c->kind].has_values ? c->values.size : (size_t)c->children[0].length;
        int32_t offsets[2] = {0, (int32_t)end};
        if (end > INT32_MAX)
            *c->offsets.failed = true;
        if (c->length == 0)
            buffer_add(&c->offsets, &offsets[0], 4);
        buffer_add(&c->offsets, &offsets[1], 4);
    }
    if (!valid || c->null_count)
        column_add_validity(c, valid);
    c->length++;
}

PER_FIELD void column_add_fixed(column *c, const void *value, size_t width)
{
    buffer_add(&c->values, value, width);
    column_end_row(c, true);
}

static inline void column_add_bytes(column *c, slice value)
{
    buffer_add_slice(&c->values, value);
    column_end_row(c, true);
}

/* Appends a null. Returns the number of values added, which includes one for each child of a struct. */
static size_t column_add_null(column *c)
{
    static const uint64_t zero = 0;
    size_t added = 1;
    if (c->kind == KIND_SKIPPED)
        return 0;
    if (c->kind == KIND_BOOL)
        buffer_add_bit(&c->values, c->length, false);
    buffer_add(&c->values, &zero, (size_t)LAYOUTS[c->kind].width);
    for (size_t i = 0; c->kind == KIND_STRUCT && i < c->child_count; i++)
        added += column_add_null(&c->children[i]);
    column_end_row(c, false);
    return added;
}

static void column_free(column *c)
{
    for (size_t i = 0; i < c->child_count; i++)
        column_free(&c->children[i]);
    free(c->children);
    free(c->validity.data);
    free(c->offsets.data);
    free(c->values.data);
}

/* ---- export ---- */

static void schema_release(struct ArrowSchema *schema)
{
    for (int64_t i = 0; i < schema->n_children; i++) {
        if (schema->children[i]->release != NULL)
            schema->children[i]->release(schema->children[i]);
        free(schema->children[i]);
    }
    free(schema->children);
    free((void *)schema->name);
    schema->release = NULL;
}

static void array_release(struct ArrowArray *array)
{
    for (int64_t i = 0; i < array->n_children; i++) {
        if (array->children[i]->release != NULL)
            array->children[i]->release(array->children[i]);
        free(array->children[i]);
    }
    for (int64_t i = 0; i < array->n_buffers; i++)
        free((void *)array->buffers[i]);
    free(array->children);
    free(array->buffers);
    array->release = NULL;
}

/* Exports the schema of a column. Returns false, with `out` released, if out of memory. */
static bool column_export_schema(const column *c, struct ArrowSchema *out)
{
    *out = (struct ArrowSchema){.format = LAYOUTS[c->kind].format, .name = strdup(c->name),
                                .flags = c->nullable ? ARROW_NULLABLE : 0,
                                .children = calloc(c->child_count + 1, sizeof *out->children),
                                .release = schema_release};
    bool ok = out->name != NULL && out->children != NULL;
    for (size_t i = 0; ok && i < c->child_count; i++) {
        if (c->children[i].kind == KIND_SKIPPED)
            continue;
        struct ArrowSchema *child = malloc(sizeof *child);
        if (child != NULL)
            out->children[out->n_children++] = child;
        ok = child != NULL && column_export_schema(&c->children[i], child);
    }
    if (!ok)
        schema_release(out);
    return ok;
}

/* Transfers a buffer's memory to an array. An empty buffer becomes four zero bytes, the offsets of an empty column. */
static bool buffer_export(buffer *b, struct ArrowArray *out)
{
    if (b->size == 0)
        buffer_add(b, "\0\0\0", 4);
    /* Readers keep arrays for a long time, so spare capacity is released. */
    void *data = b->size ? realloc(b->data, b->size) : NULL;
    if (data == NULL)
        return false;
    out->buffers[out->n_buffers++] = data;
    /* The next batch is probably about as large. If this allocation fails, the buffer grows on demand. */
    size_t capacity = b->size + b->size / 8;
    b->data = malloc(capacity);
    b->capacity = b->data ? capacity : 0;
    b->size = 0;
    return true;
}

/* Moves the rows of a column to `out`. Returns false if out of memory; `out` is then released and the rows are lost. */
static bool column_export(column *c, struct ArrowArray *out)
{
    *out = (struct ArrowArray){.length = c->length, .null_count = c->null_count,
                               .buffers = calloc(3, sizeof *out->buffers),
                               .children = calloc(c->child_count + 1, sizeof *out->children),
                               .release = array_release};
    bool ok = out->buffers != NULL && out->children != NULL;
    if (ok && c->null_count == 0)
        out->buffers[out->n_buffers++] = NULL;
    else
        ok = ok && buffer_export(&c->validity, out);
    ok = ok && (!LAYOUTS[c->kind].has_offsets || buffer_export(&c->offsets, out));
    ok = ok && (!LAYOUTS[c->kind].has_values || buffer_export(&c->values, out));
    for (size_t i = 0; ok && i < c->child_count; i++) {
        if (c->children[i].kind == KIND_SKIPPED)
            continue;
        struct ArrowArray *child = malloc(sizeof *child);
        if (child != NULL)
            out->children[out->n_children++] = child;
        ok = child != NULL && column_export(&c->children[i], child);
    }
    c->length = c->null_count = 0;
    c->validity.size = 0;
    if (!ok)
        array_release(out);
    return ok;
}

#endif
