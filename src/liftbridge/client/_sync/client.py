"""The classes of `liftbridge.client.sync`, whose methods run those of the async client and wait.

Names, signatures and docstrings are copied from the async classes, so most methods take one line here. A test
fails if an async method has no synchronous counterpart.

Invariant: Ctrl-C during a wait loses no message. The event loop stores received messages in these wrappers,
and the next call returns them.
"""

from __future__ import annotations

import functools
import inspect
import math
import threading
from collections import deque
from collections.abc import Callable, Coroutine, Iterable, Iterator, Mapping
from contextlib import AbstractAsyncContextManager, suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Concatenate, Generic, Literal, ParamSpec, TypeVar, overload

from liftbridge.client import _client as client
from liftbridge.client._cluster import cluster
from liftbridge.client._groups import consumer as groups
from liftbridge.client._groups.inbox import Notice
from liftbridge.client._publish import future as publish_future
from liftbridge.client._publish import publisher as publishing
from liftbridge.client._publish.per_message import FutureHandle
from liftbridge.client._subscribe import subscription
from liftbridge.client._sync import queues
from liftbridge.client._sync.loop import BackgroundEventLoop, BlockingContextAdapter
from liftbridge.client._sync.queues import Handler
from liftbridge.client._tracing.tracing import receiving
from liftbridge.client.errors import ClientClosedError, LiftbridgeError
from liftbridge.client.values import Ack, AckPolicy, Message, Outgoing, Progress
from liftbridge.protocol.coverage import UncoveredPeriod

if TYPE_CHECKING:
    from typing_extensions import Unpack

    from liftbridge.client._publish.arguments import (
        PolicyWithAck,
        PublishArguments,
        PublishToSubjectArguments,
    )

A = TypeVar("A")
A_co = TypeVar("A_co", covariant=True)
P = ParamSpec("P")
R = TypeVar("R")
T = TypeVar("T")


class _SyncWrapper(Generic[A_co]):
    """The base of the synchronous wrappers: an async object and the event loop that it belongs to."""

    def __init__(self, loop: BackgroundEventLoop, original: A_co) -> None:
        self._loop = loop
        self._original = original

    def _on_exit(self, error: BaseException | None) -> None:
        """Clean up in the caller's thread when this object's `with` block exits."""


F = TypeVar("F", bound=_SyncWrapper[Any])


class _SyncContextManager(Generic[T, F]):
    """A synchronous context manager that wraps an async one."""

    def __init__(
        self,
        loop: BackgroundEventLoop,
        manager: AbstractAsyncContextManager[T, bool | None],
        wrap: Callable[[BackgroundEventLoop, T], F],
    ) -> None:
        self._loop = loop
        self._held = BlockingContextAdapter(loop, manager)
        self._wrap = wrap

    def __enter__(self) -> F:
        self._entered = self._wrap(self._loop, self._held.open())
        return self._entered

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        self._entered._on_exit(error)
        if not self._loop.has_finished_work:
            self._held.close(error)


