/*
 * Reads and writes segments.
 *
 * Reads go through a window, a buffer that holds part of a segment. It returns a batch only after checking its bounds
 * and checksum. Refilling the window may move its bytes, so a function that holds pointers into the window must return
 * instead of refilling it.
 *
 * Everything here runs without the GIL.
 */
#ifndef LIFTBRIDGE_SEGMENT_H
#define LIFTBRIDGE_SEGMENT_H

#ifndef _GNU_SOURCE
#define _GNU_SOURCE
#endif
#include <errno.h>
#include <fcntl.h>
#include <sys/types.h>
#include <sys/uio.h>
#include <unistd.h>

#include "../shared/batch.h"
#include "filter.h"
#include "frames.h"

#define WINDOW_AHEAD (1024 * 1024) /* bytes a scan reads at a time */
#define SCANNED_PER_READ 16        /* a read that finds nothing ends after this multiple of the requested bytes */

struct window;

/* Returns the raw_length bytes of records in a coded body, which stay valid as long as w->context. On failure, returns
 * NULL and sets w->error or w->reason. */
typedef const uint8_t *(*body_opener)(struct window *w, const uint8_t *batch, const batch_info *info);

typedef struct window {
    int fd;
    int nowait;         /* read only what is in the page cache */
    uint8_t *data;      /* the bytes of the file from `position` on */
    size_t capacity, length, ahead;
    uint64_t position;
    uint64_t end;       /* of the data in the file */
    int error;          /* errno of a failed call, else 0 */
    const char *reason; /* what is wrong with the bytes at bad_at, or NULL */
    uint64_t bad_at;
    int64_t bad_first;  /* the lost offsets, -1 if unknown */
    int64_t bad_next;
    int64_t now;        /* skip records that have expired by then; 0 for the current time */
    int64_t bound;      /* all records were stored before this time */
    const clock_errors *clock; /* needed to read records */
    int all_coded;      /* every body must be encrypted; `opener` rejects those that are not */
    body_opener opener;
    void *context;      /* for `opener` */
    int64_t expected;   /* base offset of the next batch, -1 if unknown */
    int sparse;         /* the next batch may also be after `expected` */
    erased_keys erased;    /* their records are not collected */
    record_filter *filter; /* chooses the records to collect; NULL for all */
} window;

/* Returns 0 or an errno. */
static int write_all(int fd, const uint8_t *data, size_t length, uint64_t position)
{
    while (length) {
        ssize_t n = pwrite(fd, data, length, (off_t)position);
        if (n < 0) {
            if (errno == EINTR)
                continue;
            return errno;
        }
        if (n == 0)
            return EIO;
        data += n;
        length -= (size_t)n;
        position += (size_t)n;
    }
    return 0;
}

#define MAX_ZEROS (256 * 1024)

/* Writes at most MAX_ZEROS zero bytes. Returns 0 or an errno. */
static int write_zeros(int fd, size_t length, uint64_t position)
{
    static uint8_t zeros[MAX_ZEROS]; /* not const, which would store them in the extension's file */
    return write_all(fd, zeros, length, position);
}

/* Allocates zero-filled space up to byte `length`. Returns 0 or an errno. */
static int allocate_to(int fd, uint64_t from, uint64_t length)
{
#if defined(__linux__)
    int rc;
    while ((rc = fallocate(fd, 0, (off_t)from, (off_t)(length - from))) < 0 && errno == EINTR) {
    }
    return rc < 0 ? errno : 0;
#else
    (void)fd, (void)from, (void)length;
    return EOPNOTSUPP;
#endif
}

/* Keeps reads from setting the access time, which would change the inode after each append. Only its owner may. */
static void skip_access_times(int fd)
{
#if defined(O_NOATIME)
    int flags = fcntl(fd, F_GETFL);
    if (flags >= 0)
        fcntl(fd, F_SETFL, flags | O_NOATIME);
#else
    (void)fd;
#endif
}

static int truncate_to(int fd, uint64_t length)
{
    int rc;
    while ((rc = ftruncate(fd, (off_t)length)) < 0 && errno == EINTR) {
    }
    return rc < 0 ? errno : 0;
}

