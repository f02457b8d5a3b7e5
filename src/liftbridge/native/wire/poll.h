/* A thin wrapper of epoll for poll.pxi. On systems other than Linux, the functions fail. */
#ifndef LIFTBRIDGE_POLL_H
#define LIFTBRIDGE_POLL_H

#include <errno.h>
#include <sched.h>
#include <time.h>

enum { POLL_MAX_EVENTS = 16, POLL_READ = 1, POLL_WRITE = 2 };

typedef struct {
    int fd, ready;
} PollEvent;

#if defined(__linux__) && !defined(LIFTBRIDGE_WITHOUT_EPOLL)

#include <poll.h>
#include <sys/epoll.h>
#include <unistd.h>

enum { POLL_POSSIBLE = 1 };

static int poll_create(void) { return epoll_create1(EPOLL_CLOEXEC); }

/* Changes what a descriptor is watched for. `before` and `after` are masks of POLL_READ and POLL_WRITE. */
static int poll_change(int set, int fd, int before, int after) {
    struct epoll_event event = {.data.fd = fd};
    event.events = (after & POLL_READ ? EPOLLIN : 0) | (after & POLL_WRITE ? EPOLLOUT : 0);
    return epoll_ctl(set, !before ? EPOLL_CTL_ADD : after ? EPOLL_CTL_MOD : EPOLL_CTL_DEL, fd, &event);
}

/* Waits for at most `ns`, which is less than a second. Returns the number of events, 0 after an error. */
static int poll_wait(int set, PollEvent *found, long ns) {
    struct epoll_event events[POLL_MAX_EVENTS];
    struct timespec timeout = {.tv_nsec = ns};
    struct pollfd whole = {.fd = set, .events = POLLIN};
    int i, count;
    if (ns && ppoll(&whole, 1, &timeout, NULL) <= 0) /* epoll_wait has only millisecond resolution */
        return 0;
    count = epoll_wait(set, events, POLL_MAX_EVENTS, 0);
    for (i = 0; i < count; i++) { /* an error or a hangup concerns both directions */
        found[i].fd = events[i].data.fd;
        found[i].ready = (events[i].events & ~EPOLLOUT ? POLL_READ : 0) | (events[i].events & ~EPOLLIN ? POLL_WRITE : 0);
    }
    return count < 0 ? 0 : count;
}

#else

enum { POLL_POSSIBLE = 0 };

static int poll_create(void) {
    errno = ENOSYS;
    return -1;
}
static int poll_change(int set, int fd, int before, int after) {
    (void)set, (void)fd, (void)before, (void)after;
    return poll_create();
}
static int poll_wait(int set, PollEvent *found, long ns) {
    (void)set, (void)found, (void)ns;
    return 0;
}

#endif

static long long poll_now(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return now.tv_sec * 1000000000LL + now.tv_nsec;
}

#endif
