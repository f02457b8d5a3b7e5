/*
 * Preloaded into a virtual run, so that C code reads the wall clock of its virtual machine.
 *
 * Other clocks stay real, because the interpreter uses them to wait for locks.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <stdint.h>
#include <time.h>

static int64_t (*virtual_time_ns)(void);

void set_wall_clock(int64_t (*time_ns)(void))
{
    virtual_time_ns = time_ns;
}

int clock_gettime(clockid_t clock, struct timespec *now)
{
    static __typeof__(&clock_gettime) real;
    if (clock == CLOCK_REALTIME && virtual_time_ns != NULL) {
        int64_t ns = virtual_time_ns();
        now->tv_sec = ns / 1000000000;
        now->tv_nsec = ns % 1000000000;
        return 0;
    }
    if (real == NULL)
        real = dlsym(RTLD_NEXT, "clock_gettime");
    return real(clock, now);
}
