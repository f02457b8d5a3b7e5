"""Determines how much CPU time and memory this process may use on Linux.

A container sees all processors of its machine, but a quota of its control group may allow far less. The
kernel throttles a process that has used up its quota for the rest of the period, usually 100 ms, and kills
one that exceeds its memory limit.
"""

from __future__ import annotations

import math
import os
import re
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path, PurePosixPath

MEMBERSHIPS = Path("/proc/self/cgroup")
GROUPS = Path("/sys/fs/cgroup")
_INHERITED_LIMIT = re.compile(r"^hierarchical_memory_limit (\d+)$", re.MULTILINE)  # cgroup v1


def usable_processors(memberships: Path = MEMBERSHIPS, groups: Path = GROUPS) -> float:
    """Return how many processors this process can use, given its CPU affinity and cgroup quotas."""
    return min([len(os.sched_getaffinity(0)), *map(_quota, _directories("cpu", memberships, groups))])


def memory_limit(memberships: Path = MEMBERSHIPS, groups: Path = GROUPS) -> float:
    """Return the lowest memory limit of this process's cgroups in bytes, or infinity if they have none."""
    limit = math.inf
    for directory in _directories("memory", memberships, groups):
        for name in ("memory.max", "memory.high", "memory.limit_in_bytes"):
            with suppress(OSError, ValueError):  # the file is missing, or says "max"
                limit = min(limit, int((directory / name).read_text()))
        # Only this shows the limit of a parent that the container cannot see, as on Amazon ECS.
        with suppress(OSError):
            if inherited := _INHERITED_LIMIT.search((directory / "memory.stat").read_text()):
                limit = min(limit, int(inherited[1]))
    return limit


def _directories(controller: str, memberships: Path, groups: Path) -> Iterator[Path]:
    """Yield the directories of this process's cgroups and of their parents.

    Some may not exist, because a container often sees its own cgroup as the root.
    """
    try:
        lines = memberships.read_text(errors="surrogateescape").splitlines()
    except OSError:
        return
    for line in lines:
        _, controllers, name = line.split(":", 2)
        if controllers and controller not in controllers.split(","):  # the list is empty for cgroup v2
            continue
        group = PurePosixPath(name.lstrip("/"))
        for ancestor in (group, *group.parents):
            yield groups / controllers / ancestor


def _quota(directory: Path) -> float:
    """Return a cgroup's CPU quota as a number of processors, or infinity if it has no quota."""
    for names in (["cpu.max"], ["cpu.cfs_quota_us", "cpu.cfs_period_us"]):
        try:
            quota, period = " ".join((directory / name).read_text() for name in names).split()
        except OSError:
            continue
        if quota.isdigit():  # otherwise "max" or -1
            return int(quota) / int(period)
    return math.inf
