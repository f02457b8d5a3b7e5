"""What an error of a connection means, in words, and whether TLS is the cause.

A server that refuses the certificate of a client says so after the client's part of the handshake. The client
therefore learns of it from an alert, when the connection seems to be open already.

Tests: tests/cli/test_cli_connection.py.
"""

from __future__ import annotations

import errno
import os
import ssl

# The reasons of OpenSSL that are not clear by themselves.
_REASONS = {
    "TLSV13_ALERT_CERTIFICATE_REQUIRED": "the server wants a certificate from this client",
    "SSLV3_ALERT_CERTIFICATE_EXPIRED": "the certificate of this client has expired",
    "TLSV1_ALERT_UNKNOWN_CA": "the server does not know the CA that signed the certificate of this client",
    "SSLV3_ALERT_BAD_CERTIFICATE": "the server refuses the certificate of this client",
    "SSLV3_ALERT_CERTIFICATE_UNKNOWN": "the server refuses the certificate of this client",
    "WRONG_VERSION_NUMBER": "the server does not use TLS on this port",
}
# How those begin that are taken for a Liftbridge server by mistake. HTTP/2 never begins so.
_OTHERS = {
    b"INFO ": "a NATS server answers there; Liftbridge has a port of its own, usually 9292",
    b"HTTP/1.": "it answers in HTTP/1, as the port for metrics does; clients have another, usually 9292",
}
ONLY_TLS = "the server wants TLS on this port, and this client uses none"


def is_tls(error: BaseException | None) -> bool:
    """Whether an error of a socket comes from TLS."""
    return error is not None and (isinstance(error, ssl.SSLError) or is_tls(error.__cause__))


def is_alert(received: bytes) -> bool:
    """Whether the first bytes of a connection without TLS are an alert of TLS. HTTP/2 never begins so."""
    return received.startswith(b"\x15\x03")


def other_protocol(received: bytes) -> str:
    """What listens on a port, by the first bytes of a connection; empty if it may be a Liftbridge server."""
    return next((text for begin, text in _OTHERS.items() if received.startswith(begin)), "")


def words(error: BaseException) -> str:
    """What an error of a socket says; libraries hide the words of the system in its causes."""
    found = type(error).__name__
    cause: BaseException | None = error
    while cause is not None:
        if isinstance(cause, ssl.SSLError):
            return f"TLS failed: {_REASONS.get(cause.reason or '', str(cause))}"
        if isinstance(cause, OSError) and cause.errno:
            # asyncio and Trio put words of their own in front of those of the system.
            found = os.strerror(cause.errno) if cause.errno > 0 else str(cause.strerror)
            if found.startswith("Unknown error"):  # as for all errors of sockets on Windows
                found = errno.errorcode.get(cause.errno, str(cause))
        elif str(cause):
            found = str(cause)
        inner = getattr(cause, "exceptions", None)
        cause = inner[0] if inner else cause.__cause__
    return found
