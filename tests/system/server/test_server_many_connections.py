"""Memory for thousands of idle subscriptions, and for one client that never reads."""

from __future__ import annotations

import contextlib
import selectors
import socket
import threading
import time
from pathlib import Path

import pytest
from calls import TIMEOUT, create, partition_metadata, subscribe, until
from harness import Server
from hpack import Encoder
from raw_peers import LARGEST_WINDOW, RawNats, call_frames, connect, greeting
from rounds import soak

from liftbridge.proto import api_pb2
from liftbridge.protocol import http2

CONNECTIONS, SUBSCRIPTIONS, PARTITIONS = 100, 10, 100
KIB_OF_A_CONNECTION, KIB_OF_A_SUBSCRIPTION = 32, 16  # about twice what they take
MIB = 1 << 20
MESSAGE = bytes(32 << 10)
WRITE_BUFFER = 1 * MIB  # `write_buffer` of liftbridge.net.rpc.limits
ONE_READ = 256 << 10  # what a subscription has read and not sent yet
SLACK = 4 * MIB  # by what the server's memory goes up and down while messages flow
IN_FLIGHT = 128 << 10  # published but not yet read; the server may buffer it, so it must be far below SLACK


@pytest.fixture
def server(tmp_path):
    """A server without the frame cache, which has its own memory limit."""
    with Server(
        tmp_path / "server", {"streams.sync.policy": "never", "streams.read.cache.max.bytes": 0}
    ) as running:
        yield running
        assert "Traceback" not in running.log


def memory(server):
    """The server's memory in bytes."""
    status = Path(f"/proc/{server.pid}/status").read_text()
    (line,) = (line for line in status.splitlines() if line.startswith("VmRSS:"))
    return int(line.split()[1]) << 10


def descriptors(server):
    return sum(1 for _ in Path(f"/proc/{server.pid}/fd").iterdir())


class Peers:
    """Connections with subscriptions; for each the number of messages that have arrived on each stream."""

    def __init__(self, server, stream):
        self.arrived = {}
        self._selector = selectors.DefaultSelector()
        self._sockets = [self._open(server.grpc_port, number, stream) for number in range(CONNECTIONS)]

    def _open(self, port, number, stream):
        peer = connect(port)
        encoder = Encoder()
        peer.sendall(http2.PREFACE + http2.settings({}))
        for place in range(SUBSCRIPTIONS):
            partition = (number * SUBSCRIPTIONS + place) % PARTITIONS
            request = api_pb2.SubscribeRequest(stream=stream, partition=partition).SerializeToString()
            fields = [
                (":method", "POST"),
                (":scheme", "http"),
                (":path", "/proto.API/Subscribe"),
                (":authority", "test"),
                ("te", "trailers"),
                ("content-type", "application/grpc"),
            ]
            stream_id = 2 * place + 1
            self.arrived[number, stream_id] = -1  # the handshake is still to come
            peer.sendall(
                http2.frame(http2.HEADERS, http2.END_HEADERS, stream_id, encoder.encode(fields))
                + http2.frame(
                    http2.DATA,
                    http2.END_STREAM,
                    stream_id,
                    b"\0" + len(request).to_bytes(4, "big") + request,
                )
            )
        frames = http2.Http2FrameParser(http2.DEFAULT_FRAME_SIZE)
        self._selector.register(peer, selectors.EVENT_READ, (number, frames))
        return peer

    def wait(self, messages):
        """Until each subscription has so many messages, and no other any more."""
        deadline = time.monotonic() + TIMEOUT
        while min(self.arrived.values()) < messages:
            assert time.monotonic() < deadline, self.arrived
            for key, _ in self._selector.select(1):
                number, frames = key.data
                data = key.fileobj.recv(65536)
                assert data, "the server has closed a connection"
                for kind, _, stream_id, _ in frames.frames(data):
                    assert kind in (http2.SETTINGS, http2.WINDOW_UPDATE, http2.HEADERS, http2.DATA)
                    self.arrived[number, stream_id] = self.arrived.get((number, stream_id), 0) + (
                        kind == http2.DATA
                    )
            self.arrived = {place: count for place, count in self.arrived.items() if place[1]}
        assert set(self.arrived.values()) == {messages}

    def close(self):
        for peer in self._sockets:
            peer.close()
        self._selector.close()


@contextlib.contextmanager
def peers(server, stream):
    open_ones = Peers(server, stream)
    try:
        yield open_ones
    finally:
        open_ones.close()


@pytest.mark.soak
def test_idle_subscriptions_take_little_memory_and_release_it(server):
    stream = create(server.api(), partitions=PARTITIONS)
    with contextlib.closing(RawNats(server.nats_url)) as nats:
        before, files = memory(server), descriptors(server)
        for round_ in range(soak(2, 4)):
            with peers(server, stream) as some:
                some.wait(0)
                most = CONNECTIONS * (KIB_OF_A_CONNECTION + SUBSCRIPTIONS * KIB_OF_A_SUBSCRIPTION) << 10
                # In every round: what the first has taken is enough for all.
                assert memory(server) - before < most, f"round {round_}"
                for partition in range(PARTITIONS):
                    nats.publish(stream.encode() + (b".%d" % partition if partition else b""), b"one")
                nats.sync()
                some.wait(1)
            until(lambda: descriptors(server) <= files)


class Flow:
    """Messages that a well-behaved subscriber reads while they are published."""

    def __init__(self, server, stream):
        self._api = server.api()
        self._nats = RawNats(server.nats_url)
        self._stream = stream
        self._read = 0
        self._window = threading.Semaphore(IN_FLIGHT // len(MESSAGE))
        self._call = subscribe(self._api, stream)
        self._thread = threading.Thread(target=self._reader)
        self._thread.start()

    def _reader(self):
        with contextlib.suppress(Exception):  # cancelled
            for _ in self._call:
                self._read += 1
                self._window.release()

    def send(self, size):
        """Publish that many bytes; returns when they were read."""
        goal = self._read + size // len(MESSAGE)
        for _ in range(size // len(MESSAGE)):
            assert self._window.acquire(timeout=TIMEOUT)
            self._nats.publish(self._stream.encode(), MESSAGE)
        until(lambda: self._read == goal)

    def close(self):
        self._call.cancel()
        self._thread.join()
        self._nats.close()


@pytest.mark.soak
@pytest.mark.parametrize("window", [http2.DEFAULT_WINDOW, LARGEST_WINDOW])
def test_memory_for_a_subscriber_that_never_reads_is_bounded(server, window):
    stream = create(server.api())
    with (
        contextlib.closing(Flow(server, stream)) as flow,
        contextlib.closing(connect(server.grpc_port)) as lazy,
    ):
        flow.send(50 * MIB)  # whatever flowing messages take
        before = memory(server)
        lazy.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 65536)
        request = api_pb2.SubscribeRequest(stream=stream, startPosition=api_pb2.NEW_ONLY)
        lazy.sendall(greeting(window) + call_frames("Subscribe", request.SerializeToString()))
        flow.send(unread := soak(25, 100) * MIB)
        assert memory(server) - before < min(window, WRITE_BUFFER) + ONE_READ + SLACK
        assert (
            partition_metadata(server.api(), stream).newestOffset == (50 * MIB + unread) // len(MESSAGE) - 1
        )
