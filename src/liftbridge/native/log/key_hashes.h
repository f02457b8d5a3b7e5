/*
 * Identifies keys by their hashes, and recognizes the records of erased keys (core/metadata/erasures.py).
 *
 * Invariant: a key is never identified by its stored XXH64 alone, because a publisher can construct collisions.
 */
#ifndef LIFTBRIDGE_KEY_HASHES_H
#define LIFTBRIDGE_KEY_HASHES_H

#include "../shared/batch.h"

#define SIP_ROUND(a, b, c, d)                                                                                        \
    do {                                                                                                             \
        a += b, b = rotate_left(b, 13) ^ a, a = rotate_left(a, 32);                                                  \
        c += d, d = rotate_left(d, 16) ^ c;                                                                          \
        a += d, d = rotate_left(d, 21) ^ a;                                                                          \
        c += b, b = rotate_left(b, 17) ^ c, c = rotate_left(c, 32);                                                  \
    } while (0)

static uint64_t siphash13(const uint64_t secret[2], const uint8_t *data, size_t length)
{
    uint64_t a = secret[0] ^ 0x736F6D6570736575ull, b = secret[1] ^ 0x646F72616E646F6Dull;
    uint64_t c = secret[0] ^ 0x6C7967656E657261ull, d = secret[1] ^ 0x7465646279746573ull;
    uint64_t word, last = (uint64_t)length << 56;
    const uint8_t *end = data + length / 8 * 8;

    for (; data < end; data += 8) {
        word = load_u64(data);
        d ^= word;
        SIP_ROUND(a, b, c, d);
        a ^= word;
    }
    for (size_t i = 0; i < length % 8; i++)
        last |= (uint64_t)data[i] << (8 * i);
    d ^= last;
    SIP_ROUND(a, b, c, d);
    a ^= last;
    c ^= 0xFF;
    for (int i = 0; i < 3; i++)
        SIP_ROUND(a, b, c, d);
    return a ^ b ^ c ^ d;
}

/* Returns the record's key, which follows the timestamp and the subjects, or NULL if the key field is missing. */
static inline const uint8_t *record_key(const record_ref *ref, const uint8_t *stop, uint32_t length)
{
    const uint8_t *at;
    uint64_t timestamp;
    if (ref->reply_len)
        at = ref->payload + ref->reply_at + ref->reply_len;
    else if (ref->subject_len)
        at = ref->payload + ref->subject_at + ref->subject_len;
    else if ((at = varint_read(ref->payload + 1, stop, &timestamp)) == NULL)
        return NULL;
    at = field_skip(at, stop, TAG_KEY, length);
    return at == NULL ? NULL : at - length;
}

typedef struct {
    int64_t last; /* the records of the key up to this offset are erased */
    uint64_t stored_hash, check_hash;
} erased_key;

typedef struct {
    const erased_key *keys; /* in the order of `stored_hash` */
    size_t count;
} erased_keys;

/* The secret is the same everywhere, so that mirrors and restored copies recognize the key too. */
static inline uint64_t erased_key_hash(const uint8_t *key, size_t length)
{
    static const uint64_t secret[2] = {0, 0};
    return siphash13(secret, key, length);
}

static inline int key_is_erased(const erased_keys *erased, uint64_t stored_hash, const uint8_t *key, size_t length,
                                int64_t offset)
{
    size_t low = 0, high = erased->count;
    while (low < high) {
        size_t middle = low + (high - low) / 2;
        if (erased->keys[middle].stored_hash < stored_hash)
            low = middle + 1;
        else
            high = middle;
    }
    for (; low < erased->count && erased->keys[low].stored_hash == stored_hash; low++)
        if (offset <= erased->keys[low].last && erased->keys[low].check_hash == erased_key_hash(key, length))
            return 1;
    return 0;
}

/* Returns the key of a checked record and sets *length, or returns NULL if the key is missing or empty. */
static inline const uint8_t *checked_key(const record_ref *ref, uint32_t *length)
{
    const uint8_t *record = ref->payload - record_header_size(ref->flags);
    *length = ref->flags & RECORD_HAS_KEY ? load_u32(record + RECORD_HEADER + 8) : 0;
    return *length ? record_key(ref, ref->payload + ref->payload_len, *length) : NULL;
}

static inline int record_is_erased(const erased_keys *erased, const record_ref *ref)
{
    uint32_t length;
    const uint8_t *key = erased->count ? checked_key(ref, &length) : NULL;
    const uint8_t *record = ref->payload - record_header_size(ref->flags);
    return key != NULL && key_is_erased(erased, load_u64(record + RECORD_HEADER), key, length, ref->offset);
}

/* Removes the records of erased keys from a list, from the index `first` on. */
static inline void records_drop_erased(const erased_keys *erased, record_list *list, size_t first)
{
    size_t kept = first;
    for (size_t i = first; i < list->count; i++)
        if (!record_is_erased(erased, &list->refs[i]))
            list->refs[kept++] = list->refs[i];
    list->count = kept;
}

#endif
