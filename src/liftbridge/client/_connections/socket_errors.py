"""Readable descriptions of connection errors, and detection of TLS failures.

A server rejects a client certificate only after the client has finished its part of the handshake. The client
therefore sees the rejection as a TLS alert on a connection that already seems open.
"""

from __future__ import annotations

import errno
import os
import socket
import ssl

from liftbridge.client.errors import Reason, TlsError, UnavailableError
from liftbridge.util.exception_groups import leaves

# Explanations of the OpenSSL reason codes that are not self-explanatory.
_OPENSSL_REASONS = {
    "TLSV13_ALERT_CERTIFICATE_REQUIRED": "the server wants a certificate from this client",
    "SSLV3_ALERT_CERTIFICATE_EXPIRED": "the certificate of this client has expired",
    "TLSV1_ALERT_UNKNOWN_CA": "the server does not know the CA that signed the certificate of this client",
    "SSLV3_ALERT_BAD_CERTIFICATE": "the server refuses the certificate of this client",
    "SSLV3_ALERT_CERTIFICATE_UNKNOWN": "the server refuses the certificate of this client",
    "WRONG_VERSION_NUMBER": "the server does not use TLS on this port",
}
# The first bytes of services that users mistake for a Liftbridge server. HTTP/2 never starts like this.
_OTHER_PROTOCOLS = {
    b"INFO ": "a NATS server answers there; Liftbridge has a port of its own, usually 9292",
    b"HTTP/1.": "it answers in HTTP/1, as the port for metrics does; clients have another, usually 9292",
}
ONLY_TLS = "the server wants TLS on this port, and this client uses none"


def is_tls(error: BaseException | None) -> bool:
    """Return whether a socket error was caused by TLS."""
    return error is not None and (isinstance(error, ssl.SSLError) or is_tls(error.__cause__))


def is_plaintext(error: BaseException) -> bool:
    """Return whether a TLS handshake has failed because the other end responded without TLS."""
    return isinstance(error, ssl.SSLError) and error.reason == "WRONG_VERSION_NUMBER"


def connect_error(text: str, cause: BaseException) -> UnavailableError:
    """Return the error for a connection that could not be established because of a socket error."""
    link: BaseException | None = cause
    while link is not None:
        if isinstance(link, ssl.SSLError):
            return TlsError.of(Reason.TLS_NOT_OFFERED if is_plaintext(link) else Reason.UNAVAILABLE, text)
        if isinstance(link, socket.gaierror):
            return UnavailableError.of(Reason.HOST_NOT_FOUND, text)
        link = link.__cause__
    return UnavailableError.of(Reason.CONNECT_FAILED, text)


def is_alert(received: bytes) -> bool:
    """Return whether the first bytes on a plaintext connection are a TLS alert."""
    return received.startswith(b"\x15\x03")


def other_protocol(received: bytes) -> str:
    """Return an error text if a connection's first bytes come from NATS or HTTP/1, and otherwise ""."""
    return next((text for begin, text in _OTHER_PROTOCOLS.items() if received.startswith(begin)), "")


def words(error: BaseException) -> str:
    """Describe a socket error, preferring the operating system's message from the chain of causes."""
    text = type(error).__name__
    cause: BaseException | None = error
    while cause is not None:
        if isinstance(cause, ssl.SSLError):
            return f"TLS failed: {_OPENSSL_REASONS.get(cause.reason or '', str(cause))}"
        if isinstance(cause, OSError) and cause.errno:
            # asyncio and Trio add their own prefix to the system's message.
            text = os.strerror(cause.errno) if cause.errno > 0 else str(cause.strerror)
            if text.startswith("Unknown error"):  # the case for all socket errors on Windows
                text = errno.errorcode.get(cause.errno, str(cause))
        elif str(cause):
            text = str(cause)
        first = leaves(cause)[0]
        cause = cause.__cause__ if first is cause else first
    return text
