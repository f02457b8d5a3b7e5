/*
 * A thread that syncs files without the GIL (sync.pxi).
 *
 * An fdatasync writes the data and the metadata of one file, and then flushes the drive's cache. For many files, one
 * syncfs does the same with far fewer requests. However, syncfs also waits for all other dirty data of the file system
 * and cannot report which file failed. It is therefore used only while there is little dirty data, and not for a while
 * after it was slow. If it fails, each file gets its own fdatasync.
 *
 * Invariant: the first error of a file is its result. The kernel reports a failed write only once for each descriptor.
 * After a syncfs, the next fdatasync still returns that error, but after a sync_file_range it does not.
 */
#ifndef LIFTBRIDGE_SYNC_H
#define LIFTBRIDGE_SYNC_H

#include <errno.h>
#include <fcntl.h>
#include <pthread.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>
#include <unistd.h>

#define SYNC_THREADS 4 /* the file system merges concurrent fdatasync calls into few commits of its journal */

typedef struct {
    int fd;
    int error; /* the result: 0 or an errno */
} sync_file;

typedef struct {
    size_t count;
    size_t next; /* the first file that no thread has taken */
    sync_file files[];
} sync_job;

typedef struct {
    int jobs;    /* the thread reads pointers to jobs here */
    int results; /* it writes them here when they are done */
} sync_pipes;

static int sync_data(int fd) {
#ifdef F_FULLFSYNC /* macOS; see sync_file in util/durable_files.py */
    if (fcntl(fd, F_FULLFSYNC) != -1)
        return 0;
    if (errno != ENOTSUP && errno != ENOTTY && errno != EINVAL)
        return errno;
    return fsync(fd) == -1 ? errno : 0;
#else
    return fdatasync(fd) == -1 ? errno : 0;
#endif
}

#ifdef __linux__
#include <sys/stat.h>
#include <sys/sysmacros.h>
#include <sys/utsname.h>
#include <sys/vfs.h>

#define SYNCFS_FILES 8          /* with fewer files, separate fdatasync calls are as fast */
#define SYNCFS_KIB_PER_FILE 256 /* roughly what a disk writes in the time of one fdatasync */
#define SYNCFS_SLOW_SECONDS 0.5 /* a longer round has probably waited for the data of another program */
#define SYNCFS_PAUSE_FACTOR 100 /* the pause after a slow round, so that such rounds take at most 1 % of the time */
#define EXT4_MAGIC 0xEF53
#define XFS_MAGIC 0x58465342

/* Before Linux 5.17, syncfs ignores some errors. */
static int syncfs_reports_errors(void) {
    struct utsname system;
    int major, minor;
    return uname(&system) == 0 && sscanf(system.release, "%d.%d", &major, &minor) == 2 &&
           (major > 5 || (major == 5 && minor >= 17));
}

/* Whether all files are on one file system whose syncfs is known to be durable. The type alone does not show that: a
 * 9p shared folder reports the type of its host, and ignores syncfs. Without a block device, the major number is 0. */
static int share_file_system(const sync_job *job) {
    struct statfs system;
    struct stat first, each;
    if (fstatfs(job->files[0].fd, &system) < 0 || (system.f_type != EXT4_MAGIC && system.f_type != XFS_MAGIC) ||
        fstat(job->files[0].fd, &first) < 0 || major(first.st_dev) == 0)
        return 0;
    for (size_t i = 1; i < job->count; i++)
        if (fstat(job->files[i].fd, &each) < 0 || each.st_dev != first.st_dev)
            return 0;
    return 1;
}

/* Whether this machine has at most `most` KiB of dirty data. Linux does not report the figure per file system. */
static int dirty_data_is_below(unsigned long long most) {
    char text[4096];
    const char *dirty, *writeback;
    ssize_t length;
    int fd = open("/proc/meminfo", O_RDONLY | O_CLOEXEC);
    if (fd < 0)
        return 0;
    length = read(fd, text, sizeof(text) - 1);
    close(fd);
    text[length < 0 ? 0 : length] = 0;
    dirty = strstr(text, "\nDirty:");
    writeback = strstr(text, "\nWriteback:");
    return dirty && writeback &&
           strtoull(strchr(dirty, ':') + 1, NULL, 10) + strtoull(strchr(writeback, ':') + 1, NULL, 10) <= most;
}

