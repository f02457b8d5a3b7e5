"""The `Consume` calls that carry a member's `Session`, one after the other.

Members run unattended, so once one has joined, it retries indefinitely unless the error is permanent.
"""

from __future__ import annotations

import logging
import math
import re
from functools import partial

import anyio

from liftbridge.client._connections.call import GrpcClientCall
from liftbridge.client._connections.retries import TOKEN_RENEWAL_TIMEOUT, RetryBudget, is_temporary
from liftbridge.client._connections.silence import response_limit
from liftbridge.client._groups.session import MAX_PARTITIONS_WINDOW, Session, refined
from liftbridge.client._groups.settings import MemberSettings
from liftbridge.client._util.background import protected
from liftbridge.client._util.hooks import report
from liftbridge.client.errors import (
    DeadlineExceededError,
    Reason,
    RpcError,
    StatusCode,
    UnauthenticatedError,
    UnavailableError,
)
from liftbridge.protocol.grpc_messages import message_frame

logger = logging.getLogger("liftbridge.client")

_STABLE_UPTIME = 1.0  # a call that stayed open for this many seconds is reopened without backoff
_OUTAGE_WARNING_DELAY = 10.0  # seconds without an open call before a warning; longer than an election
_PINGS_PER_TIMEOUT = 6  # the server ends a call that is silent for a third of the consumer timeout
_RECORDS_RESPONSE = re.compile(rb"\x08[\x80-\xff]*[\x00-\x7f]\x1a")  # `id`, no `kind`, and then `stream`


