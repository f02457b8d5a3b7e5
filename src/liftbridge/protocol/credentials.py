"""What clients send to identify themselves without a certificate: a token, or a name with a password.

Both go into the metadata `authorization` of each call, behind the word `Bearer`. Whoever reads them can use
them, so they are sent over TLS or within a machine only.
"""

from __future__ import annotations

import ipaddress

from liftbridge.util.user_text import decode, unwrapped

HEADER = "authorization"
MAX_CHARACTERS = 1024


def check_credentials(text: str) -> str:
    """Return a token, or a name with a password, if it can be sent. Raises ValueError, without the text."""
    if not text or len(text) > MAX_CHARACTERS:
        raise ValueError(f"a token has 1 to {MAX_CHARACTERS} characters")
    if not text.isascii() or not text.isprintable() or text.strip() != text:
        raise ValueError("a token has only printable ASCII characters, and no blanks around them")
    return text


def credentials_in(data: bytes) -> str:
    """Return the credentials in a file: its first line with text. Raises ValueError, without the text."""
    lines = (unwrapped(line) for line in decode(data, secret=True).split("\n"))
    return check_credentials(next(filter(None, lines), ""))


def is_loopback(host: str) -> bool:
    """Whether a host, given by its address or as `localhost`, is this machine."""
    try:
        return ipaddress.ip_address(host.strip("[]").partition("%")[0]).is_loopback
    except ValueError:
        return host.lower() == "localhost"
