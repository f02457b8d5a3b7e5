"""Passes the identity of a client from the forwarding server to the responsible one.

A forwarded call carries the client's token, which the responsible server verifies as usual. The client's
address and certificate belong to its connection, so the forwarding server states them in the metadata
`liftbridge-forwarded`. This statement is trusted only if it includes the receiving server's key. The key is
random for each process, and other servers fetch it over their authenticated control links.

Invariants:
- A statement without the correct key has no effect on the caller's identity.
- A call that has this metadata counts as forwarded, whether or not the key is correct.

Tests: tests/system/clustering/test_forwarding_secured.py.
"""

from __future__ import annotations

import hmac
import json
import secrets
from dataclasses import replace

from liftbridge.broker.authz.authorizer import identity_of
from liftbridge.broker.requests import NOTHING, TEXT, PeerRequest
from liftbridge.net.rpc import CallContext
from liftbridge.net.rpc.call import Guard
from liftbridge.protocol.credentials import HEADER as AUTHORIZATION
from liftbridge.protocol.names import PYTHON_CLIENT

FORWARDED = "liftbridge-forwarded"
GET_KEY = PeerRequest("forwarding.key", NOTHING, TEXT)
"""The request with which a server asks another one for its key."""

USER_AGENT = "user-agent"
_MAX_AGENT_CHARACTERS = 200


def metadata_value(context: CallContext, name: str) -> str | None:
    """Return the first value for a name in a call's metadata, or None."""
    for key, value in context.metadata:
        if key == name:
            return str(value)
    return None


def is_go_program(context: CallContext) -> bool:
    """Return whether the client uses grpc-go, as go-liftbridge does."""
    return "grpc-go" in (metadata_value(context, USER_AGENT) or "")


def is_python_client(context: CallContext) -> bool:
    """Return whether the client is any release of `liftbridge.client`."""
    return (metadata_value(context, USER_AGENT) or "").startswith(PYTHON_CLIENT)


def forwarded_metadata(context: CallContext, key: str) -> dict[str, str]:
    """Return the gRPC metadata for forwarding a call. `key` is the receiving server's forwarding key."""
    # Handlers use the first of several values with the same name.
    passed = {
        name: value
        for name, value in reversed(context.metadata)
        if isinstance(value, str) and (name == AUTHORIZATION or name.startswith("liftbridge-"))
    }
    name = None if context.peer_certificate is None else identity_of(context)
    agent = (metadata_value(context, USER_AGENT) or "")[:_MAX_AGENT_CHARACTERS]
    passed[FORWARDED] = f"{key}:{json.dumps([context.peer, name, agent])}"
    return passed


class ForwardedIdentityVerifier:
    """The verifier of the client identities in calls that other servers forward to this one."""

    def __init__(self) -> None:
        self._key = secrets.token_hex(32).encode()

    async def answer_key(self, _: None) -> str:
        """Handle another server's request for the key that authenticates calls forwarded to this server."""
        return self._key.decode()

    def guard(self, admit: Guard) -> Guard:
        """Wrap the guard `admit` so that it checks the original client instead of the forwarding server."""
        return lambda context, message, end: admit(self.original(context), message, end)

    def original(self, context: CallContext) -> CallContext:
        """Return the context of a forwarded call as if the original client had called this server
        directly."""
        forwarded = metadata_value(context, FORWARDED)
        if forwarded is None:
            return context
        key, _, statement = forwarded.partition(":")
        if not hmac.compare_digest(key.encode(), self._key):
            return context
        peer, name, agent = json.loads(statement)
        others = (each for each in context.metadata if each[0] not in (FORWARDED, USER_AGENT))
        return replace(
            context,
            peer=peer,
            peer_certificate=None if name is None else {"subject": ((("commonName", name),),)},
            metadata=(*others, (USER_AGENT, agent), (FORWARDED, "")),
        )
