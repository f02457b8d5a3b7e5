"""The server side of the TLS handshake. A failure produces an alert for the client and a reason for the log.

Tests: tests/cli/access/test_cli_connection.py.
"""

import socket
import ssl
import time
from enum import Enum

from liftbridge.net.sockets import SocketConnection

# A fatal protocol_version alert for clients that do not speak TLS, to which OpenSSL sends no alert.
_ALERT = b"\x15\x03\x01\x00\x02\x02\x46"
_HUNG_UP = "it hangs up during the handshake, as clients do that do not trust the certificate of this server"
# The first byte of a TLS connection. HTTP/2 without TLS begins with the letter P.
TLS_HANDSHAKE_RECORD = b"\x16"


class Weakness(Enum):
    """What a connection lacks that a server may tolerate while its clients change their settings."""

    PLAINTEXT = "TLS"
    NO_CERTIFICATE = "a certificate"


class TlsRefusedError(Exception):
    """The TLS handshake was rejected by the server or by the client."""


async def begins_tls(connection: SocketConnection) -> bool:
    """Wait for the first byte of a new connection, and leave it unread. Raises as `accept_tls` does."""
    first = await connection.socket.recv(1, socket.MSG_PEEK)
    if not first:
        raise ConnectionResetError("the peer has closed the connection before it sent anything")
    return first == TLS_HANDSHAKE_RECORD


async def accept_tls(connection: SocketConnection, context: ssl.SSLContext) -> None:
    """Start TLS on a new connection.

    Raises TlsRefusedError if either side rejects the other. Raises OSError if the connection closes before
    the handshake starts, as it does for port scans and health checks.
    """
    try:
        session = await connection.start_tls(context)
    # Python before 3.11.4 raises SSLZeroReturnError for an unexpected end of the stream.
    except (ssl.SSLEOFError, ssl.SSLZeroReturnError) as error:
        raise TlsRefusedError(_HUNG_UP) from error
    except ssl.SSLError as error:
        alert = connection.tls_output.read()
        connection.output.write(alert or _ALERT)
        await connection.finish()
        uses_tls = alert or "ALERT" in (error.reason or "")
        raise TlsRefusedError(_reason(error) if uses_tls else "it does not use TLS") from error
    # TLS 1.2 can resume a session even without a ticket, and OpenSSL then verifies no certificate.
    certificate = session.getpeercert() if session.session_reused else None
    if certificate and ssl.cert_time_to_seconds(str(certificate["notAfter"])) < time.time():
        raise TlsRefusedError("its certificate is refused: certificate has expired")


def _reason(error: ssl.SSLError) -> str:
    reason = error.reason or ""
    if isinstance(error, ssl.SSLCertVerificationError):
        return f"its certificate is refused: {error.verify_message}"
    if reason == "PEER_DID_NOT_RETURN_A_CERTIFICATE":
        return "it presents no certificate, which tls.client.auth.enabled requires"
    words = reason.lower().replace("_", " ") or str(error)
    return f"it ends the handshake: {words}" if "ALERT" in reason else words
