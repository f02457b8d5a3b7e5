"""Lists and changes the tokens and grants that the cluster stores, and puts them into force on this server.

Invariants:
- A change returns when every live server enforces it. Its warnings name each server that does not.
- A server without authorization changes and exports nothing. Anybody could otherwise store a token that
  becomes valid when authorization is turned on.
- An administrator cannot remove the last administrator.
- Every server writes each change to its audit log as it applies it, whatever becomes of the call.
- Only `export` returns hashes to a client.

Tests: tests/cli/access/test_cli_stored_access.py.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace

from liftbridge.broker.authz.access import AccessControlService
from liftbridge.broker.cluster.service import ClusterService
from liftbridge.broker.metadata.raft_node import NotRaftLeaderError
from liftbridge.broker.requests import PeerRequest, answered
from liftbridge.broker.services import ServiceRegistry
from liftbridge.core.metadata.access import AccessTable, ChangeAccessOperation, StoredToken
from liftbridge.core.metadata.brokers import BrokerState
from liftbridge.core.metadata.features import check_in_effect
from liftbridge.core.metadata.operations import Operation
from liftbridge.core.metadata.state import ClusterState, Outcome
from liftbridge.core.metadata.validation import shown
from liftbridge.net.rpc import CallContext
from liftbridge.proto import cluster_pb2
from liftbridge.proto.internal_pb2 import AccessReport, AccessRequest
from liftbridge.protocol.feature_levels import FeatureLevel
from liftbridge.protocol.grants import ADMIN, MAX_PER_REQUEST, Grant, checked_grant, grant_of
from liftbridge.protocol.metadata_errors import MetadataError, invalid
from liftbridge.protocol.reasons import Reason
from liftbridge.protocol.token_file import NEVER, REVOKED, TokenEntry, parse_entry, shown_time, with_hash

ACCESS = PeerRequest("cluster.access", AccessRequest, AccessReport)
# How long a call waits for a silent server, which has to fit into the default timeout of clients.
REQUEST_TIMEOUT = 4.0
_MAX_SECONDS = 1 << 37  # a time that has a year of four digits, even as a duration from now

# Changes are not warnings, but an audit needs them at every log level.
audit = logging.getLogger("liftbridge.audit.changes")
audit.setLevel(logging.INFO)

Reports = Mapping[str, AccessReport]


class AccessAdmin:
    """The handler of the RPCs for tokens and grants. Its methods raise MetadataError."""

    def __init__(self, services: ServiceRegistry) -> None:
        self._access = services[AccessControlService]
        self._controller = services[ClusterService].controller
        self._state = self._controller.state
        self._requests = services[ClusterService].cluster.requests
        self._has_certificates = services.config.tls.client_auth_enabled
        self._requests.serve(ACCESS, self._answer)
        self._is_enforcing = False
        self._controller.subscribe(self._on_operation, self._on_snapshot)

    def enforce(self) -> None:
        """Put the metadata's tokens and grants into force from now on. The server must have caught up.

        Before that, its metadata may be older than what `AccessControlService` has read from the journal.
        """
        self._is_enforcing = True
        self._access.use_stored(self._state.access)

    # -- requests of operators

    async def describe(self) -> cluster_pb2.ListAccessResponse:
        await self._controller.refresh()
        reports = await self._reports(with_file_tokens=True)
        table = self._state.access
        tokens = {key: _info(token.entry) for key, token in table.tokens.items() if not token.of_file}
        for server, report in reports.items():
            for entry in table.limited(map(parse_entry, report.file_tokens)):
                info = tokens.setdefault(entry.hashed, _info(entry))
                info.servers.append(server)
                info.is_admin |= entry.is_admin
        revoked = {key for key, token in table.tokens.items() if token.entry.expires == REVOKED}
        listed = [info for key, info in tokens.items() if key not in revoked]
        listed.sort(key=lambda info: info.client)
        return cluster_pb2.ListAccessResponse(
            grants=[grant._asdict() for grant in table.grants()],
            tokens=listed,
            warnings=self._warnings(reports, "its token file is unknown"),
        )

    async def change_grants(
        self, request: cluster_pb2.ChangeGrantsRequest, context: CallContext
    ) -> cluster_pb2.ChangeGrantsResponse:
        _check_count(len(request.add) + len(request.remove))
        wanted = ChangeAccessOperation(_checked(request.add), _checked(request.remove))
        if both := set(wanted.add).intersection(wanted.remove):
            raise invalid(f"the request both adds and removes the grant `{min(both)}`; leave one out")
        await self._check_available()
        made, warnings = await self._change(context, lambda _: wanted, dry_run=request.dry_run)
        return cluster_pb2.ChangeGrantsResponse(
            added=len(made.add), removed=len(made.remove), warnings=warnings
        )

    async def create_token(
        self, request: cluster_pb2.CreateTokenRequest, context: CallContext
    ) -> cluster_pb2.CreateTokenResponse:
        new = _new_entry(request)
        await self._check_available()
        if self._access.tokens is None:
            raise _refusal(
                f"server {self._controller.broker} accepts only certificates, so a token would be of no use; "
                "set tls.client.authz.tokens on all servers, if need be to an empty file"
            )

        def decide(table: AccessTable) -> ChangeAccessOperation:
            known = table.tokens.get(new.hashed)
            if known is not None and (known.entry.name != new.name or not known.is_valid(time.time())):
                raise invalid("this token has been used before; generate a new one")
            return ChangeAccessOperation(tokens=(StoredToken(new),))

        _, warnings = await self._change(context, decide)
        return cluster_pb2.CreateTokenResponse(warnings=warnings)

    async def revoke_tokens(
        self, request: cluster_pb2.RevokeTokensRequest, context: CallContext
    ) -> cluster_pb2.RevokeTokensResponse:
        if not 0 <= request.grace_seconds < _MAX_SECONDS:
            raise invalid("the grace period is negative or too long; give one such as an hour")
        await self._check_available()
        reports = await self._reports(with_file_tokens=True)

        def decide(_: AccessTable) -> ChangeAccessOperation:
            now = time.time()
            tokens = self._tokens_of(request.client, request.id, reports)
            add: tuple[Grant, ...] = ()
            if request.successor:
                successors = self._tokens_of(request.client, request.successor, reports)
                if not any(each.is_valid(now) for each in successors):
                    raise _refusal(
                        "the new token is not valid in the cluster, so the others stay; create another"
                    )
                tokens = [each for each in tokens if each not in successors]
                # The mark in a file ends with its token, and the successor needs the role too.
                if any(each.entry.is_admin and each.entry.expires > now for each in tokens):
                    add = (Grant(request.client, ADMIN),)
            end = float(int(now + request.grace_seconds)) if request.grace_seconds else REVOKED
            # Tokens that have expired are revoked at once, so that the list does not grow with each rotation.
            ended = (_ended(each, end if each.entry.expires > now else REVOKED) for each in tokens)
            return ChangeAccessOperation(add=add, tokens=tuple(ended))

        made, warnings = await self._change(context, decide, servers=list(reports))
        return cluster_pb2.RevokeTokensResponse(
            ids=[token.entry.id for token in made.tokens],
            warnings=[
                *warnings,
                *self._silent(reports, "a token that only its token file has is not revoked"),
            ],
            granted_admin=bool(made.add),
        )

    async def export(self) -> cluster_pb2.ExportAccessResponse:
        self._check_authorizes()
        warnings = []
        try:
            await self._controller.refresh()
        except MetadataError:  # a cluster without a majority needs its backup all the more
            warnings.append(
                "there is no controller, so the latest changes of tokens and grants may be missing"
            )
        table = self._state.access
        access = cluster_pb2.StoredAccess(
            grants=[grant._asdict() for grant in table.grants()],
            tokens=[token.encode() for token in table.tokens.values()],
        )
        return cluster_pb2.ExportAccessResponse(access=access, warnings=warnings)

    async def restore(
        self, access: cluster_pb2.StoredAccess, context: CallContext
    ) -> cluster_pb2.RestoreAccessResponse:
        _check_count(max(len(access.grants), len(access.tokens)))
        try:
            tokens = tuple(_ended(token, NEVER) for token in map(StoredToken.decode, access.tokens))
        except ValueError as error:
            raise invalid(f"{error}; use another backup") from None
        wanted = ChangeAccessOperation(add=_checked(access.grants), tokens=tokens)
        await self._check_available()
        _, warnings = await self._change(context, lambda _: wanted)
        return cluster_pb2.RestoreAccessResponse(warnings=warnings)

    # -- changes

    def _check_authorizes(self) -> None:
        if self._access.authorizer is None:
            raise _refusal(
                f"authorization is off on server {self._controller.broker}, so everybody may do everything, "
                "whatever the tokens and grants are; docs/operations/tokens.md shows how to turn it on"
            )

    async def _check_available(self) -> None:
        """Raise MetadataError unless tokens and grants can be changed here, and make the metadata current."""
        self._check_authorizes()
        await self._controller.refresh()
        try:
            check_in_effect(
                FeatureLevel.STORED_ACCESS, self._state.feature_level, self._state.brokers.values()
            )
        except MetadataError as error:
            raise _refusal(
                f"{error.text}. Until then, edit the policy file, and use `liftbridge token` with --file"
            ) from None

    async def _change(
        self,
        context: CallContext,
        wanted: Callable[[AccessTable], ChangeAccessOperation],
        *,
        servers: Sequence[str] = (),
        dry_run: bool = False,
    ) -> tuple[ChangeAccessOperation, list[str]]:
        """Commit those parts of an operation that change something. Returns them, and the warnings.

        `servers` are those that have just answered, if the call has asked. It waits for no other again.
        """
        assert self._access.authorizer is not None
        caller = self._access.authorizer.client_of(context)
        made = ChangeAccessOperation()

        def decide(state: ClusterState) -> ChangeAccessOperation | None:
            nonlocal made
            table = state.access
            asked = wanted(table)
            made = ChangeAccessOperation(
                add=tuple(grant for grant in asked.add if not table.has(grant)),
                remove=tuple(filter(table.has, asked.remove)),
                tokens=tuple(filter(table.is_changed_by, asked.tokens)),
                time=int(time.time()),
                caller=caller,
                peer=context.peer,
            )
            table.check(made)
            self._check_administrators(table, made)
            return made if (made.add or made.remove or made.tokens) and not dry_run else None

        await self._controller.change(decide)
        reports = await self._reports(servers)
        return made, self._warnings(
            reports, "the change applies there once it has caught up with the cluster"
        )

    def _check_administrators(self, table: AccessTable, change: ChangeAccessOperation) -> None:
        """Refuse a change that leaves no administrator, unless a policy file authorizes the caller."""
        ends_token = any(each.of_file or each.entry.hashed in table.tokens for each in change.tokens)
        if not ends_token and not any(grant.role == ADMIN for grant in change.remove):
            return
        before, after = (
            each.administrators(self._file_entries(), change.time, has_certificates=self._has_certificates)
            for each in (table, table.after(change))
        )
        if change.caller in before and not after:
            raise _refusal(
                "this would leave the cluster without an administrator; first create another one with "
                "`liftbridge token create NAME` and `liftbridge grant NAME admin`, or replace a token with "
                "`liftbridge token rotate`"
            )

    def _tokens_of(self, client: str, token_id: str, reports: Reports) -> list[StoredToken]:
        """Return a client's tokens in the metadata and in files, also revoked ones. There is at least one."""
        table = self._state.access
        found = table.tokens_of(client)
        for report in reports.values():
            lines = (line for line in report.file_tokens if line.startswith(f"{client} "))
            for entry in table.limited(map(parse_entry, lines)):
                if entry.is_admin or entry.hashed not in found:
                    found[entry.hashed] = StoredToken(entry, of_file=True)
        tokens = [token for token in found.values() if token_id in ("", token.entry.id)]
        if not tokens:
            which = f" with the id {shown(token_id)}" if token_id else ""
            text = f"client {shown(client)} has no token{which}; `liftbridge token list` shows all"
            unread = self._silent(reports, "its token file is unknown")
            raise MetadataError(Reason.NOT_FOUND, "; ".join([text, *unread]))
        return tokens

    # -- requests to the servers

    async def _reports(self, only: Sequence[str] = (), *, with_file_tokens: bool = False) -> Reports:
        """Return the reports of the live servers that have caught up with this one, by their ids."""
        alive = {broker.id for broker in self._state.brokers.values() if broker.alive}
        request = AccessRequest(index=self._state.applied_index, with_file_tokens=with_file_tokens)
        servers = only or sorted({self._controller.broker, *alive, *self._requests.linked()})
        responses = await self._requests.ask_all(servers, ACCESS, request, REQUEST_TIMEOUT)
        return {server: report for server, report in answered(responses).items() if report.is_current}

    def _warnings(self, reports: Reports, if_silent: str) -> list[str]:
        warnings = list(self._silent(reports, if_silent))
        has_tokens = any(not token.of_file for token in self._state.access.tokens.values())
        for server, report in reports.items():
            if not report.authorizes:
                warnings.append(
                    f"authorization is off on server {server}, so everybody may do everything there; "
                    "docs/operations/tokens.md shows how to turn it on"
                )
            elif has_tokens and not report.accepts_tokens:
                warnings.append(f"server {server} accepts no tokens; set tls.client.authz.tokens there")
        return warnings

    def _silent(self, reports: Reports, consequence: str) -> Iterator[str]:
        for broker in self._state.brokers.values():
            if broker.state is not BrokerState.REMOVED and broker.id not in reports:
                yield f"server {broker.id} did not answer, so {consequence}"

    # -- this server

    async def _answer(self, request: AccessRequest) -> AccessReport:
        with suppress(NotRaftLeaderError):  # its journal has failed, which the report shows
            await self._controller.consensus.wait_applied(request.index)
        return AccessReport(
            is_current=self._state.applied_index >= request.index,
            authorizes=self._access.authorizer is not None,
            accepts_tokens=self._access.tokens is not None,
            file_tokens=[entry.line() for entry in self._file_entries()] if request.with_file_tokens else (),
        )

    def _file_entries(self) -> Sequence[TokenEntry]:
        return () if self._access.tokens is None else self._access.tokens.file_entries

    def _on_snapshot(self) -> None:
        if self._is_enforcing:
            self._access.use_stored(self._state.access)

    def _on_operation(self, index: int, operation: Operation, _: Outcome) -> None:
        if isinstance(operation, ChangeAccessOperation):
            for change in _described(operation):
                who = f"client {shown(operation.caller)}, peer {operation.peer}"
                audit.info("%s; by %s, operation %d", change, who, index)
            if self._is_enforcing:
                self._access.use_stored(self._state.access, operation.tokens)