static ssize_t read_cached(int fd, uint8_t *data, size_t length, uint64_t position)
{
#if defined(RWF_NOWAIT)
    static int supported = 1; /* needs no lock: at worst, several threads get ENOSYS */
    if (supported) {
        struct iovec part = {data, length};
        ssize_t n = preadv2(fd, &part, 1, (off_t)position, RWF_NOWAIT);
        if (n >= 0 || (errno != EOPNOTSUPP && errno != ENOSYS && errno != EINVAL))
            return n;
        if (errno == ENOSYS)
            supported = 0;
    }
#endif
    return pread(fd, data, length, (off_t)position);
}

/* Reads up to `length` bytes into the window. Returns whether it has at least `needed` of them. */
static int window_fill(window *w, size_t needed, size_t length)
{
    while (w->length < needed) {
        uint8_t *to = w->data + w->length;
        uint64_t at = w->position + w->length;
        size_t more = length - w->length;
        ssize_t n = w->nowait ? read_cached(w->fd, to, more, at) : pread(w->fd, to, more, (off_t)at);
        if (n < 0) {
            if (errno == EINTR)
                continue;
            w->error = errno;
            return 0;
        }
        if (n == 0 && w->nowait) {
            /* Linux 5.9 and 5.10 may return 0 from a non-blocking read before the end of the file (see readv(2)).
             * EAGAIN makes the caller retry with a blocking read. */
            w->error = EAGAIN;
            return 0;
        }
        if (n == 0) {
            w->reason = "the file is shorter than its data";
            w->bad_at = at;
            return 0;
        }
        w->length += (size_t)n;
    }
    return 1;
}

static inline int window_holds(const window *w, uint64_t position, size_t length)
{
    return position >= w->position && position + length <= w->position + w->length;
}

/* Returns the `needed` bytes at `position`, which are before w->end. On failure, sets w->error or w->reason. */
static const uint8_t *window_at(window *w, uint64_t position, size_t needed)
{
    if (window_holds(w, position, needed))
        return w->data + (position - w->position);
    if (position >= w->position && position < w->position + w->length) {
        w->length -= position - w->position;
        memmove(w->data, w->data + (position - w->position), w->length);
    } else {
        w->length = 0;
    }
    w->position = position;
    size_t length = needed > w->ahead ? needed : w->ahead;
    if (length > w->end - position)
        length = w->end - position;
    if (length > w->capacity) {
        uint8_t *data = realloc(w->data, length);
        if (data == NULL) {
            w->error = ENOMEM;
            return NULL;
        }
        w->data = data;
        w->capacity = length;
    }
    return window_fill(w, needed, length) ? w->data : NULL;
}

static const uint8_t *window_bad(window *w, uint64_t position, const char *reason)
{
    w->reason = reason;
    w->bad_at = position;
    return NULL;
}

/* Returns the checked batch at `position`. On failure, returns NULL and sets w->error or w->reason. */
static const uint8_t *window_batch(window *w, uint64_t position, batch_info *info)
{
    const char *reason;
    if (w->end - position < BATCH_HEADER)
        return window_bad(w, position, "the file ends inside its header");
    const uint8_t *p = window_at(w, position, BATCH_HEADER);
    if (p == NULL)
        return NULL;
    uint32_t length = batch_length(p);
    if (length == 0)
        return window_bad(w, position, "its magic number or its length is wrong");
    if (length > w->end - position)
        return window_bad(w, position, "the file ends inside it");
    p = window_at(w, position, length);
    if (p == NULL)
        return NULL;
    reason = batch_check(p, length, info);
    return reason == NULL ? p : window_bad(w, position, reason);
}

/* Returns the records of a batch from window_batch. On failure, returns NULL and sets w->error or w->reason. */
static const uint8_t *window_records(window *w, const uint8_t *batch, const batch_info *info)
{
    if (info->attributes & BATCH_CONTROL) /* it has no body */
        return batch + BATCH_HEADER;
    if (info->attributes & BATCH_CODED || w->all_coded)
        return w->opener(w, batch, info);
    return batch + BATCH_HEADER;
}

static int64_t window_now(window *w, const batch_info *info)
{
    if (w->now == 0 && info->attributes & BATCH_EXPIRY)
        w->now = wall_clock();
    return w->now;
}

/*
 * Returns whether a checked batch has the expected offset. Otherwise sets w->reason. This check is needed
 * because a segment that was opened from its index file was never scanned, so it may hold a misplaced batch
 * with a valid checksum.
 */
static int window_follows(window *w, uint64_t position, const batch_info *info)
{
    if (info->base_offset < w->expected || (info->base_offset > w->expected && w->expected >= 0 && !w->sparse)) {
        window_bad(w, position, "the batch's base offset is not the next expected offset");
        return 0;
    }
    w->expected = batch_next(info);
    return 1;
}

