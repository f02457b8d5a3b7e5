"""The defaults that the harness gives to the servers of tests."""

import os
import subprocess
import sys

import no_sync
import pytest

# A pipe cannot be synced, so only a call that is skipped succeeds.
SYNC_A_PIPE = "import os; os.fdatasync(os.pipe()[1]); os.fsync(os.pipe()[1])"


@pytest.mark.parametrize(("switch", "status"), [(no_sync.SWITCH, 0), ({}, 1)])
def test_syncs_are_skipped_only_on_request(switch, status):
    if not no_sync.preload():
        pytest.skip("libraries cannot be preloaded here")
    environment = {**os.environ, **no_sync.preload(), **switch}
    done = subprocess.run(
        [sys.executable, "-c", SYNC_A_PIPE], env=environment, capture_output=True, check=False
    )
    assert done.returncode == status, done.stderr
