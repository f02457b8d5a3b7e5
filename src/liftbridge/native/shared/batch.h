/*
 * The format of batches and records in a segment, and their checks.
 *
 * All integers are little-endian. A batch is an 80-byte header and its records:
 *
 *    0  u32  magic. Zeros here mark the end of the data
 *    4  u32  length of the batch with its header
 *    8  u32  CRC-32C of everything after this field, with the body
 *   12  u16  attributes: bits 0-2 codec of the body (0 none, 1 lz4, 2 zstd), 3 encrypted, 4 control,
 *            5 has tombstones, 6 has records that expire, 7 has ids of messages, 8 has numbers of producers; others
 *            are zero
 *   14  u16  version of this header, 1
 *   16  i64  base offset; the offset of a record is the sum of this and its delta
 *   24  u32  last offset delta
 *   28  u32  number of records; less than last delta + 1 after compaction
 *   32  u64  leader epoch
 *   40  i64  largest timestamp of the log up to the first record, ns since the epoch
 *   48  i64  largest timestamp of the log up to the last record
 *   56  i64  producer id, -1 for none
 *   64  i32  first sequence, -1 for none
 *   68  i16  producer epoch, -1 for none
 *   70  u16  how many records before this batch were not known to be on disk when it was written; from 32768
 *            on in steps of 128. So a batch proves which earlier records were on disk
 *   72  u32  CRC of the batch before this one in the log; 0 without one, or if it may have been removed
 *   76  u32  length of the records, before compression and encryption
 *
 * The two timestamps of the header never go back, because searches by time use them. The timestamps of records do go
 * back if the clock of a leader is set back. Until the clock catches up, the timestamps of the header are larger than
 * those of the records.
 *
 * The body has the records, first compressed and then encrypted, if the attributes say so (log/codec.pxi). The
 * checksum is that of the stored body, so a file can be checked without a key.
 *
 * A control batch has no records and no body. With a last offset delta of 0, it has no offset, and marks the start of
 * its leader epoch. Otherwise it stands for that many offsets whose records were removed before this log was copied.
 *
 * A record:
 *
 *    0  u32  length of the record with these fields
 *    4  u32  offset delta
 *    8  u16  flags: 1 has a key, 2 has a value, which may be empty (tombstones have none), 4 expires, 8 has a number,
 *            16 has a link
 *   10  u16  length of the subject
 *   12  u16  length of the reply subject
 *   14  u16  marks: 1 came from NATS, and nobody would have retried it for this stream (no_ack.h)
 *   16  u64  XXH64 of the key   } only with flag 1
 *   24  u32  length of the key  }
 *        i64  when the record expires, ns since the epoch; only with flag 4
 *        u64  link to the previous record of the key; only with flags 1 and 16
 *        u64  producer of the message                            }
 *        u64  its number in the low 40 bits, and above them how  } only with flag 8
 *            many older ones had no ack when it was sent         }
 *        .   payload: fields of the client's Message as protobuf encodes them, in this order: timestamp (4,
 *            always), subject (7, unless empty), replySubject (8, unless empty), key (2, with flag 1),
 *            value (3, unless empty), entries of headers (9), continued (1122, if the next record belongs to the
 *            same append)
 *
 * A link is (offset + 1) * 2, plus 1 if the record at that offset is a tombstone. It is 0 if the key had no record, and
 * all ones if the writer did not know. Only keyed streams have links (log/keys.py).
 *
 * A message that came through gRPC, and of which NATS gets a copy, has the length of its subject padded with a zero
 * byte, as protobuf allows. A new flag or mark would make the `log` commands of 0.9.0 report damage after a rollback.
 *
 * All subscribers get the same payload, to which the server adds only a few bytes (native/log/frames.h).
 *
 * Invariant: batch_check accepts a batch before anything except its length is used, and record_check accepts each
 * record. Both are safe on arbitrary bytes. Decompressed and decrypted bodies are checked in the same way.
 */
#ifndef LIFTBRIDGE_BATCH_H
#define LIFTBRIDGE_BATCH_H

#include <stdlib.h>

#include "fields.h"
#include "clock.h"
#include "crc32c.h"
#include "grpc.h"
#include "varint.h"

