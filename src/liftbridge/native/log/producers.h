/*
 * The producer table of a partition, with which its leader stores each numbered message once and in order.
 *
 * A producer has a random id and numbers its messages from 0. The leader stores a number only after all lower numbers
 * that the producer may still resend. For each producer, the table holds the next expected number and the offsets of
 * the messages that may be resent, which are those from its oldest unacked message on.
 *
 * Invariants:
 *
 * - A run maps consecutive numbers to consecutive offsets. The runs of a producer follow each other without a gap, and
 *   the last run ends just before the producer's next expected number. A run with the offset MISSING holds numbers
 *   that are not in the log, because the leader refused them permanently or never received them.
 * - Producers are in the order of their last messages. When the table is full, the oldest one is forgotten.
 * - If a message was stored at `complete_since` or later, its producer is in the table. So a producer that is not in
 *   the table is new, unless it first sent its message before `complete_since`.
 * - Messages that were removed before the table could learn them lie below `removed_end`, and were stored by
 *   `removed_until`. They may be the last ones of any producer that has stored nothing since.
 * - Idle producers expire by the table's own time, which advances by at most MAX_CLOCK_STEP per message. So a jump of
 *   the clock, or a new leader with a fast clock, does not expire a producer that still waits for its ack.
 */
#ifndef LIFTBRIDGE_PRODUCERS_H
#define LIFTBRIDGE_PRODUCERS_H

#include <stdlib.h>
#include <string.h>

#include "../shared/batch.h"

#define PRODUCERS_MAX (1u << 17)               /* 15 MiB */
#define PRODUCER_EXPIRY (3600 * 1000000000ll)    /* ns after the last message */
#define MAX_CLOCK_STEP (60 * 1000000000ll)       /* the most that the table's time advances between two messages */
#define PRODUCER_RUNS (1u << 16)               /* per producer; equals a publish call's limit of unacked messages */
#define INITIAL_PRODUCER_BUCKETS 16u                    /* buckets */

/* What `producers_find` returns instead of an offset. */
#define NUMBER_NEXT (-1)    /* the next number of its producer */
#define NUMBER_EARLY (-2)   /* messages before it are missing */
#define NUMBER_PASSED (-3)  /* it was refused, or acked long ago */
#define NUMBER_UNKNOWN (-4) /* the producer is not in the table */

#define MISSING (-1)

typedef struct {
    uint64_t number;
    int64_t offset;
} number_run;

typedef struct producer {
    uint64_t id, next;
    int64_t timestamp; /* of its last message */
    int64_t end;       /* the offset after its last message */
    int64_t used;      /* the time of its last message, in the table's own time */
    struct producer *chain, *older, *newer;
    number_run *runs; /* `count` of them from `first` on */
    uint32_t first, count, capacity;
    number_run only; /* inline storage for `runs` while one run is enough */
} producer;

typedef struct {
    producer **buckets;
    producer *oldest, *newest;
    uint32_t slots, count;
    int64_t complete_since; /* ns since the epoch */
    int64_t end;            /* the offset after the last message */
    int64_t clock, time;    /* at the last message: its timestamp, and the table's own time */
    int64_t removed_end, removed_until;
} known_producers;

static inline producer **producer_bucket(const known_producers *table, uint64_t id)
{
    return &table->buckets[(uint32_t)((id * 0x9E3779B97F4A7C15ull) >> 32) & (table->slots - 1)];
}

static inline producer *producer_find(const known_producers *table, uint64_t id)
{
    if (table->count == 0)
        return NULL;
    producer *p = table->newest->id == id ? table->newest : *producer_bucket(table, id);
    while (p != NULL && p->id != id)
        p = p->chain;
    return p;
}

static void producer_unlink(known_producers *table, producer *p)
{
    *(p->older != NULL ? &p->older->newer : &table->oldest) = p->newer;
    *(p->newer != NULL ? &p->newer->older : &table->newest) = p->older;
}

static void producer_link(known_producers *table, producer *p)
{
    p->older = table->newest;
    p->newer = NULL;
    *(table->newest != NULL ? &table->newest->newer : &table->oldest) = p;
    table->newest = p;
}

static void producer_free(known_producers *table, producer *p)
{
    producer **link = producer_bucket(table, p->id);
    while (*link != p)
        link = &(*link)->chain;
    *link = p->chain;
    producer_unlink(table, p);
    if (p->runs != &p->only)
        free(p->runs);
    free(p);
    if (--table->count == 0) {
        free(table->buckets);
        table->buckets = NULL;
        table->slots = 0;
    }
}

