/* Finds out which sockets are readable (wire_poll.pxi). On other systems than Linux, the functions fail. */
#ifndef LIFTBRIDGE_POLL_H
#define LIFTBRIDGE_POLL_H

#include <errno.h>
#include <sched.h>
#include <time.h>

enum { POLL_MOST = 16 };

#if defined(__linux__) && !defined(LIFTBRIDGE_WITHOUT_EPOLL)

#include <poll.h>
#include <sys/epoll.h>
#include <unistd.h>

enum { POLL_POSSIBLE = 1 };

static int poll_create(void) { return epoll_create1(EPOLL_CLOEXEC); }

static int poll_add(int set, int fd) {
    struct epoll_event event = {.events = EPOLLIN, .data.fd = fd};
    return epoll_ctl(set, EPOLL_CTL_ADD, fd, &event);
}

static int poll_remove(int set, int fd) { return epoll_ctl(set, EPOLL_CTL_DEL, fd, NULL); }

/* Writes the readable descriptors to `fds`, and returns their number, 0 after an error. */
static int poll_readable(int set, int *fds) {
    struct epoll_event events[POLL_MOST];
    int i, count = epoll_wait(set, events, POLL_MOST, 0);
    for (i = 0; i < count; i++)
        fds[i] = events[i].data.fd;
    return count < 0 ? 0 : count;
}

/* The same after a wait of at most `ns`, which also ends when the descriptor `other` is readable. */
static int poll_wait(int set, int *fds, long ns, int other, int *other_is_readable) {
    struct timespec timeout = {.tv_sec = ns / 1000000000, .tv_nsec = ns % 1000000000};
    struct pollfd both[2] = {{.fd = set, .events = POLLIN}, {.fd = other, .events = POLLIN}};
    if (ppoll(both, 2, &timeout, NULL) <= 0)
        return 0;
    *other_is_readable = both[1].revents != 0;
    return both[0].revents ? poll_readable(set, fds) : 0;
}

#else

enum { POLL_POSSIBLE = 0 };

static int poll_create(void) {
    errno = ENOSYS;
    return -1;
}
static int poll_add(int set, int fd) {
    (void)set, (void)fd;
    return poll_create();
}
static int poll_remove(int set, int fd) { return poll_add(set, fd); }
static int poll_readable(int set, int *fds) {
    (void)set, (void)fds;
    return 0;
}
static int poll_wait(int set, int *fds, long ns, int other, int *other_is_readable) {
    (void)ns, (void)other, (void)other_is_readable;
    return poll_readable(set, fds);
}

#endif

static long long poll_now(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return now.tv_sec * 1000000000LL + now.tv_nsec;
}

#endif
