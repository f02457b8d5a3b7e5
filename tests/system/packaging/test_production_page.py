"""docs/production.md works as printed: only its ports are replaced.

One Bash session runs the `sh` blocks in their order, with the installed `liftbridge` and no test settings. A
`python` block is saved under the name in its first line. A `text` block has lines that the block before it
must print, in which `...` stands for any text.
"""

from __future__ import annotations

import os
import re
import shutil
import signal
import socket
import ssl
import subprocess
import sys
import urllib.error
import urllib.request
from contextlib import suppress
from pathlib import Path

import pytest
import yaml
from pages import blocks
from ports import free_port
from waiting import TIMEOUT

from liftbridge.client import sync

ROOT = Path(__file__).parents[3]
BLOCKS = list(blocks(ROOT / "docs" / "production.md"))
PORT = re.compile(r"\b(?:929|930|422|622)[123]\b")


class Shell:
    """A Bash session that starts in the repository, and ends at the first command that fails."""

    def __init__(self, home: Path) -> None:
        self.folder = home / "liftbridge-cluster"
        self._home = home
        inherited = {name: text for name, text in os.environ.items() if not name.startswith("LIFTBRIDGE_")}
        path = os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]])
        self._process = subprocess.Popen(
            ["bash", "-euo", "pipefail"],
            cwd=ROOT,
            env={**inherited, "HOME": str(home), "XDG_CONFIG_HOME": str(home), "PATH": path},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            start_new_session=True,
        )

    def __enter__(self) -> Shell:
        return self

    def __exit__(self, *exception: object) -> None:
        # The servers are in the shell's process group, and their NATS servers end with them.
        with self._process, suppress(ProcessLookupError):
            os.killpg(self._process.pid, signal.SIGKILL)
        for log in sorted(self.folder.glob("*.log")):  # pytest shows them after a failure
            print(f"--- {log.name}\n{log.read_text()}")

    def run(self, script: str) -> str:
        """Run commands, and return their output and errors."""
        source, output = self._home / "block.sh", self._home / "block.out"
        source.write_text(script)
        print(f"source ~/{source.name} < /dev/null &> ~/{output.name}; echo", file=self._process.stdin)
        self._process.stdin.flush()
        succeeded = self._process.stdout.readline()
        said = output.read_text()
        print(f"{script}{said}")
        assert succeeded and "Traceback" not in said, f"{script}{said}"
        return said


def check_output(shown, said):
    # As the page says, the status notices only after some seconds that the group has caught up.
    said = said.replace("The servers are well, but some work is not being done", "All is well")
    lines = iter(said.splitlines())
    for line in shown.splitlines():
        pattern = ".*".join(map(re.escape, line.split("...")))
        assert any(re.fullmatch(pattern, each.strip()) for each in lines), f"{line!r} is not in:\n{said}"


def check_metrics(folder):
    """The settings for Prometheus can read the metrics of all servers, which need the token."""
    (job,) = yaml.safe_load((folder / "prometheus.yml").read_text())["scrape_configs"]
    tls = ssl.create_default_context(cafile=folder / job["tls_config"]["ca_file"])
    opener = urllib.request.build_opener(
        urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=tls)
    )
    token = (folder / job["authorization"]["credentials_file"]).read_text().strip()
    for target in job["static_configs"][0]["targets"]:
        url = f"{job['scheme']}://{target}/metrics"
        request = urllib.request.Request(url, headers={"Authorization": f"Bearer {token}"})
        with opener.open(request, timeout=TIMEOUT) as response:
            assert b"\nliftbridge_ready " in response.read()
        with pytest.raises(urllib.error.HTTPError) as refused:
            opener.open(url, timeout=TIMEOUT)
        with refused.value as response:
            assert response.code == 401


def check_logins(folder, api_port, nats_port):
    """The policy limits a client, and NATS needs TLS and a login."""
    tls = sync.tls_context(ca=folder / "ca.pem")
    with sync.connect(f"127.0.0.1:{api_port}", tls=tls, token=folder / "shop.token") as client:
        with pytest.raises(sync.PermissionDeniedError):
            client.delete_stream("orders")
    with socket.create_connection(("127.0.0.1", nats_port), TIMEOUT) as nats, nats.makefile() as lines:
        greeting = lines.readline()
    assert '"auth_required":true' in greeting and '"tls_required":true' in greeting


def check_restored_orders(shell):
    """The restored stream has every acked order, and the group has kept its position."""
    stored = shell.run("liftbridge subscribe orders --all-partitions --until-end --format '%s\\n'")
    assert sorted(map(int, stored.split())) == list(range(1, 501))
    assert shell.run("python consumer.py") == ""


@pytest.mark.long
@pytest.mark.timeout(300)
def test_page_works_as_printed(tmp_path):
    ports = {port: free_port() for port in {port for block in BLOCKS for port in PORT.findall(block.text)}}
    with Shell(tmp_path) as shell:
        said = None
        for block in BLOCKS:
            text = PORT.sub(lambda port: str(ports[port[0]]), block.text)
            if block.excuse or (text.startswith("promtool") and not shutil.which("promtool")):
                said = None
            elif block.kind == "python":
                (shell.folder / text.split()[1]).write_text(text)
            elif block.kind == "sh":
                if block is BLOCKS[-1]:  # it stops the servers
                    check_metrics(shell.folder)
                    check_logins(shell.folder, ports["9291"], ports["4221"])
                    check_restored_orders(shell)
                said = shell.run(text)
            elif said is not None:
                check_output(text, said)


def test_only_the_installation_is_not_run():
    assert [block.excuse for block in BLOCKS if block.excuse] == [BLOCKS[0].excuse]
    assert {block.kind for block in BLOCKS} == {"sh", "python", "text"}
