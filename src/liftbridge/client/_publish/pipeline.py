"""The background tasks of a publisher, which keep a call open and recover from lost calls and late acks.

A lost ack is handled as for a single message (`single.py`).

Invariant: there is at most one main call. Its tasks and all calls to leaders end before the next one opens.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable
from typing import Any

import anyio

from liftbridge.client._connections.connection import GrpcClientConnection
from liftbridge.client._connections.retries import RetryBudget
from liftbridge.client._connections.routing import RpcRouter
from liftbridge.client._publish.calls import LeaderPublishCallPool, MainCallState, PublishCall
from liftbridge.client._publish.dispatcher import Dispatcher
from liftbridge.client._publish.encoding import RequestEncoder
from liftbridge.client._publish.outbox import Outbox, PublisherSettings
from liftbridge.client._publish.partitioners import PartitionChooser
from liftbridge.client._publish.responses import ResponseHandler
from liftbridge.client._publish.single import lost_ack
from liftbridge.client._publish.timeouts import AckTimeouts
from liftbridge.client._util.background import protected
from liftbridge.client._util.hooks import report
from liftbridge.client.errors import (
    AckTimeoutError,
    MessageTooLargeError,
    Reason,
    RpcError,
    StatusCode,
    TlsError,
)
from liftbridge.client.values import AckPolicy
from liftbridge.util.backoff import ExponentialBackoff

_MAX_RESEND_DELAY = 1.0  # maximum seconds before rejected messages are resent
_MAX_WATCH_INTERVAL = 2.0  # maximum seconds between checks of the timeouts and the offline partitions
_BROKEN_CALLS_BEFORE_WARNING = 3  # a proxy that keeps resetting calls makes publishing very slow
# Statuses with which the server would reject any further call of this client.
_FATAL_STATUSES = (StatusCode.UNAUTHENTICATED, StatusCode.PERMISSION_DENIED, StatusCode.UNIMPLEMENTED)

logger = logging.getLogger("liftbridge.client")


class PublishPipeline:
    """Gets a result for every message in a publisher's outbox."""

    def __init__(
        self,
        router: RpcRouter,
        settings: PublisherSettings,
        outbox: Outbox,
        partitions: PartitionChooser,
        encoder: RequestEncoder,
    ) -> None:
        self._router = router
        self._settings = settings
        self._outbox = outbox
        self._encoder = encoder
        self._partitions = partitions
        self._resend_backoff = ExponentialBackoff(settings.options.retry_pause, _MAX_RESEND_DELAY)
        self._main = main = MainCallState()
        self._timeouts = timeouts = AckTimeouts(settings.stream, settings.ack_timeout, settings.retry_timeout)
        self._responses = ResponseHandler(router, settings, outbox, main, partitions, timeouts)
        self._leaders = LeaderPublishCallPool(
            outbox.queues, encoder, self._responses.receive, self._on_leader_call_ended
        )
        self._dispatcher = Dispatcher(
            router, settings, outbox, main, partitions, timeouts, self._leaders, encoder
        )
        self._broken_calls = 0  # calls that ended with an error on a connection that may pass through a proxy
        self._ended = anyio.Event()

    @property
    def has_call(self) -> bool:
        """Whether the main call is open."""
        return self._main.is_open

    async def end_call(self) -> None:
        """Close the sending side of the call, and wait until the server ends the call in response.

        Without acks, this is the only proof that the server has read everything. Closing the connection
        earlier would drop unsent data.
        """
        self._ended = anyio.Event()
        self._main.is_ending = True
        self._outbox.work.wake()
        await self._timeouts.wait(self._ended.wait)
        self._main.is_ending = False

    async def run(self) -> None:
        """Serve one call after another, until cancelled."""
        outage: RetryBudget | None = None
        was_answered = False  # once a token has worked, a rejection is retried until its replacement arrives
        while True:
            try:
                while not self._outbox.outstanding:
                    await self._outbox.wait_for_work()
                await self._serve_call()
            except TlsError as error:
                self._outbox.fail_all(error)
            except RpcError as error:
                self._outbox.fire_and_forget.call_broke(error.message)
                if self._main.is_ending:
                    self._ended.set()
                    continue
                may_be_renewed = (
                    error.code is StatusCode.UNAUTHENTICATED and self._router.renews_token and was_answered
                )
                was_answered |= self._main.has_response
                if error.code in _FATAL_STATUSES and not (self._main.has_response or may_be_renewed):
                    self._outbox.refuse_all(error)
                    continue
                if error.code is StatusCode.RESOURCE_EXHAUSTED:
                    self._dispatcher.isolate_large_messages()
                if self._on_lost_call(error):
                    outage = None
                if outage is None:
                    outage = RetryBudget(
                        self._settings.options.publisher_retry_timeout, self._settings.options.retry_pause
                    )
                if not await outage.wait():
                    self._outbox.fail_all(error)
                    outage = None
                else:
                    report(self._settings.options.on_retry, "publisher", error)

    async def _serve_call(self) -> None:
        """Serve one main call. Raise the RpcError that ends it, unless the peer only turns down batches."""
        self._main.has_response = False
        try:
            with anyio.fail_after(self._settings.options.connect_timeout):
                connection = await self._router.any_connection()
                call = PublishCall(connection, self._encoder, numbered=self._outbox.numbered, to_leader=False)
                await call.open()
        except TimeoutError as error:
            raise RpcError.of(Reason.UNAVAILABLE, "timed out opening a publish call to a server") from error
        self._outbox.requeue_in_flight()
        self._main.has_ack = self._main.is_renewing = self._main.lacks_nats = False
        self._outbox.fire_and_forget.forget_all()
        lost: list[RpcError] = []
        self._main.is_open = True
        with call.rpc:
            async with anyio.create_task_group() as tasks:
                self._leaders.begin(tasks)
                for work in (
                    self._dispatcher.send,
                    self._responses.receive,
                    self._watch_timeouts,
                    self._resend,
                ):
                    tasks.start_soon(protected(self._until_lost), work, call, lost, tasks.cancel_scope)
        self._main.is_open = False
        if call.fall_back(lost[0]):
            return
        if not self._main.is_ending:
            connection.on_failure()
        if connection.peer.maybe_proxied and self._settings.policy is not AckPolicy.NONE:
            self._broken_calls += 1
            if self._broken_calls == _BROKEN_CALLS_BEFORE_WARNING:
                logger.warning(
                    "publisher of stream %r: its calls keep breaking: %s",
                    self._settings.stream,
                    lost[0].message,
                )
        raise lost[0]

    async def _until_lost(
        self,
        work: Callable[[PublishCall], Any],
        call: PublishCall,
        lost: list[RpcError],
        scope: anyio.CancelScope,
    ) -> None:
        try:
            await work(call)
        except RpcError as error:
            lost.append(error)
            scope.cancel()

    async def _resend(self, call: PublishCall) -> None:
        """Resend rejected messages, with exponential backoff while the server keeps rejecting them."""
        outbox = self._outbox
        while True:
            while not outbox.has_refused():
                await outbox.refusal.wait()
                if not outbox.last_refusal or self._main.has_ack:
                    self._resend_backoff.reset()
            recent = anyio.current_time() + self._settings.retry_timeout - _MAX_RESEND_DELAY
            if any(queue.stopped and queue.retry_until > recent for queue in outbox.queues.values()):
                self._resend_backoff.reset()  # that partition has just had an ack, so it has only met a gap
            pause = self._resend_backoff.next_delay()
            await anyio.sleep(pause)
            if self._main.lacks_nats and (outbox.numbered or self._settings.at_least_once):
                # The next call goes to another server, also behind a balancer.
                raise RpcError.of(
                    Reason.NATS_UNAVAILABLE, "the server has no connection to NATS", may_have_run=True
                )
            outbox.requeue_refused()
            await anyio.sleep(pause)  # give the server time to respond to the resent messages

    async def _watch_timeouts(self, call: PublishCall) -> None:
        """Fail or resend messages whose acks time out, and notice changes of the leaders."""
        while True:
            now = anyio.current_time()
            self._leaders.end_retired()
            if self._outbox.outstanding or self._partitions.skipped:
                self._partitions.update_skipped()
                self._outbox.count_stranded(self._partitions.skipped)
            self._timeouts.extend(self._outbox.in_flight.values())
            due = min((future.deadline for future in self._outbox.in_flight.values()), default=math.inf)
            if due > now:
                await anyio.sleep(min(due - now, self._settings.ack_timeout / 4, _MAX_WATCH_INTERVAL))
            else:
                self._on_overdue(now)
                self._outbox.settled.wake()
            # If the token has expired, the main call may now be ready to end: the last outstanding response
            # may have arrived on a call to a partition leader.
            self._responses.end_for_renewal(call)

    def _on_overdue(self, now: float) -> None:
        """Handle the messages whose acks are overdue. Raises RpcError to end the main call."""
        text = f"no ack came in {self._settings.ack_timeout:g} s (see `liftbridge cluster status`)"
        may_resend = self._settings.at_least_once or self._outbox.numbered
        late: set[GrpcClientConnection | None] = set()
        for future in [future for future in self._outbox.in_flight.values() if future.deadline <= now]:
            leader = self._outbox.queues[future.partition].leader if self._outbox.numbered else None
            late.add(leader)
            future.may_be_stored = True
            if not may_resend or now >= future.give_up:
                error = AckTimeoutError.of(Reason.DEADLINE_EXCEEDED, text, may_have_run=True)
                self._outbox.settle(future, None, error)
            elif leader is None:
                self._outbox.schedule_resend(future)
        for leader in late:
            if leader is not None:
                self._router.leader_failed(leader)
                self._leaders.end(leader)
        if may_resend and None in late and now > self._main.responded_at + self._settings.ack_timeout:
            raise RpcError.of(Reason.UNAVAILABLE, text, may_have_run=True)

    def _on_leader_call_ended(self, leader: GrpcClientConnection, is_at_fault: bool) -> None:
        """Resend the unacknowledged messages after the call to a leader has ended."""
        partitions = [partition for partition, queue in self._outbox.queues.items() if queue.leader is leader]
        if is_at_fault and not all(self._outbox.queues[partition].settled for partition in partitions):
            self._router.leader_failed(leader)
        for partition in partitions:
            self._outbox.queues[partition].leader = None
        self._outbox.restart(partitions)

    def _on_lost_call(self, error: RpcError) -> bool:
        """Fail the messages in flight that cannot be resent safely. Return whether the call made progress."""
        if (
            len(self._outbox.in_flight) == 1
            and error.reason == Reason.MESSAGE_TOO_LARGE
            and not self._settings.at_least_once
        ):
            (future,) = self._outbox.in_flight.values()
            self._outbox.settle(future, None, error.reworded(MessageTooLargeError))
        elif self._outbox.numbered:
            pass  # all unacknowledged messages can be resent safely
        elif not error.may_have_run and not self._settings.at_least_once:
            # The server never processed the call, so its messages count as never sent.
            for future in self._outbox.in_flight.values():
                future.give_up = math.inf
            self._outbox.requeue_in_flight()
        elif not self._settings.at_least_once:
            refused = set(self._outbox.refused)  # rejected messages are known not to be stored
            for future in [future for future in self._outbox.in_flight.values() if future not in refused]:
                self._outbox.settle(future, None, lost_ack(error))
        self._outbox.settled.wake()
        progress = self._main.has_response
        self._main.has_response = False
        return progress
