"""The workloads of `growth.py`: each operation that leaves state on a server, or whose request has a list.

A workload gets a session and a count. It runs twice on a server, so all names that it uses come from the
session. It returns when the server has done the work. No output of a workload grows faster than its count.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import AsyncExitStack
from datetime import timedelta
from functools import partial
from typing import Any, NamedTuple

import trio
from google.protobuf.message import Message

from liftbridge.client import Client, Grant, Job, NotFoundError, Options, Outgoing, delayed
from liftbridge.client._connections.connection import open_connection
from liftbridge.proto import api_pb2
from liftbridge.protocol.grpc_messages import message_frame
from liftbridge.util.concurrency import visit_all

TIMEOUT = 120.0
POLL_INTERVAL = 0.05
CONCURRENCY = 16
CONCURRENT_ERASURES = 500  # each rewrite of a segment serves all that are waiting
REPEATS = 10  # of a request with a list, so that its CPU time can be measured
VALUE = bytes(100)
MIRROR_SECONDS = 2.0  # one round of polls
MIRROR_SOURCE = "itself"
CONFIG = {
    "busy.polling": False,  # it would spend CPU time on waiting for the client
    "cursors.stream.partitions": 1,
    "groups.consumer.timeout": "1h",  # members stay without heartbeats
    "http.metrics.max.partitions": 10,  # so that each workload passes this limit on the size of /metrics
}


class Session(AsyncExitStack):
    """One run of a workload. What the workload enters stays open until its costs have been measured.

    Attributes:
        name: a name that no other run on this server uses.
        begin: excludes the CPU time and the memory so far, which were spent on preparations.
    """

    def __init__(
        self, client: Client, address: str, name: str, begin: Callable[[], None] = lambda: None
    ) -> None:
        super().__init__()
        self.client = client
        self.cluster = client.cluster
        self.name = name
        self.begin = begin
        self._address = address

    async def __aenter__(self) -> Session:
        self.tasks = await self.enter_async_context(trio.open_nursery())
        self.callback(self.tasks.cancel_scope.cancel)
        self._connection = await open_connection(self._address, None, Options())
        self.tasks.start_soon(self._connection.run)
        await self._connection.ready()
        return self

    async def call(self, method: str, request: Message) -> None:
        """Make a call as generated stubs do."""
        await self._connection.unary(method, request.SerializeToString(), TIMEOUT)

    async def open(self, method: str, request: Message, *, last: bool) -> Any:
        """Open a streaming call as generated stubs do, and return it.

        The client's readers would also poll the server, at a cost that grows with the duration of the run.
        """
        call = await self._connection.call(method)
        await call.send(message_frame(request.SerializeToString()), last=last)
        return call

    def names(self, count: int) -> list[str]:
        return [f"{self.name}-{number}" for number in range(count)]

    def keys(self, count: int) -> list[bytes]:
        return [name.encode() for name in self.names(count)]

    async def stream(self, messages: Iterable[bytes | Outgoing] = (), **settings: Any) -> str:
        """Create the session's stream with these messages, and return its name."""
        await self.client.create_stream(self.name, **settings)
        await self.publish(messages)
        return self.name

    async def publish(self, messages: Iterable[bytes | Outgoing]) -> None:
        async with self.client.publisher(self.name) as publisher:
            await publisher.send_batch(messages)

    async def streams(self, count: int) -> list[str]:
        await each(self.client.create_stream, names := self.names(count))
        return names

    async def join(self, group: str, member: str, streams: Sequence[str]) -> None:
        request = api_pb2.JoinConsumerGroupRequest(groupId=group, consumerId=member, streams=streams)
        await self.call("JoinConsumerGroup", request)

    async def work(self, handler: Callable[[Job], Awaitable[None]], jobs: int, **options: Any) -> None:
        """Start a worker for the session's stream, and wait until it has handled a number of jobs."""
        stream, handled = self.name, trio.Event()

        async def counting(job: Job) -> None:
            nonlocal jobs
            await handler(job)
            jobs -= 1
            if not jobs:
                handled.set()

        async def worker() -> None:
            await self.client.work(stream, counting, group=stream, concurrency=100, **options)

        self.tasks.start_soon(worker)
        await handled.wait()

    async def wait_stored(self, stream: str, count: int) -> None:
        while True:
            try:
                if (await self.client.partition(stream)).high_watermark + 1 >= count:
                    return
            except NotFoundError:
                pass  # the server creates a stream for dead letters when it has the first one
            await trio.sleep(POLL_INTERVAL)

    async def repeat(self, request: Callable[[], Awaitable[object]]) -> None:
        """End the preparations, and make a request `REPEATS` times."""
        self.begin()
        for _ in range(REPEATS):
            await request()


