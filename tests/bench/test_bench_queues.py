"""A short run of `benchmarks/queues.py`."""

import importlib.util
import shutil
import subprocess
import sys

from test_bench_suite import BENCHMARKS


def printed(script, *arguments, folder):
    """Run a script, which has to succeed. It starts processes of its own, so it is no fork of the tests."""
    command = [sys.executable, BENCHMARKS / script, *map(str, arguments)]
    done = subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=110)
    assert done.returncode == 0, done.stderr + done.stdout
    return done.stdout


def test_systems_are_compared(tmp_path):
    redis = bool(shutil.which("redis-server") and importlib.util.find_spec("hiredis"))
    systems = ["liftbridge", "jetstream", *["redis"] * redis]
    small = ["--jobs", 200, "--workers", 1, "--seconds", 0.05, "--repeat", 1, "--sync", "never"]
    table = printed("queues.py", "--system", *systems, *small, folder=tmp_path)
    assert table.count("| never |") == 3 + 2 * redis
    assert list(tmp_path.iterdir()) == []
