/*
 * The offsets of one producer's messages, by their numbers.
 *
 * A run maps consecutive numbers to consecutive offsets. Numbers per stream, and producers that take turns, make nearly
 * every message a run of its own. All runs but the last are therefore packed into chunks, as differences from the run
 * before, which takes one to three bytes for most:
 *
 *   varint  the count of skipped numbers * 4, plus 2 if offsets are skipped, plus 1 if the length is not 1
 *   varint  the count of skipped offsets, if any
 *   varint  the length, unless it is 1
 *
 * Invariants:
 *
 * - Runs ascend by number and by offset. No chunk is empty, and there are no chunks without a last run.
 * - A lookup decodes only one chunk.
 */
#ifndef LIFTBRIDGE_NUMBER_RUNS_H
#define LIFTBRIDGE_NUMBER_RUNS_H

#include <stdlib.h>
#include <string.h>

#include "../shared/varint.h"

#define RUN_CHUNK_BYTES 47
#define MAX_RUN_CHUNKS 8192 /* enough for a publish call's limit of 65,536 unacked messages */
#define MAX_PACKED_RUN 30

typedef struct {
    uint64_t number, offset, length;
} number_run;

typedef struct {
    uint64_t number, offset; /* of its first run */
    uint8_t used, data[RUN_CHUNK_BYTES];
} run_chunk;

typedef struct {
    number_run newest;
    uint32_t first, count, capacity;
    run_chunk chunks[]; /* `count` of them from `first` on */
} packed_runs;

typedef struct {
    number_run last; /* its length is 0 if there is none */
    packed_runs *earlier;
} number_runs;

/* The run that the first one of a chunk is packed against. */
static inline number_run chunk_origin(const run_chunk *chunk)
{
    return (number_run){chunk->number, chunk->offset, 0};
}

static inline size_t run_pack(uint8_t *out, number_run before, number_run run)
{
    uint64_t numbers = run.number - before.number - before.length, offsets = run.offset - before.offset - before.length;
    uint8_t *p = varint_write(out, numbers << 2 | (offsets ? 2 : 0) | (run.length != 1));
    if (offsets)
        p = varint_write(p, offsets);
    if (run.length != 1)
        p = varint_write(p, run.length);
    return (size_t)(p - out);
}

/* Advances `run` to the one at `p`. Returns the end of that, or NULL if the chunk has no more. Safe on any bytes. */
static inline const uint8_t *run_unpack(const run_chunk *chunk, const uint8_t *p, number_run *run)
{
    const uint8_t *end = chunk->data + (chunk->used < RUN_CHUNK_BYTES ? chunk->used : RUN_CHUNK_BYTES);
    uint64_t head = 0, offsets = 0, length = 1;
    if ((p = varint_read(p, end, &head)) == NULL || (head & 2 && (p = varint_read(p, end, &offsets)) == NULL) ||
        (head & 1 && (p = varint_read(p, end, &length)) == NULL))
        return NULL;
    *run = (number_run){run->number + run->length + (head >> 2), run->offset + run->length + offsets, length};
    return p;
}

static inline size_t runs_memory(const number_runs *runs)
{
    return runs->earlier == NULL ? 0 : sizeof(packed_runs) + runs->earlier->capacity * sizeof(run_chunk);
}

static inline void runs_clear(number_runs *runs)
{
    free(runs->earlier);
    *runs = (number_runs){0};
}

/* Returns the offset of a number, or -1 if no run has it. */
static int64_t runs_find(const number_runs *runs, uint64_t number)
{
    number_run run = runs->last;
    if (number < run.number && runs->earlier != NULL) {
        const run_chunk *chunk = runs->earlier->chunks + runs->earlier->first;
        for (uint32_t count = runs->earlier->count; count > 1; count -= count / 2)
            if (chunk[count / 2].number <= number)
                chunk += count / 2;
        run = chunk_origin(chunk);
        for (const uint8_t *p = chunk->data; p != NULL && run.number + run.length <= number;)
            p = run_unpack(chunk, p, &run);
    }
    return number - run.number < run.length ? (int64_t)(run.offset + number - run.number) : -1;
}

