"""Reads and writes of the client that wake no task."""

import asyncio
import contextlib
import socket

import anyio
import pytest
from client_support import both_backends, in_thread, run

import liftbridge.client as lc
from liftbridge import http2
from liftbridge.client import direct_socket
from liftbridge.client.connection import Connection
from liftbridge.client.direct_socket import DirectSocket


@contextlib.asynccontextmanager
async def connected():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        async with await anyio.connect_tcp(*listener.getsockname()) as stream:
            with listener.accept()[0] as peer:
                peer.settimeout(20)
                yield stream, peer


@both_backends
def test_reads_arrive_in_order_before_the_end(backend):
    sent, received = bytes(range(251)) * 8000, []

    def send(peer):
        peer.sendall(sent)
        peer.shutdown(socket.SHUT_WR)

    async def scenario():
        async with connected() as (stream, peer), anyio.create_task_group() as tasks:
            tasks.start_soon(in_thread, send, peer)
            with pytest.raises(anyio.EndOfStream):
                await DirectSocket(stream).read(received.append)

    run(backend, scenario)
    assert b"".join(received) == sent


async def tasks_of_a_read():
    """Return the tasks of asyncio in which one byte is taken, and the task that reads."""
    tasks = []
    async with connected() as (stream, peer):
        peer.sendall(b"x")
        peer.shutdown(socket.SHUT_WR)
        with pytest.raises(anyio.EndOfStream):
            await DirectSocket(stream).read(lambda _: tasks.append(asyncio.current_task()))
    return tasks, asyncio.current_task()


def test_asyncio_reads_outside_of_tasks():
    """This fails when anyio has renamed what the shortcut needs."""
    tasks, _ = run("asyncio", tasks_of_a_read)
    assert tasks == [None]


def test_trio_asyncio_reads_in_the_task():
    """Its callbacks do not find the running loop, which anyio needs to cancel a scope."""
    loops = pytest.importorskip("trio_asyncio._sync")
    tasks, reader = anyio.run(tasks_of_a_read, backend_options={"loop_factory": loops.SyncTrioEventLoop})
    assert tasks == [reader]


@both_backends
def test_exception_of_a_read_reaches_the_reader(backend):
    calls = []

    async def scenario():
        def take(received):
            calls.append(received)
            peer.sendall(b"more")
            raise LookupError("a defect")

        async with connected() as (stream, peer):
            peer.sendall(b"x")
            with pytest.raises(LookupError, match="a defect"):
                await DirectSocket(stream).read(take)

    run(backend, scenario)
    assert calls == [b"x"]


@both_backends
def test_burst_and_closed_socket_are_left_to_the_stream(backend, monkeypatch):
    monkeypatch.setattr(direct_socket, "_BURST_SECONDS", 3600.0)

    async def scenario():
        async with connected() as (stream, _):
            first, second = DirectSocket(stream), DirectSocket(stream)
            assert [first.write(b"ab"), first.write(b"cd")] == [2, 0]
        await anyio.wait_all_tasks_blocked()
        assert second.write(b"ef") == 0

    run(backend, scenario)


@both_backends
def test_writes_keep_their_order_when_the_socket_is_full(backend, monkeypatch):
    monkeypatch.setattr(direct_socket, "_BURST_SECONDS", 0.0)
    pieces = [bytes([number]) * 100_001 for number in range(200)]

    def read_all(peer):
        with peer.makefile("rb") as file:
            assert file.read(len(http2.PREFACE)) == http2.PREFACE
            for _ in range(2):  # the settings and the window
                file.read(int.from_bytes(file.read(9)[:3], "big"))
            assert file.read(sum(map(len, pieces))) == b"".join(pieces)

    async def scenario():
        async with connected() as (stream, peer), anyio.create_task_group() as tasks:
            connection = Connection(stream, "peer:1", "http", lc.Options())
            tasks.start_soon(connection.run)
            await anyio.wait_all_tasks_blocked()
            async with anyio.create_task_group() as reading:
                for number, piece in enumerate(pieces):
                    if number == 150:
                        reading.start_soon(in_thread, read_all, peer)
                    connection.write_now(piece)
                    await anyio.sleep(0)
                await connection.flushed()
            connection.close("done")

    run(backend, scenario)


@both_backends
def test_interrupted_write_ends_the_connection(backend, monkeypatch):
    """A signal handler raises after the system call, and nobody knows how much the socket has taken."""

    def interrupted(self, data):
        raise KeyboardInterrupt

    monkeypatch.setattr(DirectSocket, "write", interrupted)

    async def scenario():
        async with connected() as (stream, _):
            connection = Connection(stream, "peer:1", "http", lc.Options())
            with pytest.raises(KeyboardInterrupt):
                await connection.unary("Publish", b"first", 10)
            with pytest.raises(lc.UnavailableError, match="interrupted") as error:
                await connection.unary("Publish", b"second", 10)
            assert not error.value.may_have_run

    run(backend, scenario)
