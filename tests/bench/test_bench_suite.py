"""`make bench` and `make bench-check` with small message counts."""

import importlib.util
import json
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from harness import Done, run_python
from rounds import soak

BENCHMARKS = Path(__file__).parent.parent.parent / "benchmarks"
COUNTS = ("1 replica", "3 replicas")
MACHINE = {"cpu": "2 x Fast", "python": "CPython 3.11.7"}


@pytest.fixture
def part(monkeypatch):
    """Imports a module of benchmarks/, which is no package."""
    monkeypatch.syspath_prepend(str(BENCHMARKS))
    return importlib.import_module


def script(name: str, *arguments: object, cwd: Path, seconds: float = 200) -> Done:
    return run_python(BENCHMARKS / name, *arguments, folder=cwd, seconds=seconds)


def rows(text: str, heading: str) -> "list[list[str]]":
    """The cells of the table below a heading, without its head."""
    lines = text.partition(f"### {heading}\n\n")[2].partition("\n\n")[0].splitlines()[2:]
    return [[cell.strip() for cell in line.strip("|").split("|")] for line in lines]


def test_make_bench_compares_with_jetstream(tmp_path):
    arguments = ["--only", "ingest", "--only", "publish", "--share", 0.002, "--repeat", 1]
    done = script("run.py", *arguments, cwd=tmp_path)
    assert done.status == 0, done.err
    ingest = rows(done.out, "ingest")
    assert [row[:3] for row in ingest] == [
        ["ingest", "never", "liftbridge"],
        ["ingest", "never", "jetstream"],
        ["", "", "ratio"],
        ["ingest", "always", "liftbridge"],
        ["ingest", "always", "jetstream"],
        ["", "", "ratio"],
    ]
    published = rows(done.out, "publish")
    assert [row[0] for row in published if row[2] == "liftbridge"] == [
        *["pipelined over NATS"] * 2,
        *["PublishAsync"] * 2,
        *["PublishAsync, one at a time"] * 2,
        *["Publish, one at a time"] * 2,
    ]
    ours, theirs, ratio = (float(row[3].replace(",", "")) for row in published[:3])
    assert ratio == pytest.approx(ours / theirs, abs=0.01)
    reports = json.loads((tmp_path / "build" / "bench.json").read_text())
    assert [report["command"] for report in reports] == ["ingest"] * 2 + ["publish"] * 8
    assert all(len(report["results"]) == 2 for report in reports)


def test_make_bench_delivers_and_recovers(tmp_path):
    names = [name for section in ("subscribe", "e2e", "recover") for name in ("--only", section)]
    plots = ["--plots", "plots"] if importlib.util.find_spec("matplotlib") else []
    done = script("run.py", *names, *plots, "--share", 0.002, "--repeat", 1, cwd=tmp_path)
    assert done.status == 0, done.err
    named = [row[0] for row in rows(done.out, "subscribe")]
    assert named == ["replay", "replay", "", "replay, window 64 KiB", "tail", "tail", ""]
    assert [row[2] for row in rows(done.out, "e2e")] == ["liftbridge", "jetstream", "ratio"] * 2
    assert [row[-1] for row in rows(done.out, "recover")] == ["0", "0"]
    if plots:
        assert len(list((tmp_path / "plots").glob("*.png"))) == 7


def test_make_bench_mixes_and_replicates(tmp_path):
    names = ["--only", "mixed", "--only", "replicate"]
    done = script("run.py", *names, "--share", 0.002, "--repeat", 1, cwd=tmp_path)
    assert done.status == 0, done.err
    assert [row[2] for row in rows(done.out, "mixed")] == ["liftbridge", "jetstream", "ratio"]
    replicated = [row[1:3] for row in rows(done.out, "replicate")]
    assert replicated == [[sync, count] for sync in ("never", "always") for count in COUNTS]


def test_make_bench_draws_curves(tmp_path):
    names = [name for section in ("subscribers", "partitions", "log") for name in ("--only", section)]
    plots = ["--plots", "plots"] if importlib.util.find_spec("matplotlib") else []
    arguments = [
        "--share",
        0.005,
        "--repeat",
        1,
        "--subscribers",
        1,
        50,
        "--partitions",
        100,
        "--log-megabytes",
        96,
    ]
    done = script("run.py", *names, *plots, *arguments, cwd=tmp_path)
    assert done.status == 0, done.err
    for workload in ("replay", "tail"):
        assert [row[0] for row in rows(done.out, f"many subscribers, {workload}")] == ["1", "50"]
    assert "### a server with 100 partitions" in done.out
    assert "### log, 96 MiB in batches of 256 KiB" in done.out
    curve = json.loads((tmp_path / "build" / "bench.subscribers.json").read_text())["subscribers"]
    for runs in curve.values():
        assert all(run["messages_per_second"] > 0 for workload in runs.values() for run in workload)
    values = json.loads((tmp_path / "build" / "bench.log.json").read_text())["values"]
    for work in ("append", "read", "read_reverse", "recover", "compact"):
        assert all(figures[f"{work}_gib_cpu_s"][0] > 0 for figures in values.values()), work
    if plots:
        assert {path.name for path in (tmp_path / "plots").iterdir()} == {"subscribers.png", "partitions.png"}


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux tells the CPU time of other processes")
@pytest.mark.skipif(shutil.which("openssl") is None, reason="openssl is not installed")
def test_real_clients_run_on_both_systems_with_and_without_security(tmp_path):
    arguments = ["--only", "Python, replay", "--share", 0.01, "--repeat", 1, "--json", "runs.json"]
    # Not a fork, which could not give its children pipes for their input.
    command = [sys.executable, BENCHMARKS / "real_clients.py", *map(str, arguments)]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    (row,) = rows(done.stdout, "real clients")
    rates = {
        name: run["rate"] for name, (run,) in json.loads((tmp_path / "runs.json").read_text())[row[0]].items()
    }
    assert float(row[2]) == pytest.approx(rates["liftbridge"] / rates["jetstream"], abs=0.01)
    assert float(row[5]) == pytest.approx(rates["liftbridge secured"] / rates["jetstream secured"], abs=0.01)


# ---- bench-check ----


NAME = "publish over NATS, never"
CHECK = ["--rounds", 1, "--most-rounds", 3, "--repeat", 1, "--share", 0.02, "--only", NAME]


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
    assert int(row.split("|")[5]) == 3  # it was run again before that was said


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
        assert all(baseline["workloads"][workload.name]["best_us"] > 0 for workload in check.WORKLOADS)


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


@pytest.mark.soak
def test_event_loop_is_not_blocked_under_load(tmp_path):
    """The goal is 5 ms. Slow machines keep 10 ms of CPU time, with few exceptions."""
    arguments = ["--share", soak(0.03, 0.1), "--partitions", soak(300, 1000), "--most", 10]
    arguments += ["--only", "PublishAsync, never", "--only", "replay, always"]
    done = script("steps.py", *arguments, cwd=tmp_path)
    assert done.status == 0, done.out + done.err
    assert "| replay, always |" in done.out


def test_reference_measures_cpu_time(part, tmp_path):
    found = part("reference").measure(tmp_path)
    assert set(found) == {"checksum", "interpreter", "file", "socket"}
    assert all(ms > 0 for ms in found.values())
    assert list(tmp_path.iterdir()) == []