class Workload(NamedTuple):
    """A workload and its options.

    Attributes:
        count: N.
        max_memory_mb: a limit on the memory for 10 N, also after a restart.
        needs_authorization: whether the server must check tokens and grants.
    """

    run: Callable[[Session, int], Awaitable[None]]
    count: int
    max_memory_mb: float = math.inf
    needs_authorization: bool = False


WORKLOADS: dict[str, Workload] = {}


def workload(name: str, count: int, **options: Any) -> Callable[..., None]:
    return lambda run: WORKLOADS.update({name: Workload(run, count, **options)})


async def each(visit: Callable[[Any], Awaitable[object]], items: Iterable[object]) -> None:
    await visit_all(visit, items, CONCURRENCY)


# -- streams -----------------------------------------------------------------------------------------------


@workload("streams", 60)
async def _streams(session: Session, count: int) -> None:
    await session.streams(count)


@workload("deleted streams", 60)
async def _deleted_streams(session: Session, count: int) -> None:
    async def create_and_delete(name: str) -> None:
        await session.client.create_stream(name)
        await session.client.set_cursor("reader", name, 0, 0)
        await session.client.delete_stream(name)

    await each(create_and_delete, session.names(count))


@workload("partitions", 80)
async def _partitions(session: Session, count: int) -> None:
    stream = await session.stream(partitions=count)
    await session.cluster.add_partitions(stream, 2 * count)


@workload("edits, pauses and read-only flags", 20)
async def _edits(session: Session, count: int) -> None:
    stream = await session.stream()
    for number in range(count):
        await session.cluster.edit_stream(stream, retention_max_messages=number + 1)
        await session.client.set_readonly(stream)
        await session.client.set_readonly(stream, readonly=False)
        await session.client.pause_stream(stream)
        await session.client.publish(stream, VALUE)


@workload("purges", 50)
async def _purges(session: Session, count: int) -> None:
    stream = await session.stream()
    for _ in range(count):
        await session.client.publish(stream, VALUE)
        await session.cluster.purge_stream(stream, everything=True)


async def _mirror(session: Session, name: str) -> None:
    await session.cluster.create_mirror(name, MIRROR_SOURCE, source_stream=session.name, subject=name)
    await session.wait_stored(name, 1)


@workload("promoted mirrors", 10)
async def _promoted_mirrors(session: Session, count: int) -> None:
    await session.stream([VALUE])

    async def mirror_and_promote(name: str) -> None:
        await _mirror(session, name)
        await session.cluster.promote_mirror(name)

    await each(mirror_and_promote, session.names(count))


@workload("running mirrors", 10)
async def _running_mirrors(session: Session, count: int) -> None:
    """Mirrors poll their source, so few and many of them are comparable only over the same time."""
    await session.stream([VALUE])
    await each(partial(_mirror, session), session.names(count))
    session.begin()
    await session.publish([VALUE])
    await trio.sleep(MIRROR_SECONDS)
    await each(lambda name: session.wait_stored(name, 2), session.names(count))


# -- messages ----------------------------------------------------------------------------------------------


@workload("keys", 30_000)
async def _keys(session: Session, count: int) -> None:
    await session.stream((Outgoing(VALUE, key) for key in session.keys(count)), keyed=True)


@workload("message ids", 20_000)
async def _message_ids(session: Session, count: int) -> None:
    messages = (Outgoing(VALUE, headers={"Nats-Msg-Id": key}) for key in session.keys(count))
    await session.stream(messages, dedup_window=timedelta(hours=1))


@workload("producers", 600)
async def _producers(session: Session, count: int) -> None:
    stream = await session.stream()

    async def publish(producer: int) -> None:
        request = api_pb2.PublishRequest(stream=stream, ackPolicy="ALL", producer=producer, number=1)
        await session.call("Publish", request)

    await each(publish, range(1, count + 1))


