"""`make bench-check` with small message counts."""

import json
import sys

import pytest
from test_bench_suite import script

MACHINE = {"cpu": "2 x Fast", "python": "CPython 3.11.7"}
NAME = "publish over NATS, never"
CHECK = ["--rounds", 1, "--most-rounds", 2, "--repeat", 1, "--share", 0.02, "--only", NAME]


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux tells the CPU time of other processes")
def test_higher_cost_per_message_fails_the_check(tmp_path):
    """Compares with a baseline of equal cost, and with one of a tenth of the cost."""
    baseline = tmp_path / "baseline.json"
    other = {"machine": MACHINE}
    baseline.write_text(json.dumps({"format": 2, "baselines": [other]}))
    written = script("check.py", "--write", "--baseline", baseline, *CHECK, cwd=tmp_path)
    assert written.status == 0, written.err
    stored = json.loads(baseline.read_text())
    assert stored["baselines"][0] == other
    (own,) = stored["baselines"][1:]
    workload = own["workloads"]["publish over NATS, never"]
    assert 0 < workload["best_us"] <= workload["median_us"]
    assert {"cpu", "kernel", "python", "commit"} <= own["machine"].keys()
    # Runs this short differ by more than real ones do.
    same = script("check.py", "--baseline", baseline, "--tolerance", 900, *CHECK, cwd=tmp_path)
    assert same.status == 0, same.err
    assert "| publish over NATS, never |" in same.out
    workload["best_us"] /= 10
    baseline.write_text(json.dumps(stored))
    dearer = script("check.py", "--baseline", baseline, *CHECK, cwd=tmp_path)
    assert dearer.status == 1, dearer.out
    assert "More than 10 % dearer than the baseline: publish over NATS, never" in dearer.err
    (row,) = (line for line in dearer.out.splitlines() if line.startswith("| publish over NATS, never |"))
    assert int(row.split("|")[5]) == 2  # it was run again before that was said


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux tells the CPU time of other processes")
def test_cluster_workload_is_skipped_until_it_has_a_baseline(tmp_path):
    baseline, events = tmp_path / "baseline.json", "events, 3 replicas, 12 partitions"
    arguments = ["--baseline", baseline, *CHECK, "--only", events]
    written = script("check.py", "--write", *arguments, cwd=tmp_path)
    assert written.status == 0, written.err
    stored = json.loads(baseline.read_text())
    assert stored["baselines"][0]["workloads"].pop(events)["best_us"] > 0
    baseline.write_text(json.dumps(stored))
    done = script("check.py", "--tolerance", 900, *arguments, cwd=tmp_path)
    assert done.status == 0, done.err
    assert f"skipping {events!r}" in done.err


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        (None, "there is no baseline"),
        ("{", "cannot be read"),
        ('{"format": 0}', "another format"),
        (json.dumps({"format": 2, "baselines": []}), "there is no baseline"),
        (
            json.dumps({"format": 2, "baselines": [{"machine": MACHINE, "workloads": {}}]}),
            "measured with another 'publish over NATS, never'",
        ),
    ],
)
def test_incompatible_baseline_is_rejected(tmp_path, text, reason):
    baseline = tmp_path / "baseline.json"
    if text is not None:
        baseline.write_text(text)
    done = script("check.py", "--baseline", baseline, *CHECK, cwd=tmp_path)
    assert done.status == 2
    assert reason in done.err
    assert "make bench-baseline" in done.err


def test_committed_baselines_match_the_benchmarks(part):
    check = part("check")
    machines = [each["machine"] for each in json.loads(check.BASELINE.read_text())["baselines"]]
    assert machines
    for machine in machines:
        baseline = check.load(check.BASELINE, check.WORKLOADS, machine)
        assert baseline["machine"] == machine
        assert all(workload["best_us"] > 0 for workload in baseline["workloads"].values())


@pytest.mark.parametrize(
    ("facts", "reference", "factor"),
    [
        ({}, 10.0, 1.0),
        ({}, 8.0, 1.0),  # on the same machine nothing gets stricter
        ({}, 12.0, 1.2),
        ({"cpu": "2 x Slow"}, 20.0, 2.0),
        ({"cpu": "4 x Faster"}, 5.0, 0.5),
        ({"python": "CPython 3.14.0"}, 8.0, 0.8),
    ],
)
def test_different_machine_is_detected_by_reference_time(part, facts, reference, factor):
    check = part("check")
    baseline = {"machine": MACHINE, "reference_ms": {"checksum": 4.0, "file": 6.0}}
    found, why = check.scale(baseline, MACHINE | facts, {"checksum": reference / 2, "file": reference / 2})
    assert found == pytest.approx(factor)
    assert ("estimate" in why) == bool(facts)
    assert check.dearer([3.0, 2.2], 2.0 * found) == pytest.approx((1.1 / factor - 1) * 100)


def test_reference_measures_cpu_time(part, tmp_path):
    found = part("reference").measure(tmp_path)
    assert set(found) == {"checksum", "interpreter", "file", "socket"}
    assert all(ms > 0 for ms in found.values())
    assert list(tmp_path.iterdir()) == []