/* Adds records of the batch at `position` to the list. On failure, returns 0 and sets w->error or w->reason. */
static int window_collect(window *w, uint64_t position, int64_t first, int64_t limit, batch_info *info,
                          record_list *list)
{
    const uint8_t *batch = window_batch(w, position, info);
    if (batch == NULL || !window_follows(w, position, info))
        return 0;
    if (batch_next(info) <= first)
        return 1;
    const uint8_t *records = window_records(w, batch, info);
    w->bad_at = position;
    w->bad_first = info->base_offset;
    w->bad_next = batch_next(info);
    if (records == NULL)
        return 0;
    int64_t now = window_now(w, info), bound = now < w->bound ? now : w->bound;
    size_t before = list->count;
    const char *reason =
        w->filter == NULL ? batch_records(records, info, first, limit, now, w->clock, bound, list)
                          : filter_records(w->filter, records, info, first, limit, now, w->clock, bound, &w->erased, list);
    if (w->filter == NULL && w->erased.count)
        records_drop_erased(&w->erased, list, before);
    if (reason == NULL)
        w->bad_first = w->bad_next = -1;
    else if (strcmp(reason, RECORDS_OUT_OF_MEMORY) == 0)
        w->error = ENOMEM;
    else
        w->reason = reason;
    return reason == NULL;
}

/* Whether the window has the whole batch at `position`. */
static int window_holds_batch(const window *w, uint64_t position)
{
    if (!window_holds(w, position, BATCH_HEADER))
        return 0;
    uint32_t length = batch_length(w->data + (position - w->position));
    return length != 0 && window_holds(w, position, length);
}

/* The sum of batch_cost for the batches between two positions in the window. They are not checked yet. */
static size_t window_cost(const window *w, uint64_t position, uint64_t stop)
{
    size_t cost = 0;
    while (position + BATCH_HEADER <= stop && window_holds_batch(w, position)) {
        const uint8_t *batch = w->data + (position - w->position);
        cost += batch_cost(load_u16(batch + 12), load_u32(batch + 76));
        position += batch_length(batch);
    }
    return cost;
}

/*
 * Collects the records with first <= offset < limit from `position` on. Stops at the end of a batch once their gRPC
 * frames reach `soft` bytes, and even inside a batch once they reach `hard` bytes. Adds the size of the frames to
 * *total, and sets *next to the offset at which to continue. The list may stay empty although *next has changed.
 * Returns 0. On failure, returns -1 with an empty list, and sets w->error or w->reason. With a filter, it also ends
 * when the work budget is used up.
 */
static int collect_forward(window *w, uint64_t position, int64_t first, int64_t limit, const frame_format *format,
                           size_t soft, size_t hard, record_list *list, size_t *total, int64_t *next)
{
    batch_info info;
    uint64_t give_up = position + (uint64_t)soft * SCANNED_PER_READ;
    while (position < w->end && *total < soft) {
        if (list->count ? !window_holds_batch(w, position) : position > give_up && *next > first)
            return 0;
        /* Do not refill the window if little of the filter's work budget is left. */
        if (w->filter != NULL && *next > first &&
            w->filter->cost + (window_holds_batch(w, position) ? 0 : soft) >= soft * FILTER_WORK)
            return 0;
        size_t i = list->count;
        if (!window_collect(w, position, first, limit, &info, list)) {
            if (list->count == 0)
                return -1;
            w->error = 0;
            w->reason = NULL;
            return 0; /* the next read begins at the damaged batch */
        }
        for (; i < list->count; i++) {
            *total += frame_measure(&list->refs[i], format);
            if (*total >= hard && i + 1 < list->count) {
                list->count = i + 1;
                *next = list->refs[i].offset + 1;
                return 0;
            }
        }
        position += info.length;
        int64_t after = batch_next(&info);
        if (after > *next)
            *next = after < limit ? after : limit;
        if (after >= limit)
            return 0;
    }
    if (position >= w->end)
        *next = limit; /* the offsets after the last batch were removed */
    return 0;
}

/*
 * Collects the records with floor <= offset <= last from the batches between `position` and `stop`. Then drops the
 * oldest records until the gRPC frames of the rest take about `hard` bytes, but keeps at least one record. Sets *next
 * to the offset at which the next reverse read continues. Returns the same as collect_forward.
 */
