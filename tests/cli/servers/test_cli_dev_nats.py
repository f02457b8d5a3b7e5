"""`liftbridge dev` when its NATS port is already in use."""

import socket
import threading

import pytest
from dev_command import Dev
from harness import Nats, Server
from ports import free_port
from waiting import TIMEOUT

from liftbridge.admin.dev.nats_probe import running_nats
from liftbridge.admin.errors import CommandError

NAMESPACE = "liftbridge-default"
PROBE_TIMEOUT = "liftbridge.admin.dev.nats_probe._PROBE_TIMEOUT"
PATIENT_PROBE = f"patch({PROBE_TIMEOUT!r}, {TIMEOUT})"


@pytest.fixture(autouse=True)
def _patient_probe(monkeypatch):
    """On a busy machine, a program may take more than two seconds to greet."""
    monkeypatch.setattr(PROBE_TIMEOUT, TIMEOUT)


@pytest.fixture
def nats(tmp_path):
    with Nats(tmp_path / "nats") as running:
        yield running


def test_running_nats_server_is_used_by_only_one_cluster(tmp_path, nats):
    assert running_nats(nats.port, NAMESPACE) == nats.url
    running = Dev(tmp_path / "data", 1, nats_port=nats.port, prepare=PATIENT_PROBE)
    try:
        running.wait("Ctrl-C stops")
        assert f"NATS   {nats.url}, which was running already\n" in running.printed
        second = Dev(tmp_path / "second", 1, nats_port=nats.port, prepare=PATIENT_PROBE)
        assert second.process.wait(60) == 1
        second.wait("another Liftbridge cluster uses the NATS server")
        assert "--nats-port" in second.printed
        assert running_nats(nats.port, "other") == nats.url
        assert running.stop() == 0
    finally:
        running.process.kill()
        running.process.wait()
    assert nats.process.poll() is None


def test_embedded_nats_of_another_cluster_is_refused(tmp_path):
    with Server(tmp_path / "server") as server:
        port = int(server.nats_url.rpartition(":")[2])
        with pytest.raises(CommandError, match="another Liftbridge cluster"):
            running_nats(port, NAMESPACE)


def test_port_without_listener_has_no_nats_server():
    assert running_nats(free_port(), NAMESPACE) is None
    assert running_nats(0, NAMESPACE) is None


@pytest.mark.parametrize("greeting", [b"SSH-2.0-OpenSSH_9.2\r\n", b"INFO nonsense\r\n", b"INFO 1\r\n", b""])
def test_other_program_on_the_nats_port_is_reported(greeting):
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.settimeout(10)

        def answer():
            connection, _ = listener.accept()
            with connection:
                connection.sendall(greeting)

        thread = threading.Thread(target=answer)
        thread.start()
        with pytest.raises(CommandError, match=r"not a NATS server.*--nats-port"):
            running_nats(listener.getsockname()[1], NAMESPACE)
        thread.join()


def test_nats_server_that_requires_a_login_is_refused(tmp_path):
    with Nats(tmp_path, "authorization { token: secret }") as nats:
        with pytest.raises(CommandError, match=r"requires a login.*--nats-port"):
            running_nats(nats.port, NAMESPACE)