#define BATCH_MAGIC 0x4C42AB0Eu
#define BATCH_VERSION 1
#define BATCH_HEADER 80
#define BATCH_MAX (128u * 1024 * 1024) /* the largest payload of NATS has 64 MiB */

#define BATCH_CODEC 7
#define BATCH_ENCRYPTED 8
#define BATCH_CONTROL 16
#define BATCH_TOMBSTONES 32
#define BATCH_EXPIRY 64
#define BATCH_IDS 128
#define BATCH_NUMBERS 256
#define BATCH_CODED (BATCH_CODEC | BATCH_ENCRYPTED) /* the body is compressed or encrypted */
#define BATCH_CODEC_LAST 2
#define CODED_SLACK 64 /* maximum overhead of a coded body: nonce, tag, and a reserve */

#define RECORD_HEADER 16
#define RECORD_KEY_HEADER 12
#define RECORD_EXPIRY_HEADER 8
#define RECORD_LINK_HEADER 8
#define RECORD_NUMBER_HEADER 16
#define RECORD_SMALLEST (RECORD_HEADER + 2)
#define RECORD_HAS_KEY 1
#define RECORD_HAS_VALUE 2
#define RECORD_EXPIRES 4
#define RECORD_NUMBERED 8
#define RECORD_LINKED 16
#define RECORD_FLAGS (RECORD_HAS_KEY | RECORD_HAS_VALUE | RECORD_EXPIRES | RECORD_NUMBERED | RECORD_LINKED)

#define RECORD_MARKS_AT 14
#define MARK_NO_ACK 1

#define RECORD_PLACEHOLDER 0x8000 /* only in a record_ref: an expired record, cut off after its key (filter.h) */
#define RECORD_NONCANONICAL 0x4000 /* only in a record_ref: its headers have to be encoded again (frames.h) */

#define LINK_TOMBSTONE 1
#define LINK_UNKNOWN UINT64_MAX

static inline uint64_t link_to(int64_t offset, uint16_t flags)
{
    return ((uint64_t)offset + 1) << 1 | (flags & RECORD_HAS_VALUE ? 0 : LINK_TOMBSTONE);
}

/* The offset in a link: -1 for none, and -2 for LINK_UNKNOWN. */
static inline int64_t link_offset(uint64_t link) { return link == LINK_UNKNOWN ? -2 : (int64_t)(link >> 1) - 1; }

/* The size of the fields before the payload of a record with these flags. */
static inline uint32_t record_header_size(uint16_t flags)
{
    return RECORD_HEADER + (flags & RECORD_HAS_KEY ? RECORD_KEY_HEADER : 0) +
           (flags & RECORD_EXPIRES ? RECORD_EXPIRY_HEADER : 0) + (flags & RECORD_LINKED ? RECORD_LINK_HEADER : 0) +
           (flags & RECORD_NUMBERED ? RECORD_NUMBER_HEADER : 0);
}

/* A "place" packs a message's producer number with the count of its producer's older unacked messages. */
#define PLACE_BITS 40
#define PLACE_NUMBER(place) ((place) & ((1ull << PLACE_BITS) - 1))
#define PLACE_UNACKED(place) ((place) >> PLACE_BITS)
#define UNACKED_IF_LATE 0xFFFFFF /* the count of a message that is stored after higher numbers of its producer */

#define TAG_KEY (MESSAGE_KEY_FIELD << 3 | 2)
#define TAG_VALUE (MESSAGE_VALUE_FIELD << 3 | 2)
#define TAG_TIMESTAMP (MESSAGE_TIMESTAMP_FIELD << 3)
#define TAG_SUBJECT (MESSAGE_SUBJECT_FIELD << 3 | 2)
#define TAG_REPLY (MESSAGE_REPLY_SUBJECT_FIELD << 3 | 2)
#define TAG_HEADERS (MESSAGE_HEADERS_FIELD << 3 | 2)

