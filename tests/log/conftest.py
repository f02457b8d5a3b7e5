"""Fixtures of the tests of the log: processes on a simulated disk."""

import os
import stat
import tempfile
from contextlib import closing
from pathlib import Path

import pytest
from disk.machine import Machine, build, missing
from log_helpers import MEMORY


@pytest.fixture(autouse=True, scope="module")
def instant_syncs():
    """Do not wait for the real disk: only the simulated one can tell whether a sync has happened.

    A sync of a closed descriptor, or of a pipe or device, is still an error.
    """
    fsync = os.fsync

    def sync(descriptor):
        if stat.S_IFMT(os.fstat(descriptor).st_mode) not in (stat.S_IFREG, stat.S_IFDIR):
            fsync(descriptor)

    with pytest.MonkeyPatch.context() as patch:
        for name in ("fsync", "fdatasync"):
            patch.setattr(os, name, sync, raising=False)
        yield


@pytest.fixture(scope="session")
def shared_machine():
    if reason := missing():
        pytest.skip(reason)
    with closing(Machine(build())) as machine:
        yield machine


@pytest.fixture
def machine(shared_machine):
    """A worker on the simulated disk. Tests share it, unless one fails or times out during a task."""
    yield shared_machine
    shared_machine.discard_if_interrupted()


@pytest.fixture
def scratch(request):
    """An empty directory in memory where there is one: thousands of crashes need no syncs of a real disk."""
    if MEMORY is None:
        yield request.getfixturevalue("tmp_path")
        return
    with tempfile.TemporaryDirectory(prefix="liftbridge-", dir=MEMORY) as directory:
        yield Path(directory)
