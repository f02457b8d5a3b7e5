/*
 * Byte handling for tables: slices of received data, growable buffers, and UTF-8 validation.
 *
 * Invariant: a buffer that cannot grow sets `failed` and ignores the write. So writers check once, after a row.
 */
#ifndef LIFTBRIDGE_TABLE_BYTES_H
#define LIFTBRIDGE_TABLE_BYTES_H

#include <stdbool.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>

/* Marks functions that run many times per message and that compilers would not inline on their own. */
#define PER_FIELD static inline __attribute__((always_inline))

typedef struct {
    const uint8_t *at;
    size_t size;
} slice;

typedef struct {
    uint8_t *data;
    size_t size, capacity;
    bool *failed;
} buffer;

/* Most names and values are short. For those, handling the first and last few bytes as two possibly overlapping machine
 * words is faster than calling memcmp or memcpy. */
PER_FIELD bool bytes_equal(const uint8_t *a, const uint8_t *b, size_t size)
{
    if (size > 16)
        return memcmp(a, b, size) == 0;
    if (size >= 8)
        return memcmp(a, b, 8) == 0 && memcmp(a + size - 8, b + size - 8, 8) == 0;
    if (size >= 4)
        return memcmp(a, b, 4) == 0 && memcmp(a + size - 4, b + size - 4, 4) == 0;
    return size == 0 || (a[0] == b[0] && a[size / 2] == b[size / 2] && a[size - 1] == b[size - 1]);
}

PER_FIELD void bytes_copy(uint8_t *out, const uint8_t *data, size_t size)
{
    if (size > 16) {
        memcpy(out, data, size);
    } else if (size >= 8) {
        memcpy(out, data, 8);
        memcpy(out + size - 8, data + size - 8, 8);
    } else if (size >= 4) {
        memcpy(out, data, 4);
        memcpy(out + size - 4, data + size - 4, 4);
    } else if (size) {
        out[0] = data[0];
        out[size / 2] = data[size / 2];
        out[size - 1] = data[size - 1];
    }
}

static inline bool slice_equal(slice a, slice b)
{
    return a.size == b.size && bytes_equal(a.at, b.at, a.size);
}

static inline bool slice_is(slice a, const char *text)
{
    return slice_equal(a, (slice){(const uint8_t *)text, strlen(text)});
}

/* Compares like Python's bytes, for qsort and bsearch. */
static int slice_order(const void *left, const void *right)
{
    const slice *a = left, *b = right;
    size_t common = a->size < b->size ? a->size : b->size;
    int order = common ? memcmp(a->at, b->at, common) : 0;
    return order ? order : (a->size > b->size) - (a->size < b->size);
}

__attribute__((noinline)) static bool buffer_grow(buffer *b, size_t more)
{
    size_t capacity = 2 * b->capacity > b->size + more ? 2 * b->capacity : b->size + more + 64;
    uint8_t *data = realloc(b->data, capacity);
    if (data == NULL) {
        *b->failed = true;
        return false;
    }
    b->data = data;
    b->capacity = capacity;
    return true;
}

/* Returns space for `more` bytes, or NULL if out of memory. The caller adds the bytes that it writes to `size`. */
PER_FIELD uint8_t *buffer_room(buffer *b, size_t more)
{
    return more < b->capacity - b->size || buffer_grow(b, more + 1) ? b->data + b->size : NULL;
}

PER_FIELD void buffer_add(buffer *b, const void *data, size_t size)
{
    uint8_t *out = size ? buffer_room(b, size) : NULL;
    if (out != NULL) {
        b->size += size;
        memcpy(out, data, size);
    }
}

/* Like buffer_add, but faster when the size is not a compile-time constant. */
PER_FIELD void buffer_add_slice(buffer *b, slice data)
{
    uint8_t *out = buffer_room(b, data.size);
    if (out != NULL) {
        b->size += data.size;
        bytes_copy(out, data.at, data.size);
    }
}

/* Append bit number `index`. All bits before it were appended. */
static inline void buffer_add_bit(buffer *b, int64_t index, bool bit)
{
    if (index % 8 == 0)
        buffer_add(b, "", 1);
    if (b->size)
        b->data[b->size - 1] |= (uint8_t)(bit << (index % 8));
}

/* The length of the character at `p`, which is not ASCII. 0 if it is invalid, too long, or a surrogate. */
static inline size_t utf8_character(const uint8_t *p, const uint8_t *end)
{
    uint8_t first = *p;
    size_t size = first < 0xC2 ? 0 : first < 0xE0 ? 2 : first < 0xF0 ? 3 : first < 0xF5 ? 4 : 0;
    if (size == 0 || size > (size_t)(end - p))
        return 0;
    uint8_t low = first == 0xE0 ? 0xA0 : first == 0xF0 ? 0x90 : 0x80;
    uint8_t high = first == 0xED ? 0x9F : first == 0xF4 ? 0x8F : 0xBF;
    if (p[1] < low || p[1] > high)
        return 0;
    for (size_t i = 2; i < size; i++)
        if ((p[i] & 0xC0) != 0x80)
            return 0;
    return size;
}

static inline bool utf8_valid(slice text)
{
    for (size_t i = 0, step; i < text.size; i += step) {
        uint64_t word = UINT64_MAX;
        if (text.size - i >= 8)
            memcpy(&word, text.at + i, 8);
        if (!(word & 0x8080808080808080u))
            step = 8;
        else if (text.at[i] < 0x80)
            step = 1;
        else if ((step = utf8_character(text.at + i, text.at + text.size)) == 0)
            return false;
    }
    return true;
}

static void buffer_add_base64(buffer *b, slice data)
{
    static const char digits[] = "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";
    for (size_t i = 0; i < data.size; i += 3) {
        size_t left = data.size - i;
        uint32_t bits = (uint32_t)data.at[i] << 16 | (left > 1 ? data.at[i + 1] << 8 : 0) |
                        (left > 2 ? data.at[i + 2] : 0);
        char four[4] = {digits[bits >> 18], digits[bits >> 12 & 63], left > 1 ? digits[bits >> 6 & 63] : '=',
                        left > 2 ? digits[bits & 63] : '='};
        buffer_add(b, four, 4);
    }
}

#endif
