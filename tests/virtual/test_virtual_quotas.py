"""Quotas slow down every way to publish and read, and only those who are above them.

Code takes no virtual time, so only a quota can cause the delays that these scenarios measure.
"""

from __future__ import annotations

import time
from contextlib import contextmanager

import pytest
import trio
from virtual_cluster import raw_rpc
from virtual_cluster.bystanders import MODEL
from virtual_cluster.calls import (
    TIMEOUT,
    create,
    deadline,
    poll,
    poll_for,
    refused,
    rpc,
    send,
    send_all,
    subscription,
)
from virtual_cluster.scenarios import scenario
from virtual_cluster.steps import STREAM, numbers, read_all, within
from virtual_cluster.workers import worker_at
from virtual_cluster.world import world

from liftbridge.admin.token_updates import change_token_file
from liftbridge.client import AckPolicy, StatusCode
from liftbridge.proto import api_pb2
from liftbridge.protocol import token_file

SERVER = "s1"
MESSAGES = 10
BYTES = 4000
READ_BYTES = 20_000
MESSAGE_QUOTA = {"quotas.client.publish.messages": MESSAGES}
BYTE_QUOTA = {"quotas.client.publish.bytes": "4kB"}
READ_QUOTA = {"quotas.client.read.bytes": READ_BYTES}
VALUES = [b"%01000d" % number for number in range(41)]
# A client that is named in the policy may do everything.


class User:
    """A client that logs in with a token. Each of its calls has its own connection."""

    def __init__(self, name):
        self.name = name
        self.entry, token = token_file.with_token(name, token_file.NEVER)
        self.login = {"authorization": f"Bearer {token}"}

    async def call(self, method, timeout=TIMEOUT, **fields):
        return await raw_rpc.call(SERVER, method, metadata=self.login | deadline(timeout), **fields)

    async def create(self, stream):
        await self.call("CreateStream", name=stream, subject=stream)

    def publish_async(self, **fields):
        return raw_rpc.open_call(SERVER, "PublishAsync", metadata=self.login, **fields)


async def form_with_users(cluster, quotas, count):
    users = [User(f"user{number}") for number in range(count)]
    directory = cluster.machine("files").disk.directory
    directory.mkdir(exist_ok=True)
    (directory / "model").write_text(MODEL)
    (directory / "policy").write_text("".join(f"p, {user.name}, *, *\n" for user in users))
    change_token_file(directory / "tokens", lambda _: tuple(user.entry for user in users))
    files = {f"tls.client.authz.{name}": directory / name for name in ("model", "policy", "tokens")}
    await cluster.form(quotas | files | {"tls.client.authz.enabled": True}, size=1)
    return users


async def form_with_stream(cluster, quotas, **fields):
    await cluster.form(quotas, size=1)
    await create(SERVER, **fields)


@contextmanager
def slowed(amount, rate):
    """The block takes this amount at about a rate, besides the quota of one second."""
    began = trio.current_time()
    with within(amount / rate, "the quota lets everything pass"):
        yield
    assert trio.current_time() - began >= amount / rate - 1


async def unary(user, stream, values):
    for value in values:
        await user.call("Publish", stream=stream, value=value)


async def without_deadline(user, stream, values):
    for value in values:
        await raw_rpc.call(
            SERVER, "Publish", metadata=user.login, stream=stream, value=value, ackPolicy="NONE"
        )


async def with_inbox(user, stream, values):
    for value in values:
        await user.call("Publish", stream=stream, value=value, ackInbox=f"acks.{stream}")


async def to_subject(user, stream, values):
    for value in values:
        await user.call("PublishToSubject", subject=stream, value=value)


async def async_at_once(user, stream, values):
    async with user.publish_async(stream=stream, value=values[0]) as call:
        for value in values[1:]:
            await call.send(stream=stream, value=value)
        for _ in values:
            assert (await call.receive()).HasField("ack")


async def async_one_by_one(user, stream, values):
    async with user.publish_async(stream=stream, value=values[0]) as call:
        assert (await call.receive()).HasField("ack")
        for value in values[1:]:
            await call.send(stream=stream, value=value)
            assert (await call.receive()).HasField("ack")


async def async_without_acks(user, stream, values):
    async with user.publish_async(stream=stream, value=values[0], ackPolicy="NONE") as call:
        for value in values[1:]:
            await call.send(stream=stream, value=value, ackPolicy="NONE")
        await call.half_close()
        with refused(StatusCode.OK):
            await call.receive()


WAYS = [unary, without_deadline, with_inbox, to_subject, async_at_once, async_one_by_one, async_without_acks]


