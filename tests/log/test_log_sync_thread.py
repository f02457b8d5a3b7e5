"""When `SyncThread` syncs a whole file system, and what it reports for each file if calls fail."""

import json
import os
import platform
import subprocess
import sys
from errno import EIO
from pathlib import Path

import pytest
from disk.machine import build

pytestmark = pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="it replaces functions of glibc")

FILES = range(100, 110)
EXT4, FUSE = 0xEF53, 0x65735546
PROGRAM = """
import ctypes, json, os, sys
from liftbridge._log import SyncThread
descriptors = [os.dup2(os.open(path, os.O_RDWR | os.O_CREAT), 100 + n) for n, path in enumerate(sys.argv[1:])]
thread = SyncThread()
for pause in json.loads(os.environ["SYNC_PAUSES"]):
    ctypes.c_long.in_dll(ctypes.CDLL(None), "seconds_passed").value += pause
    thread.begin(descriptors)
    errors = thread.end()
print(json.dumps(errors))
"""


@pytest.fixture(scope="module")
def library():
    return build(Path(__file__).with_name("sync_faults.c"))


@pytest.fixture
def sync(library, tmp_path):
    """Return a function that syncs ten files, and returns the errors by descriptor and the calls.

    There is one round after each of `pauses`, and a syncfs takes `seconds`, on a simulated clock.
    """

    def run(
        *faults, release="5.17.0", file_system=EXT4, major=8, dirty=100, last="last", seconds=0, pauses=(0,)
    ):
        (tmp_path / "meminfo").write_text(f"MemTotal: 1 kB\nDirty:  {dirty} kB\nWriteback:  8 kB\n")
        environment = os.environ | {
            "LD_PRELOAD": str(library),
            "SYNC_FAULTS": "".join(f"{fault}\n" for fault in faults),
            "SYNC_RELEASE": release,
            "SYNC_FILE_SYSTEM": str(file_system),
            "SYNC_DEVICE_MAJOR": str(major),
            "SYNC_SECONDS": str(seconds),
            "SYNC_PAUSES": json.dumps(pauses),
            "SYNC_MEMINFO": str(tmp_path / "meminfo"),
        }
        paths = [tmp_path / name for name in (*map(str, FILES[:-1]), last)]
        done = subprocess.run(
            [sys.executable, "-c", PROGRAM, *paths],
            env=environment,
            capture_output=True,
            text=True,
            check=True,
        )
        errors = dict(zip(FILES, json.loads(done.stdout), strict=True))
        return {fd: error for fd, error in errors.items() if error}, done.stderr.split()

    return run


def each(call):
    return [f"{call}:{fd}" for fd in FILES]


def test_many_files_share_one_syncfs_and_are_checked_afterwards(sync):
    assert sync() == ({}, [*each("write"), "syncfs:100", *each("wait"), "fdatasync:100"])


@pytest.mark.parametrize(
    "machine",
    [{"release": "5.16.9"}, {"file_system": FUSE}, {"major": 0}, {"dirty": 100_000}, {"last": "/dev/null"}],
    ids=str,
)
def test_each_file_is_synced_where_syncfs_is_unsafe_or_slow(sync, machine):
    errors, calls = sync("fdatasync:103", **machine)
    assert (errors, sorted(calls)) == ({103: EIO}, each("fdatasync"))


@pytest.mark.parametrize(
    ("seconds", "pauses", "rounds_with_syncfs"),
    [(0, [0, 0, 0], 3), (12, [0, 0, 1199], 1), (12, [0, 0, 1200], 2)],
)
def test_slow_syncfs_is_not_used_for_a_while(sync, seconds, pauses, rounds_with_syncfs):
    errors, calls = sync(seconds=seconds, pauses=pauses)
    assert (errors, calls.count("syncfs:100")) == ({}, rounds_with_syncfs)
    assert calls.count("fdatasync:109") == len(pauses) - rounds_with_syncfs


def test_failed_syncfs_leaves_the_result_to_each_file(sync):
    errors, calls = sync("syncfs:100", "fdatasync:104")
    assert errors == {104: EIO}
    assert sorted(calls[calls.index("syncfs:100") + 1 :]) == each("fdatasync")


@pytest.mark.parametrize("fault", ["write:105", "wait:105", "fdatasync:100"])
def test_first_error_of_a_file_is_final_and_the_others_are_synced(sync, fault):
    errors, calls = sync(fault)
    failed = int(fault[-3:])
    assert errors == {failed: EIO}
    later = [call for call in calls[calls.index(fault) + 1 :] if call.startswith("fdatasync")]
    assert sorted(later) == [f"fdatasync:{fd}" for fd in FILES if fd != failed]
