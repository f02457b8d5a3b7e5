"""A control link, which carries Raft messages, and requests with their answers.

Raft messages may be lost, and are dropped when the queue of the link is full. The sender of a request gets an
answer, or an error if the link is lost. If it stops waiting, it cancels the request, and the other server
stops processing it.
"""

from __future__ import annotations

import logging
import struct
from collections.abc import Awaitable, Callable
from typing import TypeAlias

import trio

from liftbridge.broker.metadata.forwarding import LostError, UnreachableError
from liftbridge.core.raft import Append, CodecError, Message, SnapshotChunk, decode_message, encode_message
from liftbridge.protocol.grpc_messages import EMPTY_MESSAGE

from . import link_limits
from .call_pipe import HandshakeMessages
from .link import Link
from .model import LinkError, ServerIdentity, UnansweredError
from .priority_queues import Priority, Reassembler, SendQueues

logger = logging.getLogger("liftbridge.peers")

Answer: TypeAlias = Callable[[str, str, bytes], Awaitable[bytes]]

_RAFT, _QUESTION, _ANSWER, _FAILED, _CANCEL = 1, 2, 3, 4, 5
_ID = struct.Struct("<BQ")
_QUESTION_HEAD = struct.Struct("<BQB")
_FAILED_HEAD = struct.Struct("<BQB")
_NOT_LOOKED_AT, _UNKNOWN_OUTCOME = 1, 2
_TOO_LONG = f"a question or an answer has more than {link_limits.MAX_QUESTION_BYTES} bytes"


class _Waiting:
    """A request without an answer."""

    __slots__ = ("answered", "error", "payload")

    def __init__(self) -> None:
        self.answered = trio.Event()
        self.payload = b""
        self.error: Exception | None = None