/* Calls sync_file_range for all files. Returns whether every call succeeded. */
static int sync_ranges(sync_job *job, unsigned flags) {
    int worked = 1;
    for (size_t i = 0; i < job->count; i++) {
        if (job->files[i].error == 0 && sync_file_range(job->files[i].fd, 0, 0, flags) == 0)
            continue;
        worked = 0;
        if (job->files[i].error == 0 && errno != ENOSYS && errno != EPERM) /* a sandbox may lack the call */
            job->files[i].error = errno;
    }
    return worked;
}

/* Syncs all files with one syncfs. Returns whether all are on disk. */
static int sync_file_system(sync_job *job) {
    /* The first sync_ranges reports errors in allocating blocks, and the second reports errors in writing them. */
    if (!sync_ranges(job, SYNC_FILE_RANGE_WRITE) || syncfs(job->files[0].fd) < 0 ||
        !sync_ranges(job, SYNC_FILE_RANGE_WAIT_BEFORE))
        return 0;
    /* One more fdatasync covers two gaps of syncfs: it reports success on a file system that an error has made
     * read-only, and on ext4 without a journal it writes inodes only after flushing the drive's cache. */
    job->files[0].error = sync_data(job->files[0].fd);
    return job->files[0].error == 0;
}

static double sync_clock(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return now.tv_sec + now.tv_nsec / 1e9;
}

/* Calls sync_file_system if that is safe and likely to be faster. Returns whether all files are on disk.
 * Even a little dirty data can take seconds to write, for example if a cgroup throttles its writer. */
static int sync_together(sync_job *job, double *paused_until) {
    if (job->count < SYNCFS_FILES || sync_clock() < *paused_until || !syncfs_reports_errors() ||
        !dirty_data_is_below(job->count * SYNCFS_KIB_PER_FILE) || !share_file_system(job))
        return 0;
    double began = sync_clock();
    int synced = sync_file_system(job);
    double ended = sync_clock();
    if (ended - began >= SYNCFS_SLOW_SECONDS)
        *paused_until = ended + SYNCFS_PAUSE_FACTOR * (ended - began);
    return synced;
}
#else
static int sync_together(sync_job *job, double *paused_until) { return 0; }
#endif

static void *sync_share(void *argument) {
    sync_job *job = argument;
    size_t i;
    while ((i = __atomic_fetch_add(&job->next, 1, __ATOMIC_RELAXED)) < job->count)
        if (job->files[i].error == 0)
            job->files[i].error = sync_data(job->files[i].fd);
    return NULL;
}

static size_t sync_taken(sync_job *job) { return __atomic_load_n(&job->next, __ATOMIC_RELAXED); }

/* Syncs each file that has not failed yet. If no helper thread can start, the calling thread syncs them all. */
static void sync_each(sync_job *job) {
    pthread_t helpers[SYNC_THREADS - 1];
    size_t started = 0;
    while (started + 1 < SYNC_THREADS && started + 1 < job->count &&
           pthread_create(&helpers[started], NULL, sync_share, job) == 0)
        started++;
    sync_share(job);
    while (started)
        pthread_join(helpers[--started], NULL);
}

static void *sync_jobs(void *argument) {
    sync_pipes pipes = *(sync_pipes *)argument;
    sync_job *job;
    double paused_until = 0;
    free(argument);
    while (read(pipes.jobs, &job, sizeof(job)) == sizeof(job)) {
        if (!sync_together(job, &paused_until))
            sync_each(job);
        if (write(pipes.results, &job, sizeof(job)) != sizeof(job))
            break; /* the reader is gone */
    }
    close(pipes.jobs);
    close(pipes.results);
    return NULL;
}

/* Starts the thread, which closes the two descriptors when it ends. Returns 0 or an errno. */
static int sync_start(int jobs, int results) {
    pthread_t thread;
    sigset_t all, before;
    int failed;
    sync_pipes *pipes = malloc(sizeof(*pipes));
    if (pipes == NULL)
        return ENOMEM;
    pipes->jobs = jobs;
    pipes->results = results;
    /* Block all signals in the new thread, because Python's main thread must handle them. */
    sigfillset(&all);
    pthread_sigmask(SIG_SETMASK, &all, &before);
    failed = pthread_create(&thread, NULL, sync_jobs, pipes);
    pthread_sigmask(SIG_SETMASK, &before, NULL);
    if (failed)
        free(pipes);
    else
        pthread_detach(thread);
    return failed;
}

#endif
