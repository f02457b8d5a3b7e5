"""Filters of subscriptions and groups, and `latest`: applied by the server, and by the client."""

from __future__ import annotations

import random
from dataclasses import asdict
from datetime import timedelta

import anyio
import filter_model
import pytest
from calls import fresh, until
from client_support import on_asyncio, run, take
from harness import Server
from rounds import soak
from servers import NO_FAILOVER, Servers
from table_support import offsets

import liftbridge.client as lc
from liftbridge.client import Subscription, sync

CONFIG = {"cursors.stream.partitions": 1, "streams.sync.policy": "never"}
KEY = {"LIFTBRIDGE_ENCRYPTION_KEY": "0123456789abcdef0123456789abcdef"}


@pytest.fixture(scope="module")
def current(tmp_path_factory):
    with Server(tmp_path_factory.mktemp("current"), CONFIG, environment=KEY) as running:
        yield running


@pytest.fixture(params=["server filters", "client filters"])
def server(request, current, monkeypatch):
    """The server, which in the second case sees only the fields that the original Liftbridge knows."""
    subscribe_on = Subscription._subscribe_on

    async def without_extensions(self, *arguments):
        for field, _ in self._request.ListFields():
            if field.number >= 1000:
                self._request.ClearField(field.name)
        return await subscribe_on(self, *arguments)

    if request.param == "client filters":
        monkeypatch.setattr(Subscription, "_subscribe_on", without_extensions)
    return current


def create(client, **settings):
    client.create_stream(name := fresh(), **settings)
    return name


def publish(client, name, *keys, partition=0):
    """Publish a message for each letter, with that key."""
    with client.publisher(name) as publisher:
        publisher.send_batch(lc.Outgoing(b"v", key.encode(), partition=partition) for key in "".join(keys))


def read(client, name, **arguments):
    with client.subscribe(name, 0, **arguments) as messages:
        return list(messages)


@pytest.mark.soak
def test_filters_agree_with_the_model(server):
    compare_with_the_model(server)


@pytest.mark.soak
def test_filters_agree_with_the_model_in_compressed_and_encrypted_segments(current):
    compare_with_the_model(current, compression="zstd", encryption=True, segment_max_bytes=5000)


def compare_with_the_model(server, **settings):
    rng = random.Random(len(settings))
    with sync.connect(server.address) as client:
        client.create_stream(name := fresh(), f"{name}.>", **settings)
        for number in range(150):
            subject, key = filter_model.subject(rng, name), rng.choice(filter_model.KEYS)
            client.publish_to_subject(subject, b"%d" % number, key=key, headers=filter_model.headers(rng))
        everything = read(client, name, start=0, stop=149)
        for _ in range(soak(15, 40)):
            model = filter_model.model(rng, name)
            low, high = rng.randrange(30), rng.randrange(100, 150)
            expected = [message for message in everything[low : high + 1] if model.passes(message)]
            assert read(client, name, start=low, stop=high, **asdict(model)) == expected, model
            assert read(client, name, start=high, stop=low, reverse=True, **asdict(model)) == expected[::-1]
        for _ in range(soak(4, 10)):
            model = filter_model.model(rng, name)
            expected = [message.offset for message in everything[5:141] if model.passes(message)]
            assert offsets(client.table(name, start=5, stop=140, **asdict(model))) == expected, model


def test_progress_moves_over_messages_that_are_left_out(server):
    with sync.connect(server.address) as client:
        name = create(client, partitions=2)
        publish(client, name, "xkxx")
        publish(client, name, "xx", partition=1)
        with client.subscribe(name, all_partitions=True, start=0, stop="latest", keys=[b"k"]) as messages:
            steps = list(iter(messages.progress, None))
        assert [message.offset for step in steps for message in step.messages] == [1]
        assert {step.partition: step.offset for step in steps} == {0: 3, 1: 1}
        assert sum(step.skipped for step in steps) == 5


def test_progress_is_not_ahead_of_the_messages_that_were_returned(current):
    with sync.connect(current.address) as client:
        name = create(client)
        publish(client, name, "kkxk")
        for keys, offsets in (([b"k"], [1, 3]), (None, [1, 2, 3])):
            with client.subscribe(name, 0, start=0, stop=3, keys=keys) as messages:
                assert next(messages).offset == 0
                steps = list(iter(messages.progress, None))
            assert [message.offset for step in steps for message in step.messages] == offsets
            assert steps[-1].offset == 3


async def stored(client, group, name, offset, messages):
    """Wait until a member stores a position."""
    while await client.fetch_cursor(f"__group:{group}", name) != offset:
        await messages.checkpoint()
        await anyio.sleep(0.02)


def test_a_group_does_not_fall_behind_and_loses_no_message(server):
    async def scenario(name):
        async with lc.connect(server.address) as client:
            options = {"streams": [name], "start": "earliest", "keys": [b"k"], "handover": 0.0}
            async with client.consumer(name, **options) as messages:
                assert (await anext(messages)).offset == 2
                await messages.checkpoint()
                assert await client.fetch_cursor(f"__group:{name}", name) < 2, "it is still being handled"
            async with client.consumer(name, **options) as messages, anyio.create_task_group() as tasks:
                assert (await anext(messages)).offset == 2
                tasks.start_soon(take, messages, 1)
                await stored(client, name, name, 5, messages)
                await client.publish(name, b"", key=b"k")

    with sync.connect(server.address) as client:
        name = create(client)
        publish(client, name, "xxkxxx")
    run("trio", scenario, name)


