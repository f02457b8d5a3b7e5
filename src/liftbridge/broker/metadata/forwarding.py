"""The messages with which a broker asks the controller to change or confirm the metadata.

There are two requests: commit an operation, and return the index up to which the log is committed. The answer
to both is the index of a log entry. The asking broker waits until it has applied that entry, so its clients
see the effects of their requests. A refusal is returned as an error code and a text. A third request is for a
new broker that does not know the controller: any broker forwards its registration.

If no answer arrives, the operation may have been committed. A broker repeats an operation only if a second
execution is harmless. That is the case if it has the same effect as one execution. It is also the case if the
second one is refused and no two operations are equal, because then the applied operations show whether the
first one succeeded. All operations of clients on streams have this property.
"""

from __future__ import annotations

from typing import Protocol

from google.protobuf.message import DecodeError

from liftbridge.core.metadata.broker_operations import MarkBroker, RegisterBroker
from liftbridge.core.metadata.mirror_operations import CheckMirror, PromoteMirror, StopMirror
from liftbridge.core.metadata.operations import (
    CreateStream,
    DeleteStream,
    FinishUpgrade,
    Operation,
    PauseStream,
    ResumeStream,
    SetStreamReadonly,
)
from liftbridge.core.metadata.replica_operations import Balance
from liftbridge.core.metadata.stream_operations import EditStream, EraseMessages, PurgeStream
from liftbridge.core.raft import NodeId
from liftbridge.proto import internal_pb2
from liftbridge.protocol.metadata_errors import MetadataCode, MetadataError

PROPOSE = "metadata.propose"
READ = "metadata.read"
REGISTER = "metadata.register"

# A broker is registered once for each incarnation, however often it asks.
_REPEATABLE = (
    CreateStream,
    DeleteStream,
    PauseStream,
    ResumeStream,
    SetStreamReadonly,
    EditStream,
    PurgeStream,
    CheckMirror,
    StopMirror,
    PromoteMirror,
    EraseMessages,
    RegisterBroker,
    MarkBroker,
    Balance,
    FinishUpgrade,
)


class NoAnswerError(Exception):
    """A broker has not answered a request."""


class UnreachableError(NoAnswerError):
    """The request was not sent, because there is no connection to the broker."""


class LostError(NoAnswerError):
    """The connection was lost before the answer arrived. The broker may have carried out the request."""


class AnswerError(Exception):
    """The answer is not readable. Another version may have sent it."""


class NotControllerError(Exception):
    """The broker is not the controller, and has ignored the request."""


class Links(Protocol):
    """The connections to other brokers."""

    async def ask(self, node: NodeId, kind: str, payload: bytes) -> bytes:
        """Send a request to the broker with a Raft node, and return its answer. Raises
        NoAnswerError."""

    async def ask_anybody(self, kind: str, payload: bytes) -> bytes:
        """Send a request to any connected broker, and return its answer. Raises
        NoAnswerError."""


def repeatable(operation: Operation) -> bool:
    """Whether an operation may be repeated when its result is unknown."""
    return isinstance(operation, _REPEATABLE)


def answer(index: int) -> bytes:
    """Encode the answer that names the log entry to wait for."""
    return internal_pb2.MetadataAnswer(index=index).SerializeToString()


def answer_refused(error: MetadataError) -> bytes:
    """Encode the answer that refuses a request."""
    return internal_pb2.MetadataAnswer(code=error.code.value, text=error.text).SerializeToString()


def answer_not_controller() -> bytes:
    """Encode the answer of a broker that is not the controller."""
    return internal_pb2.MetadataAnswer(not_controller=True).SerializeToString()


def decode_answer(data: bytes) -> int:
    """Return the index in an answer.

    Raises MetadataError for a refusal, NotControllerError and AnswerError.
    """
    message = internal_pb2.MetadataAnswer()
    try:
        message.ParseFromString(data)
        code = MetadataCode(message.code) if message.code else None
    except (DecodeError, ValueError) as error:
        raise AnswerError(f"the answer of the controller is not readable: {error}") from error
    if code is not None:
        raise MetadataError(code, message.text)
    if message.not_controller:
        raise NotControllerError
    if not message.index:
        raise AnswerError("the answer of the controller is empty")
    return message.index
