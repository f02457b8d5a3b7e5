"""The tokens and grants that the cluster stores, and the operation that changes them.

The cluster can also end a token that is in the servers' token files. It then stores a record that is marked
`of_file`, which identifies nobody, and only limits the line with the same hash.

Invariants:
- The expiry time of a stored token never rises, and a revoked token is remembered until its place is needed.
  A repeated request or a restored backup therefore cannot bring it back.
- The records of file tokens are never forgotten, because a file may still have them.
- No limit refuses a revocation or the removal of a grant.
- The set of a client's grants is replaced when they change, and is otherwise the same object.

Tests: tests/core/metadata/test_metadata_access.py.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from itertools import islice
from typing import Any, NamedTuple

from liftbridge.core.metadata.operation_format import OperationError, envelope
from liftbridge.proto import internal_pb2
from liftbridge.protocol.feature_levels import FeatureLevel
from liftbridge.protocol.grants import ADMIN, Grant, grant_of
from liftbridge.protocol.metadata_errors import MetadataError
from liftbridge.protocol.reasons import Reason
from liftbridge.protocol.token_file import TokenEntry, parse_entry

MAX_GRANTS = 50_000
MAX_TOKENS = 10_000
_NO_GRANTS = frozenset[Grant]()


class StoredToken(NamedTuple):
    """A token that the cluster stores, or with `of_file` the end of one that is in the servers' files."""

    entry: TokenEntry
    of_file: bool = False

    def encode(self) -> dict[str, Any]:
        return {"line": self.entry.line(), "of_file": self.of_file}

    @classmethod
    def decode(cls, message: Any) -> StoredToken:
        """Decode a `StoredToken` of internal.proto or cluster.proto. Raises OperationError."""
        try:
            return cls(parse_entry(message.line), message.of_file)
        except ValueError as error:
            raise OperationError(f"a stored token is invalid: {error}") from error

    def is_valid(self, now: float) -> bool:
        """Whether it identifies a client."""
        return not self.of_file and self.entry.expires > now


@dataclass(frozen=True, slots=True)
class ChangeAccessOperation:
    """The operation that adds and removes grants, and stores tokens. Applying it twice changes nothing.

    Fails with FAILED_PRECONDITION if it would exceed a limit.

    Attributes:
        tokens: new tokens, and known ones with an earlier expiry time.
        time: the time of the request in seconds since the epoch, which tells the tokens that have expired.
        caller, peer: the name and the address of the client that has asked for it, for the audit log.
    """

    add: tuple[Grant, ...] = ()
    remove: tuple[Grant, ...] = ()
    tokens: tuple[StoredToken, ...] = ()
    time: int = 0
    caller: str = ""
    peer: str = ""

    level = FeatureLevel.STORED_ACCESS

    def encode(self) -> bytes:
        body = internal_pb2.ChangeAccess(
            add=[grant._asdict() for grant in self.add],
            remove=[grant._asdict() for grant in self.remove],
            tokens=[token.encode() for token in self.tokens],
            time=self.time,
            caller=self.caller,
            peer=self.peer,
        )
        return envelope(internal_pb2.CHANGE_ACCESS, body)


def _decode_change(body: bytes) -> ChangeAccessOperation:
    message = internal_pb2.ChangeAccess.FromString(body)
    return ChangeAccessOperation(
        tuple(map(grant_of, message.add)),
        tuple(map(grant_of, message.remove)),
        tuple(map(StoredToken.decode, message.tokens)),
        message.time,
        message.caller,
        message.peer,
    )


DECODERS: dict[int, Callable[[bytes], ChangeAccessOperation]] = {internal_pb2.CHANGE_ACCESS: _decode_change}