/* The start of a header entry: tag 1, length, name, and the tag of the value. */
#define SUBJECT_ENTRY "\x0A\x07subject\x12"
#define REPLY_ENTRY "\x0A\x05reply\x12"
/* The whole field with the header of a placeholder. */
#define PLACEHOLDER_HEADER "\x4A\x0F\x0A\x08Nats-TTL\x12\x03" "1ns"
#define PLACEHOLDER_HEADER_LENGTH (sizeof(PLACEHOLDER_HEADER) - 1)
#define SUBJECT_ENTRY_LENGTH (sizeof(SUBJECT_ENTRY) - 1)
#define REPLY_ENTRY_LENGTH (sizeof(REPLY_ENTRY) - 1)

static inline size_t field_size(size_t length) { return 1 + varint_size(length) + length; }

static inline uint8_t *field_write(uint8_t *out, uint8_t tag, const uint8_t *data, size_t length)
{
    *out++ = tag;
    out = varint_write(out, length);
    if (length)
        memcpy(out, data, length);
    return out + length;
}

/* ---- writing ---- */

typedef struct {
    const uint8_t *subject, *reply, *key, *value, *headers;
    size_t subject_len, reply_len, key_len, value_len, headers_len;
    int has_key, has_value, has_link;
    int is_for_nats; /* 0 or 1 */
    int64_t timestamp;
    int64_t expiry; /* 0 for never */
    uint64_t producer, place; /* 0 without a number */
} record_fields;

static inline size_t record_size(const record_fields *r)
{
    size_t size = RECORD_HEADER + 1 + varint_size((uint64_t)r->timestamp);
    if (r->subject_len)
        size += field_size(r->subject_len) + r->is_for_nats;
    if (r->reply_len)
        size += field_size(r->reply_len);
    if (r->has_key)
        size += RECORD_KEY_HEADER + field_size(r->key_len);
    if (r->expiry)
        size += RECORD_EXPIRY_HEADER;
    if (r->has_link)
        size += RECORD_LINK_HEADER;
    if (r->producer)
        size += RECORD_NUMBER_HEADER;
    if (r->value_len)
        size += field_size(r->value_len);
    return size + r->headers_len;
}

static inline void record_write(uint8_t *out, const record_fields *r, size_t size, uint32_t delta)
{
    store_u32(out, (uint32_t)size);
    store_u32(out + 4, delta);
    store_u16(out + 8, (uint16_t)((r->has_key ? RECORD_HAS_KEY : 0) | (r->has_value ? RECORD_HAS_VALUE : 0) |
                                  (r->expiry ? RECORD_EXPIRES : 0) | (r->producer ? RECORD_NUMBERED : 0) |
                                  (r->has_link ? RECORD_LINKED : 0)));
    store_u16(out + 10, (uint16_t)r->subject_len);
    store_u16(out + 12, (uint16_t)r->reply_len);
    store_u16(out + 14, 0);
    out += RECORD_HEADER;
    if (r->has_key) {
        store_u64(out, xxh64(r->key, r->key_len));
        store_u32(out + 8, (uint32_t)r->key_len);
        out += RECORD_KEY_HEADER;
    }
    if (r->expiry) {
        store_u64(out, (uint64_t)r->expiry);
        out += RECORD_EXPIRY_HEADER;
    }
    if (r->has_link) {
        store_u64(out, LINK_UNKNOWN); /* until the batch is appended */
        out += RECORD_LINK_HEADER;
    }
    if (r->producer) {
        store_u64(out, r->producer);
        store_u64(out + 8, r->place);
        out += RECORD_NUMBER_HEADER;
    }
    *out++ = TAG_TIMESTAMP;
    out = varint_write(out, (uint64_t)r->timestamp);
    if (r->subject_len) {
        *out++ = TAG_SUBJECT;
        out = varint_write(out, r->subject_len);
        if (r->is_for_nats) {
            out[-1] |= 0x80;
            *out++ = 0;
        }
        memcpy(out, r->subject, r->subject_len);
        out += r->subject_len;
    }
    if (r->reply_len)
        out = field_write(out, TAG_REPLY, r->reply, r->reply_len);
    if (r->has_key)
        out = field_write(out, TAG_KEY, r->key, r->key_len);
    if (r->value_len)
        out = field_write(out, TAG_VALUE, r->value, r->value_len);
    if (r->headers_len)
        memcpy(out, r->headers, r->headers_len);
}

typedef struct {
    uint32_t length, crc, last_delta, count, prev_crc, raw_length;
    uint16_t attributes, unsynced;
    int64_t base_offset, base_timestamp, max_timestamp;
    uint64_t epoch;
} batch_info;

