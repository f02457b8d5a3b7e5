"""Authorizes every gRPC call before its handler runs, and each stream that a publisher writes to.

A client's identity is the common name in its verified certificate, as in the original server, or the name of
its token (`token_clients.py`). Authorization comes first, so a denied call has no effect and reveals nothing
about existing streams.

A new policy applies immediately: to new calls, to the next message of an open `PublishAsync` call, and to
running subscriptions, which end with PERMISSION_DENIED if they are no longer allowed. The same holds for
tokens that expire or are revoked.

A policy that is invalid, or has a line that can never apply, is refused at startup and on a reload. A reload
is also refused if it would remove all rules, because the file is then probably being written.

Invariants:
- An unidentified client may only make health checks.
- No client may publish to the servers' internal streams and subjects, whatever the policy says.

Tests: tests/broker/authz/test_authz_rpcs.py, tests/system/server/test_server_authz.py.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NoReturn
from weakref import WeakValueDictionary

import trio
from google.protobuf.message import Message

from liftbridge.broker.authz.audit import AuditLog
from liftbridge.broker.authz.files import AuthzFileError
from liftbridge.broker.authz.policy import AuthorizationPolicy, load_policy
from liftbridge.broker.authz.rpcs import (
    PUBLISH,
    PUBLISH_TO_SUBJECT,
    RECORD_SUBJECT,
    RPCS,
    RequiredPermission,
)
from liftbridge.broker.authz.token_clients import WRONG, TokenAuthenticator, authorization_of
from liftbridge.core.metadata.validation import RESERVED_NAMES, belongs_to_servers, shown
from liftbridge.native._wire import PermittedRoutes
from liftbridge.net.rpc import (
    AdmissionPendingException,
    CallContext,
    ErrorStatus,
    RpcFailedError,
    Status,
    rpc_error,
)
from liftbridge.protocol.credentials import HEADER
from liftbridge.protocol.names import API_SERVICE, SUBSCRIBE_METHODS
from liftbridge.protocol.reasons import Reason
from liftbridge.protocol.token_file import NEVER, TokenFileError

logger = logging.getLogger("liftbridge.authz")

End = Callable[[Status], None]
_MAX_LISTED_LINES = 5
(_MAY_PUBLISH,) = RPCS[API_SERVICE + "Publish"].checks
HEALTH = "/grpc.health.v1.Health/"
# How often token expiry is checked, and thus how long a call may outlive its token.
EXPIRY_POLL_INTERVAL = 1.0


def identity_of(context: CallContext) -> str:
    """Return the common name in a caller's verified certificate, or "" unless there is exactly one."""
    subject = (context.peer_certificate or {}).get("subject", ())
    names = [value for part in subject for field, value in part if field == "commonName"]
    return str(names[0]) if len(names) == 1 else ""