/* Adds an empty chunk that begins with the last run. Returns NULL if out of memory. */
static run_chunk *runs_add_chunk(number_runs *runs)
{
    packed_runs *packed = runs->earlier;
    if (packed != NULL && packed->count == MAX_RUN_CHUNKS) {
        packed->first++;
        packed->count--;
    }
    if (packed == NULL || packed->first + packed->count == packed->capacity) {
        uint32_t count = packed == NULL ? 0 : packed->count, capacity = count + count / 4 + 1;
        if (packed != NULL) {
            memmove(packed->chunks, packed->chunks + packed->first, count * sizeof(run_chunk));
            packed->first = 0;
        }
        if ((packed = realloc(packed, sizeof *packed + capacity * sizeof(run_chunk))) == NULL)
            return NULL;
        packed->first = 0;
        packed->count = count;
        packed->capacity = capacity;
        runs->earlier = packed;
    }
    run_chunk *chunk = &packed->chunks[packed->first + packed->count++];
    *chunk = (run_chunk){.number = runs->last.number, .offset = runs->last.offset};
    return chunk;
}

/* Adds a run after all others. Returns -1 if out of memory. */
static int runs_append(number_runs *runs, number_run run)
{
    number_run *last = &runs->last;
    if (last->length && run.number == last->number + last->length && run.offset == last->offset + last->length) {
        last->length += run.length;
        return 0;
    }
    if (last->length) {
        packed_runs *packed = runs->earlier;
        uint8_t bytes[MAX_PACKED_RUN];
        run_chunk *chunk = packed == NULL ? NULL : &packed->chunks[packed->first + packed->count - 1];
        size_t size = packed == NULL ? 0 : run_pack(bytes, packed->newest, *last);
        if (chunk == NULL || chunk->used + size > RUN_CHUNK_BYTES) {
            if ((chunk = runs_add_chunk(runs)) == NULL)
                return -1;
            size = run_pack(bytes, chunk_origin(chunk), *last);
        }
        for (size_t i = 0; i < size; i++)
            chunk->data[chunk->used++] = bytes[i];
        runs->earlier->newest = *last;
    }
    *last = run;
    return 0;
}

/* Forgets numbers below `number`, in whole chunks. */
static inline void runs_trim(number_runs *runs, uint64_t number)
{
    packed_runs *packed = runs->earlier;
    if (packed == NULL)
        return;
    if (runs->last.number <= number) {
        free(packed);
        runs->earlier = NULL;
        return;
    }
    while (packed->count > 1 && packed->chunks[packed->first + 1].number <= number) {
        packed->first++;
        packed->count--;
    }
}

/* Returns the last run of a chunk, and sets `start` to its position there. */
static number_run chunk_last(const run_chunk *chunk, uint8_t *start)
{
    number_run run = chunk_origin(chunk);
    for (const uint8_t *p = chunk->data, *next; (next = run_unpack(chunk, p, &run)) != NULL; p = next)
        *start = (uint8_t)(p - chunk->data);
    return run;
}

/* Removes the last `count` messages of the last run. */
static void runs_shorten(number_runs *runs, uint64_t count)
{
    packed_runs *packed = runs->earlier;
    uint8_t start = 0;
    runs->last.length -= count;
    if (runs->last.length || packed == NULL)
        return;
    run_chunk *chunk = &packed->chunks[packed->first + packed->count - 1];
    runs->last = chunk_last(chunk, &start);
    chunk->used = start;
    if (start || --packed->count) {
        packed->newest = chunk_last(start ? chunk : chunk - 1, &start);
    } else {
        free(packed);
        runs->earlier = NULL;
    }
}

/* Removes the messages from `number` on, and those from `offset` on. Returns the lowest number that it has removed, or
 * UINT64_MAX. */
static inline uint64_t runs_cut(number_runs *runs, uint64_t number, uint64_t offset)
{
    uint64_t lowest = UINT64_MAX;
    for (const number_run *last = &runs->last; last->length;) {
        uint64_t kept = number > last->number ? number - last->number : 0;
        if (offset <= last->offset)
            kept = 0;
        else if (offset - last->offset < kept)
            kept = offset - last->offset;
        if (kept >= last->length)
            break;
        lowest = last->number + kept;
        runs_shorten(runs, last->length - kept);
    }
    return lowest;
}

#endif
