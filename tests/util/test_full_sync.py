"""The syncs of macOS, in Python and in C, fall back to fsync only where F_FULLFSYNC does not exist."""

import errno
import fcntl
import os
import subprocess
from pathlib import Path

import pytest

from liftbridge.util.durable_files import sync_directory, sync_file

SOURCE = Path(__file__).parents[2] / "src/liftbridge"
PROGRAM = r"""
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <unistd.h>
static int failure, fsyncs;
#undef F_FULLFSYNC
#define F_FULLFSYNC 51
#define fcntl(fd, command) ((errno = failure) ? -1 : 0)
#define fsync(fd) (fsyncs++, 0)
#include "native/log/sync.h"
int main(int count, char **arguments) {
    failure = atoi(arguments[1]);
    int error = sync_data(0);
    printf("%d %d", error, fsyncs);
}
"""
cases = pytest.mark.parametrize(
    ("failure", "error", "fsyncs"),
    [(0, 0, 0), (errno.ENOTSUP, 0, 1), (errno.ENOTTY, 0, 1), (errno.EINVAL, 0, 1), (errno.EIO, errno.EIO, 0)],
)


@cases
@pytest.mark.parametrize(
    ("sync", "target"), [(sync_file, 0), (sync_directory, SOURCE)], ids=["file", "directory"]
)
def test_sync_of_python(monkeypatch, sync, target, failure, error, fsyncs):
    def full_sync(descriptor, command):
        if failure:
            raise OSError(failure, os.strerror(failure))

    synced, raised = [], 0
    monkeypatch.setattr(fcntl, "F_FULLFSYNC", 51, raising=False)
    monkeypatch.setattr(fcntl, "fcntl", full_sync)
    monkeypatch.setattr(os, "fsync", synced.append)
    try:
        sync(target)
    except OSError as found:
        raised = found.errno
    assert (raised, len(synced)) == (error, fsyncs)


@pytest.fixture(scope="module")
def program(tmp_path_factory):
    path = tmp_path_factory.mktemp("full_sync") / "program"
    command = ["cc", "-w", "-pthread", "-I", SOURCE, "-o", path, "-x", "c", "-"]
    subprocess.run(command, input=PROGRAM, text=True, check=True)
    return path


@cases
def test_sync_of_the_native_thread(program, failure, error, fsyncs):
    assert subprocess.check_output([program, str(failure)], text=True) == f"{error} {fsyncs}"
