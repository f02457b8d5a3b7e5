"""A TLS context that picks up renewed certificates and keys for new connections.

`ssl.SSLContext` reads its files once and cannot remove a CA. `ReloadingSSLContext` therefore records its
setup calls, and replays them on a new context when one of the files changes. Open connections keep their
context.

Invariant: if the changed files are unusable, the last context stays in use. They are unusable, for example,
while a new certificate is written but its key is not yet.
"""

from __future__ import annotations

import codecs
import errno
import logging
import re
import ssl
from collections.abc import Callable
from os import PathLike, fspath
from pathlib import Path
from typing import Any

from liftbridge.util.file_watch import FileState, state_of

# Programs that use the client configure this logger.
logger = logging.getLogger("liftbridge.client")

_FIRST_LINE = re.compile(rb"(?m)^-----BEGIN [A-Z0-9 ]+-----[ \t]*\r?$")
# Settable properties of a context, ordered so that each comes after those that it depends on.
_PROPERTIES = (
    "minimum_version",
    "maximum_version",
    "options",
    "verify_flags",
    "post_handshake_auth",
    "keylog_filename",
    "hostname_checks_common_name",
)


def load_authorities(context: ssl.SSLContext, file: str | PathLike[str]) -> None:
    """Trust the CA certificates in a PEM file. Raises OSError, which includes ssl.SSLError."""
    _check_pem(file)
    ssl.SSLContext.load_verify_locations(context, file)  # `ReloadingSSLContext` overrides the method


def load_pair(context: ssl.SSLContext, certificate: Any, key: Any = None, password: Any = None) -> None:
    """Load a certificate chain and its private key from PEM files. Raises OSError and ValueError."""
    for file in filter(None, (certificate, key)):
        _check_pem(file)
    ssl.SSLContext.load_cert_chain(context, certificate, key, password)


def _check_pem(file: str | PathLike[str]) -> None:
    """Raise ssl.SSLError for the text that OpenSSL would skip without an error, with its certificates."""
    data = Path(file).read_bytes()
    if b"\0" in data:
        raise ssl.SSLError(errno.EILSEQ, f"{fspath(file)} has NUL bytes, as UTF-16 and DER do")
    if data.find(codecs.BOM_UTF8, 1) > 0:
        raise ssl.SSLError(errno.EILSEQ, f"{fspath(file)} has a byte order mark in the middle")
    if data.count(b"-----BEGIN") != len(_FIRST_LINE.findall(data.removeprefix(codecs.BOM_UTF8))):
        raise ssl.SSLError(errno.EILSEQ, f"{fspath(file)} has a -----BEGIN that is not on a line of its own")


def describe_tls_error(error: Exception) -> str:
    """Return why `load_authorities` or `load_pair` failed, as a part of a sentence."""
    if not hasattr(error, "reason"):  # only the errors of OpenSSL have one
        return str(error)
    if error.reason == "KEY_VALUES_MISMATCH":
        return "key values mismatch: the key does not belong to the first certificate in the file"
    if error.reason in (None, "PEM_LIB"):
        return "no certificate or key in PEM form"
    return str(error.reason).lower().replace("_", " ")


class ReloadingSSLContext(ssl.SSLContext):
    """A client `ssl.SSLContext` that reloads its certificate and key files when they change."""

    _steps: list[tuple[Callable[..., Any], tuple[Any, ...], dict[str, Any]]]
    _states: dict[str, FileState | None]
    _latest: ssl.SSLContext | None

    def __new__(cls, *_: Any, **__: Any) -> ReloadingSSLContext:
        context = super().__new__(cls, ssl.PROTOCOL_TLS_CLIENT)
        context._steps = []
        context._states = {}
        context._latest = None
        return context

    def _record(
        self, method: Callable[..., Any], *args: Any, files: tuple[Any, ...] = (), **kwargs: Any
    ) -> None:
        """Run a setup call, and record it for replay on each new context."""
        states = {fspath(file): state_of(file) for file in files if isinstance(file, (str, PathLike))}
        method(self, *args, **kwargs)
        self._states.update(states)
        self._steps.append((method, args, kwargs))
        self._latest = None

    def load_cert_chain(self, certfile: Any, keyfile: Any = None, password: Any = None) -> None:
        self._record(load_pair, certfile, keyfile, password, files=(certfile, keyfile))

    def load_verify_locations(self, cafile: Any = None, capath: Any = None, cadata: Any = None) -> None:
        if cafile is not None:
            self._record(load_authorities, cafile, files=(cafile,))
        if capath is not None or cadata is not None or cafile is None:
            self._record(ssl.SSLContext.load_verify_locations, None, capath, cadata)

    def load_default_certs(self, purpose: Any = ssl.Purpose.SERVER_AUTH) -> None:
        self._record(ssl.SSLContext.load_default_certs, purpose)

    def set_ciphers(self, cipherlist: str, /) -> None:
        self._record(ssl.SSLContext.set_ciphers, cipherlist)

    def set_alpn_protocols(self, alpn_protocols: Any) -> None:
        self._record(ssl.SSLContext.set_alpn_protocols, alpn_protocols)

    def wrap_bio(self, *args: Any, **kwargs: Any) -> ssl.SSLObject:
        return ssl.SSLContext.wrap_bio(self._current(), *args, **kwargs)

    def wrap_socket(self, *args: Any, **kwargs: Any) -> ssl.SSLSocket:
        return ssl.SSLContext.wrap_socket(self._current(), *args, **kwargs)

    def _current(self) -> ssl.SSLContext:
        states = {file: state_of(file) for file in self._states}
        if states != self._states:
            try:
                self._latest = self._rebuild()
            except (OSError, ValueError) as error:  # SSLError is an OSError
                logger.warning(
                    "the changed TLS files cannot be used (%s): %s; their previous contents stay in use",
                    error,
                    ", ".join(Path(file).name for file in states),
                )
            self._states = states
        if self._latest is None:
            return self
        self._copy_properties(self._latest)
        return self._latest

    def _rebuild(self) -> ssl.SSLContext:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        for method, args, kwargs in self._steps:
            method(context, *args, **kwargs)
        return context

    def _copy_properties(self, context: ssl.SSLContext) -> None:
        # The order matters: `verify_mode` cannot be CERT_NONE while `check_hostname` is set.
        context.check_hostname = False
        context.verify_mode = self.verify_mode
        context.check_hostname = self.check_hostname
        for name in _PROPERTIES:
            value = getattr(self, name, None)
            if value is not None and getattr(context, name) != value:
                setattr(context, name, value)
