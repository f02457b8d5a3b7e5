"""`liftbridge.util.cgroups`, with the files that Docker, Kubernetes and systemd leave."""

import math
import os
import sys

import pytest

from liftbridge.util.cgroups import memory_limit, usable_processors

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux has control groups")

CASES = {
    "no groups": (None, {}, 16),
    "no quota": ("0::/\n", {"cpu.max": "max 100000\n"}, 16),
    "docker --cpus 1.5": ("0::/\n", {"cpu.max": "150000 100000\n"}, 1.5),
    "more than the machine has": ("0::/\n", {"cpu.max": "6400000 100000\n"}, 16),
    "CPUQuota of a slice": (
        "0::/a.slice/b.service\n",
        {"a.slice/cpu.max": "50000 100000\n", "a.slice/b.service/cpu.max": "max 100000\n"},
        0.5,
    ),
    "version 1 in a container": (
        "5:memory:/docker/1\n3:cpu,cpuacct:/docker/1\n",
        {"cpu,cpuacct/cpu.cfs_quota_us": "100000\n", "cpu,cpuacct/cpu.cfs_period_us": "100000\n"},
        1,
    ),
    "version 1 without a quota": (
        "1:cpu:/\n0::/\n",
        {"cpu/cpu.cfs_quota_us": "-1\n", "cpu/cpu.cfs_period_us": "100000\n"},
        16,
    ),
}


MEMORY_CASES = {
    "no groups": (None, {}, math.inf),
    "no limit": ("0::/\n", {"memory.max": "max\n", "memory.high": "max\n"}, math.inf),
    "docker --memory": ("0::/\n", {"memory.max": "536870912\n"}, 512 << 20),
    "MemoryHigh of a slice": ("0::/a/b\n", {"a/memory.high": "4096\n", "a/b/memory.max": "8192\n"}, 4096),
    "version 1 in a container": ("5:memory:/docker/1\n", {"memory/memory.limit_in_bytes": "4096\n"}, 4096),
    "version 1 with a hidden parent": (
        "4:memory:/task/container\n",
        {
            "memory/memory.limit_in_bytes": "9223372036854771712\n",
            "memory/memory.stat": "rss 1\nhierarchical_memory_limit 8192\nhierarchical_memsw_limit 16384\n",
        },
        8192,
    ),
    "statistics of version 2": ("0::/\n", {"memory.stat": "anon 4096\nfile 0\n"}, math.inf),
}


def write_groups(folder, memberships, files):
    if memberships is not None:
        (folder / "cgroup").write_text(memberships)
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)
    return folder / "cgroup", folder


@pytest.mark.parametrize(("memberships", "files", "expected"), CASES.values(), ids=CASES)
def test_the_lowest_processor_limit_counts(tmp_path, monkeypatch, memberships, files, expected):
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: set(range(16)))
    assert usable_processors(*write_groups(tmp_path, memberships, files)) == expected


@pytest.mark.parametrize(("memberships", "files", "expected"), MEMORY_CASES.values(), ids=MEMORY_CASES)
def test_the_lowest_memory_limit_counts(tmp_path, memberships, files, expected):
    assert memory_limit(*write_groups(tmp_path, memberships, files)) == expected