def _described(operation: ChangeAccessOperation) -> Iterator[str]:
    yield from (f"grant added: {grant}" for grant in operation.add)
    yield from (f"grant removed: {grant}" for grant in operation.remove)
    for entry, _ in operation.tokens:
        if entry.expires == REVOKED:
            yield f"token revoked: {entry.name}, id {entry.id}"
        else:
            yield f"token stored: {entry.name}, id {entry.id}, expires {shown_time(entry.expires)}"


def _ended(token: StoredToken, expires: float) -> StoredToken:
    """Return the record that ends a token at a time. Only a file can make its client an administrator."""
    return token._replace(entry=replace(token.entry.ending_by(expires), is_admin=False))


def _info(entry: TokenEntry) -> cluster_pb2.TokenInfo:
    expires = 0 if entry.expires == NEVER else int(entry.expires) or 1
    return cluster_pb2.TokenInfo(
        client=entry.name, id=entry.id, is_password=not entry.digest, expires=expires
    )


def _new_entry(request: cluster_pb2.CreateTokenRequest) -> TokenEntry:
    if request.expires and not time.time() < request.expires < _MAX_SECONDS:
        raise invalid("the token's expiry time is in the past or too far ahead; check it, and the clocks")
    try:
        return with_hash(request.client[:1000], float(request.expires or NEVER), request.hash)
    except ValueError as error:
        raise invalid(str(error)) from None


def _check_count(count: int) -> None:
    if count > MAX_PER_REQUEST:
        raise invalid(f"a request has at most {MAX_PER_REQUEST:,} grants or tokens, not {count:,}; split it")


def _checked(messages: Iterable[cluster_pb2.Grant]) -> tuple[Grant, ...]:
    try:
        return tuple(dict.fromkeys(checked_grant(*grant_of(message)) for message in messages))
    except ValueError as error:
        raise invalid(str(error)) from None


def _refusal(text: str) -> MetadataError:
    return MetadataError(Reason.FAILED_PRECONDITION, text)
