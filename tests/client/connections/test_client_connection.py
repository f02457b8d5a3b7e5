"""The client's HTTP/2 connection with silent, invalid and failing servers.

The peer is a plain socket in a thread; what it sends is built by hand.
"""

from __future__ import annotations

import contextlib
import gzip
import socket
import threading

import anyio
import anyio.lowlevel
import hpack
import pytest
from client_support import both_backends, in_thread, run

import liftbridge.client as lc
from liftbridge.client._connections.connection import open_connection
from liftbridge.client._connections.header_blocks import HeaderBlockDecoder
from liftbridge.protocol import http2
from liftbridge.protocol.grpc_messages import message_frame, split_messages
from liftbridge.protocol.http2_windows import WINDOW_PING

OK = b"\x88\x0f\x10\x10application/grpc"  # :status 200 and the content type, as literals
TRAILERS_OK = b"\x00\x0bgrpc-status\x010"
END = http2.END_HEADERS | http2.END_STREAM
PING = http2.frame(http2.PING, 0, 0, b"are you?")


class Peer:
    """Accepts one connection; `send` frames, `wait` for a frame of a kind."""

    def __init__(self) -> None:
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.address = f"127.0.0.1:{self._listener.getsockname()[1]}"
        self.frames: list[http2.Frame] = []
        self._arrived = threading.Condition()
        self._socket: socket.socket | None = None
        self._thread = threading.Thread(target=self._serve, daemon=True)
        self._thread.start()

    def _serve(self) -> None:
        with contextlib.suppress(OSError):
            self._socket, _ = self._listener.accept()
            self._socket.sendall(http2.settings({}))
            reader = http2.Http2FrameParser(1 << 20)
            left = len(http2.PREFACE)
            while data := self._socket.recv(65536):
                data, left = data[left:], max(0, left - len(data))
                with self._arrived:
                    self.frames += (frame for frame in reader.frames(data) if frame[3] != WINDOW_PING)
                    self._arrived.notify_all()

    def send(self, *frames: bytes) -> None:
        assert self._socket is not None
        self._socket.sendall(b"".join(frames))

    def wait(self, kind: int) -> http2.Frame:
        """The first frame of this kind."""
        with self._arrived:
            found = self._arrived.wait_for(lambda: [f for f in self.frames if f[0] == kind], 20)
        return found[0]

    def __enter__(self) -> Peer:
        return self

    def __exit__(self, *_: object) -> None:
        with contextlib.suppress(OSError):
            if self._socket is not None:
                self._socket.shutdown(socket.SHUT_RDWR)
        self._listener.close()
        if self._socket is not None:
            self._thread.join(10)
            self._socket.close()


@contextlib.asynccontextmanager
async def connected(peer, **options):
    connection = await open_connection(peer.address, None, lc.Options(**options))
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(connection.run)
        await connection.ready()
        yield connection
        connection.close("done")


def message(data: bytes, call_id: int = 1) -> bytes:
    return http2.frame(http2.DATA, 0, call_id, b"\0" + len(data).to_bytes(4, "big") + data)


def headers(block: bytes, flags: int = http2.END_HEADERS, call_id: int = 1) -> bytes:
    return http2.frame(http2.HEADERS, flags, call_id, block)


@both_backends
def test_abandoned_call_is_reset(backend):
    async def scenario():
        async with connected(peer) as connection:
            with await connection.call("Subscribe"):
                await in_thread(peer.wait, http2.HEADERS)
            frame = await in_thread(peer.wait, http2.RST_STREAM)
            assert frame[2:] == (1, http2.Http2ErrorCode.CANCEL.to_bytes(4, "big"))
            # What was under way for it is no error.
            peer.send(headers(OK), message(b"late"))
            call = await connection.call("Subscribe")
            peer.send(headers(OK, call_id=3), message(b"x", 3), headers(TRAILERS_OK, END, 3))
            assert await call.receive() == [b"x"]
            assert await call.receive() == []

    with Peer() as peer:
        run(backend, scenario)


