# cython: language_level=3, boundscheck=False, wraparound=False, cdivision=True
"""The hot loops of the load generator: subscribers that count messages, and publishers that check every ack.

A benchmark measures the slower of client and server, so this client must cost almost nothing. One call runs a whole
replay or publish run without the GIL. It reads and writes in large chunks, builds each message by patching a serial
number and a time into a template, and parses responses in place.

The included files define these classes:

* `LatencyHistogram` counts times in the buckets of an HdrHistogram.
* `AckTracker` tracks outstanding messages, checks that each gets exactly one ack, and records the latency.
* `DeliveryTracker` tracks which messages of a run were delivered, and records the latency.
* `BenchmarkReceiver` is the receive loop. `SubscribeMessageCounter` (through `GrpcReceiver`) counts the messages of a
  gRPC subscription, and `JetStreamMessageCounter` those of a JetStream ordered consumer.
* `BenchmarkPublisher` is the publish loop, limited by a rate or by a window of outstanding acks. `NatsPublisher`
  publishes through NATS, and `GrpcPublisher` through PublishAsync or unary Publish.

Invariants:

- The results do not depend on how the received bytes are split into reads.
- Received data is untrusted: lengths are checked before use, and a protocol violation raises `ProtocolError`.
- Flow control is obeyed and enforced: a server that sends more than the window is reported.
- Times are CLOCK_MONOTONIC in ns, which is one clock for all processes of a machine.
"""

from cpython.buffer cimport PyBUF_SIMPLE, PyBuffer_Release, PyObject_GetBuffer
from libc.errno cimport EAGAIN, EINTR, errno
from libc.stdint cimport int64_t, uint8_t, uint32_t, uint64_t
from libc.stdlib cimport calloc, free, malloc, realloc
from libc.string cimport memchr, memcmp, memcpy, memmove

import os

cdef extern from *:
    """
    #ifndef _GNU_SOURCE
    #define _GNU_SOURCE
    #endif
    #include <errno.h>
    #include <poll.h>
    #include <stdint.h>
    #include <sys/socket.h>
    #include <sys/types.h>
    #include <time.h>
    #ifdef __linux__
    #include <sys/prctl.h>
    #endif
    #ifndef MSG_NOSIGNAL
    #define MSG_NOSIGNAL 0
    #endif

    /* CPU time of a process in ns, all its threads and the finished ones included; -errno on failure. */
    static long long process_cpu(pid_t pid) {
    #ifdef __linux__
        clockid_t clock;
        struct timespec t;
        int error = clock_getcpuclockid(pid, &clock);
        if (error != 0) return -(long long) error;
        if (clock_gettime(clock, &t) != 0) return -(long long) errno;
        return (long long) t.tv_sec * 1000000000LL + t.tv_nsec;
    #else
        (void) pid;
        return -(long long) ENOTSUP;
    #endif
    }

    /* Returns 1 if the socket is readable or closed, 0 on timeout, or -1 with errno. */
    static int wait_readable(int fd, int timeout_ms) {
        struct pollfd p;
        p.fd = fd;
        p.events = POLLIN;
        p.revents = 0;
        return poll(&p, 1, timeout_ms);
    }

    /* Waits until the socket is readable or, if `room` is set, writable. Returns -1 with errno, or a mask of
       1 (readable, closed or failed) and 2 (writable). */
    static int wait_ready(int fd, int room, long long timeout_ns) {
        struct pollfd p;
        int count;
        p.fd = fd;
        p.events = POLLIN | (room ? POLLOUT : 0);
        p.revents = 0;
    #ifdef __linux__
        struct timespec t;
        t.tv_sec = timeout_ns / 1000000000LL;
        t.tv_nsec = timeout_ns % 1000000000LL;
        count = ppoll(&p, 1, &t, NULL);
    #else
        count = poll(&p, 1, (int) (timeout_ns / 1000000));  /* below a millisecond the caller spins */
    #endif
        if (count <= 0) return count;
        return ((p.revents & ~POLLOUT) ? 1 : 0) | ((p.revents & POLLOUT) ? 2 : 0);
    }

    /* Reduces the thread's timer slack. The default of 50 us on Linux is half the interval between messages at
       10,000 messages per second. */
    static void reduce_timer_slack(void) {
    #ifdef __linux__
        prctl(PR_SET_TIMERSLACK, 1000UL, 0, 0, 0);
    #endif
    }

    static long long clock_ns(clockid_t clock) {
        struct timespec t;
        clock_gettime(clock, &t);
        return (long long) t.tv_sec * 1000000000LL + t.tv_nsec;
    }
    #define monotonic_ns() clock_ns(CLOCK_MONOTONIC)
    #define thread_cpu_ns() clock_ns(CLOCK_THREAD_CPUTIME_ID)

    static inline int bits_of(uint64_t value) { return value ? 64 - __builtin_clzll(value) : 0; }
    """
    long long process_cpu(int pid) nogil
    int wait_readable(int fd, int timeout_ms) nogil
    int wait_ready(int fd, int room, long long timeout_ns) nogil
    void reduce_timer_slack() nogil
    long long monotonic_ns() nogil
    long long thread_cpu_ns() nogil
    int bits_of(uint64_t value) nogil
    int MSG_DONTWAIT
    int MSG_NOSIGNAL
    ssize_t c_recv "recv"(int fd, void* data, size_t size, int flags) nogil
    ssize_t c_send "send"(int fd, const void* data, size_t size, int flags) nogil

cdef enum:
    RECEIVE_BYTES = 1 << 20
    SEND_BYTES = 1 << 18
    # The maximum number of bytes of a server's error response that are reported.
    MAX_DETAIL = 1024

cdef enum:
    SERIAL_DIGITS = 16
    STAMP_BYTES = 16


class ProtocolError(Exception):
    """The server violated HTTP/2, gRPC or the NATS protocol."""


def process_cpu_ns(int pid):
    """Return the CPU time that a process has used so far, in ns, all its threads together.

    Raises:
        ProcessLookupError: there is no such process.
        OSError: the system does not report it.
    """
    cdef long long used = process_cpu(pid)
    if used < 0:
        raise OSError(<int> -used, os.strerror(<int> -used), None)
    return used


include "../native/shared/fields.pxd"
include "_load_histogram.pxi"
include "_load_acks.pxi"
include "_load_stamps.pxi"
include "_load_receive.pxi"
include "_load_http2.pxi"
include "_load_subscribe.pxi"
include "_load_publish.pxi"
include "_load_nats.pxi"
include "_load_grpc.pxi"
include "_load_jetstream.pxi"
include "_load_batches.pxi"