def test_messages_that_were_left_out_are_no_gap(current):
    with sync.connect(current.address) as client:
        name = create(client)
        publish(client, name, "kxxx")
        gaps = []
        with client.subscribe(name, 0, start=0, keys=[b"k"], on_gap=gaps.append) as messages:
            assert next(messages).offset == 0
            client.cluster.purge_stream(name, everything=True)
            publish(client, name, "xk")
            assert next(messages).offset == 5
        assert gaps == []
        with client.subscribe(name, 0, start=1, keys=[b"k"], on_gap=gaps.append) as messages:
            assert next(messages).offset == 5
        assert gaps == [lc.Gap(name, 0, 1, 4)]


def test_a_subscription_continues_at_its_reported_position(tmp_path):
    with Server(tmp_path, CONFIG) as restarted, sync.connect(restarted.address) as client:
        restarted.config["listen"] = restarted.address
        name = create(client)
        publish(client, name, "xxx")
        with client.subscribe(name, 0, start=0, keys=[b"k"]) as messages:
            assert messages.progress().offset == 2
            assert restarted.stop() == 0
            restarted.start()
            publish(client, name, "x")
            progress = messages.progress()
            assert (progress.offset, progress.skipped, messages.faults) == (3, 1, 1)


def test_latest_is_the_newest_of_all_partitions(server):
    with sync.connect(server.address) as client:
        name = create(client, partitions=3)
        assert client.latest(name, key=b"k") is client.latest(name) is None
        publish(client, name, "kkx", partition=0)
        publish(client, name, "kx", partition=1)
        publish(client, name, "y", partition=2)

        def place(**arguments):
            found = client.latest(name, **arguments)
            return found and (found.partition, found.offset)

        assert place(key=b"k") == place(key=b"k", subject=name) == (1, 0)
        assert place(key=b"k", partition=0) == (0, 1)
        assert place() == place(subject=f"{name}.*") == (2, 0)
        assert place(key=b"none") is place(key=b"k", headers={"h": None}) is None
        for wrong, arguments in ((name, {"partition": 3}), ("none", {})):
            with pytest.raises(lc.NotFoundError):
                client.latest(wrong, key=b"k", **arguments)


def test_latest_of_a_compacted_stream(current):
    with sync.connect(current.address) as client:
        often = timedelta(milliseconds=20)
        name = create(client, compact_enabled=True, segment_max_bytes=300, cleaner_interval=often)
        for number in range(60):
            client.publish(name, b"%d" % number, key=b"old" if number < 2 else b"%d" % (number % 3))
        until(lambda: len(read(client, name, start="earliest", stop="latest")) < 40)
        values = [client.latest(name, key=key).value for key in (b"old", b"0", b"1", b"2")]
        assert values == [b"1", b"57", b"58", b"59"]


@pytest.mark.parametrize(("compact", "expected"), [(True, [None, None]), (False, [b"old", b""])])
def test_a_deleted_key_of_a_compacted_stream_has_no_value_before_compaction(current, compact, expected):
    with sync.connect(current.address) as client:
        name = create(client, compact_enabled=compact, compact_tombstones=True)
        for key in (b"expires", b"deleted", b"stays"):
            client.publish(name, b"old", key=key)
        client.publish(name, b"new", key=b"expires", headers={"Nats-TTL": b"1s"})
        client.publish(name, b"", key=b"deleted")
        client.publish(name, b"new", key=b"stays", headers={"Nats-TTL": b"1h"})
        until(lambda: len(read(client, name, start=0, stop="latest")) == 5)
        found = [client.latest(name, key=key) for key in (b"expires", b"deleted", b"stays")]
        assert [message and message.value for message in found] == [*expected, b"new"]


def test_latest_does_not_ignore_a_paused_partition(current):
    with sync.connect(current.address) as client:
        name = create(client, partitions=2)
        publish(client, name, "k", partition=0)
        publish(client, name, "k", partition=1)
        client.pause_stream(name, [1])
        with pytest.raises(lc.PartitionPausedError):
            client.latest(name, key=b"k")
        assert client.latest(name, key=b"k", resume=True).partition == 1
        client.set_readonly(name)
        assert client.latest(name, key=b"k").partition == 1


@on_asyncio
def test_latest_finds_what_the_leader_has_just_acked(tmp_path, backend):
    async def scenario(addresses):
        async with lc.connect(*addresses) as client:
            await client.create_stream("values", replication_factor=2)
            for number in range(soak(20, 50)):
                await client.publish("values", b"%d" % number, key=b"k")
                assert (await client.latest("values", key=b"k")).value == b"%d" % number
            with pytest.raises(lc.DeadlineExceededError, match="allow more time"):
                await client.latest("values", key=b"k", timeout=1e-6)

    with Servers(tmp_path, 2, NO_FAILOVER) as servers:
        run(backend, scenario, [each.address for each in servers.all])


@pytest.mark.parametrize(
    ("arguments", "error", "text"),
    [
        ({"keys": b"k"}, TypeError, r"write \[b'k'\]"),
        ({"keys": ["k"]}, TypeError, "each of them is bytes"),
        ({"keys": []}, ValueError, "no message could pass"),
        ({"subjects": "a"}, TypeError, r"write \['a'\]"),
        ({"subjects": ["a..b"]}, ValueError, "empty token"),
        ({"headers": {"h": "v"}}, TypeError, "values bytes"),
    ],
)
def test_a_wrong_filter_is_refused_at_once(current, arguments, error, text):
    with sync.connect(current.address) as client, pytest.raises(error, match=text):
        client.subscribe("none", **arguments)