@both_backends
def test_goaway_fails_only_calls_beyond_its_last_id(backend):
    async def scenario():
        async with connected(peer) as connection:
            first, second = await connection.call("Publish"), await connection.call("Publish")
            peer.send(http2.goaway(1, 0, "stopping"))
            with pytest.raises(lc.UnavailableError, match="stopping") as error:
                await second.receive()
            assert not error.value.may_have_run
            peer.send(headers(OK), message(b"answer"), headers(TRAILERS_OK, END))
            assert await first.receive() == [b"answer"]
            assert await first.receive() == []
            with pytest.raises(lc.UnavailableError):
                await connection.call("Publish")

    with Peer() as peer:
        run(backend, scenario)


@both_backends
@pytest.mark.parametrize(
    ("frames", "text"),
    [
        (http2.frame(http2.DATA, 0, 1, b"\1\0\0\0\1x"), "compression flag 1"),
        (http2.frame(http2.DATA, 0, 1, b"\0\xff\0\0\0"), "max_message_bytes"),
        (http2.frame(http2.DATA, http2.END_STREAM, 1, b"\0\0\0\0\2x"), "without a status"),
        (http2.rst_stream(1, 2), "INTERNAL_ERROR"),
        (b"\xff\xff\xff\0\0\0\0\0\1", "violates HTTP/2"),
        (headers(b"\xff" * 40), "violates HTTP/2"),
        (http2.frame(http2.PUSH_PROMISE, 0, 1, b"1234"), "push"),
    ],
)
def test_protocol_violation_of_the_server_is_named(backend, frames, text):
    async def scenario():
        async with connected(peer) as connection:
            call = await connection.call("Subscribe")
            peer.send(headers(OK), frames)
            with pytest.raises(lc.RpcError, match=text):
                while await call.receive():
                    pass

    with Peer() as peer:
        run(backend, scenario)


@both_backends
def test_lost_connection_ends_every_call(backend):
    async def scenario():
        async with connected(peer) as connection:
            calls = [await connection.call("Subscribe") for _ in range(3)]
            peer.send(headers(OK), message(b"before the end"))
            peer._socket.shutdown(socket.SHUT_RDWR)
            assert await calls[0].receive() == [b"before the end"]
            for call in calls:
                with pytest.raises(lc.UnavailableError) as error:
                    await call.receive()
                assert error.value.may_have_run

    with Peer() as peer:
        run(backend, scenario)


@both_backends
def test_deadline_is_sent_and_enforced(backend):
    async def scenario():
        async with connected(peer) as connection:
            with pytest.raises(lc.DeadlineExceededError):
                await connection.unary("Publish", b"", 0.25)
            assert b"grpc-timeout\x04250m" in (await in_thread(peer.wait, http2.HEADERS))[3]
            await in_thread(peer.wait, http2.RST_STREAM)

    with Peer() as peer:
        run(backend, scenario)


@both_backends
def test_sender_waits_for_flow_control_credit(backend):
    async def scenario():
        async with connected(peer) as connection:
            call = await connection.call("PublishAsync")
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(call.send, bytes(100_000))
                while sum(len(f[3]) for f in peer.frames if f[0] == http2.DATA) < 65_535:
                    await anyio.sleep(0.01)
                assert connection.writer.room() == 0
                peer.send(http2.window_update(0, 100_000), http2.window_update(1, 100_000))
            while sum(len(f[3]) for f in peer.frames if f[0] == http2.DATA) < 100_000:
                await anyio.sleep(0.01)

    with Peer() as peer:
        run(backend, scenario)


