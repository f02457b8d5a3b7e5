import os
import subprocess
import sys
import time
from pathlib import Path

import pytest
from starter import AVAILABLE

PROGRAM = """
import os, sys, time
from starter import Starter

started = Starter().command(["-m", "liftbridge.cli.main", "publish", "x"], dict(os.environ))
print(started.pid, flush=True)
time.sleep(60)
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
        pid = int(tests.stdout.readline())
        assert _runs(pid)
        tests.kill()

    deadline = time.monotonic() + 20
    while _runs(pid):
        assert time.monotonic() < deadline, "the process has outlived the tests"
        time.sleep(0.01)
