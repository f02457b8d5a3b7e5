"""Keeps the call of a worker to the leader of one partition, and opens it again after faults.

Workers run unattended. So they try again without a limit, unless the error says that this cannot help.

Invariant: jobs of a stream that was deleted are never reported to a new stream of that name.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable
from time import monotonic

import anyio

from liftbridge.client._connections.connection import Call, Connection
from liftbridge.client._connections.routing import Pauses, Router
from liftbridge.client._queues.holdings import Holdings
from liftbridge.client._subscribe.subscription import RENEWAL, TRANSIENT
from liftbridge.client._util.background import protected
from liftbridge.client._util.wakeups import Wakeup
from liftbridge.client.errors import (
    NotFoundError,
    Reason,
    RpcError,
    StatusCode,
    StreamDeletedError,
    TlsError,
    UnauthenticatedError,
    UnavailableError,
    UnsupportedError,
)
from liftbridge.client.options import Options
from liftbridge.client.values import StreamInfo
from liftbridge.proto import queue_pb2
from liftbridge.protocol.grpc_messages import message_frame

logger = logging.getLogger("liftbridge.client")

SERVICE = "/liftbridge.queue.Queue/"
_PASSING = (*TRANSIENT, StatusCode.INTERNAL, StatusCode.ABORTED)
_STEADY = 1.0  # seconds of a call after which the next one follows without a pause
_WORTH_A_WARNING = 10.0  # seconds without a call; an election takes less


class WorkCall:
    """The calls for one partition, one after the other.

    Args:
        info: the stream when the worker began.
        opening: what each call says first, without the started jobs.
        before_request: may change the holdings before they are told.
        on_response: gets each response and its size, and gives it to the holdings.

    Attributes:
        live: whether the leader has answered the call.
        leader: the id of the server that is called; empty while it is looked up.
        unanswered: seconds that the event loop has run since the last answer.
        fault: why the last call has ended.
    """

    def __init__(
        self,
        router: Router,
        options: Options,
        info: StreamInfo,
        opening: queue_pb2.Open,
        before_request: Callable[[], None],
        on_response: Callable[[Holdings, queue_pb2.WorkResponse, int], None],
    ) -> None:
        self._router = router
        self._options = options
        self._created = info.creation_timestamp
        self._before_request = before_request
        self._on_response = on_response
        self.opening = opening
        self.holdings = Holdings(info.name, opening.partition)
        self.live = False
        self.leader = ""
        self.unanswered = 0.0
        self.fault: RpcError | None = None
        self._served_at: float | None = None  # when a call was live last
        self._warned = False
        self._leaving = False
        self._attempt = anyio.CancelScope()
        self._connection: Connection | None = None
        self._calls = 0  # that have ended
        self._written = 0  # the sequence up to which the socket has the requests
        self._progress = Wakeup()
        self._extended_at = 0.0

    async def run(self) -> None:
        """Make calls until the worker has left. Raises RpcError if no call can succeed."""
        pauses = Pauses(math.inf, self._options.retry_pause)
        while not self._leaving or self.holdings.started:
            began = monotonic()
            try:
                with anyio.CancelScope() as self._attempt:
                    await self._call()
            except RpcError as error:
                self.fault = error
                await self._judge(error, was_live=self._end_call())
            else:
                self._end_call()
            if self._served_at is not None and self._served_at > began + _STEADY:
                pauses = Pauses(math.inf, self._options.retry_pause)
            elif not self._leaving or self.holdings.started:
                await pauses.wait()

    def leave(self) -> None:
        """Let `run` end when the leader has stored all results."""
        self._leaving = True
        self.holdings.tell()
        if not self.holdings.started and (not self.live or self.silent):
            self._attempt.cancel()

    async def written(self) -> bool:
        """Wait until the socket has what there is to tell now. False if the call has ended before."""
        calls, wanted = self._calls, self.holdings.sequence + 1
        self.holdings.tell()
        while self._calls == calls and self._written < wanted:
            await self._progress.wait()
        return self._calls == calls

    @property
    def silent(self) -> bool:
        """Whether an answer is overdue."""
        return self.unanswered > self.holdings.reserve_seconds / 2

    def tick(self, seconds: float, now: float) -> None:
        """The event loop has run for so long. Extends the lease, and gives up a dead connection."""
        self.unanswered += seconds
        if self.live and now > self._extended_at + self.holdings.reserve_seconds / 4:
            self._extended_at = now
            self.holdings.extend()
        if self._connection is not None and self.unanswered > self._options.timeout:
            self._connection.retire()
            self.restart()

    def restart(self) -> None:
        """Give up the call, because another server leads or this one does not answer."""
        self.unanswered = 0.0
        self._attempt.cancel()

    async def _call(self) -> None:
        holdings = self.holdings
        self.leader = ""
        info = await self._router.stream(holdings.stream)
        if info.creation_timestamp != self._created:
            raise StreamDeletedError(StatusCode.NOT_FOUND, f"stream {holdings.stream!r} was deleted")
        self.leader = (await self._router.partition(holdings.stream, holdings.partition)).leader
        connection = await self._router.leader(holdings.stream, holdings.partition, lasting=True)
        with await connection.call(f"{SERVICE}Work") as call:
            self._connection, self.unanswered = connection, 0.0
            call.on_messages = self._take
            fault = None
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(protected(self._send), connection, call)
                try:
                    while messages := await call.receive():
                        self._take(messages)
                except RpcError as error:
                    fault = error  # raised here, it would come out in a group
                tasks.cancel_scope.cancel()
            if fault is not None:
                raise fault

    async def _send(self, connection: Connection, call: Call) -> None:
        holdings = self.holdings
        working = holdings.working()
        request = holdings.request(monotonic())
        request.open.CopyFrom(self.opening)
        request.open.working.extend(working)
        while True:
            last = self._leaving and not holdings.dirty
            try:
                await call.send(message_frame(request.SerializeToString()), last=last)
            except RpcError:
                return  # the receiver gets it too
            if last:
                return
            await connection.flushed()
            self._written = request.sequence
            self._progress.wake()
            while not holdings.dirty:
                await holdings.due.wait()
            self._before_request()
            request = holdings.request(monotonic())

    def _take(self, messages: list[bytes]) -> bool:
        self.unanswered = 0.0
        for raw in messages:
            response = queue_pb2.WorkResponse.FromString(raw)
            if not self.live:
                self._note_opened(response)
            if response.limit:
                logger.warning("the queue of %s takes no further jobs: %s", self.holdings, response.limit)
            self._on_response(self.holdings, response, len(raw))
        return True

    def _note_opened(self, response: queue_pb2.WorkResponse) -> None:
        self.live = True
        self.holdings.reserve_seconds = response.opened.reserve_ms / 1000
        response.received = response.received or 1
        self.opening.new_only = False
        if self._warned:
            self._warned = False
            logger.warning("the worker gets jobs from %s again", self.holdings)

    def _end_call(self) -> bool:
        """Forget the call, and return whether it was live."""
        was_live, self.live, self._connection = self.live, False, None
        if was_live:
            self._served_at = monotonic()
        self._calls += 1
        self._written = 0
        self._progress.wake()
        self.holdings.disconnect()
        if not self._leaving or self.holdings.started:
            self._router.forget(self.holdings.stream)
        return was_live

    async def _judge(self, error: RpcError, *, was_live: bool) -> None:
        """Raise an error after which no call can succeed."""
        away = math.inf if self._served_at is None else monotonic() - self._served_at
        if isinstance(error, UnsupportedError):
            raise no_queues(error) from None
        if isinstance(error, UnauthenticatedError):
            passes = self._router.renews_token and away < RENEWAL
        elif isinstance(error, NotFoundError):
            # A server learns of a new partition a moment after others.
            passes = not was_live and await self._stream_exists()
        elif error.code is StatusCode.FAILED_PRECONDITION:
            passes = error.reason == Reason.NOT_LEADER
        else:
            passes = error.code in _PASSING and not isinstance(error, TlsError)
        if not passes:
            raise error
        if _WORTH_A_WARNING < away < math.inf and not self._warned:
            self._warned = True
            logger.warning("the worker gets no jobs from %s, and keeps trying: %s", self.holdings, error)

    async def _stream_exists(self) -> bool:
        try:
            return (await self._router.stream(self.holdings.stream)).creation_timestamp == self._created
        except (UnavailableError, TimeoutError):
            return True  # the next call shows it
        except NotFoundError:
            return False


def no_queues(error: UnsupportedError) -> UnsupportedError:
    """The error for a server that does not know the service."""
    return UnsupportedError(error.code, "this server has no work queues: it is of an earlier version")