@both_backends
def test_window_updates_follow_receipt_and_reading(backend):
    window = 1 << 20
    chunk = bytes(256 * 1024 - 5)

    def updates(call_id):
        return sum(
            int.from_bytes(f[3], "big")
            for f in peer.frames
            if f[0] == http2.WINDOW_UPDATE and f[2] == call_id
        )

    async def scenario():
        async with connected(peer, stream_window=window) as connection:
            call = await connection.call("Subscribe")
            await in_thread(peer.wait, http2.WINDOW_UPDATE)
            at_first = updates(0)
            peer.send(headers(OK), message(chunk) * 4, PING)
            await in_thread(peer.wait, http2.PING)  # by its answer all that came before has been dealt with
            assert (updates(0) - at_first, updates(1)) == (window, 0)
            taken = []
            while len(taken) < 4:
                taken += await call.receive()
            assert taken == [chunk] * 4
            while updates(1) < window:
                await anyio.sleep(0.01)

    with Peer() as peer:
        run(backend, scenario)


@both_backends
def test_smaller_header_table_is_confirmed(backend):
    async def scenario():
        async with connected(peer) as connection:
            peer.send(*[http2.settings({http2.SETTINGS_HEADER_TABLE_SIZE: size}) for size in (100, 0)], PING)
            await in_thread(peer.wait, http2.PING)
            await connection.call("Publish")
            block = (await in_thread(peer.wait, http2.HEADERS))[3]
            decoder = hpack.Decoder()
            decoder.max_allowed_table_size = 0  # it refuses a block that leaves the table larger
            assert dict(decoder.decode(bytes(block)))[":path"] == "/proto.API/Publish"

    with Peer() as peer:
        run(backend, scenario)


@both_backends
@pytest.mark.parametrize(("code", "error", "ran"), [(7, lc.UnavailableError, False), (2, lc.RpcError, True)])
def test_refused_call_has_not_run(backend, code, error, ran):
    async def scenario():
        async with connected(peer) as connection:
            call = await connection.call("Publish")
            peer.send(http2.rst_stream(1, code))
            with pytest.raises(error) as raised:
                await call.receive()
            assert raised.value.may_have_run is ran

    with Peer() as peer:
        run(backend, scenario)


@both_backends
@pytest.mark.parametrize(
    ("frame", "interval"),
    [
        (http2.settings({http2.SETTINGS_MAX_FRAME_SIZE: 16384}), 310),
        (http2.settings({http2.SETTINGS_TAKES_PINGS: 1}), 5),
        (http2.frame(http2.PING, 0, 0, b"whatever"), 310),
        (http2.frame(http2.PING, 0, 0, http2.LIVE_PING), 5),
    ],
)
def test_frequent_pings_go_only_to_servers_that_accept_them(backend, frame, interval):
    async def scenario():
        async with connected(peer) as connection:
            assert connection.keepalive.ping_interval == 310
            call = await connection.call("Subscribe")
            peer.send(frame, headers(OK), message(b"x"))
            assert await call.receive() == [b"x"]
            assert connection.keepalive.ping_interval == interval

    with Peer() as peer:
        run(backend, scenario)


@both_backends
@pytest.mark.parametrize(
    ("status", "error", "code"),
    [
        (400, lc.RpcError, lc.StatusCode.INTERNAL),
        (401, lc.UnauthenticatedError, lc.StatusCode.UNAUTHENTICATED),
        (403, lc.PermissionDeniedError, lc.StatusCode.PERMISSION_DENIED),
        (404, lc.UnsupportedError, lc.StatusCode.UNIMPLEMENTED),
        (429, lc.UnavailableError, lc.StatusCode.UNAVAILABLE),
        (502, lc.UnavailableError, lc.StatusCode.UNAVAILABLE),
        (503, lc.UnavailableError, lc.StatusCode.UNAVAILABLE),
        (504, lc.UnavailableError, lc.StatusCode.UNAVAILABLE),
        (418, lc.RpcError, lc.StatusCode.UNKNOWN),
    ],
)
def test_http_error_of_a_proxy_becomes_a_grpc_status(backend, status, error, code):
    async def scenario():
        async with connected(peer) as connection:
            call = await connection.call("Publish")
            head = http2.literal(":status", str(status)) + http2.literal("content-type", "text/html")
            peer.send(headers(head, END))
            with pytest.raises(error, match=f"HTTP status {status}") as raised:
                await call.receive()
            assert raised.value.code is code

    with Peer() as peer:
        run(backend, scenario)


