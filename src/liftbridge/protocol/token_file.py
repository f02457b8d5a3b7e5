"""The file of clients that identify themselves by a token or a password: its format, and how it is changed.

Each line is an entry: the name of the client, when the entry expires, and a hash of its secret:

    web-shop  2027-06-30T00:00:00Z  sha256:9f86d081884c7d65...
    ann       never                 scrypt:32768:8:3:<salt>:<key>

A token is a random text of 256 bits, so SHA-256 is enough to protect it. Passwords can be guessed, and get
scrypt. A client sends a token as it is, and a password as `NAME:PASSWORD`, so that the server has to compute
scrypt for one entry only. A name may have several entries, so that a token can be replaced without a pause.

Invariants:
- The file never contains a secret. Nobody but its owner and their group may read it.
- It is replaced in one step. Two commands that change it at the same time wait for each other.
"""

from __future__ import annotations

import base64
import fcntl
import hashlib
import hmac
import math
import os
import re
import secrets
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from datetime import datetime, timezone
from pathlib import Path

from liftbridge.protocol.credentials import check_credentials
from liftbridge.util.durable_files import replacing
from liftbridge.util.limited_files import read_limited
from liftbridge.util.user_text import TextError, decode

MAX_FILE_BYTES = 16 << 20
MIN_PASSWORD = 12
NEVER = math.inf
PREFIX = "lbt_"
"""Tokens begin with it, so that tools which look for secrets in files find them."""

_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._@-]{0,127}")
_SHA256 = re.compile(r"sha256:([0-9a-f]{64})")
_SCRYPT = re.compile(r"scrypt:(\d{1,7}):(\d{1,2}):(\d{1,2}):([A-Za-z0-9_-]{16,86}):([A-Za-z0-9_-]{43})")
_TIME = "%Y-%m-%dT%H:%M:%SZ"
# 32 MiB and about a quarter of a second for each guess.
_COST = (1 << 15, 8, 3)
_MOST_MEMORY = 128 << 20
_KEY_BYTES = 32


class TokenFileError(Exception):
    """A file of tokens cannot be used or changed. The text has the file, the line and the remedy."""


@dataclass(frozen=True)
class Entry:
    """A client and a hash of its secret.

    Attributes:
        expires: in seconds since the epoch; `NEVER` if it does not expire.
        digest: the SHA-256 of a token; empty for a password.
        cost, salt, key: the parameters and the result of scrypt for a password.
    """

    name: str
    expires: float
    digest: bytes = b""
    cost: tuple[int, int, int] = _COST
    salt: bytes = b""
    key: bytes = b""

    @property
    def id(self) -> str:
        """Tells the entries of a name apart."""
        return (self.digest or self.key)[:4].hex()

    def has_password(self, password: str) -> bool:
        """Compare a password in constant time. This takes a part of a second on purpose."""
        return hmac.compare_digest(_derived(password, self.salt, self.cost), self.key)

    def line(self) -> str:
        """The entry as it is written."""
        hashed = f"sha256:{self.digest.hex()}"
        if not self.digest:
            numbers = ":".join(map(str, self.cost))
            hashed = f"scrypt:{numbers}:{_text(self.salt)}:{_text(self.key)}"
        return f"{self.name} {shown_time(self.expires)} {hashed}\n"


def shown_time(seconds: float) -> str:
    """A time of expiry as the file has it."""
    return "never" if seconds == NEVER else datetime.fromtimestamp(seconds, timezone.utc).strftime(_TIME)


def digest_of(token: str) -> bytes:
    return hashlib.sha256(token.encode()).digest()


def with_token(name: str, expires: float) -> tuple[Entry, str]:
    """Make an entry with a new token. Returns both. Raises ValueError for a name that cannot be one."""
    token = PREFIX + secrets.token_urlsafe(32)
    return Entry(_checked(name), expires, digest=digest_of(token)), token


def with_password(name: str, expires: float, password: str) -> tuple[Entry, str]:
    """Make an entry for a password. Returns it with what the client has to send.

    Raises ValueError for a name that cannot be one, and for a password that cannot be sent or is short.
    """
    if len(password) < MIN_PASSWORD:
        raise ValueError(f"the password has {len(password)} characters; {MIN_PASSWORD} are the least")
    credentials = check_credentials(f"{_checked(name)}:{password}")
    salt = secrets.token_bytes(16)
    return Entry(name, expires, salt=salt, key=_derived(password, salt, _COST)), credentials


