"""`liftbridge.util.processors`, with the files that Docker, Kubernetes and systemd leave."""

import os
import sys

import pytest

from liftbridge.util.processors import usable_processors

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


@pytest.mark.parametrize(("memberships", "files", "expected"), CASES.values(), ids=CASES)
def test_the_lowest_limit_counts(tmp_path, monkeypatch, memberships, files, expected):
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: set(range(16)))
    if memberships is not None:
        (tmp_path / "cgroup").write_text(memberships)
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    assert usable_processors(tmp_path / "cgroup", tmp_path) == expected
