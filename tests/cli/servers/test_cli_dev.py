"""`liftbridge dev --nodes 3`: growth from one server, a failed server and a restart."""

from __future__ import annotations

import contextlib
import os
import re
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest
from calls import TIMEOUT
from cli_support import cli
from dev_command import Dev

pytestmark = pytest.mark.quick

SERVED = re.compile(r"^ +(server\d) +(127\.0\.0\.1:\d+) +process (\d+)$", re.MULTILINE)


@contextlib.contextmanager
def dev(directory: Path, nodes: int, prepare: str = "", nats: str = "") -> Iterator[Dev]:
    running = Dev(directory, nodes, prepare=prepare, nats=nats)
    try:
        running.wait("Ctrl-C stops")
        yield running
    finally:
        running.process.kill()  # the servers notice
        running.process.wait()


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_single_server_grows_to_three_and_restarts(tmp_path):
    with dev(tmp_path, 1) as running:
        address = re.search(r"gRPC +(\S+)", running.printed)[1]
        cli(address, "stream", "create", "greetings")
        cli(address, "publish", "--stream", "greetings", "Good morning")
        assert running.stop() == 0
    with dev(tmp_path, 3) as running:
        servers = SERVED.findall(running.printed)
        assert [name for name, _, _ in servers] == ["server1", "server2", "server3"]
        for _, address, _ in servers:
            assert cli(address, "subscribe", "greetings", "--until-end").out.endswith("Good morning\n")
        assert "--replication-factor" not in running.printed and "--ack" not in running.printed
        cli(servers[0][1], "stream", "create", "copies", "--replication-factor", "3")
        os.kill(int(servers[1][2]), signal.SIGKILL)
        running.wait("server2 has exited and will be restarted")
        assert running.stop() == 0
        assert "lost the connection to NATS" not in running.printed, "it goes last"
    with dev(tmp_path, 3) as running:
        (address,) = (address for name, address, _ in SERVED.findall(running.printed) if name == "server2")
        assert {row.split("\t")[0] for row in cli(address, "stream", "list").out.splitlines()} == {
            "copies",
            "greetings",
        }
        assert running.stop() == 0
    fewer = Dev(tmp_path, 1)
    assert fewer.process.wait(TIMEOUT) == 1
    fewer.wait("start it with --nodes 3")


@pytest.mark.timeout(600)
@pytest.mark.parametrize("nodes", [1, 2])
def test_nats_gets_its_configuration(tmp_path, nodes):
    file = tmp_path / "nats.conf"
    file.write_text("listen: 127.0.0.1:-1\nmax_payload: 2KB\n")
    with dev(tmp_path / "data", nodes, nats=str(file)) as running:
        address = re.search(r"--server (\S+)", running.printed)[1]
        cli(address, "stream", "create", "large")
        assert "max_payload" in cli(address, "publish", "--stream", "large", "x" * 3000, status=1).err
        assert running.stop() == 0


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_removed_server_is_not_restarted(tmp_path):
    with dev(tmp_path, 3, "patch('liftbridge.admin.dev.supervisor.RESTART_DELAY', 0.1)") as running:
        cli(SERVED.search(running.printed)[2], "cluster", "remove", "server3", "--wait")
        running.wait("server3 is no longer a member of the cluster and is not restarted")
        assert running.stop() == 0
    with dev(tmp_path, 3) as running:
        assert [name for name, _, _ in SERVED.findall(running.printed)] == ["server1", "server2"]
        assert "server3 is no longer a member of the cluster and is not restarted" in running.printed
        assert running.stop() == 0


def test_failed_start_is_reported_with_the_server_name(tmp_path):
    (tmp_path / "server2").mkdir()
    (tmp_path / "server2" / "liftbridge").write_bytes(b"nonsense")
    running = Dev(tmp_path, 2)
    assert running.process.wait(TIMEOUT) == 1
    running.wait("server2 failed to start")
    assert re.search(r"^server2  liftbridge: .* is damaged", running.printed, re.MULTILINE)
