"""Reads NATS credentials files, which contain a JWT and the seed of the NKey that signs for it.

These files often have Windows line endings, trailing whitespace or a byte order mark, which nats-py would
treat as part of the key. They are therefore parsed here and passed to nats-py in normalized form.
"""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import nkeys
from nats.aio.client import RawCredentials

from liftbridge.util.limited_files import read_text

MAX_FILE_BYTES = 1 << 20
_BLOCK = re.compile(r"-{3,}\s*BEGIN ([A-Z ]+?)\s*-{3,}\s*([A-Za-z0-9._=+/\-]+?)\s*-{3,}\s*END \1\s*-{3,}")
_JWT = "NATS USER JWT"
_SEED = "USER NKEY SEED"


class CredentialsError(ValueError):
    """A credentials file is unreadable or invalid."""


def read_credentials(path: str) -> RawCredentials:
    """Return a credentials file in the form that nats-py needs. Blocks. Raises CredentialsError."""
    return _credentials(_text(path), path)


def read_login(path: str) -> dict[str, Any]:
    """Return the arguments of `nats.connect` for a file with credentials, or with one line USER:PASSWORD.

    Blocking. Raises CredentialsError.
    """
    text = _text(path)
    user, colon, password = text.strip().partition(":")
    if colon and "\n" not in password and not user.startswith("---"):
        return {"user": user, "password": password}
    return {"user_credentials": _credentials(text, path)}


def _text(path: str) -> str:
    try:
        return read_text(Path(path), MAX_FILE_BYTES)
    except OSError as error:
        raise CredentialsError(f"the credentials file {path} cannot be read: {error.strerror}") from None


def _credentials(text: str, path: str) -> RawCredentials:
    blocks = dict(_BLOCK.findall(text))
    for name in (_JWT, _SEED):
        if name not in blocks:
            raise CredentialsError(
                f"the credentials file {path} has no section {name!r}; create the file again, "
                "for example with `nsc generate creds`"
            )
    try:
        nkeys.from_seed(bytearray(blocks[_SEED].encode())).wipe()
    except Exception:  # nkeys raises its own errors and those of binascii
        raise CredentialsError(f"the seed in the credentials file {path} is damaged") from None
    parts = (f"-----BEGIN {name}-----\n{blocks[name]}\n------END {name}------\n" for name in (_JWT, _SEED))
    return RawCredentials("\n".join(parts))
