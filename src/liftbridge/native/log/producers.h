/*
 * The producer table of a partition, with which its leader stores each numbered message once and in order.
 *
 * A producer has a random id and numbers its messages from 0. The leader stores a number only after all lower numbers
 * that the producer may still resend. For each producer, the table holds the next expected number and the offsets of
 * the messages that may be resent, which are those from its oldest unacked message on. A message that was published to
 * another stream can also be stored out of order (late_numbers.h).
 *
 * Invariants:
 *
 * - A number below a producer's next one that has no offset is not in the log, because the leader refused it permanently
 *   or never received it, or it was acked long ago.
 * - Producers are in the order of their last messages. When the table is full or the server's budget is exceeded, the
 *   oldest ones are forgotten.
 * - If a message was stored at `complete_since` or later, its producer is in the table. So a producer that is not in
 *   the table is new, unless it first sent its message before `complete_since`.
 * - Messages that were removed before the table could learn them lie below `removed_end`, and were stored by
 *   `removed_until`. They may be the last ones of any producer that has stored nothing since.
 * - What the table knows of the offsets below `saved_end` comes from a saved table, so neither the batches nor the gaps
 *   there change it.
 * - Idle producers expire by the table's own time, which advances by at most MAX_CLOCK_STEP per message. So a jump of
 *   the clock, or a new leader with a fast clock, does not expire a producer that still waits for its ack.
 */
#ifndef LIFTBRIDGE_PRODUCERS_H
#define LIFTBRIDGE_PRODUCERS_H

#include <stdlib.h>
#include <string.h>

#include "../shared/batch.h"
#include "late_numbers.h"

#define PRODUCERS_MAX (1u << 17)               /* 15 MiB */
#define PRODUCER_EXPIRY (3600 * 1000000000ll)    /* ns after the last message */
#define MAX_CLOCK_STEP (60 * 1000000000ll)       /* the most that the table's time advances between two messages */
#define INITIAL_PRODUCER_BUCKETS 16u                    /* buckets */

/* What `producers_find` returns instead of an offset. */
#define NUMBER_NEXT (-1)    /* the next number of its producer */
#define NUMBER_EARLY (-2)   /* messages before it are missing */
#define NUMBER_PASSED (-3)  /* it was refused, or acked long ago */
#define NUMBER_UNKNOWN (-4) /* the producer is not in the table */

typedef struct producer {
    uint64_t id, next;
    int64_t timestamp; /* of its last message */
    int64_t end;       /* the offset after its last message */
    int64_t used;      /* the time of its last message, in the table's own time */
    struct producer *chain, *older, *newer;
    number_runs runs;
    late_numbers *late;
} producer;

static inline size_t numbers_memory(const producer *p) { return runs_memory(&p->runs) + late_memory(p->late); }

typedef struct {
    producer **buckets;
    producer *oldest, *newest;
    uint32_t slots, count;
    int64_t complete_since; /* ns since the epoch */
    int64_t end;            /* the offset after the last message */
    int64_t clock, time;    /* at the last message: its timestamp, and the table's own time */
    int64_t removed_end, removed_until;
    int64_t saved_end;
    size_t runs_memory;
    int64_t quiet_since; /* a monotonic time after the last message, or 0 if `producers_idle` has not run since */
} known_producers;

static inline size_t producers_memory(const known_producers *table)
{
    const size_t allocation = 16; /* what malloc adds */
    return table->count * (sizeof(producer) + allocation) + table->slots * sizeof(producer *) + table->runs_memory;
}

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
    table->runs_memory -= numbers_memory(p);
    runs_clear(&p->runs);
    free(p->late);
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
    producer **bucket = producer_bucket(table, id);
    p->chain = *bucket;
    *bucket = p;
    producer_link(table, p);
    table->count++;
    return p;
}

/* Adds the newest messages of a producer, which will not resend those below `oldest`. Forgets the producer and returns
 * -1 if out of memory. */
static inline int producer_append(known_producers *table, producer *p, number_run run, uint64_t oldest)
{
    table->runs_memory -= numbers_memory(p);
    if (run.number < p->next)
        runs_cut(&p->runs, run.number, UINT64_MAX);
    p->late = late_trim(p->late, run.number < p->next ? UINT64_MAX : oldest);
    if (run.number <= oldest)
        runs_clear(&p->runs);
    int status = runs_append(&p->runs, run);
    runs_trim(&p->runs, oldest);
    table->runs_memory += numbers_memory(p);
    p->next = run.number + run.length;
    if (status < 0)
        producer_forget(table, p);
    return status;
}

