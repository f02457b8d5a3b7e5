"""docs/production.md works as printed: only its addresses and the paths of NATS are replaced.

One Bash session runs the `sh` blocks in their order, with the installed `liftbridge` and no test settings. A
`python` block is saved under the name in its first line. A `text` block has lines that the block before it
must print, in which `...` stands for any text.
"""

from __future__ import annotations

import os
import re
import secrets
import shutil
import signal
import ssl
import subprocess
import sys
import urllib.error
import urllib.request
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import pytest
import trustme
import yaml
from first_start import alarming_lines
from pages import blocks
from ports import free_port
from waiting import TIMEOUT, until

from liftbridge.client import sync
from liftbridge.net.nats.embedded import find_nats_server

ROOT = Path(__file__).parents[3]
BLOCKS = list(blocks(ROOT / "docs" / "production.md"))

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="it needs more than one loopback address")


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


def check_rights(folder, host):
    tls = sync.tls_context(ca=folder / "cluster/admin/ca.pem")
    with sync.connect(f"{host}:9292", tls=tls, token=folder / "shop.token") as client:
        with pytest.raises(sync.PermissionDeniedError):
            client.delete_stream("orders")


def logs_of(shell):
    return "".join(log.read_text() for log in sorted(shell.folder.glob("*.log")))


def check_restored_orders(shell):
    """The restored stream has every acked order, and the group has kept its position."""
    stored = shell.run("liftbridge subscribe orders --all-partitions --until-end --format '%s\\n'")
    assert sorted(map(int, stored.split())) == list(range(1, 501))
    assert shell.run("python consumer.py") == ""


@contextmanager
def own_nats(folder):
    """Run the NATS server of a company, and yield what the page's words for it have to be replaced with."""
    folder.mkdir()
    authority, port = trustme.CA(), free_port()
    authority.cert_pem.write_to_path(folder / "ca.pem")
    authority.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(folder / "nats.pem")
    (folder / "nats-server.conf").write_text(
        f"listen: 127.0.0.1:{port}\nlog_file: nats.log\ntls {{ cert_file: nats.pem, key_file: nats.pem }}\n"
    )
    log = folder / "nats.log"
    with subprocess.Popen([find_nats_server(), "-c", "nats-server.conf"], cwd=folder) as nats:
        try:
            until(lambda: log.exists() and "Server is ready" in log.read_text())
            yield {
                "nats.example.org:4222": f"127.0.0.1:{port}",
                "/etc/nats": str(folder),
                "--signal reload": f"--signal reload={nats.pid}",
            }
        finally:
            nats.kill()


def follow(shell, chosen, replaced):
    """Run blocks of the page, and yield the commands of each with their output."""
    said = None
    for block in chosen:
        text = block.text
        for old, new in replaced.items():
            text = text.replace(old, new)
        if block.excuse or (text.startswith("promtool") and not shutil.which("promtool")):
            said = None
        elif block.kind == "python":
            (shell.folder / text.split()[1]).write_text(text)
        elif block.kind == "sh":
            said = shell.run(text)
            yield text, said
        elif said is not None:
            check_output(text, said)


def place_of(words):
    return next(place for place, block in enumerate(BLOCKS) if words in block.text)


@pytest.fixture
def host():
    """A loopback address on which the page's ports are free."""
    return f"127.{1 + secrets.randbelow(250)}.{secrets.randbelow(256)}.{1 + secrets.randbelow(250)}"


@pytest.mark.long
@pytest.mark.timeout(300)
def test_page_works_with_embedded_nats(tmp_path, host):
    chosen = [block for block in BLOCKS if "--nats-servers" not in block.text]
    with Shell(tmp_path) as shell:
        for text, said in follow(shell, chosen, {"127.0.0.1": host}):
            if text.startswith("seq 1 100"):  # nothing has gone wrong yet
                assert alarming_lines(logs_of(shell)) == []
            elif "liftbridge restore" in text:
                check_metrics(shell.folder)
                check_rights(shell.folder, host)
                check_restored_orders(shell)
            elif "add-host" in text:
                until(lambda: "as server logs-4" in logs_of(shell))
            assert "rollback" not in said
        assert "Operation was refused" not in logs_of(shell)


@pytest.mark.long
@pytest.mark.timeout(300)
def test_page_works_with_existing_nats(tmp_path, host):
    """What follows the two services does not depend on the kind of NATS."""
    embedded, existing = place_of("cluster init"), place_of("--nats-servers")
    chosen = BLOCKS[:embedded] + BLOCKS[existing : place_of("100 acked") + 1]
    with ExitStack() as running:
        replaced = {"127.0.0.1": host} | running.enter_context(own_nats(tmp_path / "nats"))
        shell = running.enter_context(Shell(tmp_path))
        assert list(follow(shell, chosen, replaced))
        assert alarming_lines(logs_of(shell)) == []


def test_only_the_installation_is_not_run():
    assert [block.excuse for block in BLOCKS if block.excuse] == [BLOCKS[0].excuse]
    assert {block.kind for block in BLOCKS} == {"sh", "python", "text"}


def test_two_services_need_one_file_and_no_openssl():
    text = "".join(block.text for block in BLOCKS[: place_of("100 acked")])
    assert re.findall(r"cat > (\S+)", text) == ["cluster.yaml"]
    assert not any("openssl" in block.text for block in BLOCKS)
