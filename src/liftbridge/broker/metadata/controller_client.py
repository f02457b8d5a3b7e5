"""Sends requests to the controller when it is another server.

If the connection is lost before the response arrives, it is unknown whether a proposed operation was
committed. All other requests can be retried.

This module does not retry. It raises the same errors as the local Raft node, so `MetadataController.change`
handles a local and a remote controller alike.
"""

from __future__ import annotations

from functools import partial

from liftbridge.broker.metadata.forwarding import PROPOSE, REGISTER, BrokerRequestSender
from liftbridge.broker.metadata.raft_node import NotRaftLeaderError, RaftNode
from liftbridge.broker.requests import NoResponse, PeerRequest, Question
from liftbridge.core.metadata.broker_operations import RegisterBrokerOperation
from liftbridge.net.rpc.errors import relayed_error
from liftbridge.proto.internal_pb2 import MetadataAnswer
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

    async def ask(self, kind: PeerRequest[Question, MetadataAnswer], question: Question) -> int:
        """Send a request. On failure, `NotRaftLeaderError.begun` is set if an operation may have
        committed."""
        leader = self._consensus.core.leader
        if self._links is None or leader is None or leader == self._consensus.core.node_id:
            raise NotRaftLeaderError
        return _index(
            await kind.send(partial(self._links.ask, leader), question), changes=kind.name == PROPOSE.name
        )

    async def register(self, operation: RegisterBrokerOperation, seconds: float) -> int:
        """Register this server while it does not know the controller. Any server forwards the request.

        One whose journal hangs stays connected but never answers, so this gives up after `seconds`.
        """
        if self._links is None:
            raise NotRaftLeaderError
        response = await REGISTER.send(self._links.ask_anybody, operation.encode(), seconds)
        return _index(response, changes=False)


def _index(response: MetadataAnswer | NoResponse, *, changes: bool) -> int:
    """Return the index in a response. `changes` is true if the request is not safe to retry."""
    if isinstance(response, NoResponse):
        raise NotRaftLeaderError(begun=changes and response.lost)
    if response.code:
        status = relayed_error(response.code, response.text, response.reason).status
        code = Reason[status.status_code.name]
        raise MetadataError(Reason.__members__.get(status.reason, code), response.text, code)
    if response.not_controller:
        raise NotRaftLeaderError
    if not response.index:
        raise MetadataError(Reason.INTERNAL, "the answer of the controller is empty")
    return response.index
