"""`SendBuffer` and `SocketConnectionBase` on a real socket pair."""

import socket

import pytest

from liftbridge.native._wire import ReadCycle, SocketConnectionBase


class Connection(SocketConnectionBase):
    def wait_writable(self):
        pass


@pytest.fixture
def pair():
    ours, theirs = socket.socketpair()
    with ours, theirs:
        ours.setblocking(False)
        ours.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4096)
        theirs.settimeout(10)
        yield Connection(ours.fileno(), ReadCycle()), theirs


def test_urgent_write_does_not_separate_a_large_payload_from_its_frame_header(pair):
    connection, peer = pair
    writes = [b"earlier" * 1000] * 50 + [b"header", b"x" * 40000]
    with connection.read_cycle:
        for data in writes:
            connection.output.write(data)
        connection.output.write_urgent(b"urgent")
    received = b""
    while len(received) < sum(map(len, writes)) + len(b"urgent"):
        received += peer.recv(1 << 20)
        connection.on_writable()
    assert received.index(b"urgent") == sum(map(len, writes))


def test_detached_connection_ignores_a_late_writable_event(pair):
    connection, _ = pair
    connection.detach()
    connection.output.write(b"late")
    connection.on_writable()
    assert connection.output.take() == b"late"