static int collect_reverse(window *w, uint64_t position, uint64_t stop, int64_t floor, int64_t last,
                           const frame_format *format, size_t hard, record_list *list, size_t *total, int64_t *next)
{
    batch_info info;
    int64_t before = last; /* the highest offset that this read has not covered */
    if (window_at(w, position, stop - position) == NULL)
        return -1;
    for (uint64_t at = position; at < stop; at += info.length) {
        if (!window_collect(w, at, floor, last + 1, &info, list)) {
            if (w->error || w->bad_first < 0 || (w->bad_first <= last && last < w->bad_next))
                return -1;
            /* Skip a batch whose records cannot be read. */
            if (w->bad_first <= last) {
                list->count = 0;
                before = w->bad_next - 1;
                if (w->filter != NULL)
                    w->filter->cost = 0;
            }
            w->reason = NULL;
            w->bad_first = w->bad_next = -1;
        } else if (at == position && info.base_offset <= last)
            before = info.base_offset - 1;
        if (info.base_offset > last)
            break;
    }
    size_t start = list->count;
    while (start > 0 && (start == list->count || *total < hard))
        *total += frame_measure(&list->refs[--start], format);
    *next = start > 0 ? list->refs[start].offset - 1 : before;
    memmove(list->refs, list->refs + start, (list->count - start) * sizeof *list->refs);
    list->count -= start;
    return 0;
}

/* Whether the 80 bytes at p are a consistent header for a batch of `length` bytes. */
static int header_agrees(const uint8_t *p, uint32_t length)
{
    uint64_t body = length - BATCH_HEADER, raw_length = load_u32(p + 76);
    return load_u16(p + 14) == BATCH_VERSION &&
           (load_u16(p + 12) & BATCH_CODED ? body <= raw_length + CODED_SLACK : body == raw_length);
}

/*
 * Returns the length of the damaged batch at `start`, whose header says `stated`. Sets w->error if it cannot be read.
 *
 * The checksum does not cover the length, and `header_agrees` only bounds that of a compressed or encrypted batch. If
 * the checksum matches up to a magic number before the stated end, the length is damaged and the batch ends there.
 */
static uint32_t damaged_batch_length(window *w, uint64_t start, uint32_t stated)
{
    size_t size = w->end - start < stated + 4 ? w->end - start : stated + 4; /* includes the next magic number */
    const uint8_t *p = window_at(w, start, size);
    uint32_t crc = 0, checked = 12;
    if (p == NULL)
        return stated;
    for (uint32_t length = BATCH_HEADER; length + 4 <= size; length++) {
        if (load_u32(p + length) != BATCH_MAGIC)
            continue;
        crc = crc32c_any(crc, p + checked, length - checked);
        checked = length;
        if (crc == load_u32(p + 8))
            return length;
    }
    return stated;
}

/*
 * Returns the first position from `start` on of a whole valid batch with an offset >= next_offset; UINT64_MAX for none.
 *
 * If there is a damaged batch with a consistent header at `start`, it is skipped as a whole. A message value
 * inside it may look like a valid batch, and finding that would make a torn last write look like damage in the
 * middle of the file.
 */
static uint64_t find_batch_from(window *w, uint64_t start, int64_t next_offset)
{
    static const uint32_t magic = BATCH_MAGIC;
    batch_info info;
    uint64_t position = start;
    while (!w->error && position < w->end && w->end - position >= BATCH_HEADER) {
        const uint8_t *p = window_at(w, position, BATCH_HEADER);
        if (p == NULL)
            return UINT64_MAX;
        size_t stretch = w->length - (position - w->position) - (BATCH_HEADER - 1); /* where a header still fits */
        const uint8_t *hit = memchr(p, (int)(magic & 0xFF), stretch);
        if (hit == NULL) {
            position += stretch;
            continue;
        }
        position += (size_t)(hit - p);
        uint32_t length = batch_length(hit);
        int plausible = length && header_agrees(hit, length);
        int64_t offset = (int64_t)load_u64(hit + 16);
        /* Check the header first, because a payload may contain many magic numbers. */
        if (plausible && length <= w->end - position && offset >= next_offset) {
            if (window_batch(w, position, &info) != NULL)
                return position;
            if (w->error)
                return UINT64_MAX;
            w->reason = NULL;
        }
        int is_damaged_batch = position == start && plausible && offset == next_offset;
        position += is_damaged_batch ? damaged_batch_length(w, start, length) : 1;
    }
    return UINT64_MAX;
}

#endif
