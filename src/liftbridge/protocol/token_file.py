"""The token file, which lists the clients that authenticate with a token or password.

Each line is an entry with the client's name, an expiry time and a hash of its secret:

    web-shop  2027-06-30T00:00:00Z  sha256:9f86d081884c7d65...
    ann       never                 scrypt:32768:8:3:<salt>:<key>
    root      never                 sha256:60303ae22b998861...  admin

While an entry with the word `admin` is valid, its client has that role. This is how a new cluster gets its
first administrator, and how an operator gets back in. The cluster stores its own tokens in the same form.

A token has 256 random bits, so SHA-256 is enough to protect it. Passwords can be guessed, so they use scrypt.
A client sends a token unchanged, and a password as `NAME:PASSWORD`, so that the server computes scrypt for
only one entry. A name may have several entries, so that a token can be rotated without downtime.

The client uses this module on any system. `admin/token_updates.py` changes the file.

Invariant: the file never contains a secret.
"""

from __future__ import annotations

import base64
import hashlib
import hmac
import math
import re
import secrets
from dataclasses import dataclass, replace
from datetime import datetime, timezone
from pathlib import Path

from liftbridge.protocol.credentials import check_credentials
from liftbridge.util.limited_files import read_text

MAX_FILE_BYTES = 16 << 20
MIN_PASSWORD = 12
NEVER = math.inf
REVOKED = 0.0
"""The expiry time of a token that the cluster has revoked."""
PREFIX = "lbt_"
"""The prefix of every token, which lets secret scanners recognize tokens."""

_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._@-]{0,127}")
_SHA256 = re.compile(r"sha256:([0-9a-f]{64})")
_SCRYPT = re.compile(r"scrypt:(\d{1,7}):(\d{1,2}):(\d{1,2}):([A-Za-z0-9_-]{16,86}):([A-Za-z0-9_-]{43})")
_ADMIN = "admin"
_TIME_FORMAT = "%Y-%m-%dT%H:%M:%SZ"
# The scrypt parameters N, r and p. Each guess costs 32 MiB and about a quarter of a second.
_SCRYPT_COST = (1 << 15, 8, 3)
_MAX_SCRYPT_MEMORY = 128 << 20
_KEY_BYTES = 32


class TokenFileError(Exception):
    """A token file cannot be read or changed. The message names the file, the line and the remedy."""


@dataclass(frozen=True)
class TokenEntry:
    """One line of the token file: a client and the hash of its secret.

    Attributes:
        expires: The expiry time in seconds since the epoch, or `NEVER`.
        digest: The SHA-256 of a token, or empty for a password.
        cost, salt, key: The parameters and the result of scrypt, for a password.
        is_admin: Whether the entry makes its client an administrator.
    """

    name: str
    expires: float
    digest: bytes = b""
    cost: tuple[int, int, int] = _SCRYPT_COST
    salt: bytes = b""
    key: bytes = b""
    is_admin: bool = False

    @property
    def id(self) -> str:
        """A short id that distinguishes entries with the same name."""
        return (self.digest or self.key)[:4].hex()

    def has_password(self, password: str) -> bool:
        """Check a password with a constant-time comparison. scrypt makes this deliberately slow."""
        return hmac.compare_digest(_derive_key(password, self.salt, self.cost), self.key)

    @property
    def hashed(self) -> str:
        """The hash as it appears in the file. It identifies the token."""
        if self.digest:
            return f"sha256:{self.digest.hex()}"
        return f"scrypt:{':'.join(map(str, self.cost))}:{_to_base64(self.salt)}:{_to_base64(self.key)}"

    def ending_by(self, expires: float) -> TokenEntry:
        """Return the entry with this expiry time, unless it expires earlier."""
        return replace(self, expires=expires) if expires < self.expires else self

    def line(self) -> str:
        """Format the entry as a line of the file."""
        return (
            f"{self.name} {shown_time(self.expires)} {self.hashed}{f' {_ADMIN}' if self.is_admin else ''}\n"
        )


def shown_time(seconds: float) -> str:
    """Format an expiry time as it appears in the file."""
    return (
        "never" if seconds == NEVER else datetime.fromtimestamp(seconds, timezone.utc).strftime(_TIME_FORMAT)
    )


def digest_of(token: str) -> bytes:
    return hashlib.sha256(token.encode()).digest()


