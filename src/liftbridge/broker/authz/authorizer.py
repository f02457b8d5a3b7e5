"""Checks every gRPC call before its handler runs, and the streams of publishers in the publish pipeline.

The identity of a client is the common name in its verified certificate, as in the original server, or the
name of its token (`token_clients.py`). This check comes first, so a denied call has no effect and reveals
nothing about existing streams.

A new policy applies at once: to new calls, to the next message of an open `PublishAsync` call, and to running
subscriptions. Those that are no longer allowed end with PERMISSION_DENIED. The same applies to tokens that
expire or are revoked.

A new file that is not completely understood changes nothing: it is invalid, has rules that can never apply,
or has no rules at all. At a start there is no earlier policy, so the server takes such a file and warns.

Invariants:
- A client without a name may do nothing but ask for health.
- Nobody may publish to the streams and subjects that the servers use among themselves, whatever the policy
  says.

Tests: tests/broker/authz/test_authz_rpcs.py, tests/system/server/test_server_authz.py.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, NoReturn

import trio
from google.protobuf.message import Message

from liftbridge.broker.authz.audit import Audit
from liftbridge.broker.authz.files import AuthzFileError
from liftbridge.broker.authz.policy import Policy, load_policy
from liftbridge.broker.authz.rpcs import (
    API,
    CREATE_STREAM,
    PUBLISH,
    PUBLISH_TO_SUBJECT,
    RECORD_SUBJECT,
    RPCS,
    Check,
)
from liftbridge.broker.authz.token_clients import WRONG, TokenClients
from liftbridge.core.metadata.validation import RESERVED_NAMES, belongs_to_servers, shown
from liftbridge.net.rpc import CallContext, RpcFailedError, Status, StatusCode, Undecided, rpc_error
from liftbridge.protocol.credentials import HEADER
from liftbridge.protocol.token_file import NEVER, TokenFileError

logger = logging.getLogger("liftbridge.authz")

End = Callable[[Status], None]
_MOST_WARNINGS = 20
(_MAY_PUBLISH,) = RPCS[API + "Publish"].checks
HEALTH = "/grpc.health.v1.Health/"
# How late calls may end after the expiry of a token.
EXPIRY_SECONDS = 1.0


def identity_of(context: CallContext) -> str:
    """Return the common name in the verified certificate of a caller. Empty if there is none, or more than
    one."""
    subject = (context.peer_certificate or {}).get("subject", ())
    names = [value for part in subject for field, value in part if field == "commonName"]
    return str(names[0]) if len(names) == 1 else ""


class Authorizer:
    """Allows or denies calls.

    Args:
        groups: whether the RPCs of consumer groups are checked.
        namespace: the namespace of the cluster, whose subjects belong to the servers.
        tokens: the clients with tokens. None if only certificates identify clients.

    Raises:
        AuthzFileError: a file is invalid.
    """

    def __init__(
        self,
        model: Path,
        policy: Path,
        *,
        audit: Audit,
        groups: bool,
        namespace: str = "",
        tokens: TokenClients | None = None,
    ) -> None:
        self._files = (model, policy)
        self.audit = audit
        self._groups = groups
        self._namespace = namespace
        self._tokens = tokens
        self.changed: Callable[[], None] = lambda: None
        """Called after a change of the policy."""
        self._running: set[_Running] = set()
        self.refused: dict[str, str] = {}
        """Why new files are not in force, by what they have: `policy` or `tokens`."""
        self._use(load_policy(model, policy))
        for text in self.idle_rules[:_MOST_WARNINGS]:
            logger.warning("%s", text)
        if len(self.idle_rules) > _MOST_WARNINGS:
            logger.warning(
                "%d more lines of the policy can never apply", len(self.idle_rules) - _MOST_WARNINGS
            )

    @property
    def idle_rules(self) -> Sequence[str]:
        """A sentence for each line of the policy in force that can never apply."""
        return self._policy.idle

    def _use(self, policy: Policy) -> None:
        self._policy = policy
        self._subjects_checked = policy.mentions(RECORD_SUBJECT)
        if not self._subjects_checked:
            logger.warning(
                "the policy %s has no rule with the action %s, so clients that may create a stream can "
                "record and read every NATS subject: add such rules (docs/operations/security.md)",
                self._files[1],
                RECORD_SUBJECT,
            )

    async def reload(self) -> None:
        """Read the files again. If they cannot be used, this is logged, and the old ones stay in force."""
        await self._reload_tokens()
        model, policy = self._files
        try:
            loaded = await trio.to_thread.run_sync(load_policy, model, policy)
            self._check_new(loaded)
        except AuthzFileError as error:
            self._refuse("policy", error)
            return
        self.refused.pop("policy", None)
        self._use(loaded)
        ended = self._apply()
        logger.info(
            "the policy %s is in force: %d rules; %d subscriptions ended", policy, loaded.rules, ended
        )

    def _check_new(self, loaded: Policy) -> None:
        """Raise AuthzFileError for a policy that may replace the one in force only at a start."""
        if loaded.content == self._policy.content:
            return
        if loaded.idle:
            more = f" (and {len(loaded.idle) - 1} more lines)" if len(loaded.idle) > 1 else ""
            raise AuthzFileError(f"{loaded.idle[0]}{more}; correct or remove it")
        if not loaded.rules and self._policy.rules:
            raise AuthzFileError(f"{self._files[1]} has no rules; if that is right, restart the server")

    def _refuse(self, what: str, error: Exception) -> None:
        self.refused[what] = str(error)
        verb = "stay as they were" if what == "tokens" else "stays as it was"
        logger.error("the %s %s: %s", what, verb, error)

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
        """End what clients do whose tokens have expired, until cancelled."""
        while self._tokens is not None:
            await trio.sleep(EXPIRY_SECONDS)
            if self._tokens.pass_expiry():
                self._apply()

    def _apply(self) -> int:
        """Apply a change to open calls. Returns the number of subscriptions that it ends."""
        self.changed()
        ended = 0
        for running in list(self._running):
            status = self._objection(running)
            if status is not None:
                self._running.discard(running)
                running.end(status)
                ended += 1
        return ended

    def _objection(self, running: _Running) -> Status | None:
        """Why a subscription has to end. None if it is still allowed."""
        client, peer = running.client, running.context.peer
        if self.client_of(running.context) != client:
            check, resource = running.needs[0]
            self.audit.denied(client, check.action, resource, peer, WRONG)
            return Status(StatusCode.UNAUTHENTICATED, WRONG)
        for check, resource in running.needs:
            if not self._allows(client, check, resource):
                self.audit.denied(client, check.action, resource, peer)
                return _refused(check.action, resource)
        return None

    def _identify(self, context: CallContext, action: str, resource: str) -> str:
        """Return the name of a caller. Raises RpcFailedError UNAUTHENTICATED, and Undecided."""
        if self._tokens is None:
            return identity_of(context)
        try:
            name = self._tokens.identify(context)
            if name is None and context.peer_certificate is None:
                text = f"this server needs a token in the metadata `{HEADER}`, or a client certificate"
                raise rpc_error(StatusCode.UNAUTHENTICATED, text)
        except RpcFailedError as error:
            self.audit.denied("", action, resource, context.peer, error.status.status_message)
            raise
        return identity_of(context) if name is None else name

    def client_of(self, context: CallContext) -> str:
        """Return the name of the client that makes an admitted call. Empty if its token is not valid any
        more.

        Each handler has the context as `request.context`. Whatever counts or limits what a client does, over
        all its connections, belongs to this name.
        """
        name = None if self._tokens is None else self._tokens.name_of(context)
        return identity_of(context) if name is None else name

    def admit(self, context: CallContext, message: Message | None, end: End) -> Callable[[], None] | None:
        """Allow or deny a call. This is the `Guard` of the gRPC server.

        Args:
            context: the call.
            message: its request, None for a stream of requests.
            end: ends the call later, with a status.

        Returns:
            a function to call at the end of the call, or None.

        Raises:
            RpcFailedError: PERMISSION_DENIED, UNAUTHENTICATED.
            Undecided: a password has to be checked first.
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
            if check.action == RECORD_SUBJECT and self._is_unchecked(client, resource):
                self.audit.unchecked(client, check.action, resource, peer)
            else:
                self.audit.allowed(client, check.action, resource, peer)
        if method != "Subscribe" and not rpc.first_message:
            return None
        running = _Running(client, needs, context, end)
        self._running.add(running)
        return lambda: self._running.discard(running)

    async def admit_first(
        self, context: CallContext, message: Message, end: End
    ) -> Callable[[], None] | None:
        """Allow or deny a call by the first of its requests. As `admit`, but this can wait."""
        while True:
            try:
                return self.admit(context, message, end)
            except Undecided as undecided:
                wait = undecided.wait
            await wait()

    async def check(self, context: CallContext, action: str, resource: str) -> None:
        """Allow or deny a request that is no gRPC call. Raises RpcFailedError, as `admit` does."""
        while True:
            try:
                client = self._identify(context, action, resource)
                break
            except Undecided as undecided:
                wait = undecided.wait
            await wait()
        if not client or not self._policy.allows(client, resource, action):
            self._deny(client, action, resource, context.peer)
        self.audit.allowed(client, action, resource, context.peer)

    def _allows(self, client: str, check: Check, resource: str) -> bool:
        if check.groups and not self._groups:
            return True
        if check.action == RECORD_SUBJECT and not self._subjects_checked:
            return True
        if check.action == PUBLISH and resource in RESERVED_NAMES:
            return False
        if check.action == PUBLISH_TO_SUBJECT and belongs_to_servers(resource, self._namespace):
            return False
        return self._policy.allows(client, resource, check.action)

    def _is_unchecked(self, client: str, subject: str) -> bool:
        """Whether a client may record a subject only because the policy does not know the action. A client
        that may create a stream with the name of the subject is not worth a warning."""
        return not self._subjects_checked and not self._policy.allows(client, subject, CREATE_STREAM)

    def _deny(self, client: str, action: str, resource: str, peer: str) -> NoReturn:
        self.audit.denied(client, action, resource, peer)
        status = _refused(action, resource)
        raise rpc_error(status.status_code, status.status_message)

    def permit(self, context: CallContext) -> Callable[[bytes], bytes | None]:
        """Return the function that a `PublishCall` calls for each stream, and not for each message."""
        peer = context.peer

        def ask(name: bytes) -> bytes | None:
            client, resource = self.client_of(context), name.decode()
            if client and self._allows(client, _MAY_PUBLISH, resource):
                self.audit.allowed(client, PUBLISH, resource, peer)
                return None
            self.audit.denied(client, PUBLISH, resource, peer)
            text: str = _refused(PUBLISH, resource).status_message
            return text.encode()

        return ask

    def reusable_until(self) -> float:
        """Return until when the results of `permit` also hold for later calls of the same caller, unless
        `changed` is called. In seconds since the epoch."""
        if self.audit.logs_allowed:
            return 0  # each call needs its own line
        return NEVER if self._tokens is None else self._tokens.next_expiry

    def note_denied(self, context: CallContext, count: int) -> None:
        """Log the number of denied messages at the end of a `PublishAsync` call."""
        self.audit.denied_messages(self.client_of(context), count, context.peer)

    def note_inbox(self, context: CallContext, inbox: str) -> None:
        """Log that a call was refused because a stream records its ack inbox."""
        self.audit.denied(self.client_of(context), "ackInbox", inbox, context.peer)


class _Running:
    """A running subscription, which a new policy may end."""

    __slots__ = ("client", "context", "end", "needs")

    def __init__(
        self, client: str, needs: Sequence[tuple[Check, str]], context: CallContext, end: End
    ) -> None:
        self.client = client
        self.needs = needs
        self.context = context
        self.end = end


def _refused(action: str, resource: str) -> Any:
    # Clients compare the text up to "call".
    text = f"The client is not authorized to call {action} on resource {shown(resource)}"
    return Status(StatusCode.PERMISSION_DENIED, text)
