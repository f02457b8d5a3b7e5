"""The messages with which a server asks the controller to change or confirm the metadata.

There are two main requests: commit an operation, and return the commit index. The response to both is the
index of a log entry. The requesting server waits until it has applied that entry, so its clients see the
effects of their requests. A refusal is returned as an error code and a message. A third request registers a
new server that does not know the controller yet; any server forwards it.

If no response arrives, the operation may have been committed, so a server retries it only if a second
execution is harmless. That holds for idempotent operations. It also holds for operations with a unique id.
Their second execution is refused, and the server then checks in the applied operations whether the first one
succeeded. All client operations on streams are of one of these two kinds.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import ParamSpec, Protocol

from liftbridge.broker.metadata.raft_node import NotRaftLeaderError
from liftbridge.broker.requests import BYTES, NOTHING, PeerRequest
from liftbridge.core.metadata.access import ChangeAccessOperation
from liftbridge.core.metadata.broker_operations import RegisterBrokerOperation, SetMaintenanceFlagOperation
from liftbridge.core.metadata.mirror_operations import (
    PromoteMirrorOperation,
    RecordMirrorCheckOperation,
    StopMirrorOperation,
)
from liftbridge.core.metadata.operations import (
    CreateStreamOperation,
    DeleteStreamOperation,
    FinishUpgradeOperation,
    Operation,
    OperationError,
    PauseStreamOperation,
    ResumeStreamOperation,
    SetStreamReadonlyOperation,
)
from liftbridge.core.metadata.replica_operations import RebalanceOperation, RecordGapsOperation
from liftbridge.core.metadata.stream_operations import (
    ClearSkipsOperation,
    EditQueueOperation,
    EditStreamOperation,
    EraseMessagesOperation,
    FenceKeysOperation,
    PurgeStreamOperation,
    SkipMessageOperation,
)
from liftbridge.core.raft import NodeId
from liftbridge.net.rpc import StatusCode
from liftbridge.proto.internal_pb2 import MetadataAnswer
from liftbridge.protocol.metadata_errors import MetadataError
from liftbridge.protocol.reasons import Reason

# `MetadataController` (`controller.py`) answers with `answer_propose`, `answer_read` and `answer_register`.
# An operation stays encoded, so that a controller that is too old to decode it can send a refusal.
PROPOSE = PeerRequest("metadata.propose", BYTES, MetadataAnswer)
READ = PeerRequest("metadata.read", NOTHING, MetadataAnswer)
REGISTER = PeerRequest("metadata.register", BYTES, MetadataAnswer)

OUTCOME_UNKNOWN_TEXT = (
    "the controller was lost during this request, which may have taken effect; check whether it has, and "
    "repeat it if it has not"
)

P = ParamSpec("P")

# The operations that are safe to retry. A repeated RegisterBrokerOperation from the same process keeps
# its broker epoch.
_REPEATABLE = (
    CreateStreamOperation,
    DeleteStreamOperation,
    PauseStreamOperation,
    ResumeStreamOperation,
    SetStreamReadonlyOperation,
    EditStreamOperation,
    FenceKeysOperation,
    PurgeStreamOperation,
    RecordMirrorCheckOperation,
    StopMirrorOperation,
    PromoteMirrorOperation,
    EraseMessagesOperation,
    SkipMessageOperation,
    ClearSkipsOperation,
    EditQueueOperation,
    RegisterBrokerOperation,
    SetMaintenanceFlagOperation,
    RebalanceOperation,
    RecordGapsOperation,
    FinishUpgradeOperation,
    ChangeAccessOperation,
)


class BrokerRequestSender(Protocol):
    """The connections to other servers. The methods raise the errors of `requests/failures.py`."""

    async def ask(self, node: NodeId, kind: str, payload: bytes) -> bytes:
        """Send a request to the server of a Raft node and return its response."""

    async def ask_anybody(self, kind: str, payload: bytes) -> bytes:
        """Send a request to any connected server and return its response."""


def repeatable(operation: Operation) -> bool:
    """Whether an operation may be retried when its outcome is unknown."""
    return isinstance(operation, _REPEATABLE)


def controller_answer(handler: Callable[P, Awaitable[int]]) -> Callable[P, Awaitable[MetadataAnswer]]:
    """Decorate a handler that returns the index to wait for, so that its errors become its answer."""

    async def answer(*arguments: P.args, **options: P.kwargs) -> MetadataAnswer:
        try:
            return MetadataAnswer(index=await handler(*arguments, **options))
        except NotRaftLeaderError as error:
            if not error.begun:
                return MetadataAnswer(not_controller=True)
            refusal = MetadataError(Reason.INTERNAL, OUTCOME_UNKNOWN_TEXT)
        except OperationError as error:
            refusal = MetadataError(Reason.FAILED_PRECONDITION, str(error))
        except MetadataError as error:
            refusal = error
        return MetadataAnswer(code=StatusCode[refusal.code].value, reason=refusal.reason, text=refusal.text)

    return answer
