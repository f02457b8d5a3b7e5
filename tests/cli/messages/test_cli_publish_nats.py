"""`liftbridge publish --nats`: what NATS refuses is an error."""

import signal
import subprocess
import sys

import pytest
from calls import TIMEOUT
from cli_support import cli, environment
from harness import Nats

USERS = """
max_payload: 1000
authorization {
  timeout: 60
  users: [ { user: reader, password: p, permissions: { publish: { deny: "orders" } } } ]
}
"""


@pytest.fixture(scope="module")
def nats(tmp_path_factory):
    with Nats(tmp_path_factory.mktemp("nats"), USERS) as server:
        yield server


@pytest.fixture
def login(tmp_path):
    file = tmp_path / "login"
    file.write_text("reader:p\n")
    return "--nats-creds", str(file)


@pytest.mark.parametrize("lines", [b"one\n", b"one\ntwo\n" * 2000])
def test_denied_subject_is_an_error(nats, login, lines):
    done = cli(None, "publish", "orders", "--nats", nats.url, *login, stdin=lines, status=6)
    assert 'permissions violation for publish to "orders"' in done.err
    assert "let its user publish there" in done.err
    assert cli(None, "publish", "others", "x", "--nats", nats.url, *login).err == ""


def test_message_above_the_limit_of_nats_is_an_error(nats, login):
    done = cli(None, "publish", "others", "x" * 1001, "--nats", nats.url, *login, status=1)
    assert "1001 bytes, and this NATS server accepts 1000; raise its max_payload" in done.err


@pytest.mark.parametrize("bridge", ["BRIDGE", "ThreadedAsyncioBridge()"])
def test_signal_stops_a_busy_command(nats, login, bridge):
    program = f"""from liftbridge.cli.main import main
from liftbridge.net.nats import asyncio_bridge
asyncio_bridge.BRIDGE = asyncio_bridge.{bridge}
raise SystemExit(main())"""
    command = [sys.executable, "-c", program, "publish", "others", "--nats", nats.url, *login]
    with subprocess.Popen(command, stdin=subprocess.PIPE, bufsize=0, env=environment()) as process:
        try:
            process.stdin.write(b"one\n" * 50_000)  # more than a pipe holds, so the command is reading by now
            process.send_signal(signal.SIGTERM)
            assert process.wait(TIMEOUT) == 128 + signal.SIGTERM
        finally:
            process.kill()


def test_lines_before_a_wrong_one_are_sent(nats, login):
    """Only a message that has reached NATS can be denied."""
    done = cli(None, "publish", "orders", "--nats", nats.url, *login, stdin=b"one\n\xff\n", status=6)
    assert "permissions violation" in done.err
    done = cli(None, "publish", "others", "--nats", nats.url, *login, stdin=b"one\n\xff\n", status=2)
    assert "standard input, line 2 is not UTF-8" in done.err
