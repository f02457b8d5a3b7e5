"""Proxies cut, delay and reset connections, on real sockets."""

from __future__ import annotations

import os
import socket
import subprocess
import sys
import threading

import pytest
from waiting import until

from chaos.proxy import RESET, Proxies

TIMEOUT = 20.0


@pytest.fixture
def echo():
    """Where a server listens that sends back what it gets."""
    listener = socket.create_server(("127.0.0.1", 0))

    def answer(connection: socket.socket) -> None:
        with connection:
            try:
                while data := connection.recv(65536):
                    connection.sendall(data)
            except OSError:
                pass

    def serve() -> None:
        while True:
            try:
                connection, _ = listener.accept()
            except OSError:
                return
            threading.Thread(target=answer, args=(connection,), daemon=True).start()

    thread = threading.Thread(target=serve, daemon=True)
    thread.start()
    yield listener.getsockname()
    listener.shutdown(socket.SHUT_RDWR)
    listener.close()
    thread.join()


@pytest.fixture
def proxies():
    with Proxies(lambda: {"me": os.getpid()}) as made:
        yield made


def connect(port):
    return socket.create_connection(("127.0.0.1", port), timeout=TIMEOUT)


def ask(connection, data=b"x"):
    connection.sendall(data)
    found = b""
    while len(found) < len(data):
        found += connection.recv(65536)
    return found


def silent(connection):
    """Whether nothing comes for a while."""
    connection.settimeout(0.2)
    try:
        connection.recv(1)
    except TimeoutError:
        return True
    finally:
        connection.settimeout(TIMEOUT)
    return False


def test_proxy_forwards_and_counts_bytes_by_sender(proxies, echo):
    with connect(proxies.listen("it", lambda: echo)) as connection:
        data = os.urandom(3_000_000)
        sender = threading.Thread(target=connection.sendall, args=(data,))
        sender.start()
        found = bytearray()
        while len(found) < len(data):
            found += connection.recv(65536)
        sender.join()
        assert found == data
        assert proxies.passed("me", "it") == proxies.passed("it", "me") == len(data)


def test_proxy_identifies_sending_processes(proxies, echo):
    port = proxies.listen("it", lambda: echo)
    code = f"import socket; c = socket.create_connection(('127.0.0.1', {port})); c.send(b'x'); c.recv(1)"
    subprocess.run([sys.executable, "-c", code], check=True, timeout=TIMEOUT)
    assert proxies.passed("client", "it") == 1
    assert proxies.passed("me", "it") == 0


@pytest.mark.parametrize("way", [("me", "it"), ("it", "me")])
def test_data_held_by_a_cut_arrives_after_it(proxies, echo, way):
    with connect(proxies.listen("it", lambda: echo)) as connection:
        ask(connection)
        proxies.cut(*way)
        connection.sendall(b"later")
        arrived = 1 if way == ("me", "it") else 6
        until(lambda: proxies.passed("me", "it") >= arrived)
        assert silent(connection)
        assert proxies.passed("me", "it") == arrived
        proxies.heal(*way)
        assert connection.recv(5) == b"later"


def test_cut_network_accepts_no_connection(proxies, echo):
    proxies.cut("it", "me")
    with connect(proxies.listen("it", lambda: echo)) as connection:
        connection.sendall(b"x")
        assert silent(connection)
        assert proxies.passed("me", "it") == 0
        proxies.heal_all()
        assert connection.recv(1) == b"x"


def test_dropped_data_closes_the_connection(proxies, echo):
    with connect(proxies.listen("it", lambda: echo)) as connection:
        ask(connection)
        proxies.swallow("me", "it")
        connection.sendall(b"lost")
        until(lambda: proxies.lost("me", "it") == 4)
        assert silent(connection)
        proxies.heal("me", "it")
        with pytest.raises(ConnectionResetError):
            connection.recv(1)


def test_reset_closes_connections(proxies, echo):
    port = proxies.listen("it", lambda: echo)
    with connect(port) as connection:
        ask(connection)
        assert proxies.reset("it", "me") == 1
        with pytest.raises(ConnectionResetError):
            connection.recv(1)
    with connect(port) as connection:
        ask(connection)


def test_delayed_data_keeps_its_order(proxies, echo):
    with connect(proxies.listen("it", lambda: echo)) as connection:
        proxies.slow("me", "it", delay=0.1, rate=1_000_000)
        data = bytes(range(256)) * 200
        assert ask(connection, data) == data


def test_connection_without_target_is_closed(proxies):
    port = proxies.listen("it", lambda: None)
    with pytest.raises(ConnectionResetError), connect(port) as connection:  # the reset may come first
        connection.recv(1)


def test_silenced_connection_carries_nothing_while_new_ones_work(proxies, echo):
    port = proxies.listen("it", lambda: echo)
    with connect(port) as old:
        ask(old)
        proxies.silence("it", "me")
        old.sendall(b"lost")
        until(lambda: proxies.lost("me", "it") == 4)
        with connect(port) as new:
            ask(new)
            assert silent(old)
            proxies.heal("me", "it")
            with pytest.raises(ConnectionResetError):
                old.recv(1)
            ask(new)


def test_silenced_connection_hides_that_the_other_end_was_reset(proxies):
    with socket.create_server(("127.0.0.1", 0)) as listener:
        with connect(proxies.listen("it", listener.getsockname)) as connection:
            with listener.accept()[0] as accepted:
                proxies.silence("it", "me")
                accepted.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, RESET)
            assert silent(connection)


def test_refusal_resets_open_and_new_connections(proxies, echo):
    port = proxies.listen("it", lambda: echo)
    with connect(port) as connection:
        ask(connection)
        proxies.refuse("me", "it")
        with pytest.raises(ConnectionResetError):
            connection.recv(1)
    with pytest.raises(ConnectionResetError), connect(port) as connection:
        connection.recv(1)
    proxies.heal("me", "it")
    with connect(port) as connection:
        ask(connection)