def id_of(token: str) -> str:
    """Return the id of a token's entry."""
    return TokenEntry("", NEVER, digest_of(token)).id


def with_token(name: str, expires: float, *, is_admin: bool = False) -> tuple[TokenEntry, str]:
    """Generate a token, and return its entry and the token. Raises ValueError for an invalid name."""
    token = PREFIX + secrets.token_urlsafe(32)
    return TokenEntry(_check_name(name), expires, digest=digest_of(token), is_admin=is_admin), token


def with_password(name: str, expires: float, password: str) -> tuple[TokenEntry, str]:
    """Return the entry for a password, and the credentials that the client must send.

    Raises ValueError for an invalid name, and for a password that is too short or cannot be sent.
    """
    if len(password) < MIN_PASSWORD:
        raise ValueError(f"the password has {len(password)} characters; at least {MIN_PASSWORD} are required")
    credentials = check_credentials(f"{_check_name(name)}:{password}")
    salt = secrets.token_bytes(16)
    return TokenEntry(name, expires, salt=salt, key=_derive_key(password, salt, _SCRYPT_COST)), credentials


def _check_name(name: str) -> str:
    if not _NAME.fullmatch(name):
        raise ValueError(
            f"{name!r} is not a valid client name: use letters, digits, `.`, `_`, `@` and `-`, 128 at most"
        )
    return name


def _derive_key(password: str, salt: bytes, cost: tuple[int, int, int]) -> bytes:
    n, r, p = cost
    return hashlib.scrypt(
        password.encode(), salt=salt, n=n, r=r, p=p, maxmem=2 * _MAX_SCRYPT_MEMORY, dklen=_KEY_BYTES
    )


def _to_base64(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).decode().rstrip("=")


def _from_base64(text: str) -> bytes:
    return base64.urlsafe_b64decode(text + "=" * (-len(text) % 4))


def read(path: Path) -> tuple[TokenEntry, ...]:
    """Return the entries of a token file. Raises TokenFileError, which names the line of an invalid entry."""
    entries = []
    for number, line in enumerate(read_lines(path), 1):
        if not is_entry(line):
            continue
        try:
            entries.append(parse_entry(line))
        except ValueError as error:
            raise TokenFileError(f"{path} line {number}: {error}") from None
    return tuple(entries)


def read_lines(path: Path) -> list[str]:
    try:
        return read_text(path, MAX_FILE_BYTES).split("\n")
    except OSError as error:
        raise TokenFileError(f"cannot read {path}: {error.strerror or error}") from None


def parse_entry(line: str) -> TokenEntry:
    """Return the entry in a line. Raises ValueError."""
    words = line.split()
    is_admin = words[3:] == [_ADMIN]
    if len(words) != 3 and not is_admin:
        raise ValueError(
            f"an entry is a name, a time and a hash, and not {len(words)} words; only `{_ADMIN}` may follow"
        )
    name, time, hashed = words[:3]
    expires = NEVER
    if time != "never":
        try:
            expires = datetime.strptime(time, _TIME_FORMAT).replace(tzinfo=timezone.utc).timestamp()
        except ValueError:
            raise ValueError("the time is neither `never` nor like 2027-06-30T00:00:00Z") from None
    return replace(with_hash(name, expires, hashed), is_admin=is_admin)


def with_hash(name: str, expires: float, hashed: str) -> TokenEntry:
    """Return the entry for a hash. Raises ValueError for an invalid name or hash."""
    _check_name(name)
    if match := _SHA256.fullmatch(hashed):
        return TokenEntry(name, expires, digest=bytes.fromhex(match[1]))
    if match := _SCRYPT.fullmatch(hashed):
        n, r, p = cost = (int(match[1]), int(match[2]), int(match[3]))
        if n < 2 or n & (n - 1) or not r or not p or 128 * n * r > _MAX_SCRYPT_MEMORY or p > 16:
            raise ValueError(
                f"scrypt cannot have the cost {n}:{r}:{p}; `liftbridge token` writes {_SCRYPT_COST}"
            )
        return TokenEntry(name, expires, cost=cost, salt=_from_base64(match[4]), key=_from_base64(match[5]))
    raise ValueError("the hash is neither sha256:<64 hexadecimal digits> nor what `liftbridge token` writes")


def is_entry(line: str) -> bool:
    return bool(line.strip()) and not line.lstrip().startswith("#")