class AccessTable:
    """The stored tokens and grants. Only `ClusterState` changes them.

    Attributes:
        tokens: by their hashes, in order of creation.
    """

    def __init__(self, grants: Iterable[Grant] = (), tokens: Iterable[StoredToken] = ()) -> None:
        self.tokens = {token.entry.hashed: token for token in tokens}
        self._grants = {client: frozenset(some) for client, some in _by_client(grants).items()}
        self._grant_count = sum(map(len, self._grants.values()))
        self._granted_admin = {client for client in self._grants if self.has(Grant(client, ADMIN))}
        self._hashes: dict[str, tuple[str, ...]] = {}  # of each client's tokens
        for key, token in self.tokens.items():
            self._index(token.entry.name, key)

    @property
    def is_empty(self) -> bool:
        return not self.tokens and not self._grants

    @property
    def by_client(self) -> Mapping[str, frozenset[Grant]]:
        """A live view of the grants of each client that has some."""
        return self._grants

    def grants(self) -> list[Grant]:
        """Return all grants, sorted."""
        return sorted(grant for some in self._grants.values() for grant in some)

    def grants_of(self, client: str) -> frozenset[Grant]:
        return self._grants.get(client, _NO_GRANTS)

    def tokens_of(self, client: str) -> dict[str, StoredToken]:
        """Return the part of `tokens` that belongs to a client."""
        return {key: self.tokens[key] for key in self._hashes.get(client, ())}

    def has(self, grant: Grant) -> bool:
        return grant in self.grants_of(grant.client)

    def is_changed_by(self, token: StoredToken) -> bool:
        """Whether a token is new, or expires earlier than its record says."""
        known = self.tokens.get(token.entry.hashed)
        return known is None or token.entry.expires < known.entry.expires

    def limited(self, file_entries: Iterable[TokenEntry]) -> Iterator[TokenEntry]:
        """Yield the entries of a token file, each with the expiry time that the cluster has left it."""
        for entry in file_entries:
            record = self.tokens.get(entry.hashed)
            yield entry if record is None else entry.ending_by(record.entry.expires)

    def administrators(
        self, file_entries: Iterable[TokenEntry], now: float, *, has_certificates: bool
    ) -> set[str]:
        """Return the clients that have the role admin and can identify themselves.

        A file's mark does not count if its token is being replaced, because it then ends soon.
        """
        entries = [entry for entry in file_entries if entry.expires > now and entry.hashed not in self.tokens]
        known = {entry.name for entry in entries}
        granted = {
            name
            for name in self._granted_admin
            if has_certificates
            or name in known
            or any(token.is_valid(now) for token in self.tokens_of(name).values())
        }
        return granted | {entry.name for entry in entries if entry.is_admin}

    def after(self, operation: ChangeAccessOperation) -> AccessTable:
        """Return a copy to which an operation is applied."""
        table = AccessTable()
        table.tokens = dict(self.tokens)
        table._grants = dict(self._grants)
        table._grant_count = self._grant_count
        table._granted_admin = set(self._granted_admin)
        table._hashes = dict(self._hashes)
        table.apply(operation)
        return table

    def check(self, operation: ChangeAccessOperation) -> None:
        """Raise MetadataError if an operation would exceed a limit."""
        growth = sum(not self.has(grant) for grant in operation.add) - sum(map(self.has, operation.remove))
        if growth > 0 and self._grant_count + growth > MAX_GRANTS:
            raise MetadataError(
                Reason.FAILED_PRECONDITION,
                f"a cluster stores at most {MAX_GRANTS:,} grants, and this one has {self._grant_count:,}; "
                "remove some, or replace many with one pattern such as 'orders.*'",
            )
        now = operation.time
        new = sum(each.is_valid(now) and each.entry.hashed not in self.tokens for each in operation.tokens)
        is_crowded = new and new + len(self.tokens) > MAX_TOKENS
        if is_crowded and new + sum(each.is_valid(now) for each in self.tokens.values()) > MAX_TOKENS:
            raise MetadataError(
                Reason.FAILED_PRECONDITION,
                f"a cluster stores at most {MAX_TOKENS:,} valid tokens; revoke those that are not used",
            )

    def apply(self, operation: ChangeAccessOperation) -> None:
        added, removed = _by_client(operation.add), _by_client(operation.remove)
        for client in added.keys() | removed.keys():
            before = self._grants.pop(client, _NO_GRANTS)
            if grants := before.union(added[client]).difference(removed[client]):
                self._grants[client] = grants
            self._grant_count += len(grants) - len(before)
            if Grant(client, ADMIN) in grants:
                self._granted_admin.add(client)
            else:
                self._granted_admin.discard(client)
        for token in operation.tokens:
            if token.entry.hashed not in self.tokens:
                self._index(token.entry.name, token.entry.hashed)
            known = self.tokens.get(token.entry.hashed, token)
            self.tokens[token.entry.hashed] = known._replace(entry=known.entry.ending_by(token.entry.expires))
        if operation.tokens and (excess := len(self.tokens) - MAX_TOKENS) > 0:
            ended = (
                key
                for key, each in self.tokens.items()
                if not (each.of_file or each.is_valid(operation.time))
            )
            for key in list(islice(ended, excess)):
                client = self.tokens.pop(key).entry.name
                if others := tuple(each for each in self._hashes.pop(client) if each != key):
                    self._hashes[client] = others

    def _index(self, client: str, hashed: str) -> None:
        self._hashes[client] = (*self._hashes.get(client, ()), hashed)


def _by_client(grants: Iterable[Grant]) -> defaultdict[str, list[Grant]]:
    by_client = defaultdict[str, list[Grant]](list)
    for grant in grants:
        by_client[grant.client].append(grant)
    return by_client
