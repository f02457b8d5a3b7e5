"""Messages to the service manager (systemd), received on a socket of the test."""

import contextlib
import json
import os
import signal
import socket
import tempfile
import time

import pytest
import trio
import trio.testing
from calls import TIMEOUT
from harness import Server, run_command

from liftbridge.broker.lifecycle import ServerPhase, ServerPhaseTracker
from liftbridge.broker.obs import notify


class Manager:
    """The socket of a service manager."""

    def __init__(self, address):
        self.socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self.socket.bind(address)

    def heard(self):
        """The messages that have arrived, each as a dictionary."""
        self.socket.setblocking(False)
        found = []
        with contextlib.suppress(BlockingIOError):
            while True:
                found.append(parsed(self.socket.recv(4096)))
        return found

    def wait(self, name, text="1"):
        """Wait for a message with this line, and return all until then."""
        self.socket.settimeout(TIMEOUT)
        found = []
        while not found or found[-1].get(name) != text:
            found.append(parsed(self.socket.recv(4096)))
        return found


def parsed(data):
    return dict(line.split("=", 1) for line in data.decode().splitlines())


@pytest.fixture
def environment():
    """That of a process which a service manager has started."""
    with tempfile.TemporaryDirectory(prefix="lb") as folder:  # tmp_path is too long for a socket on macOS
        yield {"NOTIFY_SOCKET": f"{folder}/notify", "WATCHDOG_USEC": "30000000"}


@pytest.fixture
def manager(environment):
    manager = Manager(environment["NOTIFY_SOCKET"])
    with manager.socket:
        yield manager


@pytest.fixture
def notifier(manager, environment):
    notifier = notify.from_environment(environment)
    yield notifier
    notifier.close()


async def test_blocked_event_loop_sends_no_watchdog_messages(manager, environment):
    notifier = notify.from_environment(environment | {"WATCHDOG_USEC": "3000"})
    async with trio.open_nursery() as nursery:
        nursery.start_soon(notifier.run)
        await trio.testing.wait_all_tasks_blocked()
        assert manager.heard()[0]["WATCHDOG"] == "1"
        time.sleep(0.02)  # a task that blocks the loop for several times the limit
        assert manager.heard() == []
        await trio.to_thread.run_sync(manager.wait, "WATCHDOG")
        nursery.cancel_scope.cancel()


def test_each_phase_is_reported_to_the_service_manager(manager, notifier):
    reasons = ["waiting for NATS"]
    notifier.reasons = lambda: reasons
    lifecycle = ServerPhaseTracker(notifier.enter)
    notifier.send_periodic()
    notifier.send_periodic()
    assert manager.heard() == [
        {"WATCHDOG": "1", "EXTEND_TIMEOUT_USEC": "60000000", "STATUS": "waiting for NATS"},
        {"WATCHDOG": "1", "EXTEND_TIMEOUT_USEC": "60000000"},
    ]
    lifecycle.enter(ServerPhase.RELOADING)  # the files are read when the server has started
    reasons.clear()
    lifecycle.enter(ServerPhase.SERVING)
    assert manager.heard() == [{"READY": "1", "STATUS": "serving clients"}]
    lifecycle.enter(ServerPhase.RELOADING)
    (reloading,) = manager.heard()
    assert reloading["RELOADING"] == "1" and int(reloading["MONOTONIC_USEC"]) > 0
    lifecycle.enter(ServerPhase.STOPPING)
    lifecycle.enter(ServerPhase.SERVING)  # the reload ends too late
    notifier.send_periodic()
    assert manager.heard() == [{"STOPPING": "1", "STATUS": "stopping"}, {"WATCHDOG": "1"}]


def test_service_manager_that_does_not_read_delays_nothing(manager, notifier):
    for _ in range(1000):
        notifier.send_periodic()
    notifier.enter(ServerPhase.SERVING)
    seen = manager.heard()
    assert 0 < len(seen) < 1000
    notifier.send_periodic()
    assert [each["READY"] for each in manager.heard() if "READY" in each] == ["1"]


def test_line_breaks_in_a_status_are_escaped(manager, notifier):
    notifier.reasons = lambda: ["no route\nMAINPID=1"]
    notifier.send_periodic()
    assert manager.heard()[0]["STATUS"] == r"no route\nMAINPID=1"


@pytest.mark.parametrize(
    ("variables", "watched"),
    [
        ({"WATCHDOG_USEC": "30000000", "WATCHDOG_PID": str(os.getpid())}, True),
        ({"WATCHDOG_USEC": "30000000", "WATCHDOG_PID": "1"}, False),
        ({"WATCHDOG_USEC": "0"}, False),
        ({"WATCHDOG_USEC": "soon"}, False),
        ({}, False),
    ],
)
def test_only_the_watched_process_sends_watchdog_messages(manager, environment, variables, watched):
    environment = {"NOTIFY_SOCKET": environment["NOTIFY_SOCKET"], "OTHER": "1", **variables}
    with contextlib.closing(notify.from_environment(environment)) as notifier:
        notifier.send_periodic()
    assert environment == {"OTHER": "1"}, "a child process would find them"
    assert ("WATCHDOG" in manager.heard()[0]) == watched


def test_missing_service_manager_is_logged_and_ignored(tmp_path, caplog):
    assert notify.from_environment({}) is None
    assert notify.from_environment({"NOTIFY_SOCKET": str(tmp_path / "gone")}) is None
    assert "cannot be reached" in caplog.text


@pytest.mark.skipif(not hasattr(os, "pidfd_open"), reason="abstract sockets are a feature of Linux")
def test_abstract_socket_of_the_service_manager_is_supported():
    name = f"liftbridge-test-{os.getpid()}"
    manager = Manager(f"\0{name}")
    with manager.socket:
        with contextlib.closing(notify.from_environment({"NOTIFY_SOCKET": f"@{name}"})) as notifier:
            notifier.enter(ServerPhase.SERVING)
        assert manager.heard()[0]["READY"] == "1"


def test_server_reports_start_reload_and_stop(tmp_path, manager, environment):
    with Server(tmp_path / "server", environment=environment) as server:
        assert "EXTEND_TIMEOUT_USEC" in manager.wait("READY")[0]
        os.kill(server.pid, signal.SIGHUP)
        assert any("RELOADING" in each for each in manager.wait("READY"))
        assert server.stop() == 0
        assert manager.wait("STOPPING")


def test_json_log_contains_the_reason_of_a_failed_start(tmp_path):
    """Every line is a JSON object."""
    blocked = tmp_path / "file"
    blocked.write_text("")
    done = run_command(
        "--data-dir",
        str(blocked),
        "--port",
        "0",
        environment={**os.environ, "LIFTBRIDGE_LOGGING_FORMAT": "json"},
    )
    lines = [json.loads(line) for line in done.err.splitlines()]
    assert done.status == 1
    assert lines[-1]["level"] == "fatal" and str(blocked) in lines[-1]["message"]