/* Encodes a count of unsynced records for byte 70 of the batch header, rounding up. The value 65535 means that the
 * count is unknown. */
static inline uint16_t unsynced_encode(int64_t records)
{
    if (records < 32768)
        return (uint16_t)(records < 0 ? 0 : records);
    int64_t steps = (records - 32768 + 127) / 128;
    return steps < 32767 ? (uint16_t)(32768 + steps) : 65535;
}

/* Decodes the count of unsynced records: returns the offset below which everything was on disk when the
 * batch was written. */
static inline int64_t unsynced_proof(uint16_t number, int64_t base_offset)
{
    if (number == 65535)
        return 0;
    return base_offset - (number < 32768 ? number : 32768 + (int64_t)(number - 32768) * 128);
}

/* The offset after a batch. */
static inline int64_t batch_next(const batch_info *info)
{
    return info->base_offset + info->last_delta + (info->attributes & BATCH_CONTROL ? 0 : 1);
}

/* Raises the header's timestamps to at least `latest`, so that they never decrease along the log. */
static inline void raise_timestamps(batch_info *info, int64_t latest)
{
    if (info->base_timestamp < latest)
        info->base_timestamp = latest;
    if (info->max_timestamp < info->base_timestamp)
        info->max_timestamp = info->base_timestamp;
}

/* Writes the header with the checksum, and sets info->crc. */
static void batch_finish(uint8_t *batch, batch_info *info)
{
    store_u32(batch, BATCH_MAGIC);
    store_u32(batch + 4, info->length);
    store_u16(batch + 12, info->attributes);
    store_u16(batch + 14, BATCH_VERSION);
    store_u64(batch + 16, (uint64_t)info->base_offset);
    store_u32(batch + 24, info->last_delta);
    store_u32(batch + 28, info->count);
    store_u64(batch + 32, info->epoch);
    store_u64(batch + 40, (uint64_t)info->base_timestamp);
    store_u64(batch + 48, (uint64_t)info->max_timestamp);
    store_u64(batch + 56, (uint64_t)-1);
    store_u32(batch + 64, (uint32_t)-1);
    store_u16(batch + 68, (uint16_t)-1);
    store_u16(batch + 70, info->unsynced);
    store_u32(batch + 72, info->prev_crc);
    store_u32(batch + 76, info->raw_length);
    info->crc = crc32c_any(0, batch + 12, info->length - 12);
    store_u32(batch + 8, info->crc);
}

/* ---- checking ---- */

/* The length in the header of a batch, or 0 if it is invalid. Needs eight bytes. */
static inline uint32_t batch_length(const uint8_t *p)
{
    uint32_t length = load_u32(p + 4);
    if (load_u32(p) != BATCH_MAGIC || length < BATCH_HEADER || length > BATCH_MAX)
        return 0;
    return length;
}

/* Whether the attributes, the lengths and the number of records are consistent. */
static int batch_shape_agrees(const batch_info *info)
{
    uint32_t body = info->length - BATCH_HEADER;
    if (info->attributes & BATCH_CONTROL)
        return info->attributes == BATCH_CONTROL && body == 0 && info->raw_length == 0 && info->count == 0;
    if (info->attributes & BATCH_CODED ? info->raw_length > BATCH_MAX - BATCH_HEADER || body == 0 ||
                                             body > info->raw_length + CODED_SLACK
                                       : info->raw_length != body)
        return 0;
    return info->count > 0 && info->count <= info->raw_length / RECORD_SMALLEST && info->last_delta >= info->count - 1;
}

