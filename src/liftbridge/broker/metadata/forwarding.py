"""The messages with which a broker asks the controller to change or confirm the metadata.

There are two main requests: commit an operation, and return the commit index. The response to both is the
index of a log entry. The requesting broker waits until it has applied that entry, so its clients see the
effects of their requests. A refusal is returned as an error code and a message. A third request registers a
new broker that does not know the controller yet; any broker forwards it.

If no response arrives, the operation may have been committed, so a broker retries it only if a second
execution is harmless. That holds for idempotent operations. It also holds for operations with a unique id.
Their second execution is refused, and the broker then checks in the applied operations whether the first one
succeeded. All client operations on streams are of one of these two kinds.
"""

from __future__ import annotations

from typing import Protocol

from google.protobuf.message import DecodeError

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
    PauseStreamOperation,
    ResumeStreamOperation,
    SetStreamReadonlyOperation,
)
from liftbridge.core.metadata.replica_operations import RebalanceOperation
from liftbridge.core.metadata.stream_operations import (
    EditStreamOperation,
    EraseMessagesOperation,
    PurgeStreamOperation,
)
from liftbridge.core.raft import NodeId
from liftbridge.net.rpc import StatusCode
from liftbridge.proto import internal_pb2
from liftbridge.protocol.error_texts import reason_in_text
from liftbridge.protocol.metadata_errors import MetadataError
from liftbridge.protocol.reasons import Reason

PROPOSE = "metadata.propose"
READ = "metadata.read"
REGISTER = "metadata.register"

# The operations that are safe to retry. A repeated RegisterBrokerOperation from the same process has no
# effect.
_REPEATABLE = (
    CreateStreamOperation,
    DeleteStreamOperation,
    PauseStreamOperation,
    ResumeStreamOperation,
    SetStreamReadonlyOperation,
    EditStreamOperation,
    PurgeStreamOperation,
    RecordMirrorCheckOperation,
    StopMirrorOperation,
    PromoteMirrorOperation,
    EraseMessagesOperation,
    RegisterBrokerOperation,
    SetMaintenanceFlagOperation,
    RebalanceOperation,
    FinishUpgradeOperation,
)


class NoResponseError(Exception):
    """A request to another broker got no response."""


class UnreachableError(NoResponseError):
    """The request was not sent, because there is no connection to the broker."""


class ResponseLostError(NoResponseError):
    """The connection was lost before the answer arrived. The broker may have carried out the request."""


class InvalidResponseError(Exception):
    """The controller's response cannot be decoded, perhaps because the controller runs another version."""


class NotControllerError(Exception):
    """The broker is not the controller, and has ignored the request."""


class BrokerRequestSender(Protocol):
    """The connections to other brokers."""

    async def ask(self, node: NodeId, kind: str, payload: bytes) -> bytes:
        """Send a request to the broker of a Raft node and return its response. Raises NoResponseError."""

    async def ask_anybody(self, kind: str, payload: bytes) -> bytes:
        """Send a request to any connected broker and return its response. Raises NoResponseError."""


def repeatable(operation: Operation) -> bool:
    """Whether an operation may be retried when its outcome is unknown."""
    return isinstance(operation, _REPEATABLE)


def answer(index: int) -> bytes:
    """Encode a successful response with the index of the log entry to wait for."""
    return internal_pb2.MetadataAnswer(index=index).SerializeToString()


def answer_refused(error: MetadataError) -> bytes:
    """Encode a response that refuses the request."""
    code = StatusCode[error.code].value
    return internal_pb2.MetadataAnswer(code=code, reason=error.reason, text=error.text).SerializeToString()


def answer_not_controller() -> bytes:
    """Encode the response of a broker that is not the controller."""
    return internal_pb2.MetadataAnswer(not_controller=True).SerializeToString()


def decode_answer(data: bytes) -> int:
    """Return the index in a response. Raises MetadataError (a refusal), NotControllerError,
    InvalidResponseError."""
    message = internal_pb2.MetadataAnswer()
    try:
        message.ParseFromString(data)
        code = Reason[StatusCode(message.code).name] if message.code else None
    except (DecodeError, ValueError) as error:
        raise InvalidResponseError(f"the answer of the controller is not readable: {error}") from error
    if code is not None:
        # An older controller sends no reason, and a newer one may send an unknown one.
        reason = message.reason or reason_in_text(code, message.text)
        raise MetadataError(Reason.__members__.get(reason, code), message.text, code)
    if message.not_controller:
        raise NotControllerError
    if not message.index:
        raise InvalidResponseError("the answer of the controller is empty")
    return message.index
