/* Preloaded by test_log_sync_thread.py: prints the calls that sync, and lets those in SYNC_FAULTS fail with EIO. */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/sysmacros.h>
#include <sys/utsname.h>
#include <sys/vfs.h>
#include <time.h>
#include <unistd.h>

static int called(const char *name, int fd)
{
    char line[64];
    int length = snprintf(line, sizeof line, "%s:%d\n", name, fd);
    if (write(STDERR_FILENO, line, length) != length)
        abort();
    if (strstr(getenv("SYNC_FAULTS"), line) == NULL)
        return 0;
    errno = EIO;
    return -1;
}

int fdatasync(int fd) { return called("fdatasync", fd); }

time_t seconds_passed; /* only syncfs and the test advance the clock */

int clock_gettime(clockid_t clock, struct timespec *now)
{
    *now = (struct timespec){1000 + seconds_passed, 0};
    return 0;
}

int syncfs(int fd)
{
    seconds_passed += atol(getenv("SYNC_SECONDS"));
    return called("syncfs", fd);
}

int sync_file_range(int fd, off_t start, off_t length, unsigned flags)
{
    return called(flags & SYNC_FILE_RANGE_WRITE ? "write" : "wait", fd);
}

/* The machine is what the test says. */

int uname(struct utsname *system)
{
    memset(system, 0, sizeof *system);
    strcpy(system->release, getenv("SYNC_RELEASE"));
    return 0;
}

int fstatfs64(int fd, struct statfs64 *system)
{
    system->f_type = atol(getenv("SYNC_FILE_SYSTEM"));
    return 0;
}

int fstat64(int fd, struct stat64 *status)
{
    int result = fstatat64(fd, "", status, AT_EMPTY_PATH);
    if (S_ISREG(status->st_mode))
        status->st_dev = makedev(atoi(getenv("SYNC_DEVICE_MAJOR")), 1);
    return result;
}

int open64(const char *path, int flags, ...)
{
    va_list arguments;
    va_start(arguments, flags);
    int mode = va_arg(arguments, int);
    va_end(arguments);
    if (strcmp(path, "/proc/meminfo") == 0)
        path = getenv("SYNC_MEMINFO");
    return (int)syscall(SYS_openat, AT_FDCWD, path, flags, mode);
}
