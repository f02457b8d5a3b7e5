"""Control links, which carry Raft messages, requests and responses between two servers.

Raft tolerates lost messages, so they are dropped when the link's queue is full. The sender of a request gets
a response, or an error if the link is lost. If the sender stops waiting, the request is cancelled on the
other server.

Priorities help only until a message enters the socket. Snapshots and the answers of bulk requests therefore
also stay within a window (`link_window.py`), so that they keep no long queue on the network. Its marks are
requests that no server has a handler for, which all releases decline at once.
"""

from __future__ import annotations

import struct
from collections.abc import Awaitable, Callable
from typing import TypeAlias

import trio

from liftbridge.broker.requests import BulkAnswer, RequestDeclinedError, ResponseLostError, UnreachableError
from liftbridge.core.raft import (
    AppendEntriesRequest,
    CodecError,
    RaftMessageBase,
    SnapshotChunk,
    decode_message,
    encode_message,
)
from liftbridge.net.sockets import ReadCycle
from liftbridge.util.containment import report_failure

from . import link_limits
from .call_pipe import HandshakeChannel
from .link import PeerLink
from .link_window import LinkWindow
from .model import LinkError, PeerLinkKind, ServerIdentity
from .priority_queues import BULK, URGENT, MessagePriority, MessageReassembler, PrioritySendQueues, last_piece

RequestHandler: TypeAlias = Callable[[str, bytes], Awaitable[bytes]]

_WORK = 16  # of one message, compared with a replicated batch
_RAFT = 1
_REQUEST = 2
_RESPONSE = 3
_FAILED = 4
_CANCEL = 5
_ID = struct.Struct("<BQ")
_REQUEST_HEAD = struct.Struct("<BQB")
_FAILED_HEAD = struct.Struct("<BQB")
_MARK_KIND = b"link.mark"
_NOT_HANDLED = 1
_UNKNOWN_OUTCOME = 2
_TOO_LONG = f"a request or response has more than {link_limits.MAX_REQUEST_BYTES} bytes"


class _PendingRequest:
    """A request to another server that is waiting for its response."""

    __slots__ = ("answered", "error", "payload")

    def __init__(self) -> None:
        self.answered = trio.Event()
        self.payload = b""
        self.error: Exception | None = None


