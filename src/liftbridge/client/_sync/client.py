"""The classes of `liftbridge.client.sync`. Their methods run those of the async client and wait.

Names, parameters and types come from the async classes, so a method takes one line here. A test fails while
one is missing.

Invariant: Ctrl-C during a wait loses no message. The event loop puts what arrives into the objects here, and
the next call returns it.
"""

from __future__ import annotations

import functools
import inspect
from collections import deque
from collections.abc import Callable, Coroutine, Iterable, Iterator, Mapping
from contextlib import AbstractAsyncContextManager, suppress
from dataclasses import replace
from itertools import islice
from typing import TYPE_CHECKING, Any, Concatenate, Generic, Literal, ParamSpec, TypeVar, overload

from liftbridge.client import _client as client
from liftbridge.client._cluster import cluster
from liftbridge.client._groups import consumer as groups
from liftbridge.client._publish import future as publish_future
from liftbridge.client._publish import publisher as publishing
from liftbridge.client._queues import sync as queues
from liftbridge.client._queues.sync import Handler
from liftbridge.client._subscribe import subscription
from liftbridge.client._sync.loop import EventLoop, Held
from liftbridge.client._tracing.tracing import receiving
from liftbridge.client.errors import ClientClosedError, LiftbridgeError
from liftbridge.client.values import Ack, AckPolicy, Message, Outgoing, Progress

if TYPE_CHECKING:
    from typing_extensions import Unpack

    from liftbridge.client._publish.arguments import ToStream, ToSubject, WithAck

A = TypeVar("A")
A_co = TypeVar("A_co", covariant=True)
P = ParamSpec("P")
R = TypeVar("R")
T = TypeVar("T")

_CHUNK = 1000  # messages of `send_batch` that go to the event loop at a time


class _Facade(Generic[A_co]):
    """An object of the async client, and the loop that it lives in."""

    def __init__(self, loop: EventLoop, original: A_co) -> None:
        self._loop = loop
        self._original = original

    def _left(self, error: BaseException | None) -> None:
        """Called in the caller's thread when the block of this object is left."""


F = TypeVar("F", bound=_Facade[Any])


class _Block(Generic[T, F]):
    """A block for `with`, where the async client has one for `async with`."""

    def __init__(
        self,
        loop: EventLoop,
        manager: AbstractAsyncContextManager[T, bool | None],
        facade: Callable[[EventLoop, T], F],
    ) -> None:
        self._loop = loop
        self._held = Held(loop, manager)
        self._facade = facade

    def __enter__(self) -> F:
        self._entered = self._facade(self._loop, self._held.open())
        return self._entered

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        self._entered._left(error)
        self._held.close(failed=error is not None)