/* Removes a producer whose messages are still in the log. */
static void producer_forget(known_producers *table, producer *p)
{
    if (table->complete_since <= p->timestamp)
        table->complete_since = p->timestamp + 1;
    producer_free(table, p);
}

/* Forgets the producers whose last message is older than `since`, and marks the table complete from then on. */
static void producers_complete_since(known_producers *table, int64_t since)
{
    for (producer *p = table->oldest, *newer; p != NULL; p = newer) {
        newer = p->newer;
        if (p->timestamp < since)
            producer_free(table, p);
    }
    table->complete_since = since;
}

static void producers_clear(known_producers *table)
{
    while (table->count)
        producer_free(table, table->oldest);
    table->end = 0;
}

/* Makes room for another producer. Returns -1 if out of memory. */
static int producers_grow(known_producers *table)
{
    if (table->count < table->slots)
        return 0;
    uint32_t slots = table->slots ? 2 * table->slots : INITIAL_PRODUCER_BUCKETS;
    producer **buckets = calloc(slots, sizeof *buckets);
    if (buckets == NULL)
        return -1;
    free(table->buckets);
    table->buckets = buckets;
    table->slots = slots;
    for (producer *p = table->oldest; p != NULL; p = p->newer) {
        producer **bucket = producer_bucket(table, p->id);
        p->chain = *bucket;
        *bucket = p;
    }
    return 0;
}

/* Adds a new producer. Returns NULL if out of memory. */
static producer *producer_new(known_producers *table, uint64_t id)
{
    producer *p = producers_grow(table) < 0 ? NULL : calloc(1, sizeof *p);
    if (p == NULL)
        return NULL;
    p->id = id;
    p->runs = &p->only;
    p->capacity = 1;
    producer **bucket = producer_bucket(table, id);
    p->chain = *bucket;
    *bucket = p;
    producer_link(table, p);
    table->count++;
    return p;
}

/* Appends a run. Returns -1 if out of memory. */
static int producer_push(producer *p, uint64_t number, int64_t offset)
{
    if (p->count == PRODUCER_RUNS) {
        p->first++;
        p->count--;
    }
    if (p->first + p->count == p->capacity) {
        if (p->first > p->capacity / 2 || p->count == 0) {
            memmove(p->runs, p->runs + p->first, p->count * sizeof *p->runs);
        } else {
            number_run *runs = malloc(2 * p->capacity * sizeof *runs);
            if (runs == NULL)
                return -1;
            memcpy(runs, p->runs + p->first, p->count * sizeof *runs);
            if (p->runs != &p->only)
                free(p->runs);
            p->runs = runs;
            p->capacity *= 2;
        }
        p->first = 0;
    }
    p->runs[p->first + p->count++] = (number_run){number, offset};
    return 0;
}

static uint64_t producers_next(const known_producers *table, uint64_t id)
{
    const producer *p = producer_find(table, id);
    return p == NULL ? 0 : p->next;
}

/* Returns the offset of a message, or one of the NUMBER_ codes. */
static int64_t producers_find(const known_producers *table, uint64_t id, uint64_t number)
{
    const producer *p = producer_find(table, id);
    if (p == NULL)
        return NUMBER_UNKNOWN;
    if (number >= p->next)
        return number == p->next ? NUMBER_NEXT : NUMBER_EARLY;
    const number_run *runs = p->runs + p->first;
    uint32_t low = 0, high = p->count; /* the run is before `high` */
    while (low < high) {
        uint32_t middle = low + (high - low) / 2;
        if (runs[middle].number <= number)
            low = middle + 1;
        else
            high = middle;
    }
    if (high == 0 || runs[high - 1].offset == MISSING)
        return NUMBER_PASSED;
    return runs[high - 1].offset + (int64_t)(number - runs[high - 1].number);
}

/* Returns whether a message that is not in the table, and was first sent at the time `sent`, was never stored. */
static int producers_rule_out(const known_producers *table, uint64_t id, int64_t sent)
{
    const producer *p = producer_find(table, id);
    if (p == NULL && sent < table->complete_since)
        return 0;
    return sent > table->removed_until || (p == NULL ? 0 : p->end) >= table->removed_end;
}

