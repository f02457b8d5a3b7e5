"""The client's socket, with and without TLS."""

import asyncio
import contextlib
import socket
import ssl

import anyio
import pytest
import trustme
from client_support import both_backends, in_thread, run

import liftbridge.client as lc
from liftbridge.client._connections import transport as transports
from liftbridge.client._connections.connection import GrpcClientConnection, open_connection
from liftbridge.client._connections.transport import SocketTransport, connect_socket
from liftbridge.protocol import http2

with_and_without_tls = pytest.mark.parametrize("tls", [False, True], ids=["plain", "tls"])


@contextlib.asynccontextmanager
async def connected(tls=False):
    """Yield a transport, and the blocking socket at its other end."""
    with socket.create_server(("127.0.0.1", 0)) as listener, contextlib.ExitStack() as stack:
        transport = SocketTransport(await connect_socket(*listener.getsockname()))
        stack.callback(transport.close)
        peer = stack.enter_context(listener.accept()[0])
        peer.settimeout(20)
        if tls:
            authority, server = trustme.CA(), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            authority.issue_cert("127.0.0.1").configure_cert(server)
            authority.configure_trust(client := ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT))
            peer = stack.enter_context(server.wrap_socket(peer, True, do_handshake_on_connect=False))
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(in_thread, peer.do_handshake)
                await transport.start_tls(client, "127.0.0.1")
                transport.socket.sendall(transport._outgoing.read())  # as the first write does
        yield transport, peer


class WithoutCallbacks(asyncio.SelectorEventLoop):
    """As the default loop of Windows, it cannot watch sockets."""

    __module__ = "asyncio.windows_events"

    def add_reader(self, *_):
        raise NotImplementedError

    add_writer = add_reader


async def read_to_the_end(tls):
    sent, received = bytes(range(251)) * 8000, []

    def send(peer):
        peer.sendall(sent)
        peer.shutdown(socket.SHUT_WR)

    async with connected(tls) as (transport, peer), anyio.create_task_group() as tasks:
        tasks.start_soon(in_thread, send, peer)
        await transport.run(received.append, lambda: None)
    assert b"".join(received) == sent


@both_backends
@with_and_without_tls
def test_reads_arrive_in_order_before_the_end(backend, tls):
    run(backend, read_to_the_end, tls)


def test_loop_without_socket_callbacks_reads():
    anyio.run(read_to_the_end, True, backend_options={"loop_factory": WithoutCallbacks})


async def tasks_of_a_read(tls):
    """Return the tasks of asyncio in which one byte is taken."""
    tasks = []
    async with connected(tls) as (transport, peer):
        peer.sendall(b"x")
        peer.shutdown(socket.SHUT_WR)
        await transport.run(lambda _: tasks.append(asyncio.current_task()), lambda: None)
    return tasks


@with_and_without_tls
def test_asyncio_reads_outside_of_tasks(tls):
    assert run("asyncio", tasks_of_a_read, tls) == [None]


def test_trio_asyncio_reads_in_a_task():
    """Its callbacks do not find the running loop, which anyio needs to cancel a scope."""
    loops = pytest.importorskip("trio_asyncio._sync")
    (task,) = anyio.run(tasks_of_a_read, False, backend_options={"loop_factory": loops.SyncTrioEventLoop})
    assert task is not None


@both_backends
@with_and_without_tls
def test_exception_of_a_read_reaches_the_reader(backend, tls):
    calls = []

    async def scenario():
        def take(received):
            calls.append(received)
            peer.sendall(b"more")
            raise LookupError("a defect")

        async with connected(tls) as (transport, peer):
            peer.sendall(b"x")
            with pytest.raises(LookupError, match="a defect"):
                await transport.run(take, lambda: None)

    run(backend, scenario)
    assert calls == [b"x"]


@both_backends
def test_damaged_tls_record_ends_the_transport(backend):
    async def scenario():
        async with connected(tls=True) as (transport, peer):
            peer.sendall(b"whole")
            socket.socket.sendall(peer, b"\x17\x03\x03\x00\x20" + bytes(32))
            with pytest.raises(ssl.SSLError):
                await transport.run(received.append, lambda: None)

    received = []
    run(backend, scenario)
    assert received == [b"whole"]


@both_backends
def test_end_during_the_handshake_may_be_retried(backend):
    def hang_up():
        with listener.accept()[0] as peer:
            peer.recv(65536)

    async def scenario():
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(in_thread, hang_up)
            address = f"127.0.0.1:{listener.getsockname()[1]}"
            with pytest.raises(lc.UnavailableError, match="during the TLS handshake") as error:
                await open_connection(address, ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), lc.Options())
            assert not isinstance(error.value, lc.TlsError)

    with socket.create_server(("127.0.0.1", 0)) as listener:
        run(backend, scenario)


@both_backends
def test_silent_and_refusing_addresses_of_a_host_are_passed_over(backend, monkeypatch):
    connect, tried = transports._connect, []

    async def resolve(host, port, **_):
        return [(0, 0, 0, "", (address, port)) for address in ("silent", "refusing", "127.0.0.1")]

    async def connect_to_the_last(candidate, address, port):
        tried.append(candidate)
        if address == "silent":
            await anyio.sleep_forever()
        if address == "refusing":
            raise ConnectionRefusedError
        await connect(candidate, address, port)

    monkeypatch.setattr(anyio, "getaddrinfo", resolve)
    monkeypatch.setattr(transports, "_connect", connect_to_the_last)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        with run(backend, connect_socket, "name", listener.getsockname()[1]) as found:
            assert found.getpeername() == listener.getsockname()
            assert [each.fileno() for each in tried] == [-1, -1, found.fileno()]


@both_backends
@with_and_without_tls
@pytest.mark.parametrize("burst", [1, 40])
def test_writes_keep_their_order_when_the_socket_is_full(backend, tls, burst):
    pieces = [bytes([number]) * 100_001 for number in range(200)]

    def read_all(peer):
        with peer.makefile("rb") as file:
            assert file.read(len(http2.PREFACE)) == http2.PREFACE
            for _ in range(2):  # the settings and the window
                file.read(int.from_bytes(file.read(9)[:3], "big"))
            assert file.read(sum(map(len, pieces))) == b"".join(pieces)

    async def scenario():
        async with connected(tls) as (transport, peer), anyio.create_task_group() as tasks:
            connection = GrpcClientConnection(transport, "peer:1", "http", lc.Options())
            tasks.start_soon(connection.run)
            await anyio.wait_all_tasks_blocked()
            async with anyio.create_task_group() as reading:
                for number, piece in enumerate(pieces):
                    if number == 150:
                        reading.start_soon(in_thread, read_all, peer)
                    connection.writer.write(piece)
                    if (number + 1) % burst == 0:
                        await anyio.sleep(0)
                await connection.writer.flushed()
            connection.close("done")

    run(backend, scenario)


@both_backends
def test_many_writes_are_sent_before_the_event_loop_runs(backend):
    async def scenario():
        async with connected() as (transport, peer):
            for _ in range(transports._MAX_COMBINED_WRITES + 1):
                transport.write(b"x")
            assert (len(peer.recv(100)), transport.unsent) == (transports._MAX_COMBINED_WRITES, 1)

    run(backend, scenario)