@pytest.mark.parametrize("quota", ["messages", "bytes"])
@scenario
async def test_each_way_to_publish_keeps_each_quota_of_a_client(cluster, quota):
    async def check(way, user):
        stream = way.__name__
        await user.create(stream)
        with slowed(2 * rate, rate):
            await way(user, stream, values)
        await poll(
            lambda: user.call("FetchPartitionMetadata", stream=stream),
            lambda found: found.metadata.newestOffset == len(values) - 1,
        )

    rate, values = (
        (MESSAGES, [b"x"] * (2 * MESSAGES + 1)) if quota == "messages" else (BYTES, [bytes(BYTES // 2)] * 5)
    )
    users = await form_with_users(cluster, MESSAGE_QUOTA | BYTE_QUOTA, len(WAYS))
    async with trio.open_nursery() as nursery:
        for way, user in zip(WAYS, users, strict=True):
            nursery.start_soon(check, way, user)


@scenario
async def test_connections_of_a_login_share_its_quota_and_others_do_not_wait(cluster):
    user, other = await form_with_users(cluster, BYTE_QUOTA | {"cursors.stream.partitions": 1}, 2)
    for stream in STREAM, "large":
        await user.create(stream)
    await unary(user, STREAM, [b"first"])
    await unary(user, "large", [bytes(4 * BYTES)])
    with refused(
        StatusCode.RESOURCE_EXHAUSTED, f"client {user.name!r} is above its quota of 4000 per second"
    ):
        await user.call("Publish", stream=STREAM, value=b"late", timeout=1)
    with within(0.5, "cursors and other clients do not wait"):
        await user.call("SetCursor", stream=STREAM, cursorId="c", offset=0)
        assert (await other.call("Publish", stream=STREAM, value=b"other")).ack.offset == 1
    (broker,) = (await other.call("Status")).brokers
    assert [(each.client, each.quota) for each in broker.quotas] == [
        (user.name, "quotas.client.publish.bytes")
    ]


@scenario
async def test_clients_share_the_quota_of_a_stream(cluster):
    ways = [unary, to_subject, async_at_once, async_one_by_one]
    users = await form_with_users(cluster, {"quotas.stream.publish.bytes": 60_000}, len(ways))
    await users[0].create(STREAM)
    with slowed(4 * 30_000 - 3000, 60_000):
        async with trio.open_nursery() as nursery:
            for way, user in zip(ways, users, strict=True):
                nursery.start_soon(way, user, STREAM, [bytes(3000)] * 10)


@scenario
async def test_restores_keep_the_quota(cluster):
    await cluster.form(MESSAGE_QUOTA, size=1)
    definition = api_pb2.CreateStreamRequest(name=STREAM, subject=STREAM).SerializeToString()
    await rpc(SERVER, "BeginRestore", definition=definition)
    with slowed(100, MESSAGES):
        for first in (0, 100):
            messages = [api_pb2.Message(offset=first + n, timestamp=time.time_ns()) for n in range(100)]
            encoded = [each.SerializeToString() for each in messages]
            await rpc(SERVER, "RestoreMessages", stream=STREAM, messages=encoded)


@scenario
async def test_each_event_of_an_append_counts(cluster):
    await form_with_stream(cluster, MESSAGE_QUOTA, keyed={"value": True})
    with slowed(75, MESSAGES):
        for _ in range(4):
            await rpc(SERVER, "Append", stream=STREAM, key=b"ann", events=[{"value": b"x"}] * 25)


@pytest.mark.slow
@pytest.mark.parametrize("policy", ["LEADER", "NONE"])
@scenario
async def test_python_client_waits_beyond_its_timeout_and_logs_why(cluster, policy):
    await form_with_stream(cluster, MESSAGE_QUOTA)
    async with cluster.client() as client:
        with slowed(59, MESSAGES):
            async with client.publisher(STREAM, ack_policy=AckPolicy[policy], ack_timeout=4) as publisher:
                await publisher.send_batch([b"%d" % number for number in numbers(1, 60)])
    await poll_for(numbers(1, 60), lambda: read_all(cluster))
    assert sum("client '127.0.0.1' is above its quota of 10 per second" in line for line in world.lines) == 1


READERS = {
    "forward": {"startPosition": "EARLIEST"},
    "reverse": {"startPosition": "LATEST", "reverse": True},
    "group": {"startPosition": "EARLIEST", "consumer": {"groupId": "g", "consumerId": "c"}},
}


@pytest.mark.parametrize("reader", READERS)
@scenario
async def test_stored_messages_are_read_within_the_quota(cluster, reader):
    await form_with_stream(cluster, READ_QUOTA)
    await send_all(SERVER, VALUES)
    with slowed(40_000, READ_BYTES):
        async with subscription(SERVER, **READERS[reader]) as call:
            found = [(await call.receive()).value for _ in VALUES]
    assert found == (VALUES[::-1] if reader == "reverse" else VALUES)


@scenario
async def test_batches_are_cut_to_the_quota(cluster):
    await form_with_stream(cluster, READ_QUOTA)
    await send_all(SERVER, VALUES)
    batches = []
    request = {"stream": STREAM, "startPosition": "EARLIEST", "stopPosition": "STOP_LATEST"}
    with slowed(40_000, READ_BYTES), refused(StatusCode.RESOURCE_EXHAUSTED):
        async with raw_rpc.open_call(SERVER, "SubscribeBatches", **request) as call:
            while True:
                batches.append(await call.receive())
    assert [each.value for batch in batches for each in batch.records] == VALUES
    assert max(batch.ByteSize() for batch in batches) < READ_BYTES


@scenario
async def test_new_messages_are_read_within_the_quota(cluster):
    await form_with_stream(cluster, READ_QUOTA)
    async with subscription(SERVER) as one, subscription(SERVER) as other:
        with slowed(40_000, READ_BYTES):
            for value in VALUES[:21]:
                await send(SERVER, value)
                assert [(await call.receive()).value for call in (one, other)] == [value, value]


@scenario
async def test_worker_goes_on_after_its_wait(cluster):
    await form_with_stream(cluster, READ_QUOTA | {"cursors.stream.partitions": 1})
    async with worker_at(SERVER) as worker:
        with slowed(40_000, READ_BYTES):
            for offset in range(5):
                await send(SERVER, bytes(10_000))
                assert await worker.offsets(1) == [offset]
