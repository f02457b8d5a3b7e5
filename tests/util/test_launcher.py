"""A program that starts a server learns its addresses without reading its log."""

import os
import subprocess
import sys
import tempfile
from pathlib import Path

import trio
from calls import TIMEOUT
from harness import Nats, Server

from liftbridge.util.launcher import ServerProcess, ServerReadinessListener, ServerReadyNotification
from liftbridge.util.processes import guarded


def test_server_reports_its_addresses_without_credentials(tmp_path):
    with (
        Nats(tmp_path / "nats", "authorization { token: hidden }") as nats,
        ServerReadinessListener() as readiness,
    ):
        config = {"nats.servers": [f"nats://hidden@127.0.0.1:{nats.port}"]}
        with Server(tmp_path / "server", config, embedded=False, environment=readiness.environment) as server:
            ready = readiness.wait(server.process.poll, TIMEOUT)
            assert ready == ServerReadyNotification("127.0.0.1", server.grpc_port, ready.nats)
            assert ready.nats[0].endswith(f"127.0.0.1:{nats.port}") and "hidden" not in ready.nats[0]
            assert not Path(readiness.environment["NOTIFY_SOCKET"]).parent.exists()
            assert server.stop() == 0
            assert "service manager" not in server.log


def test_wait_ends_when_the_process_exits_or_time_is_up():
    with ServerReadinessListener() as readiness, subprocess.Popen([sys.executable, "-c", ""]) as process:
        assert readiness.wait(process.poll, float("inf")) is None
        assert readiness.wait(lambda: None, 0.01) is None


async def test_async_wait_can_be_cancelled(tmp_path):
    server = ServerProcess([sys.executable, "-c", "input()"], {}, tmp_path / "log", lifeline=True)
    server.start()
    try:
        with trio.move_on_after(0.01) as scope:
            await server.wait_ready_async(float("inf"))
    finally:
        server.kill()
    assert scope.cancelled_caught


def test_process_can_be_stopped_and_started_again(tmp_path):
    command = guarded([sys.executable, "-c", "import os; print(os.environ['WORD'])"])
    server = ServerProcess(command, {"WORD": "ran"}, tmp_path / "log", lifeline=True)
    server.stop()  # before the first start, this does nothing
    for _ in range(2):
        server.start()
        assert server.wait_ready(float("inf")) is None
        assert (server.poll(), server.exit_requested) == (0, False)
        server.stop()
    assert (tmp_path / "log").read_text() == "ran\nran\n"


def test_temporary_directory_may_be_too_long_for_a_socket(tmp_path, monkeypatch):
    deep = tmp_path / ("x" * 120)
    deep.mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(deep))
    with ServerReadinessListener() as readiness:
        assert os.path.exists(readiness.environment["NOTIFY_SOCKET"])