class ReconnectingConsumeCall:
    def __init__(self, settings: MemberSettings, session: Session) -> None:
        self._settings = settings
        self._session = session
        self._now = settings.router.tasks.now
        self.has_left = False
        self._is_wanted = True
        self._cause: str | None = None  # is set while the member is leaving
        self._attempts = anyio.CancelScope()
        self._is_live = False
        self._served_at: float | None = None  # when the last established call ended
        self._has_warned = False

    async def wait_until_joined(self) -> None:
        """Raises RpcError."""
        session = self._session
        timeout = self._settings.options.timeout
        with anyio.move_on_after(timeout):
            await session.wait_until(lambda: session.has_joined)
        if not session.has_joined:
            text = f"no server has let this member join group {self._settings.group!r} in {timeout:g} s"
            raise session.failure or session.fault or DeadlineExceededError.of(Reason.DEADLINE_EXCEEDED, text)

    async def leave(self, deadline: float, cause: str) -> None:
        """Leave the group. A failure is only logged, because the member then expires."""
        session = self._session
        self._cause = cause
        session.due.set()
        with anyio.CancelScope(deadline=deadline) as waiting:
            await session.wait_until(lambda: not self._is_wanted)
        if waiting.cancelled_caught and self._is_wanted:
            text = "consumer %s: cannot leave group %s: %s"
            logger.warning(text, self._settings.consumer, self._settings.group, session.fault or "no answer")
        self.has_left = True
        self._is_wanted = session.is_member = False
        self._attempts.cancel()

    def join_again(self) -> None:
        self.has_left = False
        self._is_wanted = True
        self._cause = None
        self._session.changed.wake()

    async def run(self) -> None:
        """Keep a call open while one is wanted, until a permanent error."""
        session = self._session
        try:
            while True:
                await session.wait_until(lambda: self._is_wanted)
                with anyio.CancelScope() as self._attempts:
                    await self._call_until_left()
                    self._is_wanted = False
                    session.changed.wake()
        except RpcError as error:
            session.failure = refined(error)
        finally:
            session.end()

    async def _call_until_left(self) -> None:
        retry_pause = self._settings.options.retry_pause
        retries = RetryBudget(math.inf, retry_pause)
        while True:
            began = self._now()
            try:
                return await self._call(retries.count)
            except RpcError as error:
                self._on_fault(error)
            if self._served_at is not None and self._served_at > began + _STABLE_UPTIME:
                retries = RetryBudget(math.inf, retry_pause)
            else:
                await retries.wait()

    async def _call(self, retries: int) -> None:
        options = self._settings.options
        connection = await self._settings.router.any_connection(lasting=True)
        fault: RpcError | None = None
        with await connection.call("Consume") as call:
            call.max_silence = options.timeout  # a join may have to wait for the controller
            if connection.peer.maybe_proxied or self._session.is_member:  # the server may be frozen
                call.max_silence = min(call.max_silence, (retries + 2) * response_limit(options, 0))
            try:
                async with anyio.create_task_group() as tasks:
                    tasks.start_soon(protected(self._send), call)
                    try:
                        while messages := await call.receive():
                            self._on_messages(call, messages)
                            call.on_messages = partial(self._on_records, call)
                    except RpcError as error:
                        fault = error  # raised below, because the task group would wrap it
                    tasks.cancel_scope.cancel()
            finally:
                if self._is_live:
                    self._is_live = False
                    self._served_at = self._now()
        if fault is not None or self._cause is None:
            raise fault or UnavailableError.of(Reason.UNAVAILABLE, "the server has ended the call")

    def _on_records(self, call: GrpcClientCall, messages: list[bytes]) -> bool:
        """Handle responses without waking a task. Notices need one, as they start tasks and call `on_gap`."""
        if not all(map(_RECORDS_RESPONSE.match, messages)):
            return False
        self._on_messages(call, messages)
        return True

    def _on_messages(self, call: GrpcClientCall, messages: list[bytes]) -> None:
        session = self._session
        session.call_window = call.window_size
        for raw in messages:
            session.on_response(raw)
        if not self._is_live:
            self._is_live = True
            call.widen_window(MAX_PARTITIONS_WINDOW)  # the session's credit bounds what the program holds
            session.due.set()
            options = self._settings.options
            # An older server sends nothing while the program works.
            call.max_silence = math.inf if session.is_plain else self._ping_interval + response_limit(options)
            if self._has_warned:
                self._has_warned = False
                logger.warning("consumer %s reaches its group again", self._settings.consumer)

    @property
    def _ping_interval(self) -> float:
        timeout = min(self._session.consumer_timeout, self._settings.handover_timeout)
        return min(timeout / _PINGS_PER_TIMEOUT, self._settings.options.keepalive_interval / 2)

    async def _send(self, call: GrpcClientCall) -> None:
        session = self._session
        request = session.first_request()
        ping_at = self._now() + self._ping_interval
        while True:
            is_last = self._cause is not None and self._is_live
            request.cause = self._cause or ""
            try:
                if (data := request.SerializeToString()) or is_last:
                    await call.send(message_frame(data), last=is_last)
            except RpcError:
                return  # the receiving task gets the same error
            if is_last:
                return
            while True:
                ping_at = min(ping_at, self._now() + self._ping_interval)  # the server may have shortened it
                with anyio.CancelScope(deadline=ping_at if self._is_live else math.inf):
                    await session.due.wait()
                if self._is_live:
                    break
            if session.must_reconnect:
                call.cancel()
            request = session.next_request()
            if self._now() >= ping_at - self._ping_interval / 4:
                session.add_clock(request)
                ping_at = request.clock + self._ping_interval

    def _on_fault(self, error: RpcError) -> None:
        """Raise `error` if it is permanent, and warn if a temporary outage lasts long."""
        settings = self._settings
        session = self._session
        session.fault = error
        outage = math.inf if self._served_at is None else self._now() - self._served_at
        if not session.has_joined:
            may_retry = is_temporary(error) and error.code is StatusCode.UNAVAILABLE
        elif isinstance(error, UnauthenticatedError):
            may_retry = settings.router.renews_token and outage < TOKEN_RENEWAL_TIMEOUT
        elif error.reason in (Reason.NOT_A_MEMBER, Reason.GROUP_NOT_FOUND):
            if self._cause is not None:
                self._is_wanted = False
                self._attempts.cancel()
            else:
                text = "consumer %s: group %s has removed this member, which joins again: %s"
                logger.warning(text, settings.consumer, settings.group, error.message)
            session.lose_all()
            may_retry = True
        else:  # a member outlasts the deletion of its streams, and the loss of a partition
            is_loss = error.reason in (Reason.STREAM_NOT_FOUND, Reason.ALREADY_MEMBER, Reason.ABORTED)
            may_retry = is_temporary(error) or is_loss
        if not may_retry:
            raise error
        report(settings.options.on_retry, "member", error)
        session.on_disconnect(is_taken=error.reason == Reason.ALREADY_MEMBER)
        if _OUTAGE_WARNING_DELAY < outage < math.inf and not self._has_warned:
            self._has_warned = True
            text = "consumer %s cannot reach group %s, and keeps trying: %s"
            logger.warning(text, settings.consumer, settings.group, error)
