"""The drill of docs/operations/disaster-recovery.md, as one shell session for each way to recover."""

import contextlib
import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import no_sync
import pytest
from harness import start_command, start_python
from ports import free_port
from rounds import soak
from s3_server import BUCKET, S3
from shell_programs import programs
from starter import AVAILABLE

ROOT = Path(__file__).parents[3]
PAGE = (ROOT / "docs" / "operations" / "disaster-recovery.md").read_text(encoding="utf-8")
PROGRAMS = {each.name: each.read_text(encoding="utf-8") for each in ROOT.glob("examples/drill/*.py")}
WAYS = ("From a mirror", "From S3", "From one server")
RESULT = re.compile(
    r"(?m)^(bill|ship): (\d+) skipped, (\d+) repeated after the point, (\d+) of (\d+) before it$"
)
ORDERS = soak(50, 100)  # for which each check waits
FORKS = soak(AVAILABLE, False)
# The shell knows only the process that waits for a fork. A file with that id has the id of the fork.
KILL_FORKS = """
kill() {
  local word words=()
  for word; do if [ -f "pids/$word" ]; then words+=("$(<"pids/$word")"); else words+=("$word"); fi; done
  builtin kill "${words[@]}"
}
"""


def script_of(way):
    """The commands of the page, without the sections of the other ways."""
    others = "|".join(set(WAYS) - {way})
    text, sections = re.subn(rf"(?s)\n### ({others})\n.*?(?=\n### )", "", PAGE)
    assert sections == len(WAYS) - 1
    blocks = "".join(re.findall(r"(?ms)^```console\n(.*?)^```", text))
    script = "\n".join(re.findall(r"(?m)^[$>] (.*)", blocks)).replace("acme-backups", BUCKET)
    return script.replace("9301", "$first_port").replace("9302", "$second_port")


@contextlib.contextmanager
def forked_programs(folder):
    """Yield a directory in which `liftbridge` and `python` run as forks, in the current directory."""
    (folder / "pids").mkdir()
    started = []

    def run(invocation):
        start = start_python if invocation.name == "python" else start_command
        process = start(invocation.words, invocation.environment, invocation.files)
        started.append(process)
        partial = folder / "pids" / f"{invocation.pid}.partial"  # the shell may be reading already
        partial.write_text(str(process.pid))
        partial.replace(partial.with_suffix(""))
        return process.wait()

    try:
        with programs(["liftbridge", "python"], run) as directory:
            yield directory
    finally:
        for process in started:
            process.kill()
            process.wait()


def three_ports():
    """Return the first of three consecutive free ports."""
    while True:
        first = free_port()
        with contextlib.suppress(AssertionError):
            free_port(range(first + 1, first + 2))
            free_port(range(first + 2, first + 3))
            return first


def run_session(script, folder, variables, directory):
    """Run a script with the programs of `directory`. Returns what they print, and leaves nothing running."""
    for port in ("$first_port", "$second_port"):
        script = script.replace(port, str(three_ports()))
    path = os.pathsep.join([directory, os.environ["PATH"]])
    output = folder / "session.out"
    with output.open("w") as file:
        session = subprocess.Popen(
            ["bash", "-euc", script],
            cwd=folder,
            env={"PATH": path, "HOME": str(folder), "LANG": "C.UTF-8", **variables},
            stdin=subprocess.DEVNULL,
            stdout=file,
            stderr=file,
            start_new_session=True,
        )
    try:
        status = session.wait()
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(session.pid, signal.SIGKILL)
        session.wait()
        for each in sorted(folder.glob("*.out")):
            print(f"{each.name}:\n{each.read_text()}")
    assert status == 0
    return output.read_text()


@pytest.mark.soak
@pytest.mark.timeout(600)  # several programs and 300 orders, also on a busy machine
@pytest.mark.parametrize(
    "way", [pytest.param(way, marks=() if way == "From S3" else pytest.mark.exhaustive) for way in WAYS]
)
def test_application_continues_after_the_loss_of_its_cluster(tmp_path, monkeypatch, way):
    monkeypatch.chdir(tmp_path)
    assert PROGRAMS["check.py"].count(" + 100))") == 1
    for name, code in PROGRAMS.items():
        (tmp_path / name).write_text(code.replace(" + 100))", f" + {ORDERS}))"))
    script = (KILL_FORKS if FORKS else "") + script_of(way)
    installed = contextlib.nullcontext(str(Path(sys.executable).parent))
    with S3() as storage, forked_programs(tmp_path) if FORKS else installed as directory:
        variables = (
            storage.variables | no_sync.preload() | no_sync.SWITCH | {"LIFTBRIDGE_BUSY_POLLING": "false"}
        )
        printed = run_session(script, tmp_path, variables, directory)

    results = RESULT.findall(printed)
    assert [(part, skipped) for part, skipped, *_ in results] == [("bill", "0"), ("ship", "0")] * 3
    for _, _, _, repeated_before, confirmed in results[-2:]:
        assert int(repeated_before) == 0
        assert int(confirmed) >= ORDERS - 10, "the copy began after the first check"
    letters = [int(line) for line in printed.splitlines() if line.isdigit()]
    assert set(range(7, 2 * ORDERS, 20)) <= set(letters)
    assert {letters.count(order) for order in range(7, ORDERS - 20, 20)} == {1}
    segments = list(tmp_path.glob("second/**/streams/*/*/*.log"))
    assert segments
    assert not any(b"Nats-Msg-Id" in each.read_bytes() for each in segments), "the stream is encrypted"
