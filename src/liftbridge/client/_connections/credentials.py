"""The token of a client, which may change while the client runs.

Tokens are short-lived where an agent renews them. So a token may come from a file or a function. A file is
read again when it has changed. A function is called again when a server has refused its last token.

A server that refuses a token does not say whether it has expired or was always wrong. So a refused call is
repeated with what the source gives now, and if that is the same token, the refusal is the result.

Invariants:
- A file that cannot be used leaves the last token in use.
- No error and no log line has the token.
"""

from __future__ import annotations

import inspect
import logging
import time
from collections.abc import Awaitable, Callable
from pathlib import Path

import anyio

from liftbridge.client.errors import StatusCode, UnauthenticatedError
from liftbridge.protocol.credentials import MAX_CHARACTERS, check_credentials, credentials_in
from liftbridge.util.file_watch import FileState, state_of
from liftbridge.util.limited_files import read_limited

Token = str | Path | Callable[[], str | Awaitable[str]]
"""A token, a file that has it, or a function that returns it."""

_LOOK_SECONDS = 1.0
_MAX_BYTES = 4 * MAX_CHARACTERS + 1024  # in any encoding, with a comment of a few lines behind it

logger = logging.getLogger("liftbridge.client")


class Credentials:
    """Gives each call its token. Raises OSError for an unreadable file, ValueError for what is no token."""

    def __init__(self, source: Token) -> None:
        self._source = source
        self._token = ""
        self._refused = False  # the token is not valid any more
        self._state: FileState | None = None
        self._next_look = 0.0
        self._turn = anyio.Lock()
        if isinstance(source, str):
            self._token = check_credentials(source)
        elif isinstance(source, Path):
            self._state = state_of(source)
            self._token = read_token(source)

    @property
    def renewable(self) -> bool:
        """Whether there may be another token later."""
        return not isinstance(self._source, str)

    def for_another_loop(self) -> Credentials:
        """Credentials for an event loop in another thread, where the function may not be called."""
        return Credentials(self._source if isinstance(self._source, (str, Path)) else self._token)

    def _at_hand(self) -> tuple[str, bool] | None:
        """As `current`, but None if the function has to be called."""
        if isinstance(self._source, str):
            return self._token, True
        if isinstance(self._source, Path):
            looked = self._look(self._source)
            return self._token, looked
        return None if self._refused or not self._token else (self._token, False)

    async def current(self) -> tuple[str, bool]:
        """Return the token for a new call, and whether it comes from the source just now.

        Raises UnauthenticatedError when the function gives none.
        """
        if (token := self._at_hand()) is not None:
            return token
        assert callable(self._source)
        async with self._turn:
            asked = self._refused or not self._token
            if asked:
                self._token = await self._called(self._source)
                self._refused = False
            return self._token, asked

    def note_refusal(self, token: str) -> None:
        """A server has refused this token: ask the source for the next call."""
        self._refused = self._refused or token == self._token

    def _look(self, path: Path) -> bool:
        """Read the file if it has changed, and return whether its state was looked at.

        That blocks, for as long as reading a small file takes.
        """
        now = time.monotonic()
        if now < self._next_look and not self._refused:
            return False
        self._next_look = now + _LOOK_SECONDS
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
    async def _called(function: Callable[[], str | Awaitable[str]]) -> str:
        try:
            given = function()
            return check_credentials(await given if inspect.isawaitable(given) else given)
        except Exception as error:
            text = f"the function that gives the token has failed: {type(error).__name__}: {error}"
            raise UnauthenticatedError(StatusCode.UNAUTHENTICATED, text) from error


def read_token(path: Path) -> str:
    """Return the token in a file. Raises OSError and ValueError, without the token."""
    return credentials_in(read_limited(path, _MAX_BYTES))
