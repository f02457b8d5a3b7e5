/*
 * The offsets of a producer's messages that were stored after ones with higher numbers.
 *
 * A stream that records another one's subject cannot ask for missing messages, and gets the NATS copies of a former
 * leader after those of its successor. It stores them late, and has to recognize their repetitions too.
 *
 * Invariant: the runs ascend by number, and do not overlap. Beyond MAX_LATE_RUNS, the lowest is forgotten.
 */
#ifndef LIFTBRIDGE_LATE_NUMBERS_H
#define LIFTBRIDGE_LATE_NUMBERS_H

#include "number_runs.h"

#define MAX_LATE_RUNS 16384

typedef struct {
    uint32_t count, capacity;
    number_run runs[];
} late_numbers;

static inline size_t late_memory(const late_numbers *late)
{
    return late == NULL ? 0 : sizeof *late + late->capacity * sizeof(number_run);
}

/* Returns how many runs begin at or below a number. */
static uint32_t late_runs_up_to(const late_numbers *late, uint64_t number)
{
    uint32_t low = 0, high = late == NULL ? 0 : late->count;
    while (low < high) {
        uint32_t middle = (low + high) / 2;
        if (late->runs[middle].number <= number)
            low = middle + 1;
        else
            high = middle;
    }
    return low;
}

/* Returns the offset of a number, or -1 if no run has it. */
static int64_t late_find(const late_numbers *late, uint64_t number)
{
    uint32_t at = late_runs_up_to(late, number);
    const number_run *run = at ? &late->runs[at - 1] : NULL;
    return run != NULL && number - run->number < run->length ? (int64_t)(run->offset + number - run->number) : -1;
}

/* Adds a run whose numbers are new, and returns the runs, which may have moved. Without memory, it is left out. */
static late_numbers *late_add(late_numbers *late, number_run run)
{
    uint32_t at = late_runs_up_to(late, run.number), count = late == NULL ? 0 : late->count;
    number_run *before = at ? &late->runs[at - 1] : NULL;
    if (before != NULL && run.number - before->number < before->length)
        return late;
    if (before != NULL && run.number - before->number == before->length && run.offset - before->offset == before->length) {
        before->length += run.length;
    } else if (count < MAX_LATE_RUNS) {
        if (late == NULL || count == late->capacity) {
            uint32_t capacity = count ? 2 * count : 4;
            late_numbers *grown = realloc(late, sizeof *late + capacity * sizeof(number_run));
            if (grown == NULL)
                return late;
            (late = grown)->capacity = capacity;
        }
        memmove(late->runs + at + 1, late->runs + at, (count - at) * sizeof(number_run));
        late->runs[at] = run;
        late->count = count + 1;
    } else if (at) {
        memmove(late->runs, late->runs + 1, (at - 1) * sizeof(number_run));
        late->runs[at - 1] = run;
    }
    return late;
}

/* Frees the runs once all are below `oldest`. Returns what is left. */
static inline late_numbers *late_trim(late_numbers *late, uint64_t oldest)
{
    if (late == NULL || (late->count && late->runs[late->count - 1].number + late->runs[late->count - 1].length > oldest))
        return late;
    free(late);
    return NULL;
}

/* Removes the messages from an offset on. */
static void late_cut(late_numbers *late, uint64_t offset)
{
    uint32_t kept = 0;
    for (uint32_t i = 0; late != NULL && i < late->count; i++) {
        number_run run = late->runs[i];
        if (run.offset + run.length > offset)
            run.length = run.offset < offset ? offset - run.offset : 0;
        if (run.length)
            late->runs[kept++] = run;
    }
    if (late != NULL)
        late->count = kept;
}

#endif