static void producer_add_late(known_producers *table, producer *p, number_run run)
{
    table->runs_memory -= numbers_memory(p);
    p->late = late_add(p->late, run);
    table->runs_memory += numbers_memory(p);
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
    int64_t offset = runs_find(&p->runs, number);
    if (offset < 0)
        offset = late_find(p->late, number);
    return offset < 0 ? NUMBER_PASSED : offset;
}

/* Returns whether a message that is not in the table, and was first sent at the time `sent`, was never stored. */
static int producers_rule_out(const known_producers *table, uint64_t id, int64_t sent)
{
    const producer *p = producer_find(table, id);
    if (p == NULL && sent < table->complete_since)
        return 0;
    return sent > table->removed_until || (p == NULL ? 0 : p->end) >= table->removed_end;
}

/* Notes that unseen messages below the offset `end`, which were stored by the time `until`, are removed. */
static inline void producers_removed(known_producers *table, int64_t end, int64_t until)
{
    if (end > table->saved_end) {
        table->removed_end = end;
        table->removed_until = until;
    }
}

/* Notes that the messages below `offset` were stored by the time `timestamp`. */
static inline void producers_stored_by(known_producers *table, int64_t offset, int64_t timestamp)
{
    if (offset >= table->removed_end && table->removed_until > timestamp)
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
    table->quiet_since = 0;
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

/* Adds the newest message. Unless it is late, a number that is too low means that its producer has begun anew. */
static inline void producers_add(known_producers *table, uint64_t id, uint64_t place, int64_t offset, int64_t timestamp)
{
    uint64_t number = PLACE_NUMBER(place), unacked = PLACE_UNACKED(place);
    producer *p = producer_touch(table, id, timestamp);
    table->end = offset + 1;
    if (p == NULL) {
        if (table->complete_since <= timestamp)
            table->complete_since = timestamp + 1;
        return;
    }
    p->end = offset + 1;
    producers_stored_by(table, offset, timestamp);
    number_run run = {number, (uint64_t)offset, 1};
    if (unacked == UNACKED_IF_LATE && number < p->next)
        producer_add_late(table, p, run);
    else
        producer_append(table, p, run, number > unacked ? number - unacked : 0);
}

/* Records that a number will never be stored, so that later numbers are accepted. */
static void producers_pass(known_producers *table, uint64_t id, uint64_t number, uint64_t unacked, int64_t now)
{
    producer *p = producer_find(table, id);
    uint64_t next = p == NULL ? 0 : p->next;
    if (next > number || (next < number && unacked) || (p = producer_touch(table, id, now)) == NULL)
        return;
    p->next = number + 1;
}

/* Forgets the messages of a producer from an offset on. */
static void producer_truncate(known_producers *table, producer *p, int64_t offset)
{
    table->runs_memory -= numbers_memory(p);
    uint64_t lowest = runs_cut(&p->runs, UINT64_MAX, (uint64_t)offset);
    table->runs_memory += numbers_memory(p);
    late_cut(p->late, (uint64_t)offset);
    if (p->end > offset)
        p->end = offset;
    if (p->next > lowest)
        p->next = lowest;
    if (p->next == 0)
        producer_free(table, p);
}

/* Forgets the messages at and after `offset`, because the log is being truncated there. */
static void producers_truncate(known_producers *table, int64_t offset)
{
    if (table->removed_end > offset)
        table->removed_end = offset;
    if (table->saved_end > offset)
        table->saved_end = offset;
    if (table->end <= offset)
        return;
    for (producer *p = table->newest, *older; p != NULL; p = older) {
        older = p->older;
        producer_truncate(table, p, offset);
    }
    table->end = offset;
}

/* Returns for how long the oldest producer has been idle, or 0 if there is none. `now` is a monotonic time.
 *
 * While the partition stores nothing, its producers may be waiting for it, so that time counts only once it reaches
 * PRODUCER_EXPIRY. */
static int64_t producers_idle(known_producers *table, int64_t now)
{
    if (table->quiet_since == 0)
        table->quiet_since = now;
    int64_t quiet = now - table->quiet_since;
    return table->count ? table->time - table->oldest->used + (quiet < PRODUCER_EXPIRY ? 0 : quiet) : 0;
}

/* Forgets the producers that have been idle for at least `idle`. */
static void producers_forget_idle(known_producers *table, int64_t now, int64_t idle)
{
    while (table->count && producers_idle(table, now) >= idle)
        producer_forget(table, table->oldest);
}

#endif