/* Returns what is wrong with a batch, or NULL. `length` is batch_length(p). */
static const char *batch_check(const uint8_t *p, uint32_t length, batch_info *info)
{
    info->length = length;
    info->crc = load_u32(p + 8);
    if (crc32c_any(0, p + 12, length - 12) != info->crc)
        return "its checksum does not match";
    if (load_u16(p + 14) != BATCH_VERSION)
        return "its header version is unknown";
    info->attributes = load_u16(p + 12);
    if (info->attributes & ~(BATCH_CODED | BATCH_CONTROL | BATCH_TOMBSTONES | BATCH_EXPIRY | BATCH_IDS |
                             BATCH_NUMBERS) ||
        (info->attributes & BATCH_CODEC) > BATCH_CODEC_LAST)
        return "it has attributes this version does not know";
    info->base_offset = (int64_t)load_u64(p + 16);
    info->last_delta = load_u32(p + 24);
    info->count = load_u32(p + 28);
    info->epoch = load_u64(p + 32);
    info->base_timestamp = (int64_t)load_u64(p + 40);
    info->max_timestamp = (int64_t)load_u64(p + 48);
    info->unsynced = load_u16(p + 70);
    info->prev_crc = load_u32(p + 72);
    info->raw_length = load_u32(p + 76);
    if (!batch_shape_agrees(info))
        return "its lengths and its record count do not match";
    if (info->base_offset < 0 || info->base_offset > INT64_MAX - 1 - (int64_t)info->last_delta)
        return "its offsets are impossible";
    if (info->max_timestamp < info->base_timestamp)
        return "its timestamps are impossible";
    return NULL;
}

/* A checked record. */
typedef struct {
    const uint8_t *payload;
    int64_t offset;
    int64_t expiry;      /* 0 for never */
    uint32_t payload_len;
    uint32_t body_len;   /* of the message; set by frame_measure */
    uint32_t subject_at; /* in the payload */
    uint32_t reply_at;
    uint16_t subject_len, reply_len;
    uint16_t flags;
} record_ref;

/* Where the link of a record is, or NULL. */
static inline const uint8_t *record_link(const record_ref *ref)
{
    if (!(ref->flags & RECORD_LINKED))
        return NULL;
    return ref->payload - (ref->flags & RECORD_NUMBERED ? RECORD_NUMBER_HEADER : 0) - RECORD_LINK_HEADER;
}

static inline int record_is_for_nats(const record_ref *ref)
{
    return ref->subject_len && ref->payload[ref->subject_at - 1] == 0;
}

static inline const uint8_t *field_skip(const uint8_t *p, const uint8_t *end, uint8_t tag, size_t length)
{
    uint64_t stored_length;
    if (p >= end || *p != tag || (p = varint_read(p + 1, end, &stored_length)) == NULL || stored_length != length ||
        (size_t)(end - p) < length)
        return NULL;
    return p + length;
}

/* Like varint_read, but without a loop for the nine bytes that a timestamp normally has. */
static inline const uint8_t *timestamp_read(const uint8_t *p, const uint8_t *end, uint64_t *value)
{
    if (end - p < 9 || (~load_u64(p) & 0x8080808080808080ull) || p[8] >= 0x80)
        return varint_read(p, end, value);
    uint64_t bits = load_u64(p);
    bits = (bits & 0x007F007F007F007Full) | (bits & 0x7F007F007F007F00ull) >> 1;
    bits = (bits & 0x00003FFF00003FFFull) | (bits & 0x3FFF00003FFF0000ull) >> 2;
    *value = (bits & 0x0FFFFFFF) | bits >> 32 << 28 | (uint64_t)p[8] << 56;
    return p + 9;
}

/* Checks the record at p. Returns its end, or NULL if it is invalid. */
static inline const uint8_t *record_check(const uint8_t *p, const uint8_t *end, uint32_t *delta,
                                          int64_t *timestamp, record_ref *ref)
{
    if (end - p < RECORD_HEADER)
        return NULL;
    uint16_t flags = load_u16(p + 8);
    uint32_t size = load_u32(p), start = record_header_size(flags);
    if (flags & ~RECORD_FLAGS || size > (size_t)(end - p) || size < start + 2)
        return NULL;
    ref->expiry = flags & RECORD_EXPIRES ? (int64_t)load_u64(p + record_header_size(flags & RECORD_HAS_KEY)) : 0;
    ref->flags = flags;
    const uint8_t *payload = p + start, *stop = p + size, *q;
    uint64_t stamp;
    if (*payload != TAG_TIMESTAMP || (q = timestamp_read(payload + 1, stop, &stamp)) == NULL)
        return NULL;
    *delta = load_u32(p + 4);
    *timestamp = (int64_t)stamp;
    ref->payload = payload;
    ref->payload_len = size - start;
    ref->subject_len = load_u16(p + 10);
    ref->reply_len = load_u16(p + 12);
    ref->subject_at = ref->reply_at = 0;
    if (ref->subject_len) {
        if ((q = field_skip(q, stop, TAG_SUBJECT, ref->subject_len)) == NULL)
            return NULL;
        ref->subject_at = (uint32_t)(q - payload) - ref->subject_len;
    }
    if (ref->reply_len) {
        if ((q = field_skip(q, stop, TAG_REPLY, ref->reply_len)) == NULL)
            return NULL;
        ref->reply_at = (uint32_t)(q - payload) - ref->reply_len;
    }
    return stop;
}

