/* Preloaded into the servers of tests: while TEST_NO_SYNC is set, a sync succeeds without waiting for the disk. */

#define _GNU_SOURCE
#include <fcntl.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>

static int sync_unless_disabled(long call, int fd) {
    if (getenv("TEST_NO_SYNC") == NULL) return (int) syscall(call, fd);
    return fcntl(fd, F_GETFD) == -1 ? -1 : 0; /* a closed descriptor is still an error */
}

int fsync(int fd) { return sync_unless_disabled(SYS_fsync, fd); }

int fdatasync(int fd) { return sync_unless_disabled(SYS_fdatasync, fd); }

int syncfs(int fd) { return sync_unless_disabled(SYS_syncfs, fd); }

int sync_file_range(int fd, off64_t at, off64_t size, unsigned flags) {
    return getenv("TEST_NO_SYNC") ? 0 : (int) syscall(SYS_sync_file_range, fd, at, size, flags);
}