@both_backends
def test_calls_wait_when_the_stream_limit_is_reached(backend):
    async def scenario():
        async with connected(peer) as connection:
            peer.send(http2.settings({http2.SETTINGS_MAX_CONCURRENT_STREAMS: 1}), PING)
            await in_thread(peer.wait, http2.PING)
            first = await connection.call("Publish")
            async with anyio.create_task_group() as tasks:

                async def use():
                    with await connection.call("Publish"):
                        await anyio.lowlevel.checkpoint()

                for _ in range(3):
                    tasks.start_soon(use)
                await anyio.wait_all_tasks_blocked()
                first.cancel()

    with Peer() as peer:
        run(backend, scenario)


def test_same_header_block_means_other_headers_after_the_table_has_changed():
    encoder, decoder = hpack.Encoder(), HeaderBlockDecoder(1000)
    blocks = []
    for status in "000555":
        blocks.append(encoder.encode({"grpc-status": status}))
        assert decoder.decode(blocks[-1]) == {"grpc-status": status}
    assert blocks[2] == blocks[5]


@both_backends
def test_single_messages_return_their_windows(backend):
    async def scenario():
        async with connected(peer, stream_window=65536) as connection, anyio.create_task_group() as tasks:
            call = await connection.call("Subscribe")
            sender, taken = anyio.create_memory_object_stream(1)
            call.on_messages = lambda messages: sender.send_nowait(messages) or True
            tasks.start_soon(call.receive)
            peer.send(headers(OK))
            with sender, taken:
                for number in range(3):
                    await anyio.wait_all_tasks_blocked()
                    peer.send(message(bytes([number]) * 5995))
                    assert await taken.receive() == [bytes([number]) * 5995]
            tasks.cancel_scope.cancel()
            await connection.writer.flushed()

    with Peer() as peer:
        run(backend, scenario)
        update = (http2.WINDOW_UPDATE, 0, 1, (18_000).to_bytes(4, "big"))
        with peer._arrived:
            assert peer._arrived.wait_for(lambda: update in peer.frames, 20)


@both_backends
def test_server_that_has_not_announced_zstd_gets_gzip_and_may_respond_without_compression(backend):
    async def scenario():
        async with connected(peer, compression="zstd") as connection:
            call = await connection.call("Publish")
            await call.send(message_frame(b"small") + message_frame(bytes(1000)))
            sent = dict(hpack.Decoder().decode((await in_thread(peer.wait, http2.HEADERS))[3]))
            assert (sent["grpc-encoding"], sent["liftbridge-compression"]) == ("gzip", "zstd")
            small, large = split_messages((await in_thread(peer.wait, http2.DATA))[3])
            assert (small, gzip.decompress(large)) == (b"small", bytes(1000))
            peer.send(headers(OK), message(b"plain"))
            assert await call.receive() == [b"plain"]

    with Peer() as peer:
        run(backend, scenario)


@pytest.mark.parametrize(
    ("data", "text"),
    [(gzip.compress(bytes(1001), mtime=0), "max_message_bytes"), (b"not gzip", "not valid gzip")],
)
def test_invalid_compressed_response_fails_after_the_earlier_ones(data, text):
    async def scenario():
        async with connected(peer, compression="gzip", max_message_bytes=1000) as connection:
            call = await connection.call("Subscribe")
            frames = [b"\1" + message_frame(each)[1:] for each in (gzip.compress(bytes(1000), mtime=0), data)]
            peer.send(headers(OK), http2.frame(http2.DATA, 0, 1, b"".join(frames)))
            assert await call.receive() == [bytes(1000)]
            with pytest.raises(lc.RpcError, match=text):
                await call.receive()

    with Peer() as peer:
        run("trio", scenario)