def _checked(name: str) -> str:
    if not _NAME.fullmatch(name):
        raise ValueError(
            f"{name!r} is not a valid client name: use letters, digits, `.`, `_`, `@` and `-`, 128 at most"
        )
    return name


def _derived(password: str, salt: bytes, cost: tuple[int, int, int]) -> bytes:
    n, r, p = cost
    return hashlib.scrypt(
        password.encode(), salt=salt, n=n, r=r, p=p, maxmem=2 * _MOST_MEMORY, dklen=_KEY_BYTES
    )


def _text(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).decode().rstrip("=")


def _bytes(text: str) -> bytes:
    return base64.urlsafe_b64decode(text + "=" * (-len(text) % 4))


def read(path: Path) -> tuple[Entry, ...]:
    """Read a file. Raises TokenFileError, with the line of an invalid entry."""
    entries = []
    for number, line in enumerate(_lines(path), 1):
        if not _is_entry(line):
            continue
        try:
            entries.append(_entry(line.split()))
        except ValueError as error:
            raise TokenFileError(f"{path} line {number}: {error}") from None
    return tuple(entries)


def _lines(path: Path) -> list[str]:
    try:
        return decode(read_limited(path, MAX_FILE_BYTES), comment="#", secret=True).split("\n")
    except OSError as error:
        raise TokenFileError(f"cannot read {path}: {error.strerror or error}") from None
    except TextError as error:
        raise TokenFileError(f"{path}: {error}") from None


def _entry(words: Sequence[str]) -> Entry:
    if len(words) != 3:
        raise ValueError(f"an entry is a name, a time and a hash, and not {len(words)} words")
    name, time, hashed = words
    _checked(name)
    expires = NEVER
    if time != "never":
        try:
            expires = datetime.strptime(time, _TIME).replace(tzinfo=timezone.utc).timestamp()
        except ValueError:
            raise ValueError("the time is neither `never` nor like 2027-06-30T00:00:00Z") from None
    if found := _SHA256.fullmatch(hashed):
        return Entry(name, expires, digest=bytes.fromhex(found[1]))
    if found := _SCRYPT.fullmatch(hashed):
        n, r, p = cost = (int(found[1]), int(found[2]), int(found[3]))
        if n < 2 or n & (n - 1) or not r or not p or 128 * n * r > _MOST_MEMORY or p > 16:
            raise ValueError(f"scrypt cannot have the cost {n}:{r}:{p}; `liftbridge token` writes {_COST}")
        return Entry(name, expires, cost=cost, salt=_bytes(found[4]), key=_bytes(found[5]))
    raise ValueError("the hash is neither sha256:<64 hexadecimal digits> nor what `liftbridge token` writes")


def change(path: Path, edit: Callable[[tuple[Entry, ...]], tuple[Entry, ...]]) -> None:
    """Replace the entries of a file by what `edit` makes of them. A missing file has none; comments stay.

    Raises TokenFileError, and the errors of `edit`; then the file is as it was.
    """
    path = path.resolve()
    try:
        with _locked(path.parent):
            old = read(path) if path.exists() else ()
            new = edit(old)
            _replace(path, _rewritten(path, old, new))
    except OSError as error:
        raise TokenFileError(f"cannot write {path}: {error.strerror or error}") from None


def _rewritten(path: Path, old: Sequence[Entry], new: Sequence[Entry]) -> str:
    """The new text: the old lines without those of entries that are gone, and new entries behind them."""
    kept, lines = set(new), _lines(path) if path.exists() else []
    while lines and not lines[-1]:
        lines.pop()
    texts = [line for line in lines if not _is_entry(line) or _entry(line.split()) in kept]
    return "".join([*(f"{text}\n" for text in texts), *(entry.line() for entry in new if entry not in old)])


def _is_entry(line: str) -> bool:
    return bool(line.strip()) and not line.lstrip().startswith("#")


@contextmanager
def _locked(directory: Path) -> Iterator[None]:
    """Keep other commands from changing files of a directory. The lock leaves no file behind."""
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX)
        yield
    finally:
        os.close(descriptor)


def _replace(path: Path, text: str) -> None:
    """Write a file in one step. The owner of an old one stays, and so does the right of its group to read."""
    with replacing(path) as file:
        file.write(text.encode(errors="surrogateescape"))
        with suppress(FileNotFoundError):
            old = path.stat()
            if (old.st_uid, old.st_gid) != (os.geteuid(), os.getegid()):
                os.fchown(file.fileno(), old.st_uid, old.st_gid)
            os.fchmod(file.fileno(), 0o600 | (old.st_mode & 0o040))
