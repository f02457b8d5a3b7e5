"""The examples of docs/guides/tables.md run as written and print what they show."""

import re
from pathlib import Path

from harness import Server, run_python

PAGE = (Path(__file__).parents[2] / "docs" / "guides" / "tables.md").read_text(encoding="utf-8")
BLOCKS = re.findall(r"^```(python|console)\n(.*?)^```", PAGE, re.MULTILINE | re.DOTALL)
SHELL = """
import shlex, subprocess, sys
sys.stdout.reconfigure(line_buffering=True)
def shell(line):
    command = [sys.executable, "-m", "liftbridge.cli.main", *shlex.split(line)[1:]]
    subprocess.run([*command, "--server", "127.0.0.1:9292"], check=True)
"""


def test_page_leads_from_a_stream_to_a_chart(tmp_path):
    program, shown = [SHELL], []
    for language, text in BLOCKS:
        lines = text.splitlines()
        if language == "python":
            program += lines
            shown += [line[2:] for line in lines if line.startswith("# ")]
        else:
            program += [f"shell({line[2:]!r})" for line in lines if line.startswith("$ ")]
            shown += [line for line in lines if not line.startswith("$ ")]
    with Server(tmp_path / "server") as server:
        code = "\n".join(program).replace("127.0.0.1:9292", server.address)
        done = run_python("-c", code, folder=tmp_path, seconds=100)
    assert done.status == 0, done.err
    assert done.out.splitlines() == shown
    chart = (tmp_path / "sales.html").read_text(encoding="utf-8")
    assert '"bar"' in chart and chart.count('"item": "item-') == 21
