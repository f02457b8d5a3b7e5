"""The secrets with which the servers of a cluster authenticate their messages to each other.

A message carries an HMAC in its field `proof`, which is empty without a secret. While a cluster changes its
secret, a server cannot know which one a receiver has, so it proves both: the old one in `proof`, and the new
one in `new_proof`.

Invariants:
- A server without an old secret accepts only a proof of its current one.
- A server with authorization and without a secret accepts no other server. It uses a random secret, so that
  every check between servers fails without a case of its own.

Tests: tests/broker/peers/test_peers_transition.py.
"""

from __future__ import annotations

import copy
import hmac
import secrets
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Protocol, TypeVar

from liftbridge.broker.config import ServerConfig


class _Signed(Protocol):
    proof: bytes
    new_proof: bytes


Signed = TypeVar("Signed", bound=_Signed)


@dataclass(frozen=True)
class ClusterSecrets:
    """The secrets of a server. An empty one stands for a cluster without a secret.

    Attributes:
        current: `clustering.secret`.
        old: the secret that is still accepted during a transition, or None.
        is_random: whether `current` was generated at this start, so that no other server can have it.
    """

    current: bytes = field(default=b"", repr=False)
    old: bytes | None = field(default=None, repr=False)
    is_random: bool = False

    @classmethod
    def of(cls, config: ServerConfig) -> ClusterSecrets:
        if config.admits_no_servers:
            return cls(secrets.token_bytes(), is_random=True)
        transition = config.transition
        old = "" if transition.accept_no_secret else transition.old_secret
        return cls((config.clustering.secret or "").encode(), None if old is None else old.encode())

    @property
    def are_required(self) -> bool:
        """Whether servers without a secret are refused."""
        return all(self._accepted)

    @property
    def _accepted(self) -> tuple[bytes, ...]:
        return (self.current,) if self.old is None else (self.current, self.old)

    def sign(self, message: Signed, covered: Callable[[Signed], bytes]) -> None:
        """Add the proofs to a message. `covered` returns the bytes that a proof authenticates."""
        if self.old is not None:
            message.new_proof = _proof(self.current, covered(message))
        message.proof = _proof(self._accepted[-1], covered(message))

    def verify(self, message: Signed, covered: Callable[[Signed], bytes]) -> bytes | None:
        """Return the newest accepted secret that a message proves, or None if there is none."""
        bare = copy.copy(message)
        bare.proof = b""
        offered = [(message.proof, covered(bare))]
        if message.new_proof:
            bare.new_proof = b""
            offered.append((message.new_proof, covered(bare)))
        for secret in self._accepted:
            if any(hmac.compare_digest(proof, _proof(secret, data)) for proof, data in offered):
                return secret
        return None

    def mismatch(self, own_id: str, other_id: str, message: _Signed) -> str:
        """Explain why `verify` has rejected a message. The text is the same for readers on both servers."""
        if self.is_random:
            return (
                f"{own_id} has authorization and no clustering.secret, so it admits no other server: give "
                "all servers the same secret"
            )
        if self.current and (message.proof or message.new_proof):
            difference = f"{other_id} has another clustering.secret than {own_id}"
            step = "To change it by rolling restarts, give the previous one as transition.old.secret"
        else:
            has, lacks = (own_id, other_id) if self.current else (other_id, own_id)
            difference = f"{has} has a clustering.secret and {lacks} has none"
            step = f"To add it by rolling restarts, set transition.accept.no.secret on {has}"
        if self.old is not None or message.new_proof:
            step = "Finish one transition on all servers before you begin the next"
        return f"{difference}: give all servers the same one. {step}"


def _proof(secret: bytes, data: bytes) -> bytes:
    return hmac.digest(secret, data, "sha256") if secret else b""
