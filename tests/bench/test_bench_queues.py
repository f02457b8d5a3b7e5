"""Short runs of `benchmarks/queues.py` and `queue_faults.py`, and what the latter finds."""

import importlib
import shutil
import subprocess
import sys
from collections import Counter

import pytest
from test_bench_suite import BENCHMARKS

BEGUN, ENDED, CONFIRMED = range(3)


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


def test_workers_do_each_job_under_faults(tmp_path):
    # With this seed, the first fault of the servers is a kill.
    small = ["--jobs", 600, "--workers", 6, "--job-seconds", 0.01, "--slow", 1, "--lease", 2]
    faults = ["--server-faults", 1, "--pause", 1, "--seed", 1]
    table = printed("queue_faults.py", *small, *faults, folder=tmp_path)
    assert "| good jobs done | 598 |" in table
    assert "| leader killed | 1 |" in table


@pytest.mark.parametrize(
    ("workers", "dead", "found"),
    [
        ([[(BEGUN, 0, 1), (ENDED, 0, 2), (CONFIRMED, 0, 3)]], [1], {}),
        ([[(BEGUN, 0, 1)]], [1], {"not done": 1}),
        (
            [[(BEGUN, 0, 4)], [(BEGUN, 0, 1), (ENDED, 0, 2), (CONFIRMED, 0, 3)]],
            [1],
            {"begun after their confirmation": 1},
        ),
        ([[(BEGUN, 0, 1), (ENDED, 0, 2)]], [0, 1], {"good, but dead": 1}),
        ([[(BEGUN, 0, 1), (ENDED, 0, 2)]], [], {"bad, and not exactly one dead letter": 1}),
        ([[(BEGUN, 0, 1), (ENDED, 0, 2)]], [1, 1], {"bad, and not exactly one dead letter": 1}),
    ],
)
def test_every_kind_of_wrong_job_is_found(monkeypatch, workers, dead, found):
    monkeypatch.syspath_prepend(str(BENCHMARKS))
    faults = importlib.import_module("queue_faults")
    result = faults.Result()
    faults.check([faults.Kind.SLEEPS, faults.Kind.FAILS], workers, Counter(dead), 10.0, result)
    assert {kind: count for kind, count in result.counts.items() if kind in faults.WRONG} == found
