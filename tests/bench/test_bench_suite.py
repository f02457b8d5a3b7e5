"""`make bench` and the other scripts of benchmarks/ with small message counts."""

import importlib.util
import json
import shutil
import statistics
import subprocess
import sys
from pathlib import Path

import no_sync
import pytest
from bench_support import BENCHMARKS, bench, rows, script
from harness import run_python, start_python
from ports import free_port
from rounds import soak

from liftbridge.bench.main import parser

COUNTS = ("1 replica", "3 replicas")


def compared(name, *policies):
    """For each sync policy, the first cells of the rows of a line that also runs on JetStream."""
    return [[[name, sync, "liftbridge"], [name, sync, "jetstream"], ["", "", "ratio"]] for sync in policies]


# By section, the first cells of the rows of each line.
ROWS = {
    "ingest": compared("ingest", "never", "always"),
    "publish": [
        *compared("pipelined over NATS", "never", "always"),
        *compared("PublishBatches", "never", "always"),
        *compared("PublishAsync", "never", "always"),
        *compared("PublishAsync, one at a time", "never", "always"),
        *compared("Publish, one at a time", "never", "always"),
    ],
    "subscribe": [
        *compared("replay", "never"),
        [["replay, window 64 KiB", "never", "liftbridge"]],
        *compared("replay in batches", "never"),
        *compared("tail", "never"),
    ],
    "e2e": compared("10,000 messages/s", "never", "always"),
    "mixed": compared("2 publishers, 4 subscribers", "never"),
    "recover": [
        [[name, "never", "liftbridge"]] for name in ("after kill -9", "after kill -9, no index files")
    ],
}
FIRST_LINES = """
import dataclasses, sys
import run

run.SECTIONS = [dataclasses.replace(section, lines=section.lines[:1]) for section in run.SECTIONS]
sys.exit(run.main())
"""


@pytest.mark.soak
def test_make_bench_prints_a_table_for_each_section(tmp_path):
    """The short version runs the first line of each section, and draws nothing."""
    program = soak(["-c", FIRST_LINES], [BENCHMARKS / "run.py"])
    expected = {section: soak(lines[:1], lines) for section, lines in ROWS.items()}
    names = [word for section in ROWS for word in ("--only", section)]
    plots = soak([], ["--plots", "plots"]) if importlib.util.find_spec("matplotlib") else []
    arguments = [*names, *plots, "--share", soak(0.001, 0.002), "--repeat", 1]
    importable = {"PYTHONPATH": str(BENCHMARKS)}
    done = run_python(*program, *arguments, folder=tmp_path, seconds=200, environment=importable)
    assert done.status == 0, done.err
    for section, lines in expected.items():
        assert [row[:3] for row in rows(done.out, section)] == [row for line in lines for row in line]
    assert {row[-1] for row in rows(done.out, "recover")} == {"0"}
    reports = json.loads((tmp_path / "build" / "bench.json").read_text())
    assert [(report["command"], len(report["results"])) for report in reports] == [
        (section, min(len(line), 2)) for section, lines in expected.items() for line in lines
    ]
    ours, theirs = (each["summary"]["messages_per_second"]["median"] for each in reports[0]["results"])
    speeds = [row[3] for row in rows(done.out, "ingest")[:3]]
    assert speeds == [f"{ours:,.0f}", f"{theirs:,.0f}", f"{ours / theirs:,.2f}"]
    if plots:
        assert len(list((tmp_path / "plots").glob("*.png"))) == len(reports)


def test_every_line_is_a_valid_command_with_its_own_plot(part, monkeypatch):
    run = part("run")
    monkeypatch.setattr(sys, "argv", ["run.py", "--plots", "plots"])
    options = run._options()
    assert {section.name for section in run.SECTIONS} == {*ROWS, "replicate"}
    for section in run.SECTIONS:
        for number, line in enumerate(section.lines, 1):
            parsed = parser().parse_args(run._arguments(section, number, line, options))
            assert (parsed.command, parsed.messages) == (section.name, line.messages)
            assert parsed.plot == Path("plots", f"{section.name}-{number}.png")


@pytest.mark.soak
def test_make_bench_compares_one_replica_with_three(part, tmp_path):
    suite = part("suite")
    (section,) = (each for each in suite.SECTIONS if each.name == "replicate")
    (line,) = section.lines
    small = ["--messages", 600, "--repeat", 1, *soak(["--sync", "always"], [])]
    out, _ = bench(*line.arguments, *small, "--json", cwd=tmp_path)
    table = suite.section_table(section, suite.outcomes(section, line, json.loads(out)))
    policies = soak(["always"], ["never", "always"])
    assert [row[1:3] for row in rows(table, "replicate")] == [[sync, n] for sync in policies for n in COUNTS]


@pytest.mark.soak
def test_make_bench_draws_curves(tmp_path):
    plots = ["--plots", "plots"] if importlib.util.find_spec("matplotlib") else []
    done = script(
        "run.py", "--only", "partitions", *plots, "--share", 0.005, "--partitions", 100, cwd=tmp_path
    )
    assert done.status == 0, done.err
    assert "### a server with 100 partitions" in done.out
    if plots:
        assert {path.name for path in (tmp_path / "plots").iterdir()} == {"partitions.png"}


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


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux tells the CPU time of other processes")
@pytest.mark.skipif(shutil.which("openssl") is None, reason="openssl is not installed")
def test_real_clients_run_on_both_systems_with_and_without_security(tmp_path, part, monkeypatch, capsys):
    arguments = [
        "--only",
        "Python, replay",
        "--share",
        0.02,
        "--repeat",
        1,
        "--json",
        tmp_path / "runs.json",
    ]
    monkeypatch.setattr(sys, "argv", ["real_clients.py", *map(str, arguments)])
    monkeypatch.setattr(subprocess, "Popen", ForkingPopen)
    # Another test could take a port that the system has chosen.
    monkeypatch.setattr(part("deployments"), "_free_ports", lambda count: [free_port() for _ in range(count)])
    part("real_clients").main()
    (row,) = rows(capsys.readouterr().out, "real clients")
    runs = json.loads((tmp_path / "runs.json").read_text())[row[0]]
    for cell, suffix in (row[2], ""), (row[4], " secured"):
        turns = zip(runs["liftbridge" + suffix], runs["jetstream" + suffix], strict=True)
        low, median, high = statistics.quantiles(ours["rate"] / theirs["rate"] for ours, theirs in turns)
        assert cell == ("level" if low <= 1 <= high else f"{median:.2f}")


def test_steps_of_the_event_loop_are_measured(tmp_path):
    """`make bench-check` also limits their length, which depends on the machine."""
    arguments = ["--share", 0.02, "--partitions", 10]
    arguments += ["--only", "PublishAsync, never", "--only", "replay, always"]
    done = script("steps.py", *arguments, cwd=tmp_path)
    assert done.status == 0, done.out + done.err
    assert "| replay, always |" in done.out
