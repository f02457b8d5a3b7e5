"""The methods of `client.cluster` for the tokens and grants that a cluster stores.

Tokens are generated here, and servers receive only their hashes.
"""

from __future__ import annotations

import math
import time
from collections.abc import Iterable
from dataclasses import dataclass, field
from datetime import datetime, timedelta, timezone

import anyio

from liftbridge.client._cluster.calls import ClusterMixinBase, dataclass_of
from liftbridge.proto import cluster_pb2
from liftbridge.protocol.grants import ADMIN, MAX_PER_REQUEST, Grant, checked_grant, grant_of


@dataclass(frozen=True, slots=True)
class TokenInfo:
    """A token or password, without its secret and its hash."""

    client: str
    id: str
    """Distinguishes the tokens of one client."""
    is_password: bool
    expires: datetime | None
    servers: tuple[str, ...] = ()
    """The servers that have it in their token file, or none if the cluster stores it."""
    is_admin: bool = False
    """Whether its line in a token file makes its client an administrator."""


@dataclass(frozen=True, slots=True)
class ClusterAccess:
    """The stored grants of a cluster, and its tokens."""

    grants: tuple[Grant, ...]
    tokens: tuple[TokenInfo, ...]
    warnings: tuple[str, ...]
    """Sentences about the servers that did not answer, or on which authorization is off."""


@dataclass(frozen=True, slots=True)
class ChangedGrants:
    """The numbers of grants that a call has really added and removed."""

    added: int
    removed: int
    warnings: tuple[str, ...]
    """Sentences about the servers that do not enforce the change."""


@dataclass(frozen=True, slots=True)
class CreatedToken:
    """A new token."""

    token: str = field(repr=False)
    """What the client sends. The cluster cannot show it again."""
    info: TokenInfo
    warnings: tuple[str, ...]
    """Sentences about the servers that do not accept it."""


@dataclass(frozen=True, slots=True)
class RevokedTokens:
    """The tokens that a call has revoked."""

    ids: tuple[str, ...]
    warnings: tuple[str, ...]
    """Sentences about the servers that may still accept them."""
    granted_admin: bool = False
    """Whether the client got the role admin as a grant, because a replaced token had it from a token file."""


class ClusterAccessMixin(ClusterMixinBase):
    """The methods of `Cluster` for tokens and grants."""

    async def access(self, *, timeout: float | None = None) -> ClusterAccess:
        """Return the stored grants, and the tokens in the cluster and in the servers' token files."""
        response = await self._call("ListAccess", cluster_pb2.ListAccessRequest(), timeout)
        tokens = tuple(dataclass_of(TokenInfo, each, expires=_time(each.expires)) for each in response.tokens)
        return ClusterAccess(tuple(map(grant_of, response.grants)), tokens, tuple(response.warnings))

    async def change_grants(
        self,
        *,
        add: Iterable[Grant] = (),
        remove: Iterable[Grant] = (),
        dry_run: bool = False,
        timeout: float | None = None,
    ) -> ChangedGrants:
        """Add and remove grants, and return when all live servers enforce that.

        Up to 1,000 changes are made all or not at all. More take several requests, with the additions first.
        `dry_run` only makes the checks.

        Raises:
            ValueError: If a grant is invalid, or is both added and removed.
            RpcError: With FAILED_PRECONDITION, if authorization is off, an upgrade is not finished, or no
                administrator would be left.
        """
        changes = dict.fromkeys((checked_grant(*grant) for grant in add), True)
        for grant in remove:
            if changes.setdefault(checked_grant(*grant), False):
                raise ValueError(f"the grant `{grant}` is both added and removed; leave one out")
        # Administrators change last and together, so that the caller keeps its role until the last request.
        pending = sorted(changes, key=lambda grant: (grant.role == ADMIN, not changes[grant]))
        added = removed = 0
        warnings: list[str] = []
        for end in reversed(range(len(pending), 0, -MAX_PER_REQUEST)):
            some = pending[max(0, end - MAX_PER_REQUEST) : end]
            request = cluster_pb2.ChangeGrantsRequest(
                add=[grant._asdict() for grant in some if changes[grant]],
                remove=[grant._asdict() for grant in some if not changes[grant]],
                dry_run=dry_run,
            )
            response = await self._call("ChangeGrants", request, timeout)
            added += response.added
            removed += response.removed
            warnings += response.warnings
        return ChangedGrants(added, removed, tuple(dict.fromkeys(warnings)))

    async def create_token(
        self,
        client: str,
        *,
        lifetime: timedelta | None = None,
        password: str | None = None,
        timeout: float | None = None,
    ) -> CreatedToken:
        """Create a token for a client, and return when all live servers accept it.

        Args:
            lifetime: When the token expires. By default it lasts until it is revoked.
            password: Store this password instead of a random token.

        Raises:
            ValueError: If the name or the password is invalid.
        """
        from liftbridge.protocol import token_file  # imported late, since few programs create tokens

        seconds = 0 if lifetime is None else math.ceil(time.time() + lifetime.total_seconds())
        expires = seconds or token_file.NEVER
        if password is None:
            entry, token = token_file.with_token(client, expires)
        else:
            entry, token = await anyio.to_thread.run_sync(token_file.with_password, client, expires, password)
        request = cluster_pb2.CreateTokenRequest(client=client, hash=entry.hashed, expires=seconds)
        response = await self._call("CreateToken", request, timeout)
        info = TokenInfo(client, entry.id, password is not None, _time(seconds))
        return CreatedToken(token, info, tuple(response.warnings))

    async def revoke_tokens(
        self,
        client: str,
        token_id: str | None = None,
        *,
        successor: str = "",
        grace: timedelta = timedelta(0),
        timeout: float | None = None,
    ) -> RevokedTokens:
        """Revoke one or all tokens of a client, and return when all live servers enforce that.

        Args:
            successor: For a rotation, the id of the new token, which stays valid.
            grace: For how long the tokens still work.

        Raises:
            NotFoundError: If the client never had such a token.
        """
        if token_id == "":
            raise ValueError("the id of the token is empty; give an id, or none to revoke all")
        request = cluster_pb2.RevokeTokensRequest(
            client=client, id=token_id, successor=successor, grace_seconds=math.ceil(grace.total_seconds())
        )
        return dataclass_of(RevokedTokens, await self._call("RevokeTokens", request, timeout))

    async def _export_access(self) -> cluster_pb2.ExportAccessResponse:
        response: cluster_pb2.ExportAccessResponse
        response = await self._call("ExportAccess", cluster_pb2.ExportAccessRequest(), None)
        return response

    async def _restore_access(self, access: cluster_pb2.StoredAccess) -> list[str]:
        """Add the tokens and grants of a backup, and return the warnings."""
        warnings: list[str] = []
        # The ends of file tokens come last, because one of them may revoke the caller's own token.
        tokens = sorted(access.tokens, key=lambda token: token.of_file)
        for name, items in (("grants", access.grants), ("tokens", tokens)):
            for start in range(0, len(items), MAX_PER_REQUEST):
                request = cluster_pb2.RestoreAccessRequest(
                    access={name: items[start : start + MAX_PER_REQUEST]}
                )
                warnings += (await self._call("RestoreAccess", request, None)).warnings
        return list(dict.fromkeys(warnings))


def _time(seconds: int) -> datetime | None:
    return datetime.fromtimestamp(seconds, timezone.utc) if seconds else None
