"""Authorizes every gRPC call before its handler runs, and each stream that a publisher writes to.

A client's identity is the common name in its verified certificate, as in the original server, or the name of
its token (`token_clients.py`). Authorization comes first, so a denied call has no effect and reveals nothing
about existing streams.

A change of the grants or of the policy file applies immediately: to new calls, to the next message of an open
`PublishAsync` call, and to running subscriptions and workers, which end with PERMISSION_DENIED if they are no
longer allowed. The same holds for tokens that expire or are revoked. `decisions.py` says what is allowed.

A policy that is invalid, or has a line that can never apply, is refused at startup and on a reload. A reload
is also refused if it would remove all rules, because the file is then probably being written.

Invariant: an unidentified client may only make health checks.

Tests: tests/broker/authz/test_authz_rpcs.py, tests/system/server/test_server_authz.py.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import NoReturn
from weakref import WeakValueDictionary

import trio
from google.protobuf.message import Message

from liftbridge.broker.authz.audit import AuditLog
from liftbridge.broker.authz.decisions import AccessRules, Demand, Denial
from liftbridge.broker.authz.files import AuthzFileError
from liftbridge.broker.authz.policy import AuthorizationPolicy, load_policy
from liftbridge.broker.authz.rpcs import PUBLISH, RPCS
from liftbridge.broker.authz.token_clients import WRONG, TokenAuthenticator, authorization_of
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
from liftbridge.protocol.grants import ADMIN, Grant
from liftbridge.protocol.names import CLUSTER_SERVICE, SUBSCRIBE_METHODS
from liftbridge.protocol.reasons import Reason
from liftbridge.protocol.token_file import NEVER, TokenFileError

logger = logging.getLogger("liftbridge.authz")

End = Callable[[Status], None]
_MAX_LISTED_LINES = 5
_CHECK_ACCESS = CLUSTER_SERVICE + "CheckAccess"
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
        model, policy: the Casbin files. Without a policy, only grants allow calls.
        namespace: the cluster's namespace, whose subjects are reserved for the servers.
        tokens: the authenticator for tokens, or None if only certificates identify clients.
        has_certificates: whether clients can identify themselves with certificates.
    """

    def __init__(
        self,
        model: Path | None,
        policy: Path | None,
        *,
        audit: AuditLog,
        namespace: str = "",
        tokens: TokenAuthenticator | None = None,
        has_certificates: bool = True,
    ) -> None:
        self._files = (model, policy)
        self.audit = audit
        self._tokens = tokens
        self._has_certificates = has_certificates
        self.on_change: list[Callable[[], None]] = []
        """The functions to call after a change of the rules or tokens."""
        self._running: set[_AuthorizedCall] = set()
        self._permitted_routes = WeakValueDictionary[tuple[str, str | None], PermittedRoutes]()
        self.refused: dict[str, str] = {}
        """Why the last reload of a file was refused, under the key `policy` or `tokens`."""
        self.rules = AccessRules(None if policy is None else _load_usable(model, policy), namespace)
        self.use_grants({})

    def use_grants(self, grants: Mapping[str, Collection[Grant]]) -> None:
        """Replace the stored grants of all clients, and end the calls that are no longer allowed."""
        self._grants = grants
        self._apply()

    async def reload(self) -> None:
        """Reload the policy and tokens. An unusable file is logged, and the old version stays in force."""
        await self._reload_tokens()
        model, policy = self._files
        if policy is None:
            return
        try:
            loaded = await trio.to_thread.run_sync(_load_usable, model, policy)
            self._check_new(loaded)
        except AuthzFileError as error:
            self._refuse("policy", error)
            return
        self.refused.pop("policy", None)
        self.rules.policy = loaded
        ended = self._apply()
        logger.info(
            "the policy %s is in force: %d rules; %d subscriptions ended", policy, loaded.rules, ended
        )

    def _check_new(self, loaded: AuthorizationPolicy) -> None:
        """Raise AuthzFileError for an empty policy, which is accepted at startup but not on a reload."""
        if not loaded.rules and self.rules.policy is not None and self.rules.policy.rules:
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
        marked = () if self._tokens is None else self._tokens.administrators()
        admins = {name: (Grant(name, ADMIN),) for name in marked}
        self.rules.use_grants({**self._grants, **admins})
        for notify in self.on_change:
            notify()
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
            check, resource = running.demand.permissions[0]
            self.audit.denied(client, check.action, resource, peer, WRONG)
            return ErrorStatus(Reason.UNAUTHENTICATED, WRONG)
        if denial := self.rules.denial(client, running.demand):
            self.audit.denied(client, denial.action, denial.resource, peer)
            return ErrorStatus(Reason.PERMISSION_DENIED, str(denial))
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
            self._deny(self._identify(context, method, ""), Denial(method, ""), peer)
        if rpc.first_message and message is None:
            return None
        if rpc.per_message:
            (check,) = rpc.checks
            resource = "*" if message is None else check.resource_of(message)
            if not self._identify(context, check.action, resource):
                self._deny("", Denial(check.action, resource), peer)
            return None
        demand = Demand.of_call(context.method, message)
        check, resource = demand.permissions[0]
        client = self._identify(context, check.action, resource)
        if client and context.method == _CHECK_ACCESS and getattr(message, "client", "") == client:
            return None  # a client may ask about itself
        self.require(client, demand, peer)
        if method not in SUBSCRIBE_METHODS and not rpc.first_message:
            return None
        running = _AuthorizedCall(client, demand, context, end)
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

    async def check_monitoring(self, context: CallContext) -> None:
        """Authorize an HTTP request for metrics like a call of `Status`. Raises RpcFailedError."""
        demand = Demand.of_call(CLUSTER_SERVICE + "Status", None)
        while True:
            try:
                client = self._identify(context, demand.action, "*")
                break
            except AdmissionPendingException as undecided:
                wait = undecided.wait
            await wait()
        self.require(client, demand, context.peer)

    def require(self, client: str, demand: Demand, peer: str, other_way: str = "") -> None:
        """Log the decision about a request, and raise RpcFailedError if it is denied.

        `other_way` tells a denied client what it can do without another grant.
        """
        if denial := self.rules.denial(client, demand):
            if other_way:
                denial = denial._replace(advice=f"{denial.advice}, or {other_way}")
            self._deny(client, denial, peer)
        for check, resource in demand.permissions:
            self.audit.allowed(client, check.action, resource, peer)

    def _deny(self, client: str, denial: Denial, peer: str) -> NoReturn:
        self.audit.denied(client, denial.action, denial.resource, peer)
        raise rpc_error(Reason.PERMISSION_DENIED, str(denial))

    def permit(self, context: CallContext) -> Callable[[bytes], tuple[Reason, str] | None]:
        """Return the permission check that a `PublishCall` runs once per stream, rather than per message."""
        peer = context.peer

        def ask(name: bytes) -> tuple[Reason, str] | None:
            client = self.client_of(context)
            resource = name.decode()
            if not client:  # it had a name when the call was admitted
                self.audit.denied(client, PUBLISH, resource, peer, WRONG)
                return Reason.UNAUTHENTICATED, WRONG
            if denial := self.rules.denial(client, Demand.of_publish(resource)):
                self.audit.denied(client, PUBLISH, resource, peer)
                return Reason.PERMISSION_DENIED, str(denial)
            self.audit.allowed(client, PUBLISH, resource, peer)
            return None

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

        They become invalid earlier if the rules change, which `on_change` signals.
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
    """A running subscription or `Work` call, which a change of the rules may end."""

    client: str
    demand: Demand
    context: CallContext
    end: End


def _load_usable(model: Path | None, policy: Path) -> AuthorizationPolicy:
    """Load a policy. Raises AuthzFileError, also if a line can never apply."""
    loaded = load_policy(model, policy)
    if loaded.idle:
        listed = "; ".join(loaded.idle[:_MAX_LISTED_LINES])
        more = len(loaded.idle) - _MAX_LISTED_LINES
        listed += f" (and {more} more lines)" if more > 0 else ""
        raise AuthzFileError(f"{listed}; correct or remove {'them' if loaded.idle[1:] else 'it'}")
    return loaded
