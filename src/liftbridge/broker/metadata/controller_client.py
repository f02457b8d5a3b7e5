"""Sends requests to the controller when it is another broker.

If the connection is lost before the response arrives, it is unknown whether a proposed operation was
committed. All other requests can be retried.

This module does not retry. It raises the same errors as the local Raft node, so `MetadataController.change`
handles a local and a remote controller alike.
"""

from __future__ import annotations

from collections.abc import Awaitable

from liftbridge.broker.metadata.forwarding import (
    PROPOSE,
    REGISTER,
    BrokerRequestSender,
    InvalidResponseError,
    NotControllerError,
    ResponseLostError,
    UnreachableError,
    decode_answer,
)
from liftbridge.broker.metadata.raft_node import NotRaftLeaderError, RaftNode
from liftbridge.core.metadata.broker_operations import RegisterBrokerOperation
from liftbridge.protocol.metadata_errors import MetadataError
from liftbridge.protocol.reasons import Reason


class ControllerClient:
    """Sends requests to the controller.

    Each method returns the index of a log entry; once this server has applied that entry, it reflects the
    request. Each raises MetadataError for a refusal, and NotRaftLeaderError if no controller has responded.
    `links` is None for a single-server cluster.
    """

    def __init__(self, consensus: RaftNode, links: BrokerRequestSender | None) -> None:
        self._consensus = consensus
        self._links = links

    async def ask(self, kind: str, payload: bytes) -> int:
        """Send a request. On failure, `NotRaftLeaderError.begun` is set if an operation may have
        committed."""
        leader = self._consensus.core.leader
        if self._links is None or leader is None or leader == self._consensus.core.node_id:
            raise NotRaftLeaderError
        return await _index(self._links.ask(leader, kind, payload), changes=kind == PROPOSE)

    async def register(self, operation: RegisterBrokerOperation) -> int:
        """Register this broker while it does not know the controller. Any broker forwards the request."""
        if self._links is None:
            raise NotRaftLeaderError
        return await _index(self._links.ask_anybody(REGISTER, operation.encode()), changes=False)


async def _index(answer: Awaitable[bytes], *, changes: bool) -> int:
    """Await a response and return its index. `changes` is true if the request is not safe to retry."""
    try:
        return decode_answer(await answer)
    except (UnreachableError, NotControllerError):
        raise NotRaftLeaderError from None
    except ResponseLostError:
        raise NotRaftLeaderError(begun=changes) from None
    except InvalidResponseError as error:
        raise MetadataError(Reason.INTERNAL, str(error)) from error
