"""The client's token, which may be renewed while the client runs.

Short-lived tokens come from a file or a function. A file is reread when it changes, and a function is called
again when a server rejects its last token.

A server does not say whether a rejected token has expired or was never valid. A rejected call is therefore
retried with a freshly fetched token, and fails if that one is rejected too.

Invariants:
- If the file becomes unusable, the last token stays in use.
- The token never appears in errors or log lines.
"""

from __future__ import annotations

import inspect
import logging
import time
from collections.abc import Awaitable, Callable
from pathlib import Path

import anyio

from liftbridge.client.errors import Reason, UnauthenticatedError
from liftbridge.protocol.credentials import credentials_in, read_token
from liftbridge.util.file_watch import FileState, state_of

Token = str | Path | Callable[[], str | Awaitable[str]]
"""A token, the path of a file that contains one, or a function that returns one."""

_FILE_POLL_INTERVAL = 1.0

logger = logging.getLogger("liftbridge.client")


class AuthTokenProvider:
    """Supplies the authentication token for each call, from a string, a file or a function.

    The constructor raises OSError if the file is unreadable, and ValueError if the token is malformed.
    """

    def __init__(self, source: Token) -> None:
        self._source = source
        self._token = ""
        self._refused = False  # a server has rejected the current token
        self._state: FileState | None = None
        self._next_poll = 0.0
        self._lock = anyio.Lock()
        if isinstance(source, str):
            self._token = credentials_in(source.encode())
        elif isinstance(source, Path):
            self._state = state_of(source)
            self._token = read_token(source)
        elif not callable(source):
            raise TypeError(f"a token must be a str, a Path or a function, not {type(source).__name__}")

    @property
    def renewable(self) -> bool:
        """Whether the token comes from a file or function, and so can change."""
        return not isinstance(self._source, str)

    @property
    def is_ready(self) -> bool:
        """Whether `current` returns without waiting."""
        return not callable(self._source) or self._cached() is not None

    def for_another_loop(self) -> AuthTokenProvider:
        """Return a copy for another thread's event loop. A token function is replaced by its last result."""
        return AuthTokenProvider(self._source if isinstance(self._source, (str, Path)) else self._token)

    def _cached(self) -> tuple[str, bool] | None:
        """Return the token and whether it is fresh, or None if the token function must be called first."""
        if isinstance(self._source, str):
            return self._token, True
        if isinstance(self._source, Path):
            polled = self._poll_file(self._source)
            return self._token, polled
        return None if self._refused or not self._token else (self._token, False)

    async def current(self) -> tuple[str, bool]:
        """Return the token for a new call, and whether it was freshly fetched from its source.

        Raises UnauthenticatedError if the token function fails.
        """
        if (token := self._cached()) is not None:
            return token
        assert callable(self._source)
        async with self._lock:
            needs_refresh = self._refused or not self._token
            if needs_refresh:
                self._token = await self._call_function(self._source)
                self._refused = False
            return self._token, needs_refresh

    def invalidate_token(self, token: str) -> None:
        """Record that a server rejected `token`, so that the next call fetches a fresh one."""
        self._refused = self._refused or token == self._token

    def _poll_file(self, path: Path) -> bool:
        """Check the token file if a check is due, and reread it if it changed. Returns whether it checked."""
        now = time.monotonic()
        if now < self._next_poll and not self._refused:
            return False
        self._next_poll = now + _FILE_POLL_INTERVAL
        self._refused = False
        state = state_of(path)
        if state != self._state:
            self._state = state
            try:
                self._token = read_token(path)
            except (OSError, ValueError) as error:
                reason = error.strerror if isinstance(error, OSError) else error
                logger.warning("%s: %s; the token that was read before stays in use", path, reason)
        return True

    @staticmethod
    async def _call_function(function: Callable[[], str | Awaitable[str]]) -> str:
        try:
            given = function()
            return credentials_in((await given if inspect.isawaitable(given) else given).encode())
        except Exception as error:
            text = f"the function that supplies the token has failed: {type(error).__name__}: {error}"
            raise UnauthenticatedError.of(Reason.UNAUTHENTICATED, text) from error
