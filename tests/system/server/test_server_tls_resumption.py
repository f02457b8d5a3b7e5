"""A client cannot keep using an expired certificate by resuming its TLS session."""

import contextlib
import socket
import ssl
from datetime import datetime, timedelta, timezone

import pytest
from calls import TIMEOUT
from chaos.machine import Machine, build
from harness import Server
from secured import Files

PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + bytes([0, 0, 0, 4, 0, 0, 0, 0, 0])
SETTINGS = 4
VALID_SECONDS = 150  # longer than the test, and far shorter than the life of a session


@contextlib.contextmanager
def served(server, context, session=None):
    """Yield a connection on which the server has begun HTTP/2. Raises OSError if it refuses."""
    host, port = server.address.rsplit(":", 1)
    plain = socket.create_connection((host, int(port)), TIMEOUT)
    with context.wrap_socket(plain, server_hostname=host, session=session) as connection:
        connection.sendall(PREFACE)
        if connection.recv(9)[3:4] != bytes([SETTINGS]):
            raise ConnectionResetError
        yield connection


def test_expired_certificate_cannot_resume_a_session(tmp_path):
    if (library := build()) is None:
        pytest.skip("setting the clock of a server needs Linux and a C compiler")
    files = Files(tmp_path / "files")
    server = Server(tmp_path / "server", files.config(authz=False))
    machine = Machine(library, tmp_path / "machine", server.data_dir)
    machine.host(server)
    with server, contextlib.ExitStack() as stack:
        end = datetime.now(timezone.utc) + timedelta(seconds=VALID_SECONDS)
        certificate = files.ca.issue_cert("shop@example.org", not_after=end)
        sessions = {}
        for version in (ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3):
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            context.maximum_version = version
            context.set_alpn_protocols(["h2"])
            files.ca.configure_trust(context)
            certificate.configure_cert(context)
            # The connection stays open, because closing it may remove its session from the server's cache.
            sessions[context] = stack.enter_context(served(server, context)).session
        machine.clock(VALID_SECONDS + 1)
        for context, session in sessions.items():
            with pytest.raises((ssl.SSLError, ConnectionError)), served(server, context, session):
                pass
        server.wait_log("its certificate is refused: certificate has expired")
