"""A worker's long-lived call to the leader of one partition, which is reopened after failures.

Workers run unattended, so they retry indefinitely unless the error is permanent.

Invariant: if the stream is deleted and recreated, results of the old jobs are never sent to the new stream.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable
from functools import partial
from time import monotonic

import anyio

from liftbridge.client._connections.call import GrpcClientCall
from liftbridge.client._connections.connection import GrpcClientConnection
from liftbridge.client._connections.retries import TOKEN_RENEWAL_TIMEOUT, RetryBudget, is_temporary
from liftbridge.client._connections.routing import RpcRouter
from liftbridge.client._connections.silence import response_limit
from liftbridge.client._queues.holdings import PartitionJobTracker
from liftbridge.client._util.background import protected
from liftbridge.client._util.hooks import report
from liftbridge.client.errors import (
    NotFoundError,
    Reason,
    RpcError,
    StatusCode,
    StreamDeletedError,
    UnauthenticatedError,
    UnavailableError,
)
from liftbridge.client.options import Options
from liftbridge.client.values import StreamInfo
from liftbridge.proto import queue_pb2
from liftbridge.protocol.grpc_messages import message_frame
from liftbridge.protocol.names import QUEUE_SERVICE
from liftbridge.util.wakeup import Wakeup

logger = logging.getLogger("liftbridge.client")

_STABLE_UPTIME = 1.0  # a call that stayed open for this many seconds is reopened without backoff
_OUTAGE_WARNING_DELAY = 10.0  # seconds without an open call before a warning; longer than an election


class ReconnectingWorkerCall:
    """A worker's `Work` call for one partition, including its reconnections.

    Args:
        info: The stream's metadata when the worker started.
        opening: The first message of each call, without the list of started jobs.
        before_request: Called before each request is built, and may change `holdings`, the state of the jobs.
        on_response: Called with each response and its size, and must apply it to `holdings`.

    Attributes:
        live: Whether the leader has responded on the current call.
        fault: The error that ended the last call.
    """

    def __init__(
        self,
        router: RpcRouter,
        options: Options,
        info: StreamInfo,
        opening: queue_pb2.Open,
        before_request: Callable[[], None],
        on_response: Callable[[PartitionJobTracker, queue_pb2.WorkResponse, int], None],
    ) -> None:
        self._router = router
        self._options = options
        self._created = info.creation_timestamp
        self._before_request = before_request
        self._on_response = on_response
        self.opening = opening
        self.holdings = PartitionJobTracker(info.name, opening.partition)
        self.live = False
        self.fault: RpcError | None = None
        self._served_at: float | None = None  # when the last established call ended
        self._warned = False
        self._leaving = False
        self._attempt = anyio.CancelScope()
        self._calls = 0  # the number of calls that have ended
        self._written = 0  # sequence number of the last request written to the socket
        self._progress = Wakeup()
        self._extended_at = 0.0

    async def run(self) -> None:
        """Keep a call open until the worker leaves. Raises RpcError on a permanent error."""
        retries = RetryBudget(math.inf, self._options.retry_pause)
        while not self._leaving or self.holdings.started:
            began = monotonic()
            try:
                with anyio.CancelScope() as self._attempt:
                    await self._call(retries.count)
            except RpcError as error:
                self.fault = error
                await self._raise_if_permanent(error, was_live=self._end_call())
                report(self._options.on_retry, "worker", error)
            else:
                self._end_call()
            if self._served_at is not None and self._served_at > began + _STABLE_UPTIME:
                retries = RetryBudget(math.inf, self._options.retry_pause)
            elif not self._leaving or self.holdings.started:
                await retries.wait()

    def leave(self) -> None:
        """Make `run` return once the leader has stored all results."""
        self._leaving = True
        self.holdings.mark_dirty()
        if not self.holdings.started and not self.live:
            self._attempt.cancel()

    async def written(self) -> bool:
        """Wait until all pending changes are written to the socket. Return False if the call ends first."""
        calls = self._calls
        next_sequence = self.holdings.sequence + 1
        self.holdings.mark_dirty()
        while self._calls == calls and self._written < next_sequence:
            await self._progress.wait()
        return self._calls == calls

    def extend_if_due(self, now: float) -> None:
        """Extend the lease at regular intervals. The responses also show that the leader is alive."""
        if self.live and now > self._extended_at + self.holdings.reserve_seconds / 4:
            self._extended_at = now
            self.holdings.extend()

    async def _call(self, retries: int) -> None:
        holdings = self.holdings
        info = await self._router.stream(holdings.stream)
        if info.creation_timestamp != self._created:
            raise StreamDeletedError.of(Reason.STREAM_DELETED, f"stream {holdings.stream!r} was deleted")
        connection = await self._router.leader(holdings.stream, holdings.partition, lasting=True)
        with await connection.call(f"{QUEUE_SERVICE}Work") as call:
            call.max_silence = self._options.timeout  # the leader may have to load the queue first
            if connection.peer.maybe_proxied:  # the proxy may have chosen a dead server
                call.max_silence = min(call.max_silence, (retries + 1) * response_limit(self._options, 0))
            fault = None
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(protected(self._send), connection, call)
                try:
                    while messages := await call.receive():
                        self._on_messages(call, messages)
                        # The first response may raise an error, so only later ones are handled inline.
                        call.on_messages = partial(self._on_messages, call)
                except RpcError as error:
                    fault = error  # raised below, because the task group would wrap it in an exception group
                tasks.cancel_scope.cancel()
            if fault is not None:
                raise fault

    async def _send(self, connection: GrpcClientConnection, call: GrpcClientCall) -> None:
        holdings = self.holdings
        working = holdings.working()
        request = holdings.request(monotonic())
        request.open.CopyFrom(self.opening)
        request.open.attempt = self._calls + 1
        request.open.working.extend(working)
        while True:
            last = self._leaving and not holdings.dirty
            try:
                await call.send(message_frame(request.SerializeToString()), last=last)
            except RpcError:
                return  # the receiving task gets the same error
            if last:
                return
            await connection.writer.flushed()
            self._written = request.sequence
            self._progress.wake()
            while not holdings.dirty:
                await holdings.due.wait()
            self._before_request()
            request = holdings.request(monotonic())

    def _on_messages(self, call: GrpcClientCall, messages: list[bytes]) -> bool:
        for raw in messages:
            response = queue_pb2.WorkResponse.FromString(raw)
            if not self.live:
                call.max_silence = response_limit(self._options)
                self._mark_live(response)
            if response.limit:
                logger.warning("the queue of %s takes no further jobs: %s", self.holdings, response.limit)
            self._on_response(self.holdings, response, len(raw))
        return True

    def _mark_live(self, response: queue_pb2.WorkResponse) -> None:
        self.live = True
        self.holdings.reserve_seconds = response.opened.reserve_ms / 1000
        response.received = response.received or 1
        self.opening.new_only = False
        if self._warned:
            self._warned = False
            logger.warning("the worker gets jobs from %s again", self.holdings)

    def _end_call(self) -> bool:
        """Reset the state of the ended call, and return whether it had been established."""
        was_live = self.live
        self.live = False
        if was_live:
            self._served_at = monotonic()
        self._calls += 1
        self._written = 0
        self._progress.wake()
        self.holdings.disconnect()
        if not self._leaving or self.holdings.started:
            self._router.forget(self.holdings.stream)
        return was_live

    async def _raise_if_permanent(self, error: RpcError, *, was_live: bool) -> None:
        """Raise `error` if it is permanent, and warn if a temporary outage lasts long."""
        outage = math.inf if self._served_at is None else monotonic() - self._served_at
        if isinstance(error, UnauthenticatedError):
            temporary = self._router.renews_token and outage < TOKEN_RENEWAL_TIMEOUT
        elif isinstance(error, NotFoundError):
            # A server may learn of a new partition slightly later than the others.
            temporary = not was_live and await self._stream_exists()
        elif error.code is StatusCode.ABORTED:  # the next call starts over
            temporary = True
        else:
            # The limit on the number of queues lasts until an operator deletes one.
            temporary = is_temporary(error) and error.code is not StatusCode.RESOURCE_EXHAUSTED
        if not temporary:
            raise error
        if _OUTAGE_WARNING_DELAY < outage < math.inf and not self._warned:
            self._warned = True
            logger.warning("the worker gets no jobs from %s, and keeps trying: %s", self.holdings, error)

    async def _stream_exists(self) -> bool:
        try:
            return (await self._router.stream(self.holdings.stream)).creation_timestamp == self._created
        except (UnavailableError, TimeoutError):
            return True  # assume that the stream exists; the next call checks again
        except NotFoundError:
            return False
