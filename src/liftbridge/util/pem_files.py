"""Loads certificates and keys from PEM files, tolerating the quirks of editors and certificate authorities.

OpenSSL silently skips a certificate after a byte order mark, and does not read UTF-16. It fails on files that
were concatenated without a line break. It assumes that the first certificate of a file is the server's, but
some authorities put the chain in another order. Files that OpenSSL reads correctly are given to it as they
are. Others are corrected in memory, or in a private temporary file on systems without `memfd_create`.
"""

from __future__ import annotations

import os
import re
import ssl
import tempfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from os import PathLike, fspath
from pathlib import Path
from typing import NamedTuple

from liftbridge.util.user_text import TextDecodingError, decode

Password = str | bytes | Callable[[], str | bytes] | None

_CERTIFICATE = re.compile(r"-----BEGIN CERTIFICATE-----.*?-----END CERTIFICATE-----", re.DOTALL)
_JOINED = re.compile(r"(?<=-----)[ \t\ufeff]*(?=-----BEGIN )")


def load_authorities(context: ssl.SSLContext, file: str | PathLike[str]) -> None:
    """Trust the CA certificates in a file. Raises OSError, ssl.SSLError, ValueError."""
    data = Path(file).read_bytes()
    text = _text(data)
    if _is_clean(data, text):
        # Call the base class, because a subclass may override the method to call this function.
        ssl.SSLContext.load_verify_locations(context, cafile=file)
    else:
        certificates = "\n".join(_CERTIFICATE.findall(text))
        ssl.SSLContext.load_verify_locations(context, cadata=certificates)


def load_pair(
    context: ssl.SSLContext,
    certificate: str | PathLike[str],
    key: str | PathLike[str] | None = None,
    password: Password = None,
) -> None:
    """Load a certificate chain and its private key. Raises OSError, ssl.SSLError, ValueError."""
    with ExitStack() as files:
        chain = files.enter_context(_readable(certificate, in_order))
        secret = None if key is None else files.enter_context(_readable(key, str))
        ssl.SSLContext.load_cert_chain(context, chain, secret, password)


def in_order(text: str) -> str:
    """Reorder PEM text so that the server's certificate comes first, followed by its issuers."""
    blocks = _CERTIFICATE.findall(text)
    try:
        certificates = [_Certificate(block, *_names(block)) for block in blocks]
    except ValueError:
        return text
    issuers = {each.issuer for each in certificates if each.issuer != each.subject}
    first = next((at for at, each in enumerate(certificates) if each.subject not in issuers), 0)
    if not first:
        return text
    ordered = [certificates[first]]
    rest = certificates[:first] + certificates[first + 1 :]
    while signers := [each for each in rest if each.subject == ordered[-1].issuer]:
        ordered.append(signers[0])
        rest.remove(signers[0])
    others = _CERTIFICATE.sub("", text)  # everything except the certificates, such as a private key
    return "\n".join([*(each.block for each in ordered + rest), others])


class _Certificate(NamedTuple):
    block: str
    issuer: bytes
    subject: bytes


def _names(block: str) -> tuple[bytes, bytes]:
    """Return the encoded issuer and subject of a certificate (RFC 5280, section 4.1). Raises ValueError.

    `ssl` does not expose these names, and liftbridge-client does not depend on cryptography.
    """
    (certificate,) = _elements(ssl.PEM_cert_to_DER_cert(block), 1)
    (signed,) = _elements(certificate, 1)
    has_version = signed.startswith(b"\xa0")
    *_, issuer, _validity, subject = _elements(signed, 6 if has_version else 5)
    return issuer, subject


def _elements(der: bytes, count: int) -> Iterator[bytes]:
    """Yield the contents of the first `count` DER elements. Raises ValueError if there are fewer."""
    for _ in range(count):
        _tag, size = der[:2]
        begin = 2
        if size > 0x80:  # long form: the low bits are the number of length bytes
            begin += size - 0x80
            size = int.from_bytes(der[2:begin], "big")
        yield der[begin : begin + size]
        der = der[begin + size :]


def read_certificates(file: str | PathLike[str]) -> bytes:
    """Return the PEM content of a file with the server's certificate first. Raises OSError."""
    return in_order(read_text(file)).encode()


def read_text(file: str | PathLike[str]) -> str:
    """Return the text of a PEM file, whatever its encoding and line endings. Raises OSError."""
    return _text(Path(file).read_bytes())


def _text(data: bytes) -> str:
    """Decode a PEM file and start each block on a new line. Text outside blocks may have any encoding."""
    try:
        text = decode(data, secret=True)
    except TextDecodingError:
        text = data.decode("latin-1")
    return _JOINED.sub("\n", text)


def _is_clean(data: bytes, text: str) -> bool:
    return data.replace(b"\r\n", b"\n") == text.encode()


@contextmanager
def _readable(file: str | PathLike[str], correct: Callable[[str], str]) -> Iterator[str | PathLike[str]]:
    """Yield a path that OpenSSL reads correctly: `file` itself, or a corrected copy."""
    data = Path(file).read_bytes()
    text = _text(data)
    corrected = correct(text)
    if _is_clean(data, text) and corrected == text:
        yield file
        return
    if hasattr(os, "memfd_create"):
        descriptor = os.memfd_create("pem", os.MFD_CLOEXEC)
        with os.fdopen(descriptor, "wb") as memory:
            memory.write(corrected.encode())
            memory.flush()
            yield f"/proc/self/fd/{descriptor}"
        return
    with tempfile.TemporaryDirectory() as directory:  # on Windows, a NamedTemporaryFile cannot be reopened
        (temporary := Path(directory, "corrected.pem")).write_bytes(corrected.encode())
        yield temporary


class PassphraseCallback:
    """The callback that gives OpenSSL the passphrase of an encrypted key. It prompts at most once."""

    def __init__(self, file: str | PathLike[str], given: str | None) -> None:
        self._file = file
        self._text = given
        self.was_needed = False

    def __call__(self) -> str:
        self.was_needed = True
        if self._text is None:
            self._text = self._prompt()
        return self._text

    def _prompt(self) -> str:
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
