"""Keeps the C library from holding freed memory for each thread.

glibc gives threads separate arenas, up to eight for each core, and each arena keeps up to twice the largest
block that the process has freed. Whichever worker thread is idle rewrites the next segment or takes the next
snapshot, so in time every arena would keep the memory of such a job. Separate arenas gain little here,
because threads allocate mostly while they hold the GIL.
"""

from __future__ import annotations

import os
import sys

_M_ARENA_MAX = -8  # from malloc.h


def share_one_arena() -> None:
    """Make the threads that start from now on share the main arena, unless the environment sets a number."""
    if "MALLOC_ARENA_MAX" not in os.environ:
        _call("mallopt", _M_ARENA_MAX, 1)


def release_free_memory() -> None:
    """Return the freed memory to the system, including the gaps between blocks that are in use."""
    _call("malloc_trim", 0)


def _call(function: str, *arguments: int) -> None:
    if sys.platform != "linux":
        return
    try:
        import ctypes

        getattr(ctypes.CDLL(None), function)(*map(ctypes.c_long, arguments))
    except (ImportError, AttributeError, OSError):
        pass  # a Python without ctypes, or another C library
