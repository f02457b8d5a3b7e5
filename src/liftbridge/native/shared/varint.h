/* The variable-length integers of protobuf. */
#ifndef LIFTBRIDGE_VARINT_H
#define LIFTBRIDGE_VARINT_H

#include <stddef.h>
#include <stdint.h>

static inline size_t varint_size(uint64_t v)
{
    return v < 0x80 ? 1 : (size_t)((63 - __builtin_clzll(v)) / 7 + 1);
}

/* Returns the end of the varint. The caller provides varint_size(v) bytes. */
static inline uint8_t *varint_write(uint8_t *out, uint64_t v)
{
    while (v >= 0x80) {
        *out++ = (uint8_t)v | 0x80;
        v >>= 7;
    }
    *out++ = (uint8_t)v;
    return out;
}

/* Returns the end of the varint, or NULL if it is truncated or longer than ten bytes; *value is then unchanged.
 * Like protobuf, this accepts padded encodings and ignores bits beyond the 64th. */
static inline const uint8_t *varint_read(const uint8_t *p, const uint8_t *end, uint64_t *value)
{
    uint64_t v = 0;
    if (p < end && *p < 0x80) { /* most tags and lengths */
        *value = *p;
        return p + 1;
    }
    for (int shift = 0; shift < 70 && p < end; shift += 7) {
        uint8_t byte = *p++;
        v |= (uint64_t)(byte & 0x7F) << shift;
        if (byte < 0x80) {
            *value = v;
            return p;
        }
    }
    return NULL;
}

/* varint_read for a tag or a length, which protobuf limits to five bytes. */
static inline const uint8_t *varint_read_short(const uint8_t *p, const uint8_t *end, uint64_t *value)
{
    const uint8_t *next = varint_read(p, end, value);
    return next != NULL && next - p <= 5 ? next : NULL;
}

#endif