class PeerControlLink(PeerLink):
    """A link that carries Raft messages, requests and responses between two servers.

    Arguments:
        messages: the connection after the handshake.
        deliver: processes Raft messages.
        answer: handles requests from the other server.
    """

    kind = PeerLinkKind.CONTROL

    def __init__(
        self,
        messages: HandshakeChannel,
        own: ServerIdentity,
        other: ServerIdentity,
        read_cycle: ReadCycle,
        deliver: Callable[[RaftMessageBase], None],
        answer: RequestHandler,
    ) -> None:
        super().__init__(messages, other, read_cycle)
        self.handle = self._take_piece
        self._own = own
        self._deliver = deliver
        self._answer = answer
        self._out = PrioritySendQueues(self._send_soon)
        self._in = MessageReassembler()
        self._next_id = 1
        self._asked: dict[int, _PendingRequest] = {}
        self._answering: dict[int, trio.CancelScope] = {}
        self._answers: trio.Nursery | None = None
        self._window = LinkWindow()
        self._bulk_sent = self._bulk_marked = 0  # positions in that window
        self._marks: set[int] = set()  # the ids of the unanswered ones

    def send(self, message: RaftMessageBase) -> bool:
        """Send a Raft message. Returns False if it was dropped because the queue is full."""
        priority = MessagePriority.CONSENSUS
        if isinstance(message, SnapshotChunk):
            priority = MessagePriority.SNAPSHOTS
        elif isinstance(message, AppendEntriesRequest) and message.entries:
            priority = MessagePriority.ENTRIES
        return self.lost is None and self._out.put(priority, b"\x01" + encode_message(message))

    async def ask(self, kind: str, payload: bytes) -> bytes:
        """Send a request and return the answer. Raises the errors of `requests/failures.py`."""
        name = kind.encode()
        assert 0 < len(name) <= link_limits.MAX_KIND_BYTES, kind
        if self.lost is not None:
            raise UnreachableError(f"the link to server {self.other.server_id} is lost: {self.lost}")
        if len(self._asked) >= link_limits.MAX_UNANSWERED:
            raise UnreachableError(
                f"{len(self._asked)} requests to {self.other.server_id} are already pending"
            )
        number = self._next_id
        self._next_id += 1
        message = _REQUEST_HEAD.pack(_REQUEST, number, len(name)) + name + payload
        if len(message) > link_limits.MAX_REQUEST_BYTES:
            raise UnreachableError(_TOO_LONG)
        if not self._out.put(MessagePriority.REQUESTS, message):
            raise UnreachableError(f"the send queue for server {self.other.server_id} is full")
        waiting = self._asked[number] = _PendingRequest()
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
                # The reader may still receive requests, which can no longer be handled.
                self._answers = None

    def _send_soon(self) -> None:
        if not self.read_cycle.before_end(self._send_pieces):
            with self.read_cycle:
                self._send_pieces()

    def _on_sent(self) -> None:
        self._send_pieces()

    def _send_pieces(self) -> None:
        # Pieces stay in their queues while the connection is full, so that urgent ones can overtake them.
        while not self.output.queue and (piece := self._out.take(URGENT) or self._take_bulk()):
            self.output.add_message(piece)
            self.output.flush()

    def _take_bulk(self) -> bytes:
        """Return the next piece of bulk data that fits the window, or a mark if one is due, or no bytes."""
        has_bulk = self._out.has_bulk
        unmarked = self._bulk_sent - self._bulk_marked
        # A transfer begins with a mark, which measures the empty link, and ends with one.
        if unmarked >= self._window.step or (not self._marks if has_bulk else unmarked):
            return self._new_mark()
        if not has_bulk or self._bulk_sent >= self._window.limit:
            return b""
        piece = self._out.take(BULK, self._window.step)
        self._bulk_sent += len(piece)
        return piece

    def _new_mark(self) -> bytes:
        number = self._next_id
        self._next_id += 1
        self._marks.add(number)
        self._bulk_marked = self._bulk_sent
        self._window.on_mark(number, self._bulk_sent, trio.current_time())
        return last_piece(
            MessagePriority.REQUESTS, _REQUEST_HEAD.pack(_REQUEST, number, len(_MARK_KIND)) + _MARK_KIND
        )

    def _take_piece(self, piece: bytes) -> int:
        try:
            if piece and (message := self._in.add(piece)) is not None:
                self._take(*message)
        except LinkError as error:
            self.lose(str(error))
        return _WORK

    def _take(self, priority: MessagePriority, message: bytes) -> None:
        kind = message[0] if message else 0
        if kind == _RAFT:
            self._take_raft(message[1:])
            return
        is_bulk_answer = priority is MessagePriority.BULK_ANSWERS and kind == _RESPONSE
        if not (priority is MessagePriority.REQUESTS or is_bulk_answer) or len(message) < _ID.size:
            raise LinkError(
                f"received an invalid message of {len(message)} bytes, kind {kind}, priority {priority.name}"
            )
        _, number = _ID.unpack_from(message)
        if kind == _REQUEST:
            self._take_request(number, message)
        elif kind == _RESPONSE:
            self._take_answer(number, message[_ID.size :], None)
        elif kind == _FAILED:
            self._take_failure(number, message)
        elif kind == _CANCEL:
            scope = self._answering.get(number)
            if scope is not None:
                scope.cancel()
        else:
            raise LinkError(f"received a message of kind {kind}, which is unknown")

    def _take_raft(self, data: bytes) -> None:
        try:
            message = decode_message(data)
        except CodecError as error:
            raise LinkError(str(error)) from error
        if message.source != self.other.node_id or message.target != self._own.node_id:
            raise LinkError(
                f"received a Raft message of node {message.source} to {message.target} on the link between "
                f"{self.other.node_id} and {self._own.node_id}"
            )
        self._deliver(message)

    # Requests from the other server

    def _take_request(self, number: int, message: bytes) -> None:
        if len(message) < _REQUEST_HEAD.size:
            raise LinkError("a received request is cut off")
        begin = _REQUEST_HEAD.size
        end = begin + message[begin - 1]
        try:
            kind = message[begin:end].decode()
        except UnicodeDecodeError as error:
            raise LinkError("received a request of no known kind: its name is not UTF-8") from error
        if not kind or end - begin > link_limits.MAX_KIND_BYTES or end > len(message):
            raise LinkError("received a request without a kind, or with an invalid one")
        if number in self._answering:
            raise LinkError(f"duplicate request id: request {number} was sent twice")
        if self._answers is None:
            return  # the link is closed, and the other server is about to notice
        if len(self._answering) >= link_limits.MAX_UNANSWERED:
            # The sender enforces MAX_UNANSWERED too, but does not count the requests that it has cancelled.
            # Their handlers may still be running here, so reject this request without closing the link.
            self._put(_ID.pack(_FAILED, number) + bytes((_NOT_HANDLED,)) + b"too many requests at a time")
            return
        scope = self._answering[number] = trio.CancelScope()
        self._answers.start_soon(self._answer_one, scope, number, kind, message[end:])

    async def _answer_one(self, scope: trio.CancelScope, number: int, kind: str, payload: bytes) -> None:
        try:
            with scope:  # a cancelled request needs no response, even if that is ready and waits for room
                await self._out.put_when_there_is_room(*await self._answered(number, kind, payload))
        finally:
            del self._answering[number]

    async def _answered(self, number: int, kind: str, payload: bytes) -> tuple[MessagePriority, bytes]:
        """Run the handler of a request, and return the priority and the encoding of the response."""
        try:
            answer = await self._answer(kind, payload)
        except RequestDeclinedError as error:
            failure = bytes((_NOT_HANDLED,)) + str(error).encode()[:1024]
        except Exception as error:
            report_failure("request", f"kind {kind}", error)
            failure = bytes((_UNKNOWN_OUTCOME,)) + type(error).__name__.encode()
        else:
            if len(answer) + _ID.size <= link_limits.MAX_REQUEST_BYTES:
                return self._priority_of(answer), _ID.pack(_RESPONSE, number) + answer
            failure = bytes((_UNKNOWN_OUTCOME,)) + _TOO_LONG.encode()
        return MessagePriority.REQUESTS, _ID.pack(_FAILED, number) + failure

    def _priority_of(self, answer: bytes) -> MessagePriority:
        is_bulk = isinstance(answer, BulkAnswer) and len(answer) >= link_limits.MIN_BULK_BYTES
        return MessagePriority.BULK_ANSWERS if is_bulk else MessagePriority.REQUESTS

    # Responses from the other server

    def _take_answer(self, number: int, payload: bytes, error: Exception | None) -> None:
        waiting = self._asked.pop(number, None)
        if number in self._marks:
            self._marks.remove(number)
            self._window.on_echo(number, trio.current_time())
            self._send_soon()
        elif waiting is not None:  # otherwise the caller has stopped waiting
            waiting.payload = payload
            waiting.error = error
            waiting.answered.set()

    def _take_failure(self, number: int, message: bytes) -> None:
        if len(message) < _FAILED_HEAD.size:
            raise LinkError("a received error response is cut off")
        text = message[_FAILED_HEAD.size :].decode("utf-8", "replace")[:1024]
        text = f"server {self.other.server_id}: {text}"
        code = message[_FAILED_HEAD.size - 1]
        self._take_answer(
            number, b"", RequestDeclinedError(text) if code == _NOT_HANDLED else ResponseLostError(text)
        )

    def _put(self, message: bytes) -> None:
        """Queue a message that must not be dropped. If the queue is full, close the link instead."""
        if not self._out.put(MessagePriority.REQUESTS, message):
            self.lose("the send queue is full")

    def _ended(self) -> None:
        asked = self._asked
        self._asked = {}
        for waiting in asked.values():
            waiting.error = ResponseLostError(
                f"the link to server {self.other.server_id} was lost: {self.lost}"
            )
            waiting.answered.set()
