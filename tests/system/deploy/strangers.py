"""What a client without credentials gets from the ports of a secure cluster that a test has started.

Each check fails if a port gives or takes a message, a metric or the name of the stream. The client trusts the
cluster's CA, which is no secret. `strangers.py CA STREAM HOST...` checks the hosts of `cluster init`.
"""

import contextlib
import http.client
import socket
import ssl
import sys
from functools import partial

import pytest
from waiting import TIMEOUT

from liftbridge.client import sync


def open_ports(host, ports):
    found = set()
    for port in ports:
        with contextlib.suppress(ConnectionRefusedError), socket.create_connection((host, port), TIMEOUT):
            found.add(port)
    return found


def check_api(address, ca, stream):
    calls = (
        lambda client: client.metadata(),
        lambda client: client.publish(stream, b"from a stranger"),
        lambda client: client.cluster.status(),
    )
    for call in calls:
        with pytest.raises(sync.UnauthenticatedError):
            with sync.connect(address, tls=sync.tls_context(ca=ca), fail_fast=True) as client:
                call(client)
    with pytest.raises(sync.LiftbridgeError), sync.connect(address, fail_fast=True) as client:
        client.metadata()


def check_metrics(host, port, stream):
    secured = partial(http.client.HTTPSConnection, context=ssl._create_unverified_context())
    answers = {"/metrics": (401, None), "/readyz": (200, b'{"ready": true}\n'), "/healthz": (200, b"alive\n")}
    for path, (status, body) in answers.items():
        with contextlib.closing(secured(host, port, timeout=TIMEOUT)) as connection:
            connection.request("GET", path)
            response = connection.getresponse()
            said = response.read()
        assert response.status == status and body in (said, None), said
        assert stream.encode() not in said and b"liftbridge_" not in said, said
    with contextlib.closing(http.client.HTTPConnection(host, port, timeout=TIMEOUT)) as connection:
        connection.request("GET", "/metrics")
        with pytest.raises((http.client.HTTPException, ConnectionError)):
            connection.getresponse()


def check_nats(host, port, stream):
    request = f'CONNECT {{"verbose":false}}\r\nSUB > 1\r\nPUB {stream} 8\r\nstranger\r\nPING\r\n'.encode()
    assert _exchange(host, port, request, tls=True) == b"-ERR 'Authorization Violation'\r\n"
    said = _exchange(host, port, request, tls=False)
    assert b"PONG" not in said and b"MSG" not in said, said


def check_route(host, port):
    request = b'CONNECT {"verbose":false}\r\nPING\r\n'
    assert _exchange(host, port, request, tls=True) == b""
    assert b"PONG" not in _exchange(host, port, request, tls=False)


def _exchange(host, port, request, *, tls):
    """Return what NATS says after its greeting, until it closes the connection."""
    said = b""
    with contextlib.ExitStack() as opened:
        connection = opened.enter_context(socket.create_connection((host, port), TIMEOUT))
        with contextlib.suppress(ssl.SSLError, ConnectionError):
            if port != 6222:  # a route begins with the handshake
                read_greeting(connection)
            if tls:
                connection = opened.enter_context(ssl._create_unverified_context().wrap_socket(connection))
            connection.sendall(request)
            while data := connection.recv(65536):
                said += data
    return said


def read_greeting(connection):
    line = b""
    while not line.endswith(b"\n"):
        data = connection.recv(1)
        assert data, line
        line += data
    assert b'"tls_required":true' in line and b'"auth_required":true' in line, line


if __name__ == "__main__":
    ca, stream, *hosts = sys.argv[1:]
    for host in hosts:
        check_api(f"{host}:9292", ca, stream)
        check_metrics(host, 9300, stream)
        check_nats(host, 4222, stream)
        check_route(host, 6222)
