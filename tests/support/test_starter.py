import os
import subprocess
import sys
from pathlib import Path

import pytest
from starter import AVAILABLE
from waiting import until

# The started program must never end by itself, or the test would not show what has ended it.
PROGRAM = """
import os, signal
from starter import Starter

waiting = "import os, signal; print(os.getpid(), flush=True); signal.pause()"
Starter().command(["-c", waiting], dict(os.environ), files=(0, 1, 2))
signal.pause()
"""


def _runs(pid):
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except OSError:
        return False


@pytest.mark.skipif(not AVAILABLE, reason="servers are forked on Linux only")
def test_started_processes_end_when_the_tests_are_killed():
    environment = {**os.environ, "PYTHONPATH": str(Path(__file__).parent)}
    with subprocess.Popen(
        [sys.executable, "-c", PROGRAM], env=environment, stdout=subprocess.PIPE, text=True
    ) as tests:
        try:
            pid = int(tests.stdout.readline())
            assert _runs(pid)
        finally:
            tests.kill()

    until(lambda: not _runs(pid), describe=lambda: "the process has outlived the tests")