class ControlLink(Link):
    """A control link.

    Arguments:
        messages: the connection after the handshake.
        own, other: the identities of both servers.
        deliver: processes Raft messages.
        answer: answers requests of the other server.
    """

    def __init__(
        self,
        messages: HandshakeMessages,
        own: ServerIdentity,
        other: ServerIdentity,
        deliver: Callable[[Message], None],
        answer: Answer,
    ) -> None:
        super().__init__(messages, other)
        self._own = own
        self._deliver = deliver
        self._answer = answer
        self._out = SendQueues()
        self._in = Reassembler()
        self._next_id = 1
        self._asked: dict[int, _Waiting] = {}
        self._answering: dict[int, trio.CancelScope] = {}
        self._answers: trio.Nursery | None = None

    def send(self, message: Message) -> bool:
        """Send a Raft message. Returns False if it was dropped because the queue is full."""
        priority = Priority.CONSENSUS
        if isinstance(message, SnapshotChunk):
            priority = Priority.SNAPSHOTS
        elif isinstance(message, Append) and message.entries:
            priority = Priority.ENTRIES
        return self.lost is None and self._out.put(priority, b"\x01" + encode_message(message))

    async def ask(self, kind: str, payload: bytes) -> bytes:
        """Send a request and return the answer. Raises NoAnswerError."""
        name = kind.encode()
        assert 0 < len(name) <= link_limits.MAX_KIND_BYTES, kind
        if self.lost is not None:
            raise UnreachableError(f"the link to server {self.other.server_id} is lost: {self.lost}")
        if len(self._asked) >= link_limits.MAX_UNANSWERED:
            raise UnreachableError(f"{len(self._asked)} questions to {self.other.server_id} are open already")
        number = self._next_id
        self._next_id += 1
        message = _QUESTION_HEAD.pack(_QUESTION, number, len(name)) + name + payload
        if len(message) > link_limits.MAX_QUESTION_BYTES:
            raise UnreachableError(_TOO_LONG)
        if not self._out.put(Priority.QUESTIONS, message):
            raise UnreachableError(f"too much waits to be sent to server {self.other.server_id}")
        waiting = self._asked[number] = _Waiting()
        try:
            await waiting.answered.wait()
        finally:
            if self._asked.pop(number, None) is not None and self.lost is None:
                self._put(_ID.pack(_CANCEL, number))
        if waiting.error is not None:
            raise waiting.error
        return waiting.payload

    async def run(self, max_silence: float, work: Callable[[], Awaitable[None]] | None = None) -> None:
        assert work is None, "control links do all their work themselves"
        await super().run(max_silence, self._serve)

    async def _serve(self) -> None:
        async with trio.open_nursery() as self._answers:
            try:
                await trio.sleep_forever()
            finally:
                # The reading task may still receive requests, which nobody can process now.
                self._answers = None

    async def _write(self) -> None:
        while True:
            with trio.move_on_after(link_limits.HEARTBEAT_SECONDS):
                await self._out.waiting.wait()
            await self._pipe.send(self._out.take() or EMPTY_MESSAGE)

    async def _read(self) -> None:
        while True:
            for piece in await self._receive():
                message = self._in.add(piece) if piece else None
                if message is not None:
                    self._take(*message)

    def _take(self, priority: Priority, message: bytes) -> None:
        kind = message[0] if message else 0
        if kind == _RAFT:
            self._take_raft(message[1:])
            return
        if priority is not Priority.QUESTIONS or len(message) < _ID.size:
            raise LinkError(
                f"a message of {len(message)} bytes and of kind {kind} with priority {priority.name}"
            )
        _, number = _ID.unpack_from(message)
        if kind == _QUESTION:
            self._take_question(number, message)
        elif kind == _ANSWER:
            self._take_answer(number, message[_ID.size :], None)
        elif kind == _FAILED:
            self._take_failure(number, message)
        elif kind == _CANCEL:
            scope = self._answering.get(number)
            if scope is not None:
                scope.cancel()
        else:
            raise LinkError(f"a message of kind {kind}")

    def _take_raft(self, data: bytes) -> None:
        try:
            message = decode_message(data)
        except CodecError as error:
            raise LinkError(str(error)) from error
        if message.source != self.other.node_id or message.target != self._own.node_id:
            raise LinkError(
                f"a message of node {message.source} to {message.target}, between {self.other.node_id} and "
                f"{self._own.node_id}"
            )
        self._deliver(message)

    # Requests of the other server

    def _take_question(self, number: int, message: bytes) -> None:
        if len(message) < _QUESTION_HEAD.size:
            raise LinkError("a question is cut off")
        begin = _QUESTION_HEAD.size
        end = begin + message[begin - 1]
        try:
            kind = message[begin:end].decode()
        except UnicodeDecodeError as error:
            raise LinkError("a question of no known kind") from error
        if not kind or end - begin > link_limits.MAX_KIND_BYTES or end > len(message):
            raise LinkError("a question without a kind")
        if number in self._answering:
            raise LinkError(f"question {number} is asked twice")
        if self._answers is None:
            return  # the link is closed, and the other server is about to notice
        if len(self._answering) >= link_limits.MAX_UNANSWERED:
            # A server that respects the limit gets here only while its cancelled requests are ending.
            self._put(_ID.pack(_FAILED, number) + bytes((_NOT_LOOKED_AT,)) + b"too many questions at a time")
            return
        scope = self._answering[number] = trio.CancelScope()
        self._answers.start_soon(self._answer_one, scope, number, kind, message[end:])

    async def _answer_one(self, scope: trio.CancelScope, number: int, kind: str, payload: bytes) -> None:
        try:
            message = await self._answered(scope, number, kind, payload)
            if message is not None:
                await self._out.put_when_there_is_room(Priority.QUESTIONS, message)
        finally:
            del self._answering[number]

    async def _answered(
        self, scope: trio.CancelScope, number: int, kind: str, payload: bytes
    ) -> bytes | None:
        """Return the message with the answer to a request. None if the request was cancelled."""
        answered: bytes | None = None
        failure = b""
        try:
            with scope:
                answered = await self._answer(self.other.server_id, kind, payload)
        except UnansweredError as error:
            failure = bytes((_NOT_LOOKED_AT,)) + str(error).encode()[:1024]
        except Exception as error:
            logger.exception("a question of server %s of kind %s failed", self.other.server_id, kind)
            failure = bytes((_UNKNOWN_OUTCOME,)) + type(error).__name__.encode()
        if answered is not None and len(answered) + _ID.size > link_limits.MAX_QUESTION_BYTES:
            answered, failure = None, bytes((_UNKNOWN_OUTCOME,)) + _TOO_LONG.encode()
        if answered is not None:
            return _ID.pack(_ANSWER, number) + answered
        if failure:
            return _ID.pack(_FAILED, number) + failure
        return None

    # Answers of the other server

    def _take_answer(self, number: int, payload: bytes, error: Exception | None) -> None:
        waiting = self._asked.pop(number, None)
        if waiting is not None:  # otherwise the caller has stopped waiting
            waiting.payload, waiting.error = payload, error
            waiting.answered.set()

    def _take_failure(self, number: int, message: bytes) -> None:
        if len(message) < _FAILED_HEAD.size:
            raise LinkError("a failure is cut off")
        text = message[_FAILED_HEAD.size :].decode("utf-8", "replace")[:1024]
        text = f"server {self.other.server_id}: {text}"
        code = message[_FAILED_HEAD.size - 1]
        self._take_answer(number, b"", UnreachableError(text) if code == _NOT_LOOKED_AT else LostError(text))

    def _put(self, message: bytes) -> None:
        """Send a message that must not be lost. If that is not possible, close the link, because the other
        server relies on the message."""
        if not self._out.put(Priority.QUESTIONS, message):
            self.lose("too much waits to be sent")

    def _ended(self) -> None:
        asked, self._asked = self._asked, {}
        for waiting in asked.values():
            waiting.error = LostError(f"the link to server {self.other.server_id} was lost: {self.lost}")
            waiting.answered.set()
