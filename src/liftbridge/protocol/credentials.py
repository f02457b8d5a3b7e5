"""The credentials with which a client authenticates without a certificate: a token, or a name and password.

Both are sent as `authorization: Bearer ...` with each call. Anyone who intercepts them can use them, so they
are sent only over TLS or to a loopback address.
"""

from __future__ import annotations

import ipaddress
from pathlib import Path

from liftbridge.util.limited_files import read_limited, utf8_text
from liftbridge.util.printable import stray_character

HEADER = "authorization"
MAX_CHARACTERS = 1024
_MAX_FILE_BYTES = 4 * MAX_CHARACTERS + 1024  # allows for a comment after the token


def check_credentials(text: str) -> str:
    """Return `text` if it is valid as credentials. Raises ValueError, whose message omits the text."""
    if not text or len(text) > MAX_CHARACTERS:
        raise ValueError(f"a token has 1 to {MAX_CHARACTERS} characters")
    if not text.isascii() or not text.isprintable() or text.strip() != text:
        raise ValueError("a token has only printable ASCII characters, and no blanks around them")
    return text


def credentials_in(data: bytes) -> str:
    """Return the credentials on the first non-blank line of a file.

    Raises ValueError if they are invalid. The error message never contains them.
    """
    token = utf8_text(data).lstrip().partition("\n")[0].rstrip()
    if stray := stray_character(token):
        raise ValueError(f"the token {stray}; remove it")
    return check_credentials(token)


def is_loopback(host: str) -> bool:
    """Return whether a host is a loopback address or `localhost`."""
    try:
        return ipaddress.ip_address(host.strip("[]").partition("%")[0]).is_loopback
    except ValueError:
        return host.lower() == "localhost"


def read_token(path: Path) -> str:
    """Read a token from a file. Raises OSError and ValueError, whose messages omit the token."""
    return credentials_in(read_limited(path, _MAX_FILE_BYTES))
