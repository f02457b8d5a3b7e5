"""Identifies clients by the token or password in the `authorization` metadata of their calls.

Tokens come from the token file and from the cluster's metadata, which can also end those of the file.

A known token costs one dictionary lookup per call, and a new one costs one SHA-256. A new password costs one
scrypt computation in a worker thread; its call waits, but all other calls continue.

The timing of the lookup does not help to guess a secret: Python hashes strings with a random key, and
compares them only if their hashes are equal. Digests of secrets are compared in constant time.

Invariants:
- One password is verified at a time, and only a few may wait. Wrong credentials are cached, so a client that
  keeps retrying them costs nothing.
- A token identifies nobody once it has expired, was revoked or was removed from the file.
- A change of a token's expiry time does not disturb its open calls before that time.
- Secrets never appear in log lines or errors.

Tests: tests/broker/authz/test_authz_token_clients.py, tests/system/server/test_server_tokens.py.
"""

from __future__ import annotations

import hmac
import secrets
import time
from collections import Counter
from collections.abc import Sequence
from functools import partial
from pathlib import Path

import trio

from liftbridge.core.metadata.access import AccessTable, StoredToken
from liftbridge.net.rpc import AdmissionPendingException, CallContext, rpc_error
from liftbridge.protocol.credentials import HEADER, MAX_CHARACTERS
from liftbridge.protocol.reasons import Reason
from liftbridge.protocol.token_file import NEVER, TokenEntry, digest_of, read

_SCHEME = "Bearer "
# The maximum number of wrong credentials that are cached.
_REMEMBERED = 4096
# How many passwords may wait for verification, in total and from one address.
_MAX_WAITING = 32
_MAX_WAITING_PER_ADDRESS = 4
_INDEX_BYTES = 8
_MAX_HEADER_CHARACTERS = len(_SCHEME) + MAX_CHARACTERS

WRONG = "the token is wrong, has expired or was revoked"


