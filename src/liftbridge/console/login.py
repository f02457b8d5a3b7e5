"""Password login and sessions, for a console that other machines can reach.

`liftbridge token create NAME --password` writes user names and scrypt hashes to a file. The file is reloaded
when it changes, so a revoked user is logged out. Sessions are kept in memory and end at a restart.

Guessing passwords is deliberately slow: scrypt takes a fraction of a second, and only one password is checked
at a time. An unknown name takes as long as a wrong password.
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

from liftbridge.console.responses import ApiError
from liftbridge.protocol.token_file import TokenEntry, TokenFileError, read, with_password

COOKIE = "liftbridge-console"
"""The prefix of the cookie name. Each console adds a suffix, since browsers share cookies between ports."""
SESSION_LIFETIME = 12 * 3600.0
MAX_SESSIONS = 10_000
MAX_WAITING_LOGINS = 20
MAX_PASSWORD = 1024


@dataclass(frozen=True)
class _LoginSession:
    entry: TokenEntry
    ends: float


class PasswordAuthenticator:
    """A password checker and session store. The constructor raises TokenFileError if the file is unusable.

    `cookie` is the name of the session cookie, which is unique to this console and stable across restarts.
    """

    def __init__(self, path: Path, port: int = 0) -> None:
        """Load the password file at `path`. The console's `port` makes the cookie name unique."""
        self._path = path
        self._seen: tuple[int, int, int] | None = None
        self._entries: tuple[TokenEntry, ...] = ()
        self._sessions: dict[str, _LoginSession] = {}
        self._lock = anyio.Lock()
        self._waiting = 0
        self._dummy_entry, _ = with_password("nobody", 0.0, secrets.token_urlsafe())
        place = f"{socket.gethostname()} {path.absolute()} {port}"
        self.cookie = f"{COOKIE}-{hashlib.sha256(place.encode(errors='replace')).hexdigest()[:12]}"
        if not self._passwords():
            raise TokenFileError(
                f"{path} has no password; `liftbridge token create NAME --password --file {path}` adds one"
            )

    def _passwords(self) -> tuple[TokenEntry, ...]:
        """Return the unexpired password entries, reloading the file if it has changed."""
        try:
            found = self._path.stat()
        except OSError as error:
            raise TokenFileError(f"cannot read {self._path}: {error.strerror or error}") from None
        if found.st_mode & 0o007:
            raise TokenFileError(
                f"every user of this machine can access {self._path}; `chmod 600 {self._path}` keeps it "
                "private"
            )
        seen = found.st_mtime_ns, found.st_size, found.st_ino
        if seen != self._seen:
            self._entries = tuple(entry for entry in read(self._path) if entry.key)
            self._seen = seen
        return tuple(entry for entry in self._entries if entry.expires > time.time())

    async def login(self, name: str, password: str) -> str:
        """Check a password and return the secret of a new session. Raises ApiError."""
        if self._waiting >= MAX_WAITING_LOGINS:
            raise ApiError(429, "too many logins are in progress", "Try again in a few seconds.")
        self._waiting += 1
        try:
            async with self._lock:
                entry = await anyio.to_thread.run_sync(self._checked, name, password[:MAX_PASSWORD])
        except TokenFileError as error:
            raise ApiError(500, str(error), "The console's operator must repair the file.") from error
        finally:
            self._waiting -= 1
        if entry is None:
            raise ApiError(401, "name or password is wrong")
        now = time.time()
        self._sessions = {key: each for key, each in self._sessions.items() if each.ends > now}
        while len(self._sessions) >= MAX_SESSIONS:
            del self._sessions[next(iter(self._sessions))]
        secret = secrets.token_urlsafe(32)
        self._sessions[secret] = _LoginSession(entry, now + SESSION_LIFETIME)
        return secret

    def _checked(self, name: str, password: str) -> TokenEntry | None:
        own = [entry for entry in self._passwords() if entry.name == name]
        for entry in own or [self._dummy_entry]:
            if entry.has_password(password) and entry is not self._dummy_entry:
                return entry
        return None

    def user(self, secret: str) -> str | None:
        """Return a session's user name, or None if the session has expired or the user was revoked."""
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
    """Return the Set-Cookie value that starts a session, or that ends it if `secret` is empty."""
    age = int(SESSION_LIFETIME) if secret else 0
    return f"{name}={secret}; Path=/; Max-Age={age}; HttpOnly; SameSite=Strict{'; Secure' if secure else ''}"
