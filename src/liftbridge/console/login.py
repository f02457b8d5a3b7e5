"""Who may use the console when others than this machine can reach it.

Names and passwords are in a file that `liftbridge token create NAME --password` writes, with hashes by
scrypt. The file is read again when it has changed, so a revoked name is logged out. Sessions are kept in
memory, and a restart ends them.

Guessing is slow on purpose: scrypt takes a part of a second, and one password is checked at a time. An
unknown name takes as long as a wrong password.
"""

from __future__ import annotations

import hashlib
import secrets
import socket
import time
from dataclasses import dataclass
from pathlib import Path

import anyio
import anyio.to_thread

from liftbridge.console.answers import RefusedError
from liftbridge.protocol.token_file import Entry, TokenFileError, read, with_password

COOKIE = "liftbridge-console"
"""Begins the name of the cookie, which a browser sends to all ports of a host."""
SESSION_SECONDS = 12 * 3600.0
MAX_SESSIONS = 10_000
MAX_WAITING = 20
"""Logins that wait for their turn."""
MAX_PASSWORD = 1024


@dataclass(frozen=True)
class _Session:
    entry: Entry
    ends: float


class Login:
    """Checks passwords and keeps sessions. Raises TokenFileError for a file that cannot be used.

    Attributes:
        cookie: the name of the cookie, which no other console has, and which stays after a restart.
    """

    def __init__(self, path: Path, port: int = 0) -> None:
        """`path` has names and passwords, and `port` is where the console listens."""
        self._path = path
        self._seen: tuple[int, int, int] | None = None
        self._entries: tuple[Entry, ...] = ()
        self._sessions: dict[str, _Session] = {}
        self._turn = anyio.Lock()
        self._waiting = 0
        self._nobody, _ = with_password("nobody", 0.0, secrets.token_urlsafe())
        place = f"{socket.gethostname()} {path.absolute()} {port}"
        self.cookie = f"{COOKIE}-{hashlib.sha256(place.encode(errors='replace')).hexdigest()[:12]}"
        if not self._passwords():
            raise TokenFileError(
                f"{path} has no password; `liftbridge token create NAME --password --file {path}` adds one"
            )

    def _passwords(self) -> tuple[Entry, ...]:
        """The entries of the file that are valid now."""
        try:
            found = self._path.stat()
        except OSError as error:
            raise TokenFileError(f"cannot read {self._path}: {error.strerror or error}") from None
        if found.st_mode & 0o007:
            raise TokenFileError(
                f"everybody on this machine may use {self._path}; `chmod 600 {self._path}` keeps it private"
            )
        seen = found.st_mtime_ns, found.st_size, found.st_ino
        if seen != self._seen:
            self._entries = tuple(entry for entry in read(self._path) if entry.key)
            self._seen = seen
        return tuple(entry for entry in self._entries if entry.expires > time.time())

    async def login(self, name: str, password: str) -> str:
        """Check a password; returns the secret of a new session. Raises RefusedError."""
        if self._waiting >= MAX_WAITING:
            raise RefusedError(429, "too many people log in at the same time", "Try again in a few seconds.")
        self._waiting += 1
        try:
            async with self._turn:
                entry = await anyio.to_thread.run_sync(self._checked, name, password[:MAX_PASSWORD])
        except TokenFileError as error:
            raise RefusedError(500, str(error), "Whoever runs the console has to repair the file.") from error
        finally:
            self._waiting -= 1
        if entry is None:
            raise RefusedError(401, "name or password is wrong")
        now = time.time()
        self._sessions = {key: each for key, each in self._sessions.items() if each.ends > now}
        while len(self._sessions) >= MAX_SESSIONS:
            del self._sessions[next(iter(self._sessions))]
        secret = secrets.token_urlsafe(32)
        self._sessions[secret] = _Session(entry, now + SESSION_SECONDS)
        return secret

    def _checked(self, name: str, password: str) -> Entry | None:
        own = [entry for entry in self._passwords() if entry.name == name]
        for entry in own or [self._nobody]:
            if entry.has_password(password) and entry is not self._nobody:
                return entry
        return None

    def user(self, secret: str) -> str | None:
        """The name behind a session; None if it has ended, or the name was revoked."""
        session = self._sessions.get(secret)
        if session is None or session.ends <= time.time():
            return None
        try:
            valid = session.entry in self._passwords()
        except TokenFileError:
            return None
        return session.entry.name if valid else None

    def logout(self, secret: str) -> None:
        self._sessions.pop(secret, None)


def cookie(name: str, secret: str, *, secure: bool) -> str:
    """The header that gives a browser its session, or takes it with an empty secret."""
    age = int(SESSION_SECONDS) if secret else 0
    return f"{name}={secret}; Path=/; Max-Age={age}; HttpOnly; SameSite=Strict{'; Secure' if secure else ''}"