/* ---- lists of records ---- */

typedef struct {
    record_ref *refs;
    size_t count, capacity;
} record_list;

static inline int record_list_reserve(record_list *list, size_t more)
{
    if (list->count + more > list->capacity) {
        size_t capacity = (list->count + more) * 2;
        record_ref *refs = realloc(list->refs, capacity * sizeof *refs);
        if (refs == NULL)
            return -1;
        list->refs = refs;
        list->capacity = capacity;
    }
    return 0;
}

#define RECORDS_OUT_OF_MEMORY "memory is short"

/*
 * Adds the records of a checked batch with first <= offset < limit to the list, except those that have expired
 * at `now`. `bound` is a time before which all records were stored. Returns NULL, or an error message if the batch is
 * invalid, in which case the list is unchanged.
 */
static const char *batch_records(const uint8_t *records, const batch_info *info, int64_t first, int64_t limit,
                                 int64_t now, const clock_errors *clock, int64_t bound, record_list *list)
{
    const uint8_t *p = records, *end = records + info->raw_length;
    size_t before = list->count;
    int64_t last_delta = -1, timestamp;
    uint32_t delta;

    if (record_list_reserve(list, info->count) < 0)
        return RECORDS_OUT_OF_MEMORY;
    for (uint32_t i = 0; i < info->count; i++) {
        record_ref *ref = &list->refs[list->count];
        p = record_check(p, end, &delta, &timestamp, ref);
        if (p == NULL || (int64_t)delta <= last_delta || delta > info->last_delta) {
            list->count = before;
            return "a record in it is malformed";
        }
        last_delta = delta;
        ref->offset = info->base_offset + delta;
        if (ref->offset >= first && ref->offset < limit &&
            (ref->expiry == 0 || clock_expiry(clock, timestamp, ref->expiry, bound) > now))
            list->count++;
    }
    if (p != end) {
        list->count = before;
        return "bytes are left over after its records";
    }
    return NULL;
}

/* The offset of the first record with a timestamp of at least `since`. -1 for none, -2 for an invalid record. */
static int64_t batch_first_since(const uint8_t *records, const batch_info *info, int64_t since)
{
    const uint8_t *p = records, *end = records + info->raw_length;
    record_ref ref;
    int64_t timestamp;
    uint32_t delta;

    for (uint32_t i = 0; i < info->count; i++) {
        p = record_check(p, end, &delta, &timestamp, &ref);
        if (p == NULL)
            return -2;
        if (timestamp >= since)
            return info->base_offset + delta;
    }
    return -1;
}

/* The latest expiry time of a batch's records: INT64_MAX if any never expires, -1 if any is invalid. `bound` is a time
 * before which all records were stored. With `keys_stay`, a record with a key counts as one that never expires. */
static int64_t batch_last_expiry(const uint8_t *records, const batch_info *info, const clock_errors *clock,
                                 int64_t bound, int keys_stay)
{
    const uint8_t *p = records, *end = records + info->raw_length;
    int64_t timestamp, latest = 0;
    uint32_t delta;
    record_ref ref;

    for (uint32_t i = 0; i < info->count; i++) {
        p = record_check(p, end, &delta, &timestamp, &ref);
        if (p == NULL)
            return -1;
        if (ref.expiry == 0 || (keys_stay && ref.flags & RECORD_HAS_KEY))
            return INT64_MAX;
        int64_t expiry = clock_expiry(clock, timestamp, ref.expiry, bound);
        if (expiry > latest)
            latest = expiry;
    }
    return latest;
}

#endif
