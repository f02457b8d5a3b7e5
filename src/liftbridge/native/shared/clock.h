/*
 * Reads the wall clock, and converts timestamps of a wrong clock to the time at which a record was stored.
 *
 * Stored timestamps never change. The server knows in which periods the clock of this machine was wrong, and by how
 * much (log/clock.py).
 *
 * Invariant: if the clock showed the same time twice, a timestamp is taken to mean the later moment, so that no record
 * expires too early.
 */
#ifndef LIFTBRIDGE_CLOCK_H
#define LIFTBRIDGE_CLOCK_H

#include <stdint.h>
#include <time.h>

#define CLOCK_ERRORS_MAX 32
#define CLOCK_TOLERANCE 1000000000 /* ns; the clocks of servers may differ by this */

typedef struct {
    int64_t first, last; /* the times that the clock showed while it was wrong */
    int64_t behind;      /* ns; negative if the clock was fast */
} clock_error;

typedef struct {
    int count;
    clock_error errors[CLOCK_ERRORS_MAX];
    int64_t confirmed; /* a record whose stored expiry is later has not expired, whatever this machine's clock says */
} clock_errors;

/* Returns ns since the epoch. C code reads the wall clock only here. */
static inline int64_t wall_clock(void)
{
    struct timespec now;
    clock_gettime(CLOCK_REALTIME, &now);
    return (int64_t)now.tv_sec * 1000000000 + now.tv_nsec;
}

/* Corrects a record's timestamp for the known clock errors. The result is at most `bound`. */
static inline int64_t clock_stored(const clock_errors *clock, int64_t timestamp, int64_t bound)
{
    int known = bound > INT64_MAX - CLOCK_TOLERANCE || timestamp <= bound + CLOCK_TOLERANCE;
    int64_t stored = timestamp;
    for (int i = 0; i < clock->count; i++) {
        const clock_error *error = &clock->errors[i];
        if (timestamp < error->first || timestamp > error->last)
            continue;
        int64_t corrected = timestamp + error->behind;
        if (corrected <= bound && (!known || corrected > stored)) {
            stored = corrected;
            known = 1;
        }
    }
    return known ? stored : bound;
}

/* Corrects a record's expiry time by the same amount as its timestamp. INT64_MAX if it is not confirmed. */
static inline int64_t clock_expiry(const clock_errors *clock, int64_t timestamp, int64_t expiry, int64_t bound)
{
    if (expiry > clock->confirmed)
        return INT64_MAX;
    int64_t moved = clock_stored(clock, timestamp, bound), corrected;
    if (moved == timestamp)
        return expiry;
    if (__builtin_sub_overflow(moved, timestamp, &moved) || __builtin_add_overflow(expiry, moved, &corrected))
        return expiry;
    return corrected;
}

#endif