/* Notes that everything before the newest message was stored by its timestamp. */
static inline void producers_stored_by(known_producers *table, int64_t timestamp)
{
    if (table->removed_until > timestamp)
        table->removed_until = timestamp;
}

/* Finds or adds a producer, marks it as the most recently used, and evicts idle ones. Returns NULL if out of memory. */
static producer *producer_touch(known_producers *table, uint64_t id, int64_t now)
{
    producer *p = producer_find(table, id);
    if (now > table->clock) {
        uint64_t step = (uint64_t)now - (uint64_t)table->clock;
        table->time += step < MAX_CLOCK_STEP ? (int64_t)step : MAX_CLOCK_STEP;
    }
    table->clock = now;
    while (table->count && table->oldest != p &&
           (table->time - table->oldest->used > PRODUCER_EXPIRY || (p == NULL && table->count >= PRODUCERS_MAX)))
        producer_forget(table, table->oldest);
    if (table->complete_since - 1 > now) /* the clock was set back; all evicted producers predate `now` */
        table->complete_since = now + 1;
    if (p == NULL) {
        if ((p = producer_new(table, id)) == NULL)
            return NULL;
    } else if (p != table->newest) {
        producer_unlink(table, p);
        producer_link(table, p);
    }
    p->timestamp = now;
    p->used = table->time;
    return p;
}

/* Adds the newest message. `unacked` is the number of older messages that its producer may still resend. */
static void producers_add(known_producers *table, uint64_t id, uint64_t number, uint64_t unacked, int64_t offset,
                          int64_t timestamp)
{
    producer *p = producer_touch(table, id, timestamp);
    table->end = offset + 1;
    if (p == NULL) {
        if (table->complete_since <= timestamp)
            table->complete_since = timestamp + 1;
        return;
    }
    p->end = offset + 1;
    if (offset >= table->removed_end)
        producers_stored_by(table, timestamp);
    while (p->count && p->runs[p->first + p->count - 1].number >= number)
        p->count--;
    const number_run *last = p->count ? &p->runs[p->first + p->count - 1] : NULL;
    int follows = last != NULL && last->offset != MISSING && p->next == number &&
                  last->offset + (int64_t)(number - last->number) == offset;
    if (last != NULL && p->next < number && last->offset != MISSING && producer_push(p, p->next, MISSING) < 0) {
        producer_forget(table, p);
        return;
    }
    p->next = number + 1;
    while (p->count > (uint32_t)follows &&
           (p->count > 1 ? p->runs[p->first + 1].number : number) + unacked <= number) {
        p->first++;
        p->count--;
    }
    if (!follows && producer_push(p, number, offset) < 0)
        producer_forget(table, p);
}

/* Records that a number will never be stored, so that later numbers are accepted. */
static void producers_pass(known_producers *table, uint64_t id, uint64_t number, uint64_t unacked, int64_t now)
{
    producer *p = producer_find(table, id);
    uint64_t next = p == NULL ? 0 : p->next;
    if (next > number || (next < number && unacked) || (p = producer_touch(table, id, now)) == NULL)
        return;
    if ((p->count == 0 || p->runs[p->first + p->count - 1].offset != MISSING) &&
        producer_push(p, p->next, MISSING) < 0)
        return;
    p->next = number + 1;
}

/* Forgets the messages of a producer from an offset on. */
static void producer_truncate(known_producers *table, producer *p, int64_t offset)
{
    uint32_t kept = p->count;
    uint64_t next = p->next, end = p->next;
    for (uint32_t i = p->count; i-- > 0; end = p->runs[p->first + i].number) {
        const number_run *run = &p->runs[p->first + i];
        if (run->offset == MISSING)
            continue;
        if (run->offset + (int64_t)(end - run->number) <= offset)
            break;
        kept = run->offset < offset ? i + 1 : i;
        next = run->offset < offset ? run->number + (uint64_t)(offset - run->offset) : run->number;
    }
    if (p->end > offset)
        p->end = offset;
    p->count = kept;
    p->next = next;
    if (next == 0)
        producer_free(table, p);
}

/* Forgets the messages at and after `offset`, because the log is being truncated there. */
static void producers_truncate(known_producers *table, int64_t offset)
{
    if (table->removed_end > offset)
        table->removed_end = offset;
    if (table->end <= offset)
        return;
    for (producer *p = table->newest, *older; p != NULL; p = older) {
        older = p->older;
        producer_truncate(table, p, offset);
    }
    table->end = offset;
}

#endif
