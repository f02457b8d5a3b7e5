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
from ports import free_port
from s3_server import BUCKET, S3

PAGE = (Path(__file__).parents[3] / "docs" / "operations" / "disaster-recovery.md").read_text(
    encoding="utf-8"
)
WAYS = ("From a mirror", "From S3")
RESULT = re.compile(
    r"(?m)^(bill|ship): (\d+) skipped, (\d+) repeated after the point, (\d+) of (\d+) before it$"
)


def script_of(way):
    """The commands of the page, without the section of the other way."""
    (other,) = set(WAYS) - {way}
    text, sections = re.subn(rf"(?s)\n## {other}\n.*?(?=\n## )", "", PAGE)
    assert sections == 1
    blocks = "".join(re.findall(r"(?ms)^```console\n(.*?)^```", text))
    script = "\n".join(re.findall(r"(?m)^[$>] (.*)", blocks)).replace("acme-backups", BUCKET)
    return script.replace("9301", "$first_port").replace("9302", "$second_port")


def run_session(script, folder, variables):
    """Returns what the commands print. Nothing that they have started stays."""
    for port in ("$first_port", "$second_port"):
        script = script.replace(port, str(free_port()))
    path = os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]])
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


@pytest.mark.timeout(600)  # several programs and 300 orders, also on a busy machine
@pytest.mark.parametrize("way", WAYS)
def test_application_continues_after_the_loss_of_its_cluster(tmp_path, way):
    for code, name in re.findall(r"(?ms)^```python\n(# (\S+)\n.*?)^```", PAGE):
        (tmp_path / name).write_text(code)
    with S3() as storage:
        variables = (
            storage.variables | no_sync.preload() | no_sync.SWITCH | {"LIFTBRIDGE_BUSY_POLLING": "false"}
        )
        printed = run_session(script_of(way), tmp_path, variables)

    results = RESULT.findall(printed)
    assert [(part, skipped) for part, skipped, *_ in results] == [("bill", "0"), ("ship", "0")] * 3
    for _, _, _, repeated_before, confirmed in results[-2:]:
        assert int(repeated_before) == 0
        assert int(confirmed) >= 90, "the copy began after the first 100 orders"
    letters = [int(line) for line in printed.splitlines() if line.isdigit()]
    assert set(range(7, 200, 20)) <= set(letters)
    assert [letters.count(order) for order in (7, 27, 47)] == [1, 1, 1]