def _blocking(
    method: Callable[Concatenate[A, P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate[_SyncWrapper[A], P], T]:
    """Create a method that runs an async method and waits for its result."""

    def call(self: _SyncWrapper[A], /, *args: P.args, **kwargs: P.kwargs) -> T:
        return self._loop.run(method, self._original, *args, **kwargs)

    return _documented(call, method)


def _wrapping(
    method: Callable[Concatenate[A, P], T], wrap: Callable[[BackgroundEventLoop, T], R], returns: str
) -> Callable[Concatenate[_SyncWrapper[A], P], R]:
    """Create a method that runs the non-async `method` in the loop's thread and wraps its result."""

    def call(self: _SyncWrapper[A], /, *args: P.args, **kwargs: P.kwargs) -> R:
        return wrap(self._loop, self._loop.call(method, self._original, *args, **kwargs))

    return _documented(call, method, returns)


def _documented(call: Callable[P, T], original: Callable[..., Any], returns: str = "") -> Callable[P, T]:
    """Give a function the name, signature and docstring of the async one."""
    functools.update_wrapper(call, original)
    call.__doc__ = (original.__doc__ or "").replace("async with", "with").replace("async for", "for")
    if returns:
        signature = inspect.signature(original).replace(return_annotation=returns)
        call.__signature__ = signature  # type: ignore[attr-defined]
    return call


class PublishFuture(FutureHandle):
    """The pending result of `Publisher.send`."""

    __slots__ = ()
    _original: publish_future.PublishFuture

    @property
    def done(self) -> bool:
        """Whether the message was acknowledged or has failed."""
        return self._original.done

    @property
    def error(self) -> LiftbridgeError | None:
        """The error of a failed message, or None if it succeeded or is still pending."""
        return self._original.error

    def result(self) -> publish_future.Result:
        """Wait for the ack and return it, or None with `AckPolicy.NONE`.

        Raises:
            LiftbridgeError: The same errors as `Client.publish`.
        """
        future = self._original
        return future._outcome() if future.done else self._loop.run(future._wait)


class Publisher(_SyncWrapper[publishing.Publisher]):
    """A pipelined publisher for one stream, created by `Client.publisher`."""

    def __init__(self, loop: BackgroundEventLoop, original: publishing.Publisher) -> None:
        super().__init__(loop, original)
        self._stage = original._intake.stage
        self._thread = loop.thread_id

        def wake_loop() -> None:
            loop.check_caller()
            loop.call_soon(original._take_or_fail_staged)

        self._wake_loop = wake_loop

    def send(
        self,
        value: bytes,
        *,
        key: bytes | None = b"",
        headers: Mapping[str, bytes] | None = None,
        partition: int | None = None,
        expected_offset: int = -1,
    ) -> PublishFuture:
        loop = self._loop
        # The whole check needs a system call, so most messages leave it to `_wake_loop`.
        if loop.is_inherited or threading.get_ident() == self._thread:
            loop.check_caller()
        if key is None:
            key = b""
        try:
            while (
                future := self._stage(self._wake_loop, value, key, headers, partition, expected_offset)
            ) is None:
                loop.run(self._original._make_ready, key, partition, expected_offset)
        except ClientClosedError as error:
            raise ClientClosedError(str(error).replace("async with", "with")) from None
        return PublishFuture(loop, future)

    send.__doc__ = publishing.Publisher.send.__doc__

    def send_batch(self, messages: Iterable[bytes | Outgoing]) -> list[PublishFuture]:
        """Queue many messages for sending, waiting whenever `max_in_flight` or `max_bytes` is reached.

        Args:
            messages: Plain values, or `Outgoing` messages with keys and headers. A generator runs in
                the caller's thread.

        Returns:
            The futures for the acks, in the same order.

        Raises:
            LiftbridgeError: As in `send`. The messages before the failing one are still sent.
        """
        send = self.send
        return [
            send(each.value, key=each.key, headers=each.headers, partition=each.partition)
            if isinstance(each, Outgoing)
            else send(each)
            for each in messages
        ]

    flush = _blocking(publishing.Publisher.flush)

    @property
    def outstanding(self) -> int:
        """The number of messages that are neither acknowledged nor failed."""
        return self._original.outstanding

    @property
    def maybe_lost(self) -> int:
        """With `AckPolicy.NONE`, the number of messages that were rejected or sent on a call that broke."""
        return self._original.maybe_lost


class Subscription(_SyncWrapper[subscription.Subscription]):
    """An iterator over the messages of a stream, created by `Client.subscribe`.

    Use it as `with client.subscribe(...) as messages`, and iterate with `for`. Entering the block waits until
    the subscription is established. It ends and raises errors like `liftbridge.client.Subscription`.
    """

    def __init__(self, loop: BackgroundEventLoop, original: subscription.Subscription) -> None:
        super().__init__(loop, original)
        self._held = BlockingContextAdapter(loop, original)
        self._arrived: deque[Message] = deque()
        self._progress: Progress | None = None
        # Spans have to be current in the caller's thread, not in the event loop's thread.
        self._spans = original._spans
        original._spans = None

    def __enter__(self) -> Subscription:
        self._held.open()
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        if self._spans is not None:
            self._spans.finish(error)
        self._arrived.clear()
        self._progress = None
        with suppress(ClientClosedError):  # closing the client has already ended the subscription
            self._held.close(error)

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
        """Wait for at least one message and return all that have arrived, or an empty list at the end.

        Raises:
            LiftbridgeError: The same errors as iteration.
        """
        received = receiving(self._spans)
        if not self._arrived:
            self._loop.run(self._fetch)
        return received(self._take())

    def _take(self) -> list[Message]:
        arrived = self._arrived
        self._arrived = deque()
        return list(arrived)

    def progress(self) -> Progress | None:
        """Return the next messages together with the read position, or None at the end.

        Unlike `batch`, this also returns when a filter has only skipped messages. A program can therefore
        store a cursor or show the progress of a search while nothing matches.
        """
        received = receiving(self._spans)
        if not self._arrived and self._progress is None:
            self._loop.run(self._fetch_progress)
        reported = self._progress
        self._progress = None
        messages = received(self._take())
        if reported is None and messages:
            return Progress(messages[-1].partition, messages, messages[-1].offset, messages[-1].timestamp)
        return None if reported is None else replace(reported, messages=messages)

    encoded_batch = _blocking(subscription.Subscription.encoded_batch)

    async def _fetch(self) -> None:
        self._progress = None
        self._arrived.extend(await self._original.batch())

    async def _fetch_progress(self) -> None:
        self._progress = await self._original.progress()
        if self._progress is not None:
            self._arrived.extend(self._progress.messages)

    def close(self) -> None:
        """Cancel the subscription and drop any unread messages."""
        self._arrived.clear()
        self._progress = None
        self._loop.call(self._original.close)

    @property
    def live(self) -> bool:
        """Whether the subscription is connected. It is False while reconnecting and after the end."""
        return self._original.live

    @property
    def faults(self) -> int:
        """The number of times that the subscription had to reconnect."""
        return self._original.faults

    @property
    def missing(self) -> int:
        """The number of messages that retention or a purge removed before they could be read."""
        return self._original.missing

    @property
    def uncovered(self) -> list[UncoveredPeriod]:
        """If reading starts or stops at a time, the parts of that period that may lack messages."""
        return self._original.uncovered

    @property
    def deletions_removed(self) -> bool:
        """Whether compaction had removed deletions after the offset at which reading began."""
        return self._original.deletions_removed


class Consumer(_SyncWrapper[groups.Consumer]):
    """An iterator over the messages assigned to a consumer group member, created by `Client.consumer`.

    Messages are ordered within each partition. A message counts as handled when the next one is requested.
    The client's thread keeps sending heartbeats during a long handler; see `Options.blocked_timeout`.
    """

    def __init__(self, loop: BackgroundEventLoop, original: groups.Consumer) -> None:
        super().__init__(loop, original)
        self.group = original.group
        self.id = original.id
        self._fetched: list[Message] = []  # kept here, because KeyboardInterrupt can discard a call's result
        self._spans = original._spans
        original._spans = None  # spans belong to the caller's thread

    def _on_exit(self, error: BaseException | None) -> None:
        if self._spans is not None:
            self._spans.finish(error)

    def __iter__(self) -> Iterator[Message]:
        return self

    def __next__(self) -> Message:
        if self._spans is not None:
            self._spans.finish()
        self._original._in_batches = False
        if not (messages := self._take(1, 0.0)):
            raise StopIteration
        return messages[0] if self._spans is None else self._spans.begin(messages[0])

    def batch(
        self, max_messages: int | None = None, max_wait: float = 0.0, *, timeout: float | None = None
    ) -> list[Message]:
        until = self._original._begin_batch(max_messages, max_wait, timeout)
        received = receiving(self._spans)
        return received(self._take(max_messages, max_wait, until))

    def batches(self, max_messages: int | None = None, max_wait: float = 0.0) -> Iterator[list[Message]]:
        """Iterate over the results of `batch`: `for batch in consumer.batches()`."""
        return iter(functools.partial(self.batch, max_messages, max_wait), [])

    def checkpoint(self, message: Message | None = None) -> None:
        if self._fetched and message is None:  # what was fetched but never returned is not handled
            self._loop.run(self._original._session.store)
        else:
            self._loop.run(self._original.checkpoint, message)

    def pause(self, stream: str, partition: int) -> None:
        self._loop.call(self._original.pause, stream, partition)

    def resume(self, stream: str, partition: int) -> None:
        self._loop.call(self._original.resume, stream, partition)

    pause.__doc__ = groups.Consumer.pause.__doc__
    resume.__doc__ = groups.Consumer.resume.__doc__
    batch.__doc__ = groups.Consumer.batch.__doc__
    checkpoint.__doc__ = groups.Consumer.checkpoint.__doc__

    def _take(self, most: int | None, max_wait: float, until: float = math.inf) -> list[Message]:
        while not self._fetched and (notice := self._loop.run(self._fetch, most, max_wait, until)):
            self._loop.call(self._original._inbox.complete, notice, notice.callback(*notice.owned.key))
        messages = self._fetched[:most]
        del self._fetched[:most]
        return messages

    async def _fetch(self, most: int | None, max_wait: float, until: float) -> Notice | None:
        taken = await self._original._next(most, max_wait, until)
        if isinstance(taken, Notice):
            return taken
        self._fetched = taken
        return None

    @property
    def assignments(self) -> Mapping[str, tuple[int, ...]]:
        """The partitions that are currently assigned to this member, by stream."""
        return self._loop.call(lambda: self._original.assignments)

    @property
    def at_stop(self) -> bool:
        """Whether the last request for messages returned none because the member has reached its `stop`."""
        return self._original.at_stop

    @property
    def missing(self) -> int:
        """The number of messages that retention or a purge removed before this member could read them."""
        return self._original.missing

    @property
    def uncovered(self) -> list[UncoveredPeriod]:
        """If reading starts or stops at a time, the parts of that period that may lack messages."""
        return self._original.uncovered

    @property
    def deletions_removed(self) -> bool:
        """Whether compaction had removed deletions after the offset at which reading began."""
        return self._original.deletions_removed


class Cluster(_SyncWrapper[cluster.Cluster]):
    """The operator API, `client.cluster`: the synchronous form of `liftbridge.client.Cluster`."""

    status = _blocking(cluster.Cluster.status)
    contents = _blocking(cluster.Cluster.contents)
    drain = _blocking(cluster.Cluster.drain)
    remove = _blocking(cluster.Cluster.remove)
    finish_upgrade = _blocking(cluster.Cluster.finish_upgrade)
    hold_upgrade = _blocking(cluster.Cluster.hold_upgrade)
    access = _blocking(cluster.Cluster.access)
    change_grants = _blocking(cluster.Cluster.change_grants)
    create_token = _blocking(cluster.Cluster.create_token)
    revoke_tokens = _blocking(cluster.Cluster.revoke_tokens)
    rebalance = _blocking(cluster.Cluster.rebalance)
    elect = _blocking(cluster.Cluster.elect)
    reassign = _blocking(cluster.Cluster.reassign)
    set_replication_factor = _blocking(cluster.Cluster.set_replication_factor)
    add_partitions = _blocking(cluster.Cluster.add_partitions)
    groups = _blocking(cluster.Cluster.groups)
    reset_group = _blocking(cluster.Cluster.reset_group)
    skip_message = _blocking(cluster.Cluster.skip_message)
    delete_group = _blocking(cluster.Cluster.delete_group)
    readers = _blocking(cluster.Cluster.readers)
    queues = _blocking(cluster.Cluster.queues)
    edit_queue = _blocking(cluster.Cluster.edit_queue)
    definitions = _blocking(cluster.Cluster.definitions)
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
    plan_stream_edit = _blocking(cluster.Cluster.plan_stream_edit)
    purge_stream = _blocking(cluster.Cluster.purge_stream)
    delete_message = _blocking(cluster.Cluster.delete_message)
    erase_key = _blocking(cluster.Cluster.erase_key)
    check_access = _blocking(cluster.Cluster.check_access)
    explain = _blocking(cluster.Cluster.explain)
    streams = _blocking(cluster.Cluster.streams)


class Client(_SyncWrapper[client.Client]):
    """A synchronous client of a Liftbridge cluster, created by `connect`. Many threads may use it.

    Errors and timeouts are those of `liftbridge.client.Client`. Call `close` when done, or
    use it as `with connect(...) as client`.
    """

    def __init__(self, loop: BackgroundEventLoop, held: BlockingContextAdapter[client.Client]) -> None:
        super().__init__(loop, held.open())
        self._held = held
        loop.finish_before_stop(self._original._open_blocks.finish_all)
        self.cluster = Cluster(loop, self._original.cluster)
        """The operator API."""

    def __enter__(self) -> Client:
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        self._close(error)

    def close(self) -> None:
        """Finish the work of all open blocks, and close the client's connections. Further calls do nothing.

        In a handler of `work`, it returns at once. `work` then finishes the running jobs, closes the client
        and returns.

        Raises:
            LiftbridgeError: A message of an open publisher, a position of a member or a result of a worker
                could not be stored. The client is closed nevertheless.
        """
        self._close(None)

    def _close(self, error: BaseException | None) -> None:
        if queues.postpone_close(self._loop):
            return
        try:
            with suppress(ClientClosedError):
                self._held.close(error)
                self._loop.has_finished_work = self._original._open_blocks.has_finished
        finally:
            self._loop.stop()

    create_stream = _blocking(client.Client.create_stream)
    delete_stream = _blocking(client.Client.delete_stream)
    pause_stream = _blocking(client.Client.pause_stream)
    set_readonly = _blocking(client.Client.set_readonly)
    metadata = _blocking(client.Client.metadata)
    stream = _blocking(client.Client.stream)
    partition = _blocking(client.Client.partition)
    publisher = _wrapping(
        client.Client.publisher,
        lambda loop, block: _SyncContextManager(loop, block, Publisher),
        "Block[Publisher]",
    )
    subscribe = _wrapping(client.Client.subscribe, Subscription, "Subscription")
    latest = _blocking(client.Client.latest)
    append = _blocking(client.Client.append)
    history = _blocking(client.Client.history)
    consumer = _wrapping(
        client.Client.consumer,
        lambda loop, block: _SyncContextManager(loop, block, Consumer),
        "Block[Consumer]",
    )
    queue = _wrapping(client.Client.queue, queues.Queue, "Queue")
    table = _blocking(client.Client.table)
    set_cursor = _blocking(client.Client.set_cursor)
    fetch_cursor = _blocking(client.Client.fetch_cursor)

    if TYPE_CHECKING:  # the type of `_blocking` cannot carry overloads

        @overload
        def publish(
            self,
            stream: str,
            value: bytes,
            *,
            ack_policy: PolicyWithAck = ...,
            **more: Unpack[PublishArguments],
        ) -> Ack: ...

        @overload
        def publish(
            self, stream: str, value: bytes, *, ack_policy: AckPolicy, **more: Unpack[PublishArguments]
        ) -> Ack | None: ...

        def publish(self, *args: Any, **kwargs: Any) -> Ack | None: ...

        @overload
        def publish_to_subject(
            self,
            subject: str,
            value: bytes,
            *,
            ack_policy: PolicyWithAck = ...,
            **more: Unpack[PublishToSubjectArguments],
        ) -> Ack: ...

        @overload
        def publish_to_subject(
            self,
            subject: str,
            value: bytes,
            *,
            ack_policy: AckPolicy,
            **more: Unpack[PublishToSubjectArguments],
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
        reserve: int | None = None,
        start: Literal["earliest", "new"] = "earliest",
        ordered: bool = False,
    ) -> None:
        """Run a worker that calls a handler for each job, like `liftbridge.client.Client.work`.

        With a `concurrency` of 1, the handler runs in the calling thread, and Ctrl-C interrupts it. Otherwise
        it runs in that many threads. Instead of being cancelled, a handler gets a `BaseException`. Outside
        the main thread, that is raised only when the current blocking call returns.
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
            ordered=ordered,
        )
        tasks = self._original._router.tasks
        try:
            queues.work(jobs, handler, tasks, concurrency=concurrency, grace=grace, timeout=timeout)
        finally:
            if jobs._closes_client:
                self.close()


def _connecting(
    connect: Callable[P, AbstractAsyncContextManager[client.Client, bool | None]],
) -> Callable[P, Client]:
    """Create the synchronous `connect`, which also starts the client's event loop thread."""

    def call(*args: P.args, **kwargs: P.kwargs) -> Client:
        loop = BackgroundEventLoop()
        try:
            return Client(loop, BlockingContextAdapter(loop, loop.call(connect, *args, **kwargs)))
        except BaseException:
            loop.stop()
            raise

    return _documented(call, connect, "Client")


connect = _connecting(client.connect)
