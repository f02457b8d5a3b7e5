"""Serves `PublishAsync` and `PublishBatches`.

A call has two tasks, one for its requests and one for its responses. Both sleep while the pipeline can do
their work inline.

Tests: tests/system/server/test_server_publish.py, tests/system/conformance/test_statuses.py.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import suppress
from functools import partial

import trio

from liftbridge.broker.authz.access import AccessControlService
from liftbridge.broker.partitions.service import PartitionService
from liftbridge.broker.publishing.calls import SHUTTING_DOWN, ClientCalls, ServerStoppingError, TaskCall
from liftbridge.broker.publishing.waits import PublishWaiter
from liftbridge.broker.quotas.publishing import PublishThrottle, charge_of
from liftbridge.broker.services import ServiceRegistry
from liftbridge.native._wire import PublishCallKind, QuotaExceeded
from liftbridge.net.rpc import EncodedGrpcMessages, RpcRequest, rpc_error
from liftbridge.protocol.reasons import Reason
from liftbridge.util.wakeup import Wakeup

# How long a call that has to end waits for outstanding acks. A shutdown closes all calls after one second.
LAST_ACKS_TIMEOUT = 0.8


class StreamingPublishHandler:
    """The handler of the publish RPCs that have a stream of requests."""

    def __init__(self, services: ServiceRegistry, calls: ClientCalls) -> None:
        self._calls = calls
        self._publisher = services[PartitionService].publisher
        self._authorizer = services[AccessControlService].authorizer
        self._waiter = PublishWaiter(services)
        self._open_calls = 0
        self._call_ended = Wakeup()

    async def wait_ended(self) -> None:
        """Wait until no call is open."""
        while self._open_calls:
            await self._call_ended.wait()

    async def serve(
        self, input_messages: AsyncIterator[EncodedGrpcMessages], request: RpcRequest, kind: PublishCallKind
    ) -> None:
        call = TaskCall(self._publisher, kind)
        self._calls.set_caller(call.pipeline, request.context)
        responses = call.responses
        responses.flow = request.inlet.flow
        closing = trio.Event()
        self._open_calls += 1
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(_send_answers, call, request, closing)
                with call.reading:
                    await self._take_requests(call, input_messages, request)
                await self._finish_responses(call)
                closing.set()
                call.answers.set()
        finally:
            call.close()
            self._open_calls -= 1
            self._call_ended.set()
            if self._authorizer is not None:
                self._authorizer.audit_denied_messages(request.context, call.pipeline.denied)
        if self._calls.is_stopping:
            request.rest_not_run = not responses.has_unanswered
            raise rpc_error(
                Reason.UNAVAILABLE,
                "the server is shutting down; every acknowledged message is stored",
            )
        if responses.end_cause is not None and (call.reading.cancelled_caught or responses.has_unanswered):
            reason, cause = responses.end_cause
            request.rest_not_run = not responses.has_unanswered
            status = Reason.UNAUTHENTICATED if reason == Reason.UNAUTHENTICATED else Reason.UNAVAILABLE
            raise rpc_error(status, f"{cause}; open a new call, and resend in order what is not acked")

    async def _finish_responses(self, call: TaskCall) -> None:
        """Wait for the results of a call that takes no more requests, for as long as they are of use."""
        responses = call.responses
        responses.end_requests(_end_cause(call) or SHUTTING_DOWN)
        with suppress(ServerStoppingError), self._calls.until_stop():
            await call.wait_until(lambda: responses.is_settled or responses.has_unanswered)
        with trio.move_on_after(LAST_ACKS_TIMEOUT):
            await call.wait_until(lambda: responses.is_settled)
        responses.give_up(_end_cause(call) or "the server stopped before the ack came")

    async def _take_requests(
        self,
        call: TaskCall,
        received: AsyncIterator[EncodedGrpcMessages],
        request: RpcRequest,
    ) -> None:
        """Publish requests until the client has sent its last one or the server shuts down."""
        wait = partial(self._wait, call, request, PublishThrottle(request))
        # The socket reader publishes inline while this task is idle.
        request.inlet.inline_handler = call.pipeline
        try:
            while True:
                with self._calls.until_stop():
                    frames = await anext(received, None)
                if frames is None:
                    break
                await self._calls.feed(call, memoryview(frames.take()), wait)
        except ServerStoppingError:
            pass  # the client sends the rest to another server
        except ValueError as error:
            raise rpc_error(
                Reason.INTERNAL, f"a request is malformed, so the call is broken: {error}"
            ) from error
        finally:
            request.inlet.inline_handler = None

    async def _wait(self, call: TaskCall, request: RpcRequest, throttle: PublishThrottle) -> None:
        if isinstance(wait := call.pipeline.wait, QuotaExceeded):
            await throttle.take(charge_of(wait), wait.correlation_id)
            wait.resume()
        else:
            await self._waiter.wait_or_fail(call, request.outlet.connection)


async def _send_answers(call: TaskCall, request: RpcRequest, closing: trio.Event) -> None:
    """Send responses as they become available, until the call is closing and none are left."""
    while True:
        if (answers := EncodedGrpcMessages(call.responses.take_answers())).data:
            await request.send(answers)
            call.progress.set()
        elif closing.is_set():
            return
        else:
            call.responses.outlet = request.outlet
            await call.answers.wait()
            call.responses.outlet = None


def _end_cause(call: TaskCall) -> str:
    return "" if call.responses.end_cause is None else call.responses.end_cause[1]
