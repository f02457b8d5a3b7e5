/*
 * Injects failing writes, slow and failing syncs, and a wrong wall clock into a real server, through LD_PRELOAD.
 * Each call reads the active faults from the mapped file CHAOS_MACHINE, so a test can change them at any time.
 *
 * It can also model a disk with a limited rate of requests and bytes, such as a cloud volume. A sync then queues the
 * pages that were written since the last one, with one request per file and 256 KiB. It returns when the disk has
 * served its queue up to these requests, and does not reach the real disk. Metadata and the kernel's own writeback
 * cost nothing.
 *
 * Only files below CHAOS_ROOT are affected. The monotonic clock stays correct, as on a real machine.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <pthread.h>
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
    int32_t requests;    /* per second of a limited disk, or 0 */
    int32_t bytes;       /* per second of that disk */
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

#define DESCRIPTORS 65536
#define PAGE 4096
#define REQUEST_BYTES (256 << 10)

/* The last range of unsynced pages of each file, and the number of pages in earlier ranges. */
static struct { int64_t first, end, earlier; } dirty[DESCRIPTORS];
static int highest_dirty;
static double busy_until;
static pthread_mutex_t queue_lock = PTHREAD_MUTEX_INITIALIZER;

static void record_write(int fd, int64_t at, size_t size)
{
    int64_t first = at / PAGE, end = (at + size + PAGE - 1) / PAGE;
    if (!faults->requests || fd < 0 || fd >= DESCRIPTORS)
        return;
    pthread_mutex_lock(&queue_lock);
    if (first > dirty[fd].end || end < dirty[fd].first) {
        dirty[fd].earlier += dirty[fd].end - dirty[fd].first;
        dirty[fd].first = dirty[fd].end = first;
    }
    if (first < dirty[fd].first)
        dirty[fd].first = first;
    if (end > dirty[fd].end)
        dirty[fd].end = end;
    if (fd > highest_dirty)
        highest_dirty = fd;
    pthread_mutex_unlock(&queue_lock);
}

/* Queues the dirty pages of a range of descriptors, and waits until the limited disk has written them. */
static void write_back(int first, int last)
{
    struct timespec clock;
    double now, wait;
    clock_gettime(CLOCK_MONOTONIC, &clock);
    now = clock.tv_sec + clock.tv_nsec / 1e9;
    pthread_mutex_lock(&queue_lock);
    if (busy_until < now)
        busy_until = now;
    for (int fd = first; fd <= last && fd <= highest_dirty; fd++) {
        int64_t bytes = (dirty[fd].earlier + dirty[fd].end - dirty[fd].first) * PAGE;
        double for_requests = (double)((bytes + REQUEST_BYTES - 1) / REQUEST_BYTES) / faults->requests;
        double for_bytes = (double)bytes / faults->bytes;
        busy_until += for_requests > for_bytes ? for_requests : for_bytes;
        dirty[fd].first = dirty[fd].end = dirty[fd].earlier = 0;
    }
    wait = busy_until - now;
    pthread_mutex_unlock(&queue_lock);
    usleep(wait * 1e6);
}

static int sync_error(int fd)
{
    if (faults->sync_delay && is_affected(fd, "")) {
        if (faults->requests)
            write_back(fd, fd);
        usleep(faults->sync_delay);
    }
    return fails(fd, faults->sync_error);
}

/* Releases up to 0.7.0 call syncfs and sync_file_range. */
static int sync_all_error(int fd)
{
    if (faults->requests)
        write_back(0, DESCRIPTORS);
    return sync_error(fd);
}

#define pwrite_error(fd) (record_write(fd, at, size), write_error(fd))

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
WRAP(pwrite_error, ssize_t, pwrite, (int fd, const void *data, size_t size, off_t at), (fd, data, size, at))
WRAP(pwrite_error, ssize_t, pwrite64, (int fd, const void *data, size_t size, off64_t at), (fd, data, size, at))
WRAP(write_error, ssize_t, pwritev, (int fd, const struct iovec *data, int count, off_t at), (fd, data, count, at))
WRAP(write_error, ssize_t, pwritev64, (int fd, const struct iovec *data, int count, off64_t at), (fd, data, count, at))
WRAP(write_error, int, fallocate, (int fd, int mode, off_t at, off_t size), (fd, mode, at, size))
WRAP(write_error, int, fallocate64, (int fd, int mode, off64_t at, off64_t size), (fd, mode, at, size))

#define WRAP_SYNC(kind, name, parameters, arguments)                    \
    int name parameters                                                 \
    {                                                                   \
        return kind ? -1 : faults->requests ? 0 : REAL(name) arguments; \
    }

WRAP_SYNC(sync_error(fd), fsync, (int fd), (fd))
WRAP_SYNC(sync_error(fd), fdatasync, (int fd), (fd))
WRAP_SYNC(sync_all_error(fd), syncfs, (int fd), (fd))
WRAP_SYNC(0, sync_file_range, (int fd, off64_t at, off64_t size, unsigned flags), (fd, at, size, flags))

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
