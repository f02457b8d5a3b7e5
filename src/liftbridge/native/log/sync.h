/*
 * Threads that sync files without the GIL (sync.pxi).
 */
#ifndef LIFTBRIDGE_SYNC_H
#define LIFTBRIDGE_SYNC_H

#include <errno.h>
#include <fcntl.h>
#include <pthread.h>
#include <signal.h>
#include <stdlib.h>
#include <unistd.h>

#define SYNC_THREADS 4 /* the file system merges concurrent fdatasync calls into few commits of its journal */

typedef struct {
    int fd;
    int error; /* the result: 0 or an errno */
} sync_file;

typedef struct {
    size_t count;
    size_t next;   /* the first file that no thread has taken */
    size_t shares; /* how many of the pointers to this job are still in the pipe, or in a thread */
    sync_file files[];
} sync_job;

typedef struct {
    int jobs;    /* the threads read pointers to jobs here, one for each thread that should help */
    int results; /* the last one to finish a job writes its pointer here */
    int threads; /* that are running */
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

static size_t sync_taken(sync_job *job) { return __atomic_load_n(&job->next, __ATOMIC_RELAXED); }

static void *sync_jobs(void *argument) {
    sync_pipes *pipes = argument;
    sync_job *job;
    size_t i;
    while (read(pipes->jobs, &job, sizeof(job)) == sizeof(job)) {
        while ((i = __atomic_fetch_add(&job->next, 1, __ATOMIC_RELAXED)) < job->count)
            job->files[i].error = sync_data(job->files[i].fd);
        if (__atomic_sub_fetch(&job->shares, 1, __ATOMIC_ACQ_REL) == 0 &&
            write(pipes->results, &job, sizeof(job)) != sizeof(job))
            break; /* the reader is gone */
    }
    if (__atomic_sub_fetch(&pipes->threads, 1, __ATOMIC_ACQ_REL) == 0) {
        close(pipes->jobs);
        close(pipes->results);
        free(pipes);
    }
    return NULL;
}

/* Starts the threads, which close the two descriptors when they end. Returns 0, or an errno if none can start. */
static int sync_start(int jobs, int results) {
    pthread_t thread;
    sigset_t all, before;
    int failed = 0, started = 0;
    sync_pipes *pipes = malloc(sizeof(*pipes));
    if (pipes == NULL)
        return ENOMEM;
    *pipes = (sync_pipes){jobs, results, 0};
    /* Block all signals in the new threads, because Python's main thread must handle them. */
    sigfillset(&all);
    pthread_sigmask(SIG_SETMASK, &all, &before);
    for (; started < SYNC_THREADS && (failed = pthread_create(&thread, NULL, sync_jobs, pipes)) == 0; started++)
        pthread_detach(thread);
    pthread_sigmask(SIG_SETMASK, &before, NULL);
    if (started == 0) {
        free(pipes);
        return failed;
    }
    __atomic_store_n(&pipes->threads, started, __ATOMIC_RELEASE); /* none ends before the caller closes its pipe */
    return 0;
}

#endif