# The latest 1,000 erasures take less space than the others, so N has to be well above that number.
@workload("erased messages", 5000)
async def _erased_messages(session: Session, count: int) -> None:
    stream = await session.stream()
    for first in range(0, count, 100):  # an erasure rewrites a segment, so these keep the same size
        await session.publish([VALUE] * 100)
        await session.cluster.delete_message(stream, range(first, first + 100))


@workload("erased keys", 500, max_memory_mb=50)
async def _erased_keys(session: Session, count: int) -> None:
    stream = await session.stream((Outgoing(b"address", key) for key in session.keys(count)), keyed=True)
    session.begin()
    await visit_all(
        lambda key: session.cluster.erase_key(stream, key), session.keys(count), CONCURRENT_ERASURES
    )


# -- readers -----------------------------------------------------------------------------------------------


@workload("cursors", 600)
async def _cursors(session: Session, count: int) -> None:
    stream = await session.stream([VALUE])
    await each(lambda name: session.client.set_cursor(name, stream, 0, 0), session.names(count))
    await session.cluster.readers(stream)


@workload("subscriptions", 200)
async def _subscriptions(session: Session, count: int) -> None:
    stream = await session.stream()
    request = api_pb2.SubscribeRequest(stream=stream, startPosition="EARLIEST")
    calls = []
    for _ in range(count):
        calls.append(call := await session.open("Subscribe", request, last=True))
        await call.receive()  # the confirmation
    await session.publish([VALUE])
    for call in calls:
        await call.receive()


@workload("groups", 150)
async def _groups(session: Session, count: int) -> None:
    stream = await session.stream([VALUE])
    await each(lambda group: session.join(group, "member", [stream]), session.names(count))
    await session.cluster.groups()


@workload("members that start together", 90)
async def _members(session: Session, count: int) -> None:
    stream = await session.stream(partitions=12)
    session.begin()
    # A rebalance examines all members, and serves all that are waiting to join.
    await visit_all(lambda member: session.join(session.name, member, [stream]), session.names(count), count)


async def _abandon(session: Session, group: str) -> None:
    async with session.client.consumer(group, streams=[session.name]) as consumer:
        await consumer.checkpoint(await anext(consumer))


@workload("abandoned groups", 60)
async def _abandoned_groups(session: Session, count: int) -> None:
    await session.stream([VALUE] * 2)
    await each(lambda group: _abandon(session, group), session.names(count))
    await session.cluster.groups()


@workload("reset, skipping and deleted groups", 25)
async def _administered_groups(session: Session, count: int) -> None:
    stream = await session.stream([VALUE] * 2)

    async def administer(group: str) -> None:
        await session.cluster.reset_group(group, "earliest", stream=stream)
        await session.cluster.skip_message(group, stream=stream, partition=0, offset=0)

    await each(administer, session.names(count))
    await each(session.cluster.delete_group, session.names(count))


@workload("groups with patterns", 20)
async def _pattern_members(session: Session, count: int) -> None:
    async def commit_next(call: Any) -> bool:
        """Commit the next responses, and return whether they have a message."""
        responses = [api_pb2.ConsumeResponse.FromString(data) for data in await call.receive()]
        await call.send(message_frame(api_pb2.ConsumeRequest(commit=responses[-1].id).SerializeToString()))
        return any(response.records for response in responses)

    async def join(group: str) -> None:
        settings = api_pb2.ConsumeOpen(groupId=group, consumerId="member", streams=[f"{session.name}*"])
        calls.append(call := await session.open("Consume", api_pb2.ConsumeRequest(open=settings), last=False))
        await commit_next(call)

    async def read(call: Any) -> None:
        while not await commit_next(call):
            pass

    calls: list[Any] = []
    await each(join, session.names(count))
    await session.stream([VALUE])
    await visit_all(read, calls, count)


@workload("streams of a pattern", 30)
async def _pattern_streams(session: Session, count: int) -> None:
    consumer = session.client.consumer(session.name, streams=[f"{session.name}*"])
    member = await session.enter_async_context(consumer)
    await each(lambda stream: session.client.publish(stream, VALUE), await session.streams(count))
    for _ in range(count):
        await anext(member)


# -- queues ------------------------------------------------------------------------------------------------


