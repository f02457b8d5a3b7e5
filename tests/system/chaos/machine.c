/*
 * Injects failing writes, slow and failing syncs, and a wrong wall clock into a real server, through LD_PRELOAD.
 * Each call reads the active faults from the mapped file CHAOS_MACHINE, so a test can change them at any time.
 *
 * Only files below CHAOS_ROOT are affected. The monotonic clock stays correct, as on a real machine.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/statvfs.h>
#include <sys/uio.h>
#include <time.h>
#include <unistd.h>

/* machine.py has the same layout. */
struct faults {
    int64_t clock;       /* offset of the wall clock in nanoseconds */
    int32_t write_error; /* errno of writes and allocations, or 0 */
    int32_t sync_error;  /* errno of syncs, 0, or HANGS to block them */
    int32_t sync_delay;  /* microseconds that each sync takes in addition */
    int32_t lacks_space; /* whether the disk reports no free space, and only the metadata can be written */
};

#define HANGS (-1)

static const struct faults no_faults;
static const volatile struct faults *faults = &no_faults;
static char root[PATH_MAX];

/* A forked server calls this again, because its parent loaded the library without the variables. */
__attribute__((constructor)) void machine_attach(void)
{
    const char *path = getenv("CHAOS_MACHINE"), *below = getenv("CHAOS_ROOT");
    int fd = path && below ? open(path, O_RDONLY | O_CLOEXEC) : -1;
    void *mapped = fd < 0 ? MAP_FAILED : mmap(NULL, sizeof(no_faults), PROT_READ, MAP_SHARED, fd, 0);
    if (fd >= 0)
        close(fd);
    if (mapped == MAP_FAILED)
        return;
    snprintf(root, sizeof(root), "%s/", below);
    faults = mapped;
}

/* Whether a descriptor is below the root, and has `part` in its path. */
static int is_affected(int fd, const char *part)
{
    char link[64], path[PATH_MAX] = "";
    snprintf(link, sizeof(link), "/proc/self/fd/%d", fd);
    return readlink(link, path, sizeof(path) - 1) > 0 && !strncmp(path, root, strlen(root)) && strstr(path, part);
}

/* Whether a call on this descriptor fails now. */
static int fails(int fd, int error)
{
    if (!error || !is_affected(fd, ""))
        return 0;
    if (error == HANGS) {
        while (faults->sync_error == HANGS)
            usleep(10000);
        return 0;
    }
    errno = error;
    return 1;
}

static int write_error(int fd)
{
    return fails(fd, faults->lacks_space && is_affected(fd, "/streams/") ? ENOSPC : faults->write_error);
}

static int sync_error(int fd)
{
    if (faults->sync_delay && is_affected(fd, ""))
        usleep(faults->sync_delay);
    return fails(fd, faults->sync_error);
}

#define REAL(name) ((__typeof__(&name))dlsym(RTLD_NEXT, #name))
#define WRAP(kind, result, name, parameters, arguments)     \
    result name parameters                                  \
    {                                                       \
        static __typeof__(&name) real;                      \
        if (!real)                                          \
            real = REAL(name);                              \
        return kind(fd) ? -1 : real arguments;              \
    }

WRAP(write_error, ssize_t, write, (int fd, const void *data, size_t size), (fd, data, size))
WRAP(write_error, ssize_t, pwrite, (int fd, const void *data, size_t size, off_t at), (fd, data, size, at))
WRAP(write_error, ssize_t, pwrite64, (int fd, const void *data, size_t size, off64_t at), (fd, data, size, at))
WRAP(write_error, ssize_t, pwritev, (int fd, const struct iovec *data, int count, off_t at), (fd, data, count, at))
WRAP(write_error, ssize_t, pwritev64, (int fd, const struct iovec *data, int count, off64_t at), (fd, data, count, at))
WRAP(write_error, int, fallocate, (int fd, int mode, off_t at, off_t size), (fd, mode, at, size))
WRAP(write_error, int, fallocate64, (int fd, int mode, off64_t at, off64_t size), (fd, mode, at, size))
WRAP(sync_error, int, fsync, (int fd), (fd))
WRAP(sync_error, int, fdatasync, (int fd), (fd))

int statvfs64(const char *path, struct statvfs64 *status)
{
    int result = REAL(statvfs64)(path, status);
    if (faults->lacks_space)
        status->f_bfree = status->f_bavail = 0;
    return result;
}

int clock_gettime(clockid_t clock, struct timespec *now)
{
    static __typeof__(&clock_gettime) real;
    int64_t total;
    int result;
    if (!real)
        real = REAL(clock_gettime);
    result = real(clock, now);
    if (result == 0 && clock == CLOCK_REALTIME && faults->clock) {
        total = now->tv_sec * INT64_C(1000000000) + now->tv_nsec + faults->clock;
        now->tv_sec = total / 1000000000;
        now->tv_nsec = total % 1000000000;
    }
    return result;
}

/* OpenSSL checks certificates with this function, which does not call the one above in glibc. */
time_t time(time_t *seconds)
{
    struct timespec now;
    clock_gettime(CLOCK_REALTIME, &now);
    if (seconds)
        *seconds = now.tv_sec;
    return now.tv_sec;
}
