"""Asks Linux to schedule the tests for throughput instead of latency.

A run has dozens of Python processes for each core. By default, each one that wakes up may preempt the running
one, and both then refill the processor's caches. Under SCHED_BATCH with long time slices, a process usually
runs until it blocks. Its share of the processor stays the same, and no privileges are needed.
"""

from __future__ import annotations

import ctypes
import os
import platform
import struct
import sys

SLICE_NANOSECONDS = 12_000_000  # kernels before 6.12 ignore it
_SCHED_SETATTR = {"x86_64": 314, "aarch64": 274}  # glibc has no function for this call before 2.41
# struct sched_attr: size, policy, flags, nice value, priority, runtime, deadline, period
_ATTRIBUTES = struct.Struct("IIQiIQQQ")


def prefer_throughput() -> None:
    """Change the policy of this thread and of all that it starts. A refusal only makes the tests slower."""
    call = _SCHED_SETATTR.get(platform.machine())
    if sys.platform != "linux" or call is None or os.sched_getscheduler(0) != os.SCHED_OTHER:
        return
    attributes = _ATTRIBUTES.pack(_ATTRIBUTES.size, os.SCHED_BATCH, 0, os.nice(0), 0, SLICE_NANOSECONDS, 0, 0)
    ctypes.CDLL(None).syscall(call, 0, attributes, 0)