@workload("queues", 30)
async def _queues(session: Session, count: int) -> None:
    stream = await session.stream([VALUE])

    async def use(group: str) -> None:
        async with session.client.queue(stream, group=group) as jobs:
            await (await anext(jobs)).done()
        await session.cluster.edit_queue(stream, group, max_deliver=3)

    await each(use, session.names(count))
    await session.cluster.queues(stream)


@workload("delayed jobs", 5000)
async def _delayed_jobs(session: Session, count: int) -> None:
    await session.stream([*[Outgoing(VALUE, headers=delayed(timedelta(days=1)))] * count, VALUE])
    await session.work(Job.done, 1)


@workload("retried jobs", 1000)
async def _retried_jobs(session: Session, count: int) -> None:
    await session.stream([VALUE] * count)
    await session.work(lambda job: job.retry(after=timedelta(days=1)), count)


@workload("ordered jobs", 1000)
async def _ordered_jobs(session: Session, count: int) -> None:
    await session.stream(Outgoing(VALUE, b"%d" % (number % 50)) for number in range(count))
    await session.work(Job.done, count, ordered=True)


@workload("rejected jobs and their retry", 700)
async def _rejected_jobs(session: Session, count: int) -> None:
    stream = await session.stream([VALUE] * count)
    await session.work(Job.reject, count)
    await session.wait_stored(f"{stream}.dead", count)
    await session.cluster.dead_jobs(stream, session.name, limit=None)
    await session.cluster.pause_queue(stream, session.name)
    await session.cluster.retry_dead_jobs(stream, session.name)


# -- access ------------------------------------------------------------------------------------------------


@workload("tokens", 100, needs_authorization=True)
async def _tokens(session: Session, count: int) -> None:
    await each(session.cluster.create_token, session.names(count))
    await each(session.cluster.revoke_tokens, session.names(count)[::2])
    await session.cluster.access()


@workload("grants", 150, needs_authorization=True)
async def _grants(session: Session, count: int) -> None:
    await each(
        lambda name: session.cluster.change_grants(add=[Grant(name, "publish", name)]), session.names(count)
    )
    await session.cluster.access()


# -- lists in a request ------------------------------------------------------------------------------------


@workload("lists of streams", 45)
async def _stream_lists(session: Session, count: int) -> None:
    streams = await session.streams(count)

    async def request() -> None:
        await session.client.metadata(streams)
        await session.cluster.streams(streams)
        await session.cluster.definitions()
        await session.cluster.status()
        await session.join(session.name, "member", streams)
        leave = api_pb2.LeaveConsumerGroupRequest(groupId=session.name, consumerId="member")
        await session.call("LeaveConsumerGroup", leave)

    await session.repeat(request)


@workload("lists of partitions", 40)
async def _partition_lists(session: Session, count: int) -> None:
    stream, partitions = await session.stream(partitions=count), range(count)

    async def request() -> None:
        await session.client.set_readonly(stream, partitions)
        await session.client.set_readonly(stream, partitions, readonly=False)
        await session.cluster.elect(stream, partitions)
        await session.cluster.readers(stream, partitions)
        await session.cluster.reset_group(session.name, "earliest", stream=stream, partitions=partitions)
        await session.cluster.purge_stream(stream, everything=True, partitions=partitions, dry_run=True)

    await session.repeat(request)


@workload("lists of groups, subjects and keys", 25)
async def _other_lists(session: Session, count: int) -> None:
    stream, names = await session.stream([Outgoing(VALUE, session.keys(1)[0])]), session.names(count)
    await each(lambda group: session.join(group, "member", [stream]), names)

    async def request() -> None:
        await session.client.metadata([stream], names)
        await session.cluster.groups(names)
        await session.cluster.edit_stream(stream, add_subjects=names)
        await session.cluster.edit_stream(stream, remove_subjects=names)
        filters: dict[str, Any] = {"keys": session.keys(count), "subjects": [stream, *names]}
        async with session.client.subscribe(stream, start="earliest", **filters) as messages:
            await anext(messages)

    await session.repeat(request)


@workload("lists of grants", 100, needs_authorization=True)
async def _grant_lists(session: Session, count: int) -> None:
    grants = [Grant(name, "publish", name) for name in session.names(count)]

    async def request() -> None:
        await session.cluster.change_grants(add=grants)
        await session.cluster.change_grants(remove=grants)

    await session.repeat(request)