class RpcAuthorizer:
    """The guard that allows or denies gRPC calls. Raises AuthzFileError if the model or policy is invalid.

    Args:
        namespace: the cluster's namespace, whose subjects are reserved for the servers.
        tokens: the authenticator for tokens, or None if only certificates identify clients.
        has_certificates: whether clients can identify themselves with certificates.
    """

    def __init__(
        self,
        model: Path,
        policy: Path,
        *,
        audit: AuditLog,
        namespace: str = "",
        tokens: TokenAuthenticator | None = None,
        has_certificates: bool = True,
    ) -> None:
        self._files = (model, policy)
        self.audit = audit
        self._namespace = namespace
        self._tokens = tokens
        self._has_certificates = has_certificates
        self.changed: Callable[[], None] = lambda: None
        """Called after a change of the policy."""
        self._running: set[_AuthorizedCall] = set()
        self._permitted_routes = WeakValueDictionary[tuple[str, str | None], PermittedRoutes]()
        self.refused: dict[str, str] = {}
        """Why the last reload of a file was refused, under the key `policy` or `tokens`."""
        self._policy = _load_usable(model, policy)

    async def reload(self) -> None:
        """Reload the policy and tokens. An unusable file is logged, and the old version stays in force."""
        await self._reload_tokens()
        model, policy = self._files
        try:
            loaded = await trio.to_thread.run_sync(_load_usable, model, policy)
            self._check_new(loaded)
        except AuthzFileError as error:
            self._refuse("policy", error)
            return
        self.refused.pop("policy", None)
        self._policy = loaded
        ended = self._apply()
        logger.info(
            "the policy %s is in force: %d rules; %d subscriptions ended", policy, loaded.rules, ended
        )

    def _check_new(self, loaded: AuthorizationPolicy) -> None:
        """Raise AuthzFileError for an empty policy, which is accepted at startup but not on a reload."""
        if not loaded.rules and self._policy.rules:
            raise AuthzFileError(
                f"{self._files[1]} has no rules; if that is intended, restart the server to apply it"
            )

    def _refuse(self, what: str, error: Exception) -> None:
        self.refused[what] = str(error)
        verb = "stay as they were" if what == "tokens" else "stays as it was"
        logger.error("reload failed, so the %s %s: %s", what, verb, error)

    async def _reload_tokens(self) -> None:
        if self._tokens is None:
            return
        try:
            await self._tokens.reload()
        except TokenFileError as error:
            self._refuse("tokens", error)
            return
        self.refused.pop("tokens", None)
        self._apply()
        logger.info("the new tokens are in force: %d entries", len(self._tokens))

    async def end_expired(self) -> None:
        """End the calls of clients whose tokens have expired. Runs until cancelled."""
        while self._tokens is not None:
            await trio.sleep(EXPIRY_POLL_INTERVAL)
            if self._tokens.pass_expiry():
                self._apply()

    def _apply(self) -> int:
        """Recheck open calls after a change, and return the number of subscriptions that were ended."""
        self.changed()
        ended = 0
        for running in list(self._running):
            status = self._objection(running)
            if status is not None:
                self._running.discard(running)
                running.end(status)
                ended += 1
        return ended

    def _objection(self, running: _AuthorizedCall) -> Status | None:
        """Return the status with which a subscription must end, or None if it is still allowed."""
        client = running.client
        peer = running.context.peer
        if self.client_of(running.context) != client:
            check, resource = running.needs[0]
            self.audit.denied(client, check.action, resource, peer, WRONG)
            return ErrorStatus(Reason.UNAUTHENTICATED, WRONG)
        for check, resource in running.needs:
            if not self._allows(client, check, resource):
                self.audit.denied(client, check.action, resource, peer)
                return _refused(check.action, resource)
        return None

    def _identify(self, context: CallContext, action: str, resource: str) -> str:
        """Return the name of a caller. Raises RpcFailedError UNAUTHENTICATED, and
        AdmissionPendingException."""
        if self._tokens is None:
            return identity_of(context)
        try:
            name = self._tokens.identify(context)
            if name is None and context.peer_certificate is None:
                text = f"this server needs a token in the metadata `{HEADER}`"
                if self._has_certificates:
                    text += ", or a client certificate"
                raise rpc_error(Reason.UNAUTHENTICATED, text)
        except RpcFailedError as error:
            self.audit.denied("", action, resource, context.peer, error.status.status_message)
            raise
        return identity_of(context) if name is None else name

    def client_of(self, context: CallContext) -> str:
        """Return the name of the client of an admitted call, or "" if its token is no longer valid.

        Handlers get the context from `request.context`. Per-client counters and quotas use this name, across
        all of the client's connections.
        """
        name = None if self._tokens is None else self._tokens.name_of(context)
        return identity_of(context) if name is None else name

    def admit(self, context: CallContext, message: Message | None, end: End) -> Callable[[], None] | None:
        """Allow or deny a call. This is the `Guard` of the gRPC server.

        `message` is the request, or None for a stream of requests. `end` aborts the call if it later loses
        its permission. Returns a function to call when the call ends, or None.

        Raises RpcFailedError with PERMISSION_DENIED or UNAUTHENTICATED, or AdmissionPendingException if a
        password has to be verified first.
        """
        if context.method.startswith(HEALTH):
            return None  # health checks reveal nothing, and probes need them
        method = context.method.rpartition("/")[2]
        rpc = RPCS.get(context.method)
        peer = context.peer
        if rpc is None:
            self._deny(self._identify(context, method, ""), method, "", peer)
        if rpc.first_message and message is None:
            return None
        if rpc.per_message:
            (check,) = rpc.checks
            resource = "*" if message is None else check.resource_of(message)
            if not self._identify(context, check.action, resource):
                self._deny("", check.action, resource, peer)
            return None
        needs = rpc.needs(message)
        client = self._identify(context, needs[0][0].action, needs[0][1])
        for check, resource in needs:
            if not client or not self._allows(client, check, resource):
                self._deny(client, check.action, resource, peer)
            self.audit.allowed(client, check.action, resource, peer)
        if method not in SUBSCRIBE_METHODS and not rpc.first_message:
            return None
        running = _AuthorizedCall(client, needs, context, end)
        self._running.add(running)
        return lambda: self._running.discard(running)

    async def admit_first(
        self, context: CallContext, message: Message, end: End
    ) -> Callable[[], None] | None:
        """Authorize a streaming call by its first request. Like `admit`, but waits for password checks."""
        while True:
            try:
                return self.admit(context, message, end)
            except AdmissionPendingException as undecided:
                wait = undecided.wait
            await wait()

    async def check(self, context: CallContext, action: str, resource: str) -> None:
        """Authorize a request that is not a gRPC call. Raises RpcFailedError, as `admit` does."""
        while True:
            try:
                client = self._identify(context, action, resource)
                break
            except AdmissionPendingException as undecided:
                wait = undecided.wait
            await wait()
        if not client or not self._policy.allows(client, resource, action):
            self._deny(client, action, resource, context.peer)
        self.audit.allowed(client, action, resource, context.peer)

    def check_recording(self, context: CallContext, subject: str, *, is_numbered: bool) -> None:
        """Raise RpcFailedError unless the client of an admitted call may record a subject.

        A partition's subject `orders.1` is numbered. A rule for `orders.*` covers it, because that rule lets
        the client record the same messages with a wildcard.
        """
        client = self.client_of(context)
        policy = self._policy
        is_allowed = policy.allows(client, subject, RECORD_SUBJECT) or (
            is_numbered
            and policy.allows(client, subject.rpartition(".")[0] + ".*", RECORD_SUBJECT)
            and not policy.denies(client, subject, RECORD_SUBJECT)
        )
        if not (client and is_allowed):
            self._deny(client, RECORD_SUBJECT, subject, context.peer)
        self.audit.allowed(client, RECORD_SUBJECT, subject, context.peer)

    def _allows(self, client: str, check: RequiredPermission, resource: str) -> bool:
        if check.action == PUBLISH and resource in RESERVED_NAMES:
            return False
        if check.action == PUBLISH_TO_SUBJECT and belongs_to_servers(resource, self._namespace):
            return False
        if check.implied_by and self._policy.allows(client, resource, check.implied_by):
            return True
        return self._policy.allows(client, resource, check.action)

    def _deny(self, client: str, action: str, resource: str, peer: str) -> NoReturn:
        self.audit.denied(client, action, resource, peer)
        raise RpcFailedError(_refused(action, resource))

    def permit(self, context: CallContext) -> Callable[[bytes], tuple[Reason, str] | None]:
        """Return the permission check that a `PublishCall` runs once per stream, rather than per message."""
        peer = context.peer

        def ask(name: bytes) -> tuple[Reason, str] | None:
            client = self.client_of(context)
            resource = name.decode()
            if not client:  # it had a name when the call was admitted
                self.audit.denied(client, PUBLISH, resource, peer, WRONG)
                return Reason.UNAUTHENTICATED, WRONG
            if self._allows(client, _MAY_PUBLISH, resource):
                self.audit.allowed(client, PUBLISH, resource, peer)
                return None
            self.audit.denied(client, PUBLISH, resource, peer)
            return Reason.PERMISSION_DENIED, _refused(PUBLISH, resource).status_message

        return ask

    def permitted_routes(self, context: CallContext) -> PermittedRoutes:
        """Return the cache for the results of `permit`, which open calls with the same credentials share.

        The client's name is not enough as a key, because its tokens can be revoked individually.
        """
        if self.audit.logs_allowed:
            return PermittedRoutes()  # each call needs its own audit log line
        credentials = identity_of(context), authorization_of(context)
        return self._permitted_routes.setdefault(credentials, PermittedRoutes())

    def reusable_until(self) -> float:
        """Return the Unix time until which the results of `permit` may be reused for the same caller.

        They become invalid earlier if the policy changes, which the `changed` callback signals.
        """
        if self.audit.logs_allowed:
            return 0  # each call needs its own audit log line
        return NEVER if self._tokens is None else self._tokens.next_expiry

    def next_lockout(self) -> float:
        """Return the Unix time at which the next client loses its last token, or NEVER."""
        return NEVER if self._tokens is None else self._tokens.next_lockout()

    def audit_denied_messages(self, context: CallContext, count: int) -> None:
        """Log the number of denied messages at the end of a `PublishAsync` call."""
        self.audit.denied_messages(self.client_of(context), count, context.peer)

    def audit_denied_inbox(self, context: CallContext, inbox: str) -> None:
        """Log a publish that was denied because a stream would store the acks sent to its ack inbox."""
        self.audit.denied(self.client_of(context), "ackInbox", inbox, context.peer)


@dataclass(eq=False, slots=True)
class _AuthorizedCall:
    """A running subscription or `Work` call, which a new policy may end."""

    client: str
    needs: Sequence[tuple[RequiredPermission, str]]
    context: CallContext
    end: End


def _load_usable(model: Path, policy: Path) -> AuthorizationPolicy:
    """Load a policy. Raises AuthzFileError, also if a line can never apply."""
    loaded = load_policy(model, policy)
    if loaded.idle:
        listed = "; ".join(loaded.idle[:_MAX_LISTED_LINES])
        more = len(loaded.idle) - _MAX_LISTED_LINES
        listed += f" (and {more} more lines)" if more > 0 else ""
        raise AuthzFileError(f"{listed}; correct or remove {'them' if loaded.idle[1:] else 'it'}")
    return loaded


def _refused(action: str, resource: str) -> Any:
    # Clients recognize this error by the prefix "The client is not authorized to call". Do not change it.
    text = f"The client is not authorized to call {action} on resource {shown(resource)}"
    return ErrorStatus(Reason.PERMISSION_DENIED, text)
