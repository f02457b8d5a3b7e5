"""The runner of benchmarks/, and `make bench` and the other programs with small message counts."""

import itertools
import shutil
import subprocess
import sys
from functools import partial
from pathlib import Path

import no_sync
import pytest
from bench_support import rows, script
from deploy_tools import program
from harness import start_python
from rounds import soak

from liftbridge.bench.main import parser

linux_only = pytest.mark.skipif(sys.platform != "linux", reason="only Linux tells the CPU time of others")


class ForkingPopen(subprocess.Popen):
    """Starts our commands and the Python load as forks. Unlike `starter.Child`, it supports all pipes."""

    def _execute_child(self, *arguments):
        command, folder, pipes = arguments[0], arguments[5], arguments[10:16]
        if command[0] != sys.executable or not command[1].endswith(("-m", "python_load.py")):
            super()._execute_child(*arguments)
            return
        ends = pipes[0], pipes[3], pipes[5]
        files = tuple(number if end == -1 else end for number, end in enumerate(ends))
        with pytest.MonkeyPatch.context() as patch:
            patch.chdir(folder or Path.cwd())
            self.pid = start_python(command[1:], no_sync.SWITCH, files).pid
        self._child_created = True
        self._close_pipe_fds(*pipes)


@pytest.mark.parametrize(
    ("alternate", "expected"),
    [(False, {"a": [0, 2, 4], "b": [1, 3, 5]}), (True, {"a": [0, 3, 4], "b": [1, 2, 5]})],
)
def test_systems_take_turns(part, alternate, expected):
    count_calls = partial(next, itertools.count())
    assert part("runner").take_turns({"a": count_calls, "b": count_calls}, 3, alternate=alternate) == expected


def test_text_that_selects_no_workload_is_an_error(run_benchmark, capsys):
    assert run_benchmark("run", "--only=ingest", "--only=ingets") == 2
    assert "--only 'ingets' matches none of these workloads: ingest " in capsys.readouterr().err


def test_every_workload_of_make_bench_is_a_valid_command(part):
    commands = {parser().parse_args(workload.split()).command for workload in part("run").WORKLOADS}
    assert commands == {"ingest", "publish", "subscribe", "e2e", "mixed", "replicate", "recover"}


@pytest.mark.soak
def test_make_bench_prints_a_report_for_each_workload(part, tmp_path):
    """The short version runs two workloads. `replicate` has tests of its own, which reserve its ports."""
    workloads = soak(
        ["subscribe --tail", "recover --scan"],
        [each for each in part("run").WORKLOADS if not each.startswith("replicate")],
    )
    selection = [f"--only={each}" for each in workloads]
    done = script("run.py", *selection, "--share=0.002", "--turns=1", cwd=tmp_path)
    assert done.status == 0, done.err
    reports = done.out.split("\n$ liftbridge-bench ")[1:]
    for workload, report in zip(workloads, reports, strict=True):
        assert report.startswith(workload)
        assert "median" in report
        assert ("liftbridge / jetstream" in report) == (not workload.startswith("recover"))
    assert list((tmp_path / "build").iterdir()) == []


def test_make_bench_continues_after_a_failure_and_then_fails(part, run_benchmark, monkeypatch, capfd):
    monkeypatch.setattr(part("run"), "WORKLOADS", {"first": 1, "second": 1})
    assert run_benchmark("run") == 2
    assert capfd.readouterr().out.count("$ liftbridge-bench ") == 2


@linux_only
@pytest.mark.soak
def test_partitions_are_measured_in_each_state(run_benchmark, monkeypatch, capsys):
    monkeypatch.setattr(subprocess, "Popen", ForkingPopen)
    assert run_benchmark("partitions", "--share=0.01") == 0
    out = capsys.readouterr().out
    assert "| 100 partitions |" in out
    assert [float(row[1]) > 0 for row in rows(out)] == [True] * 5


def test_ratio_to_jetstream_is_level_unless_most_turns_agree(part):
    ratio, theirs = part("real_clients").ratio, [100, 200, 100, 200]
    assert ratio([150, 300, 150, 320], theirs) == "1.50"
    assert ratio([50, 100, 50, 90], theirs) == "0.50"
    assert ratio([150, 300, 150, 100], theirs) == "level"


@linux_only
@pytest.mark.skipif(shutil.which("openssl") is None, reason="openssl is not installed")
def test_python_client_runs_with_and_without_security(run_benchmark, monkeypatch, capsys):
    monkeypatch.setattr(subprocess, "Popen", ForkingPopen)
    assert run_benchmark("real_clients", "--only=Python, 1 server, replay", "--share=0.02", "--rounds=1") == 0
    (row,) = rows(capsys.readouterr().out)
    assert [bool(cell) for cell in row[1:]] == [True, False, True, False]


@pytest.mark.exhaustive
@linux_only
@pytest.mark.long
@pytest.mark.timeout(900)
def test_go_clients_run_on_both_systems_with_and_without_security(run_benchmark, capsys):
    program("go")
    program("openssl")
    assert run_benchmark("real_clients", "--only=Go, 1 server, replay", "--share=0.02", "--rounds=1") == 0
    (row,) = rows(capsys.readouterr().out)
    assert all(row)