def _blocking(
    method: Callable[Concatenate[A, P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate[_Facade[A], P], T]:
    """Make a method that runs an async one and waits for its result."""

    def call(self: _Facade[A], /, *args: P.args, **kwargs: P.kwargs) -> T:
        return self._loop.run(method, self._original, *args, **kwargs)

    return _documented(call, method)


def _making(
    method: Callable[Concatenate[A, P], T], facade: Callable[[EventLoop, T], R], returns: str
) -> Callable[Concatenate[_Facade[A], P], R]:
    """Make a method that returns another object where the async one returns an object of the loop."""

    def call(self: _Facade[A], /, *args: P.args, **kwargs: P.kwargs) -> R:
        return facade(self._loop, self._loop.call(method, self._original, *args, **kwargs))

    return _documented(call, method, returns)


def _documented(call: Callable[P, T], original: Callable[..., Any], returns: str = "") -> Callable[P, T]:
    """Give a function the name, signature and docstring of the async one."""
    functools.update_wrapper(call, original)
    call.__doc__ = (original.__doc__ or "").replace("async with", "with").replace("async for", "for")
    if returns:
        signature = inspect.signature(original).replace(return_annotation=returns)
        call.__signature__ = signature  # type: ignore[attr-defined]
    return call


class PublishFuture(_Facade[publish_future.PublishFuture]):
    """What will become of one message."""

    @property
    def done(self) -> bool:
        """Whether it is settled."""
        return self._original.done

    @property
    def error(self) -> LiftbridgeError | None:
        """What went wrong, None if nothing did or it is not settled."""
        return self._original.error

    def result(self) -> publish_future.Result:
        """Wait for the ack and return it; None with `AckPolicy.NONE`.

        Raises:
            LiftbridgeError: as `Client.publish` does.
        """
        return self._loop.run(self._wait)

    async def _wait(self) -> Ack | None:
        return await self._original


def _sending(
    method: Callable[Concatenate[A, P], Coroutine[Any, Any, publish_future.PublishFuture]],
) -> Callable[Concatenate[_Facade[A], P], PublishFuture]:
    """Make a method that runs an async one and returns its future for a caller without `await`."""

    def call(self: _Facade[A], /, *args: P.args, **kwargs: P.kwargs) -> PublishFuture:
        return PublishFuture(self._loop, self._loop.run(method, self._original, *args, **kwargs))

    return _documented(call, method, "PublishFuture")


class Publisher(_Facade[publishing.Publisher]):
    """Many messages in flight to one stream; made by `Client.publisher`.

    `send_batch` is faster than `send`, which wakes the client's thread for each message.
    """

    send = _sending(publishing.Publisher.send)

    def send_batch(self, messages: Iterable[bytes | Outgoing]) -> list[PublishFuture]:
        """Send many messages; waits while too many are on their way.

        Args:
            messages: values, or messages with keys and headers. They may come from a generator, which runs in
                the thread of the caller.

        Returns:
            Their futures, in the same order.

        Raises:
            LiftbridgeError: as `send` does; the messages before that one are sent.
        """
        waiting, futures = iter(messages), list[PublishFuture]()
        while chunk := list(islice(waiting, _CHUNK)):
            sent = self._loop.run(self._original.send_batch, chunk)
            futures += [PublishFuture(self._loop, future) for future in sent]
        return futures

    flush = _blocking(publishing.Publisher.flush)

    @property
    def outstanding(self) -> int:
        """Messages that are not settled yet."""
        return self._original.outstanding

    @property
    def maybe_lost(self) -> int:
        """With `AckPolicy.NONE`: how many messages were refused, or sent on a call that broke."""
        return self._original.maybe_lost


class Subscription(_Facade[subscription.Subscription]):
    """Messages of one partition; made by `Client.subscribe`.

    Use it as `with client.subscribe(...) as messages: for message in messages: ...`. Entering waits until the
    subscription is live. It ends, and raises errors, as `liftbridge.client.Subscription` does.
    """

    def __init__(self, loop: EventLoop, original: subscription.Subscription) -> None:
        super().__init__(loop, original)
        self._held = Held(loop, original)
        self._arrived: deque[Message] = deque()
        self._progress: Progress | None = None
        # Spans have to be current in the caller's thread, not in that of the loop.
        self._spans, original._spans = original._spans, None

    def __enter__(self) -> Subscription:
        self._held.open()
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        if self._spans is not None:
            self._spans.finish(error)
        self._arrived.clear()
        self._progress = None
        with suppress(ClientClosedError):  # then it has ended, too
            self._held.close(failed=error is not None)

    def __iter__(self) -> Iterator[Message]:
        return self

    def __next__(self) -> Message:
        spans = self._spans
        if spans is not None:
            spans.finish()
        if not self._arrived:
            self._loop.run(self._fetch)
            if not self._arrived:
                raise StopIteration
        return self._arrived.popleft() if spans is None else spans.begin(self._arrived.popleft())

    def batch(self) -> list[Message]:
        """Return the messages that have arrived, at least one; an empty list at the end.

        Raises:
            LiftbridgeError: as iteration does.
        """
        received = receiving(self._spans)
        if not self._arrived:
            self._loop.run(self._fetch)
        return received(self._take())

    def _take(self) -> list[Message]:
        arrived, self._arrived = self._arrived, deque()
        return list(arrived)

    def progress(self) -> Progress | None:
        """As `batch`, but it also returns when a filter has only left out messages. None at the end.

        So a program can store a cursor, or show how far a search is, while no message passes.
        """
        received = receiving(self._spans)
        if not self._arrived and self._progress is None:
            self._loop.run(self._fetch_progress)
        found, self._progress = self._progress, None
        messages = received(self._take())
        if found is None and messages:
            return Progress(messages[-1].partition, messages, messages[-1].offset, messages[-1].timestamp)
        return None if found is None else replace(found, messages=messages)

    encoded_batch = _blocking(subscription.Subscription.encoded_batch)

    async def _fetch(self) -> None:
        self._progress = None
        self._arrived.extend(await self._original.batch())

    async def _fetch_progress(self) -> None:
        self._progress = await self._original.progress()
        if self._progress is not None:
            self._arrived.extend(self._progress.messages)

    def close(self) -> None:
        """End the subscription: the server is told to stop. What has arrived and was not read is dropped."""
        self._arrived.clear()
        self._progress = None
        self._loop.call(self._original.close)

    @property
    def live(self) -> bool:
        """Whether a server serves it now. False while it is opened again after a fault, and at its end."""
        return self._original.live

    @property
    def faults(self) -> int:
        """How often the subscription had to be opened again."""
        return self._original.faults

    @property
    def missing(self) -> int:
        """How many messages were removed before they could be read, by retention or a purge."""
        return self._original.missing


class Consumer(_Facade[groups.Consumer]):
    """Messages of the partitions that the group has given to this member; made by `Client.consumer`.

    Iterate it. Messages of one partition come in order; a message is handled when the next one is asked for.
    The client's thread keeps the membership, however long that takes.
    """

    def __init__(self, loop: EventLoop, original: groups.Consumer) -> None:
        super().__init__(loop, original)
        self.group = original.group
        self.id = original.id
        self._next: Message | None = None
        self._spans, original._spans = original._spans, None  # as in `Subscription`

    def _left(self, error: BaseException | None) -> None:
        if self._spans is not None:
            self._spans.finish(error)

    def __iter__(self) -> Iterator[Message]:
        return self

    def __next__(self) -> Message:
        if self._spans is not None:
            self._spans.finish()
        if self._next is None:
            self._loop.run(self._fetch)
            if self._next is None:
                raise StopIteration
        message, self._next = self._next, None
        return message if self._spans is None else self._spans.begin(message)

    async def _fetch(self) -> None:
        self._next = await anext(self._original, None)

    checkpoint = _blocking(groups.Consumer.checkpoint)

    @property
    def assignments(self) -> Mapping[str, tuple[int, ...]]:
        """The partitions this member reads now, by stream."""
        return self._loop.call(lambda: self._original.assignments)

    @property
    def missing(self) -> int:
        """How many messages were removed before this member could read them, by retention or a purge."""
        return self._original.missing


class Cluster(_Facade[cluster.Cluster]):
    """The calls for operators, as `client.cluster`. Every method takes a time-out in seconds, and raises what
    `Client` says; FAILED_PRECONDITION, as an `RpcError`, when the state of the cluster does not allow it."""

    status = _blocking(cluster.Cluster.status)
    contents = _blocking(cluster.Cluster.contents)
    drain = _blocking(cluster.Cluster.drain)
    remove = _blocking(cluster.Cluster.remove)
    finish_upgrade = _blocking(cluster.Cluster.finish_upgrade)
    hold_upgrade = _blocking(cluster.Cluster.hold_upgrade)
    rebalance = _blocking(cluster.Cluster.rebalance)
    elect = _blocking(cluster.Cluster.elect)
    reassign = _blocking(cluster.Cluster.reassign)
    set_replication_factor = _blocking(cluster.Cluster.set_replication_factor)
    add_partitions = _blocking(cluster.Cluster.add_partitions)
    groups = _blocking(cluster.Cluster.groups)
    reset_group = _blocking(cluster.Cluster.reset_group)
    delete_group = _blocking(cluster.Cluster.delete_group)
    readers = _blocking(cluster.Cluster.readers)
    queues = _blocking(cluster.Cluster.queues)
    retry_dead_jobs = _blocking(cluster.Cluster.retry_dead_jobs)
    purge_queue = _blocking(cluster.Cluster.purge_queue)
    dead_jobs = _blocking(cluster.Cluster.dead_jobs)
    retry_job = _blocking(cluster.Cluster.retry_job)
    drop_job = _blocking(cluster.Cluster.drop_job)
    pause_queue = _blocking(cluster.Cluster.pause_queue)
    resume_queue = _blocking(cluster.Cluster.resume_queue)
    seek_queue = _blocking(cluster.Cluster.seek_queue)
    create_mirror = _blocking(cluster.Cluster.create_mirror)
    promote = _blocking(cluster.Cluster.promote)
    promote_mirror = _blocking(cluster.Cluster.promote_mirror)
    begin_restore = _blocking(cluster.Cluster.begin_restore)
    export_stream = _blocking(cluster.Cluster.export_stream)
    plan_restore = _blocking(cluster.Cluster.plan_restore)
    restore_state = _blocking(cluster.Cluster.restore_state)
    restore_messages = _blocking(cluster.Cluster.restore_messages)
    edit_stream = _blocking(cluster.Cluster.edit_stream)
    purge_stream = _blocking(cluster.Cluster.purge_stream)
    delete_message = _blocking(cluster.Cluster.delete_message)
    explain = _blocking(cluster.Cluster.explain)
    streams = _blocking(cluster.Cluster.streams)


class Client(_Facade[client.Client]):
    """A client; made by `connect`. Any number of threads may use it.

    Errors and time-outs are those of `liftbridge.client.Client`. Close it with `close`, or use it as
    `with connect(...) as client`.
    """

    def __init__(self, loop: EventLoop, held: Held[client.Client]) -> None:
        super().__init__(loop, held.open())
        self._held = held
        self.cluster = Cluster(loop, self._original.cluster)
        """The calls for those who operate a cluster."""

    def __enter__(self) -> Client:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Leave all blocks of this client that are open, and close its connections. Repeat it as you like."""
        try:
            with suppress(ClientClosedError):
                self._held.close(failed=False)
        finally:
            self._loop.stop()

    create_stream = _blocking(client.Client.create_stream)
    delete_stream = _blocking(client.Client.delete_stream)
    pause_stream = _blocking(client.Client.pause_stream)
    set_readonly = _blocking(client.Client.set_readonly)
    metadata = _blocking(client.Client.metadata)
    stream = _blocking(client.Client.stream)
    partition = _blocking(client.Client.partition)
    publisher = _making(
        client.Client.publisher, lambda loop, block: _Block(loop, block, Publisher), "Block[Publisher]"
    )
    subscribe = _making(client.Client.subscribe, Subscription, "Subscription")
    latest = _blocking(client.Client.latest)
    consumer = _making(
        client.Client.consumer, lambda loop, block: _Block(loop, block, Consumer), "Block[Consumer]"
    )
    queue = _making(client.Client.queue, queues.Queue, "Queue")
    table = _blocking(client.Client.table)
    set_cursor = _blocking(client.Client.set_cursor)
    fetch_cursor = _blocking(client.Client.fetch_cursor)

    if TYPE_CHECKING:  # the type of `_blocking` cannot carry overloads

        @overload
        def publish(
            self, stream: str, value: bytes, *, ack_policy: WithAck = ..., **more: Unpack[ToStream]
        ) -> Ack: ...

        @overload
        def publish(
            self, stream: str, value: bytes, *, ack_policy: AckPolicy, **more: Unpack[ToStream]
        ) -> Ack | None: ...

        def publish(self, *args: Any, **kwargs: Any) -> Ack | None: ...

        @overload
        def publish_to_subject(
            self, subject: str, value: bytes, *, ack_policy: WithAck = ..., **more: Unpack[ToSubject]
        ) -> Ack: ...

        @overload
        def publish_to_subject(
            self, subject: str, value: bytes, *, ack_policy: AckPolicy, **more: Unpack[ToSubject]
        ) -> Ack | None: ...

        def publish_to_subject(self, *args: Any, **kwargs: Any) -> Ack | None: ...

    else:
        publish = _blocking(client.Client.publish)
        publish_to_subject = _blocking(client.Client.publish_to_subject)

    def work(
        self,
        stream: str,
        handler: Handler,
        *,
        group: str,
        concurrency: int = 1,
        grace: float = 25.0,
        timeout: float | None = None,
        max_deliver: int | None = None,
        retry_delay: float | None = None,
        max_retry_delay: float | None = None,
        lease: float = 10.0,
        reserve: int = 1000,
        start: Literal["earliest", "new"] = "earliest",
    ) -> None:
        """Call a handler for each job that this worker gets, as `liftbridge.client.Client.work` does.

        With a `concurrency` of 1 the handler runs in this thread, and Ctrl-C interrupts it. With more, it
        runs in so many threads. Instead of being cancelled, a handler gets a `BaseException`. Outside of the
        main thread, that happens only when its current blocking call returns.
        """
        jobs = self.queue(
            stream,
            group=group,
            max_deliver=max_deliver,
            retry_delay=retry_delay,
            max_retry_delay=max_retry_delay,
            lease=lease,
            reserve=reserve,
            start=start,
        )
        tasks = self._original._router.tasks
        queues.work(jobs, handler, tasks, concurrency=concurrency, grace=grace, timeout=timeout)


def _connecting(
    connect: Callable[P, AbstractAsyncContextManager[client.Client, bool | None]],
) -> Callable[P, Client]:
    """Make the function that connects, and starts the thread of the client."""

    def call(*args: P.args, **kwargs: P.kwargs) -> Client:
        loop = EventLoop()
        try:
            return Client(loop, Held(loop, loop.call(connect, *args, **kwargs)))
        except BaseException:
            loop.stop()
            raise

    return _documented(call, connect, "Client")


connect = _connecting(client.connect)


def run_with(
    connected: Client,
    function: Callable[Concatenate[client.Client, P], Coroutine[Any, Any, T]],
    *args: P.args,
    **kwargs: P.kwargs,
) -> T:
    """Run a coroutine function with the async client behind this one, in its thread."""
    return connected._loop.run(function, connected._original, *args, **kwargs)
