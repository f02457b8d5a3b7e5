/*
 * A thread that syncs files without the GIL (sync.pxi).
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

static void *sync_share(void *argument) {
    sync_job *job = argument;
    size_t i;
    while ((i = __atomic_fetch_add(&job->next, 1, __ATOMIC_RELAXED)) < job->count)
        job->files[i].error = sync_data(job->files[i].fd);
    return NULL;
}

static size_t sync_taken(sync_job *job) { return __atomic_load_n(&job->next, __ATOMIC_RELAXED); }

/* Syncs each file. If no helper thread can start, the calling thread syncs them all. */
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
    free(argument);
    while (read(pipes.jobs, &job, sizeof(job)) == sizeof(job)) {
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
