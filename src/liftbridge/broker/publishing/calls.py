"""What the handlers of all publish RPCs share: a call that has a task, and the loop that feeds it.

Requests go to the publish pipeline (`native/wire/publish.pxi`), which validates, sends and answers them. This
normally happens inline while the socket is read, without waking a task. If a request has to wait for
something, the pipeline stops before it. The call's task then waits (`waits.py`), and feeds the request again.

Invariant: the task of a call and the reader of its socket never publish at the same time.

Tests: tests/system/server/test_server_publish.py.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager

import trio

from liftbridge.broker.authz.access import AccessControlService
from liftbridge.broker.partitions.nats.publisher import NatsPublisher
from liftbridge.broker.publishing.publishers import PublisherRegistry
from liftbridge.broker.quotas.service import QuotaService
from liftbridge.broker.services import ServiceRegistry
from liftbridge.native._wire import PublishCall, PublishCallKind
from liftbridge.net.poller import recheck_deadlines
from liftbridge.net.rpc import CallContext
from liftbridge.util.wakeup import Wakeup

# A call that has to end goes on while it gets acks at least this often, but for `MAX_ENDING_SECONDS` at most.
ENDING_SECONDS = 0.5
MAX_ENDING_SECONDS = 5.0
SHUTTING_DOWN = "the server is shutting down"


class ServerStoppingError(Exception):
    """The server is shutting down and accepts no more messages on this call."""


class TaskCall:
    """A call of the pipeline, and the signals with which it wakes its tasks. It must be closed.

    Attributes:
        pipeline, responses: the `PublishCall`, and its responses.
        answers: set when there are responses that a task has to send (see `CallResponses.outlet`).
        progress: set when responses have arrived or have been sent.
        reading: the scope in which a streaming call reads requests.
    """

    def __init__(self, publisher: NatsPublisher, kind: PublishCallKind) -> None:
        self._publisher = publisher
        self.answers = Wakeup()
        self.progress = Wakeup()
        self.reading = trio.CancelScope()
        self._latest_end = math.inf
        self.pipeline = publisher.open(self, kind)
        self.responses = self.pipeline.responses

    def close(self) -> None:
        self._publisher.router.close(self.pipeline)

    def feed(self, frames: memoryview) -> memoryview:
        """Publish requests until one has to wait, and return the rest. Raises ValueError."""
        try:
            return frames[self._publisher.feed(self.pipeline, frames) :]
        finally:
            self.answers.set()  # send the error responses of refused requests

    async def wait_answered(self) -> None:
        """Wait until all messages of a unary call have their acks or errors."""
        while self.responses.outstanding:
            await self.answers.wait()

    async def wait_until(self, condition: Callable[[], bool]) -> None:
        """Wait for a condition that changes when responses arrive or are sent."""
        try:
            while not condition():
                self.responses.awaited = True
                await self.progress.wait()
        finally:
            self.responses.awaited = False

    # -- called by `CallResponses`

    def answered(self) -> None:
        self.answers.set()
        self.progress.set()

    def end_soon(self) -> None:
        """Stop reading requests soon. This is called again for each later ack, which postpones the end.

        A call that ended at once would end again with the first request that its client resends, and so one
        failing partition would stop all others.
        """
        now = trio.current_time()
        self._latest_end = min(self._latest_end, now + MAX_ENDING_SECONDS)
        self.reading.deadline = min(self._latest_end, now + ENDING_SECONDS)
        recheck_deadlines()


class ClientCalls:
    """Subjects the calls of clients to authorization and quotas, and interrupts their waits at shutdown."""

    def __init__(self, services: ServiceRegistry, publishers: PublisherRegistry) -> None:
        self.publishers = publishers
        self.is_stopping = False
        self._authorizer = services[AccessControlService].authorizer
        self._quotas = services[QuotaService].publishing
        self._waiting: set[trio.CancelScope] = set()  # see `until_stop`

    def set_caller(self, call: PublishCall, context: CallContext) -> None:
        """Count, authorize and charge the messages of a call as those of this caller."""
        call.counter = self.publishers.counter(context)
        if self._authorizer is not None:
            call.restrict(self._authorizer.permit(context), self._authorizer.permitted_routes(context))
        if self._quotas is not None:
            call.meter = self._quotas.meter(context)

    async def feed(self, call: TaskCall, frames: memoryview, wait: Callable[[], Awaitable[None]]) -> None:
        """Publish the requests in `frames`, and call `wait` whenever the pipeline has stopped before one.

        Raises ValueError if a request is invalid, and ServerStoppingError at shutdown.
        """
        while frames and (frames := call.feed(frames)):
            with self.until_stop():
                await trio.lowlevel.checkpoint()
                await wait()

    @contextmanager
    def until_stop(self) -> Iterator[None]:
        """Run a block that waits, and interrupt it with ServerStoppingError when the server shuts down."""
        if self.is_stopping:
            raise ServerStoppingError
        with trio.CancelScope() as scope:
            self._waiting.add(scope)
            try:
                yield
            finally:
                self._waiting.discard(scope)
        if scope.cancelled_caught:
            raise ServerStoppingError

    def stop(self) -> None:
        """Interrupt all present and future waits."""
        self.is_stopping = True
        for scope in self._waiting:
            scope.cancel()
