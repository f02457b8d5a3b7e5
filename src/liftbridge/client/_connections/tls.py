"""A TLS context that uses changed certificates and keys for its next connection.

Certificates are renewed while programs run. `ssl.SSLContext` reads its files once and cannot forget an
authority. So `RenewedContext` notes how it was set up. When one of its files has changed, it sets up a new
context in the same way, also with what a program has changed afterwards. Open connections keep theirs.

Invariant: files that cannot be used leave the last context in use. A certificate may be there before its key.
"""

from __future__ import annotations

import logging
import os
import ssl
from collections.abc import Callable
from os import PathLike, fspath
from pathlib import Path
from typing import Any

from liftbridge.util.file_watch import FileState, state_of
from liftbridge.util.pem_files import load_authorities, load_pair

logger = logging.getLogger("liftbridge.client")


def tls_context(
    *,
    ca: str | PathLike[str] | None = None,
    certificate: str | PathLike[str] | None = None,
    key: str | PathLike[str] | None = None,
    password: str | None = None,
) -> ssl.SSLContext:
    """Make the TLS context for `connect(..., tls=...)`. It reads the files again when they have changed.

    Args:
        ca: file with the certificates of the authorities that servers are verified against; without it those
            of the system.
        certificate: file with this client's certificate, for servers that ask for one (mutual TLS).
        key: file with its private key; may be left out if the certificate's file holds it.
        password: pass phrase of the key. Without it, a program with a terminal asks for it.

    Raises:
        OSError: a file cannot be read.
        ssl.SSLError: a file cannot be used.
        ValueError: a key is given without a certificate, or the pass phrase is wrong, or nobody can be asked
            for it.
    """
    if key is not None and certificate is None:
        raise ValueError("a key is of use with a certificate only: pass certificate=... as well")
    context = RenewedContext()
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    if ca is None:
        context.load_default_certs()
    else:
        context.load_verify_locations(ca)
    if certificate is not None:
        phrase = PassPhrase(key or certificate, password)
        try:
            context.load_cert_chain(certificate, key, phrase)
        except ssl.SSLError as error:
            if not phrase.was_needed:
                raise
            raise ValueError(
                f"the pass phrase of the key in {fspath(key or certificate)} is wrong"
            ) from error
    context.set_alpn_protocols(["h2"])
    if keylog := os.environ.get("SSLKEYLOGFILE"):
        context.keylog_filename = keylog
    return context


class PassPhrase:
    """What OpenSSL calls if a key is encrypted. Somebody is asked once at most."""

    def __init__(self, file: str | PathLike[str], given: str | None) -> None:
        self._file = file
        self._text = given
        self.was_needed = False

    def __call__(self) -> str:
        self.was_needed = True
        if self._text is None:
            self._text = self._asked()
        return self._text

    def _asked(self) -> str:
        try:
            terminal = "CONIN$" if os.name == "nt" else "/dev/tty"
            os.close(os.open(terminal, os.O_RDWR | getattr(os, "O_NOCTTY", 0)))
        except OSError:
            text = (
                f"the key in {fspath(self._file)} has a pass phrase, and there is no terminal to ask for it; "
                f"remove it: openssl pkey -in {fspath(self._file)} -out NEW"
            )
            raise ValueError(text) from None
        from getpass import getpass

        return getpass(f"Pass phrase of {fspath(self._file)}: ")


# Properties that programs may set; those that depend on others come later.
_PROPERTIES = (
    "minimum_version",
    "maximum_version",
    "options",
    "verify_flags",
    "post_handshake_auth",
    "keylog_filename",
    "hostname_checks_common_name",
)


class RenewedContext(ssl.SSLContext):
    """A context for clients that reads its files again when they have changed. Its methods are those of
    `ssl.SSLContext`."""

    _steps: list[tuple[Callable[..., Any], tuple[Any, ...], dict[str, Any]]]
    _states: dict[str, FileState | None]
    _latest: ssl.SSLContext | None

    def __new__(cls, *_: Any, **__: Any) -> RenewedContext:
        context = super().__new__(cls, ssl.PROTOCOL_TLS_CLIENT)
        context._steps, context._states, context._latest = [], {}, None
        return context

    def _note(
        self, method: Callable[..., Any], *args: Any, files: tuple[Any, ...] = (), **kwargs: Any
    ) -> None:
        """Do a step of the setup now, and again for each new context."""
        states = {fspath(file): state_of(file) for file in files if isinstance(file, (str, PathLike))}
        method(self, *args, **kwargs)
        self._states.update(states)
        self._steps.append((method, args, kwargs))
        self._latest = None

    def load_cert_chain(self, certfile: Any, keyfile: Any = None, password: Any = None) -> None:
        self._note(load_pair, certfile, keyfile, password, files=(certfile, keyfile))

    def load_verify_locations(self, cafile: Any = None, capath: Any = None, cadata: Any = None) -> None:
        if cafile is not None:
            self._note(load_authorities, cafile, files=(cafile,))
        if capath is not None or cadata is not None or cafile is None:
            self._note(ssl.SSLContext.load_verify_locations, None, capath, cadata)

    def load_default_certs(self, purpose: Any = ssl.Purpose.SERVER_AUTH) -> None:
        self._note(ssl.SSLContext.load_default_certs, purpose)

    def set_ciphers(self, cipherlist: str, /) -> None:
        self._note(ssl.SSLContext.set_ciphers, cipherlist)

    def set_alpn_protocols(self, alpn_protocols: Any) -> None:
        self._note(ssl.SSLContext.set_alpn_protocols, alpn_protocols)

    def wrap_bio(self, *args: Any, **kwargs: Any) -> ssl.SSLObject:
        """As `ssl.SSLContext.wrap_bio`, with the files as they are now."""
        return ssl.SSLContext.wrap_bio(self._current(), *args, **kwargs)

    def wrap_socket(self, *args: Any, **kwargs: Any) -> ssl.SSLSocket:
        """As `ssl.SSLContext.wrap_socket`, with the files as they are now."""
        return ssl.SSLContext.wrap_socket(self._current(), *args, **kwargs)

    def _current(self) -> ssl.SSLContext:
        states = {file: state_of(file) for file in self._states}
        if states != self._states:
            try:
                self._latest = self._made_again()
            except (OSError, ValueError) as error:  # SSLError is an OSError
                logger.warning(
                    "changed files of TLS cannot be used (%s): %s; the last ones stay in use",
                    error,
                    ", ".join(Path(file).name for file in states),
                )
            self._states = states
        if self._latest is None:
            return self
        self._copy_properties(self._latest)
        return self._latest

    def _made_again(self) -> ssl.SSLContext:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        for method, args, kwargs in self._steps:
            method(context, *args, **kwargs)
        return context

    def _copy_properties(self, context: ssl.SSLContext) -> None:
        # In this order: a context that checks names cannot do without certificates.
        context.check_hostname = False
        context.verify_mode = self.verify_mode
        context.check_hostname = self.check_hostname
        for name in _PROPERTIES:
            value = getattr(self, name, None)
            if value is not None and getattr(context, name) != value:
                setattr(context, name, value)
