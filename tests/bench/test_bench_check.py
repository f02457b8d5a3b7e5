"""`make bench-check`: its verdict on made-up turns, and its workloads with small message counts."""

import sys

import pytest
import released
from bench_support import rows, script
from client_builds import BUILD_SECONDS
from deploy_tools import program

linux_only = pytest.mark.skipif(sys.platform != "linux", reason="only Linux tells the CPU time of others")
SAME, SLOWER, COSTLIER = (1.0, 1.0), (0.55, 1.0), (1.0, 1.15)  # ratios of the rate and of the CPU time


@pytest.fixture(name="check")
def _check(part):
    return part("check")


def pairs(check, ratios):
    """Pairs of turns with these ratios, on a machine whose speed changes from pair to pair."""
    speeds = [1 + number % 3 / 2 for number in range(len(ratios))]
    return [
        (check.Result(1000 * speed, 10 / speed), check.Result(1000 * speed * rate, 10 / speed * cpu))
        for speed, (rate, cpu) in zip(speeds, ratios, strict=True)
    ]


@pytest.mark.parametrize(
    ("ratios", "outcome", "status"),
    [
        ([SAME] * 8, "ok", 0),
        ([(2.0, 0.5)] * 8, "ok", 0),
        ([(0.85, 1.08)] * 8, "ok", 0),
        ([SAME] * 5 + [(0.5, 2.0)] * 3, "ok", 0),
        ([(0.5, 2.0)] * 5 + [(2.0, 0.5)] * 3, "too noisy to tell", 0),
        ([SLOWER] * 8, "lower rate", 1),
        ([COSTLIER] * 8, "more CPU time", 1),
        ([(0.5, 2.0)] * 6 + [(2.0, 0.5)] * 2, "lower rate, more CPU time", 1),
    ],
)
def test_verdict_needs_a_median_beyond_the_limit_and_turns_that_agree(check, capsys, ratios, outcome, status):
    assert check.report({"ingest": pairs(check, ratios)}, "main") == status
    printed = capsys.readouterr()
    assert f"| 8 | {outcome} |" in printed.out
    assert printed.err == (f"bench-check: worse than main: ingest ({outcome})\n" if status else "")


def test_workload_that_looks_worse_gets_more_rounds_until_it_is_cleared(check):
    steady, disturbed, slower = workloads = check.WORKLOADS[:3]
    ratios = {
        steady.name: iter([SAME] * 9),
        disturbed.name: iter([COSTLIER] * 3 + [SAME] * 6),
        slower.name: iter([SLOWER] * 9),
    }

    def one_round(due):
        return ((workload, pairs(check, [next(ratios[workload.name])] * 2)) for workload in due)

    results = check.run_rounds(workloads, one_round, rounds=3, max_rounds=9)
    assert [len(turns) for turns in results.values()] == [6, 12, 18]
    assert [check.judge(turns).failures for turns in results.values()] == [(), (), ("lower rate",)]


@pytest.mark.exhaustive
@linux_only
@pytest.mark.long
@pytest.mark.timeout(BUILD_SECONDS)
def test_every_workload_runs_against_the_last_release(check, run_benchmark, monkeypatch, capsys):
    """The release is the tests' build without optimization, so the verdicts mean nothing."""
    program("go")
    monkeypatch.setattr(check, "_build", released.environment)
    assert run_benchmark("check", "--share=0.01", "--rounds=1", "--most-rounds=1") in (0, 1)
    found = rows(capsys.readouterr().out)
    assert [(row[0], row[5]) for row in found] == [(workload.name, "2") for workload in check.WORKLOADS]
    assert all(float(cell.replace(",", "")) > 0 for row in found for cell in row[1:5])


@linux_only
def test_other_version_runs_in_its_own_environment(check, run_benchmark, tmp_path, monkeypatch, capsys):
    (tmp_path / "liftbridge.py").write_text("raise SystemExit('the other version')")
    monkeypatch.setattr(check, "_build", lambda _: {"PYTHONPATH": str(tmp_path)})
    assert run_benchmark("check", "--only=ingest") == 2
    assert "the other version" in capsys.readouterr().err


@linux_only
def test_workloads_with_replicas_are_not_skipped_without_go(run_benchmark, tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("PATH", str(tmp_path))
    assert run_benchmark("check") == 2
    assert "need Go" in capsys.readouterr().err


@linux_only
def test_unknown_commit_is_an_error(tmp_path):
    done = script("check.py", "--against", "no-such-commit", "--only", "ingest, never", cwd=tmp_path)
    assert done.status == 2
    assert "no commit 'no-such-commit'" in done.err


def test_steps_of_the_event_loop_are_measured(tmp_path):
    """`make bench-check` also limits their length, which depends on the machine."""
    arguments = ["--share", 0.02, "--partitions", 10]
    arguments += ["--only", "PublishAsync, never", "--only", "replay, always"]
    done = script("steps.py", *arguments, cwd=tmp_path)
    assert done.status == 0, done.out + done.err
    assert [row[0] for row in rows(done.out)] == ["PublishAsync, never", "replay, always"]