class TokenAuthenticator:
    """The authenticator for a token file and the stored tokens. Raises TokenFileError for a bad file."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._limiter = trio.CapacityLimiter(1)
        self._checks: dict[str, trio.Event] = {}
        self._checks_of: Counter[str] = Counter()
        # The cache of verified credentials. Its keys are normalized `authorization` headers, so clients
        # cannot grow it by varying the spelling of a header.
        self._known: dict[str, TokenEntry] = {}
        # Run scrypt for unknown names too, so that timing does not reveal which names have a password.
        self._decoy = TokenEntry("", NEVER, salt=secrets.token_bytes(16), key=secrets.token_bytes(32))
        self._entries: dict[tuple[str, bytes], TokenEntry] = {}
        self.file_entries = read(path)
        self.use_stored(AccessTable())

    def use_stored(self, stored: AccessTable, changed: Sequence[StoredToken] | None = None) -> None:
        """Put the cluster's tokens into force, beside those of the file. Call it whenever they change.

        `changed` are the only tokens that differ from the last call. The others are then not read, unless
        the file has one of the changed ones.
        """
        self._stored = stored
        records = [stored.tokens.get(each.entry.hashed, each) for each in changed or ()]
        file_secrets = set(map(_secret_of, self.file_entries))
        concerns_file = any(each.of_file or _secret_of(each.entry) in file_secrets for each in records)
        # Only a new index drops the expired tokens that the cluster has forgotten.
        is_bloated = len(self._entries) > 2 * (len(stored.tokens) + len(self.file_entries))
        if changed is not None and not concerns_file and not is_bloated:
            for each in records:
                self._replace(each.entry)
            return
        self._entries = {}
        self._tokens: dict[bytes, list[TokenEntry]] = {}
        self._passwords: dict[str, list[TokenEntry]] = {}
        self.next_expiry = NEVER
        """When the next entry expires, in seconds since the epoch."""
        in_file = list(stored.limited(self.file_entries))
        self._marked = [entry for entry in in_file if entry.is_admin]
        self._add([*in_file, *(token.entry for token in stored.tokens.values() if not token.of_file)])
        self._known = {
            text: current
            for text, entry in self._known.items()
            if (current := self._entries.get(_secret_of(entry))) is not None
        }

    def _replace(self, entry: TokenEntry) -> None:
        """Add an entry, in the place of the one with its secret if there is one."""
        if (old := self._entries.pop(_secret_of(entry), None)) is not None:
            (self._tokens[old.digest[:_INDEX_BYTES]] if old.digest else self._passwords[old.name]).remove(old)
            for text, known in self._known.items():
                if known.name == entry.name and _secret_of(known) == _secret_of(entry):
                    self._known[text] = entry
        self._add([entry])

    def _add(self, entries: Sequence[TokenEntry]) -> None:
        now = time.time()
        for entry in entries:
            # Of several lines with the same secret, the one that lasts longest counts.
            if entry.expires >= self._entries.get(_secret_of(entry), entry).expires:
                self._entries[_secret_of(entry)] = entry
            if entry.digest:
                self._tokens.setdefault(entry.digest[:_INDEX_BYTES], []).append(entry)
            else:
                self._passwords.setdefault(entry.name, []).append(entry)
            if entry.expires > now:
                self.next_expiry = min(self.next_expiry, entry.expires)
        self._wrong: dict[str, None] = {}

    def __len__(self) -> int:
        return len(self.file_entries)

    async def reload(self) -> None:
        """Reload the file. If that raises TokenFileError, the old entries stay in force."""
        self.file_entries = await trio.to_thread.run_sync(read, self._path)
        self.use_stored(self._stored)

    def administrators(self) -> set[str]:
        """Return the clients that a valid entry of the file makes administrators."""
        return {entry.name for entry in self._marked if entry.expires > time.time()}

    def pass_expiry(self) -> bool:
        """Return whether an entry has expired since the previous call."""
        if time.time() < self.next_expiry:
            return False
        self.next_expiry = self._find_next_expiry()
        return True

    def _find_next_expiry(self) -> float:
        now = time.time()
        return min((entry.expires for entry in self._entries.values() if entry.expires > now), default=NEVER)

    def next_lockout(self) -> float:
        """Return when the next client loses its last entry. An entry that has a successor does not count."""
        last: dict[str, float] = {}
        for entry in self._entries.values():
            last[entry.name] = max(entry.expires, last.get(entry.name, 0))
        now = time.time()
        return min((expires for expires in last.values() if expires > now), default=NEVER)

    def name_of(self, context: CallContext) -> str | None:
        """Return the name of a caller that `identify` has already verified.

        Returns "" if its token is not valid (any more), and None if the call has no token.
        """
        text = authorization_of(context)
        if text is None:
            return None
        entry = self._known.get(text) or self._known.get(_canonical(text))
        return entry.name if entry is not None and entry.expires > time.time() else ""

    def identify(self, context: CallContext) -> str | None:
        """Return the name of a caller. None if the call has no token.

        Raises:
            RpcFailedError: UNAUTHENTICATED for a wrong token, RESOURCE_EXHAUSTED if too many passwords wait.
            AdmissionPendingException: a password has to be checked first.
        """
        name = self.name_of(context)
        if name != "":
            return name
        text = _canonical(authorization_of(context) or "")
        secret = text[len(_SCHEME) :]
        if not secret or len(text) > _MAX_HEADER_CHARACTERS:
            raise rpc_error(
                Reason.UNAUTHENTICATED, f"the metadata `{HEADER}` is not `Bearer` followed by a token"
            )
        if text in self._wrong:
            raise rpc_error(Reason.UNAUTHENTICATED, WRONG)
        digest = digest_of(secret)
        for entry in self._tokens.get(digest[:_INDEX_BYTES], ()):
            if hmac.compare_digest(entry.digest, digest) and entry.expires > time.time():
                self._known[text] = entry
                return entry.name
        if ":" in secret and self._passwords:
            raise AdmissionPendingException(
                partial(self._check, text, secret, context.peer.rpartition(":")[0])
            )
        self._reject(text)
        raise rpc_error(Reason.UNAUTHENTICATED, WRONG)

    async def _check(self, text: str, secret: str, address: str) -> None:
        """Verify a password and cache the result. Concurrent calls with the same password share one check."""
        running = self._checks.get(text)
        if running is not None:
            await running.wait()
            return
        if len(self._checks) >= _MAX_WAITING or self._checks_of[address] >= _MAX_WAITING_PER_ADDRESS:
            reason = "too many passwords are being checked; try again in a moment"
            raise rpc_error(Reason.RESOURCE_EXHAUSTED, reason)
        done = self._checks[text] = trio.Event()
        self._checks_of[address] += 1
        try:
            name, _, password = secret.partition(":")
            now = time.time()
            entries = [entry for entry in self._passwords.get(name, ()) if entry.expires > now]
            for entry in entries or [self._decoy]:
                # Cancellation waits for the thread to finish. Otherwise a client could start any number of
                # scrypt computations by disconnecting repeatedly.
                same = await trio.to_thread.run_sync(entry.has_password, password, limiter=self._limiter)
                current = self._entries.get(_secret_of(entry))  # it may have been revoked meanwhile
                if same and current is not None and current.expires > time.time():
                    self._known[text] = current
                    return
            self._reject(text)
        finally:
            done.set()
            del self._checks[text]
            self._checks_of[address] -= 1
            if not self._checks_of[address]:
                del self._checks_of[address]

    def _reject(self, text: str) -> None:
        if len(self._wrong) >= _REMEMBERED:
            del self._wrong[next(iter(self._wrong))]
        self._wrong[text] = None


def _secret_of(entry: TokenEntry) -> tuple[str, bytes]:
    """Return what stays the same when the expiry time of an entry changes."""
    return entry.name, entry.digest or entry.key


def _canonical(text: str) -> str:
    """Normalize the case and spacing of a `Bearer` authorization header. Returns "" for any other scheme."""
    scheme = text[: len(_SCHEME)]
    secret = text[len(_SCHEME) :]
    return _SCHEME + secret.strip(" ") if scheme.lower() == _SCHEME.lower() else ""


def authorization_of(context: CallContext) -> str | None:
    """Return the `authorization` metadata of a call, which is a secret, or None."""
    for name, value in context.metadata:
        if name == HEADER:
            return str(value)
    return None
