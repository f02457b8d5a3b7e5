"""Sends requests to the controller when it is another broker.

An answer is lost when its connection is. It is then unknown whether a proposed operation was committed. All
other requests can be repeated.

The errors are those of the Raft node of this server, so `Controller.change` handles both cases alike. This
module repeats nothing.
"""

from __future__ import annotations

from collections.abc import Awaitable

from liftbridge.broker.metadata.forwarding import (
    PROPOSE,
    REGISTER,
    AnswerError,
    Links,
    LostError,
    NotControllerError,
    UnreachableError,
    decode_answer,
)
from liftbridge.broker.metadata.raft_node import NotLeadingError, RaftNode
from liftbridge.core.metadata.broker_operations import RegisterBroker
from liftbridge.protocol.metadata_errors import MetadataCode, MetadataError


class ControllerClient:
    """Sends requests to the controller.

    Each method returns the index of a log entry. When this server has applied that entry, it has the effects
    of the request. Each method raises MetadataError for a refusal, and NotLeadingError when no controller has
    answered.
    """

    def __init__(self, consensus: RaftNode, links: Links | None) -> None:
        """Arguments:
        consensus: knows which node is the controller.
        links: the connections to other brokers. None for a server that is its own cluster."""
        self._consensus = consensus
        self._links = links

    async def ask(self, kind: str, payload: bytes) -> int:
        """Send a request of any kind. `NotLeadingError.begun` says whether a proposed operation may have been
        committed without an answer."""
        leader = self._consensus.core.leader
        if self._links is None or leader is None or leader == self._consensus.core.node_id:
            raise NotLeadingError
        return await _index(self._links.ask(leader, kind, payload), changes=kind == PROPOSE)

    async def register(self, operation: RegisterBroker) -> int:
        """Register this broker while it does not know the controller. Any broker forwards the request."""
        if self._links is None:
            raise NotLeadingError
        return await _index(self._links.ask_anybody(REGISTER, operation.encode()), changes=False)


async def _index(answer: Awaitable[bytes], *, changes: bool) -> int:
    """Return the index in an answer. `changes`: whether a request without an answer must not simply be
    repeated."""
    try:
        return decode_answer(await answer)
    except (UnreachableError, NotControllerError):
        raise NotLeadingError from None
    except LostError:
        raise NotLeadingError(begun=changes) from None
    except AnswerError as error:
        raise MetadataError(MetadataCode.INTERNAL, str(error)) from error
