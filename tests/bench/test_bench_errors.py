"""How `liftbridge-bench` explains failures that a healthy server never causes."""

import argparse
import socket
import subprocess
import sys
from types import SimpleNamespace

import pytest
import trio

from liftbridge.admin.errors import CommandError
from liftbridge.bench import ingest, jetstream_target, machine, main, publish, publishing, replay, sockets
from liftbridge.bench.errors import BenchError
from liftbridge.bench.target import ConnectedPublisher, PublishWorkload

if sys.version_info < (3, 11):
    from exceptiongroup import BaseExceptionGroup

INFO = b'INFO {"max_payload": 100}\r\n'


@pytest.fixture
def receiving():
    """Returns a socket that receives some bytes, and then the end of the stream."""
    ours, theirs = socket.socketpair()

    def connect(data):
        theirs.sendall(data)
        theirs.shutdown(socket.SHUT_WR)
        return ours

    with ours, theirs:
        yield connect


@pytest.mark.parametrize(
    ("data", "text"),
    [
        (b"HTTP/1.1 400 Bad Request\r\n", "not a NATS server"),
        (INFO + b"PING\r\n-ERR 'Authorization Violation'\r\n", "NATS refuses: -ERR 'Authorization"),
        (b'INFO {"tls_required": true}\r\n', "NATS requires TLS"),
        (INFO, "NATS closed the connection"),
    ],
)
def test_failed_nats_handshake_is_explained(receiving, data, text):
    with pytest.raises(ConnectionError, match=text):
        sockets.greet(receiving(data))


def test_incomplete_jetstream_response_is_an_error(receiving):
    with pytest.raises(ConnectionError, match="the connection was closed"):
        jetstream_target._read_response(receiving(b"PING\r\nMSG inbox 1 2\r\n{"))


def test_incomplete_baseline_is_an_error(receiving):
    connection = receiving(b"abc")
    with pytest.raises(BenchError, match="closed the connection after 3 of 10 bytes"):
        ingest._discard(connection, 10)
    connection.close()
    with pytest.raises(BenchError, match="NATS alone delivered 0 of 10 bytes"):
        ingest._discard(connection, 10)


def test_undecodable_headers_are_an_error():
    with pytest.raises(BenchError, match="headers cannot be decoded"):
        replay.grpc_status([b"\xff"])


@pytest.mark.parametrize(
    ("error", "text"),
    [
        (TimeoutError("silence"), "after 5 messages: 3 of them have no ack: silence"),
        (
            ConnectionResetError("reset"),
            "publishing to server a:1 failed after 5 messages: reset; a run ends",
        ),
    ],
)
def test_failed_publisher_reports_its_progress(receiving, error, text):
    def fail(*_):
        raise error

    publisher = SimpleNamespace(run=fail, sent=5, acks=SimpleNamespace(acked=2))
    with pytest.raises(BenchError, match=text):
        publishing._running(
            ConnectedPublisher(receiving(b""), publisher, "server a:1"), PublishWorkload(10, 100)
        )()


@pytest.mark.parametrize(
    ("acks", "offset_sum", "text"), [(2, 1, "3 messages were published, 2 were acked"), (3, 2, "same offset")]
)
def test_wrong_acks_are_detected(acks, offset_sum, text):
    group = publishing.PublisherGroup(SimpleNamespace(first_offset=0), PublishWorkload(3, 100), [])
    with pytest.raises(BenchError, match=text):
        group._check(SimpleNamespace(acks=acks, latency=SimpleNamespace(total=acks)), offset_sum)


@pytest.mark.parametrize("count", [9, 11])
async def test_wrong_number_of_stored_messages_is_detected(count):
    async def stored(stream):
        return count, count

    with pytest.raises(BenchError, match=f"10 are acked, but {count} are stored"):
        await publish.check_stored(SimpleNamespace(stored=stored), "orders", 10, 10)


@pytest.mark.parametrize(
    ("error", "reason"),
    [
        (CommandError("no such context"), "no such context"),
        (trio.TooSlowError(), "the server does not answer"),
        (OSError("disk full"), "disk full"),
        (BaseExceptionGroup("", [OSError("reset"), BenchError("the server exited")]), "the server exited"),
        (ValueError("a defect"), None),
    ],
)
def test_expected_errors_have_a_reason(error, reason):
    assert main._explain(error) == (reason, 1)


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        (["recover", "--gib", "0"], "the log size must be above 0"),
        (["publish", "--window", "2000000"], "the window must be at most"),
        (["publish", "--rate", "1e9"], "the rate must be between"),
    ],
)
def test_value_out_of_range_is_rejected(arguments, text, capsys):
    with pytest.raises(SystemExit):
        main.parser().parse_args(arguments)
    assert text in capsys.readouterr().err


async def test_replicate_requires_own_servers():
    with pytest.raises(BenchError, match="takes no --server"):
        await main.replicate.run(argparse.Namespace(server="127.0.0.1:1"))


def test_versions_are_unknown_if_programs_fail(monkeypatch):
    def fail(*command):
        raise subprocess.CalledProcessError(1, command)

    monkeypatch.setattr(machine, "_output", fail)
    described = machine.describe()
    assert (described["commit"], described["nats_server"]) == ("unknown", "unknown")
