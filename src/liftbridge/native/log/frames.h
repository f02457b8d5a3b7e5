/*
 * Encodes checked records as the length-prefixed gRPC messages of a subscription. A payload is copied as it is stored,
 * unless an older release has stored a header in it that is not canonical (headers.h).
 *
 * For Subscribe, each record becomes a Message, with two more header entries: "subject" and "reply". In protobuf, the
 * last entry of a map counts, so these override a publisher's headers with the same names. For SubscribeBatches, a
 * record gets only its offset, and many records share a RecordBatch.
 *
 * Invariant: frame_measure has seen a record, with the same framing, before any other function here.
 */
#ifndef LIFTBRIDGE_FRAMES_H
#define LIFTBRIDGE_FRAMES_H

#include "../shared/headers.h"

#define TAG_OFFSET (MESSAGE_OFFSET_FIELD << 3)
#define TAG_RECORDS (RECORD_BATCH_RECORDS_FIELD << 3 | 2)

typedef struct {
    const uint8_t *prefix; /* encoded fields that every Message gets */
    size_t prefix_len;
    size_t batch_bytes;    /* 0 for Messages; otherwise the largest RecordBatch that has several records */
    int reverse;           /* the last record of a list comes first */
} frame_format;

/* Returns the encoded size of a record. That does not include the prefix of its RecordBatch. */
static inline size_t frame_measure(record_ref *ref, const frame_format *format)
{
    size_t body = (ref->offset ? 1 + varint_size((uint64_t)ref->offset) : 0) + format->prefix_len + ref->payload_len;
    if (__builtin_expect(!record_is_canonical(ref), 0)) {
        ref->flags |= RECORD_NONCANONICAL;
        body -= ref->payload_len - canonical_copy(NULL, ref->payload, ref->payload_len);
    }
    if (ref->flags & RECORD_PLACEHOLDER)
        body += PLACEHOLDER_HEADER_LENGTH;
    if (!format->batch_bytes)
        body += field_size(SUBJECT_ENTRY_LENGTH + varint_size(ref->subject_len) + ref->subject_len) +
                field_size(REPLY_ENTRY_LENGTH + varint_size(ref->reply_len) + ref->reply_len);
    ref->body_len = (uint32_t)body;
    return format->batch_bytes ? field_size(body) : GRPC_PREFIX + body;
}

static inline const record_ref *frame_record(const record_list *list, const frame_format *format, size_t index)
{
    return &list->refs[format->reverse ? list->count - 1 - index : index];
}

/* Returns the index after the last record of the gRPC message that begins with `first`, and sets its *length. */
static inline size_t frame_end(const record_list *list, const frame_format *format, size_t first, size_t *length)
{
    size_t end = first + 1;
    *length = frame_record(list, format, first)->body_len;
    if (!format->batch_bytes)
        return end;
    for (*length = field_size(*length); end < list->count; end++) {
        size_t longer = *length + field_size(frame_record(list, format, end)->body_len);
        if (longer > format->batch_bytes)
            break;
        *length = longer;
    }
    return end;
}

static size_t frames_size(const record_list *list, const frame_format *format)
{
    size_t size = 0, length;
    for (size_t i = 0; i < list->count; size += GRPC_PREFIX + length)
        i = frame_end(list, format, i, &length);
    return size;
}

static inline uint8_t *entry_write(uint8_t *out, const char *name, size_t name_len, const uint8_t *text,
                                   size_t length)
{
    *out++ = TAG_HEADERS;
    out = varint_write(out, name_len + varint_size(length) + length);
    memcpy(out, name, name_len);
    out = varint_write(out + name_len, length);
    if (length) /* most messages have no reply subject */
        memcpy(out, text, length);
    return out + length;
}

static inline uint8_t *record_encode(uint8_t *out, const record_ref *ref, const frame_format *format)
{
    if (format->batch_bytes) {
        *out++ = TAG_RECORDS;
        out = varint_write(out, ref->body_len);
    }
    if (ref->offset) {
        *out++ = TAG_OFFSET;
        out = varint_write(out, (uint64_t)ref->offset);
    }
    if (format->prefix_len) /* an empty prefix may be NULL, which memcpy does not allow */
        memcpy(out, format->prefix, format->prefix_len);
    out += format->prefix_len;
    if (ref->flags & RECORD_NONCANONICAL) {
        out += canonical_copy(out, ref->payload, ref->payload_len);
    } else {
        memcpy(out, ref->payload, ref->payload_len);
        out += ref->payload_len;
    }
    if (ref->flags & RECORD_PLACEHOLDER) {
        memcpy(out, PLACEHOLDER_HEADER, PLACEHOLDER_HEADER_LENGTH);
        out += PLACEHOLDER_HEADER_LENGTH;
    }
    if (format->batch_bytes)
        return out;
    out = entry_write(out, SUBJECT_ENTRY, SUBJECT_ENTRY_LENGTH, ref->payload + ref->subject_at, ref->subject_len);
    return entry_write(out, REPLY_ENTRY, REPLY_ENTRY_LENGTH, ref->payload + ref->reply_at, ref->reply_len);
}

/* Writes frames_size bytes. */
static void frames_write(uint8_t *out, const record_list *list, const frame_format *format)
{
    for (size_t i = 0, length; i < list->count;) {
        size_t end = frame_end(list, format, i, &length);
        out = grpc_prefix_write(out, (uint32_t)length);
        for (; i < end; i++)
            out = record_encode(out, frame_record(list, format, i), format);
    }
}

#endif
