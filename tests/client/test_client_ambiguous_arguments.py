"""Numbers without units, and defaults that surprise: the client refuses them or warns once."""

import time
from datetime import timedelta

import pytest
from calls import TIMEOUT, NatsClient, fresh
from client_support import run
from harness import Server

import liftbridge.client as lc
from liftbridge.client import sync, values
from liftbridge.client._cluster.streams import requested
from liftbridge.client._util import durations
from liftbridge.proto import api_pb2
from liftbridge.protocol.stream_settings import SETTINGS

DURATIONS = [name for name, setting in SETTINGS.items() if setting.kind == "duration"]


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    with Server(tmp_path_factory.mktemp("surprises"), {"cursors.stream.partitions": 1}) as server:
        yield server


@pytest.fixture
def client(shared):
    with sync.connect(shared.address) as connected:
        yield connected


@pytest.fixture(autouse=True)
def nothing_was_warned_of():
    durations._warn_once.cache_clear()
    values._warn_of_unit.cache_clear()


@pytest.mark.parametrize("name", DURATIONS)
def test_duration_setting_refuses_short_numbers_and_warns_of_others(name, caplog):
    with pytest.raises(ValueError, match=rf"{name}=120 .* 0.12 seconds.*timedelta\(seconds=120\)"):
        requested({name: 120})
    for wrong in (86400.0, "7d"):
        with pytest.raises(TypeError, match=f"{name} must be a timedelta"):
            requested({name: wrong})
    for meant, milliseconds in [(0, 0), (-1, -1), (timedelta(microseconds=1), 1)]:
        assert requested({name: meant}) == {name: milliseconds}
    assert not caplog.messages
    assert requested({name: 86400}) == requested({name: 86400}) == {name: 86400}
    (warning,) = caplog.messages
    assert "86.4 seconds" in warning


def test_every_call_with_settings_refuses_seconds_before_it_changes_anything(client):
    client.create_stream(name := fresh())
    for call in (
        lambda **settings: client.create_stream(name + "2", **settings),
        lambda **settings: client.cluster.edit_stream(name, **settings),
        lambda **settings: client.cluster.create_mirror(name + "2", "source", **settings),
    ):
        with pytest.raises(ValueError, match="too short to be intended"):
            call(retention_max_age=3600)
    assert client.cluster.streams([name])[name].settings.own == set()
    assert not client.metadata([name + "2"]).streams


def test_number_of_milliseconds_equals_the_setting_that_it_made(client, caplog):
    for created in (True, False):
        assert client.create_stream("numbered", retention_max_age=3_600_000, exist_ok=True) is created
    assert client.cluster.streams(["numbered"])["numbered"].settings.retention_max_age == timedelta(hours=1)
    assert len(caplog.messages) == 1


def test_other_times_of_the_wrong_type_are_refused(client):
    client.create_stream(name := fresh())
    second = timedelta(seconds=1)
    with pytest.raises(TypeError, match=r"catch_up must be a timedelta.*seconds=30"):
        client.cluster.promote(name, catch_up=30)
    with pytest.raises(TypeError, match="a time must be a datetime"):
        client.cluster.purge_stream(name, before_time=time.time())
    with pytest.raises(TypeError, match="retry_timeout must be a number of seconds"):
        lc.Options(retry_timeout=second)
    for argument in ("handover", "checkpoint_interval"):
        with pytest.raises(TypeError, match=f"{argument} must be a number of seconds"):
            client.consumer("group", streams=[name], **{argument: second}).__enter__()
    for wrong in (time.time(), second):
        for position in ("start", "stop"):
            with pytest.raises(ValueError, match=position):
                client.subscribe(name, **{position: wrong})


def test_timestamp_in_seconds_gets_a_warning(caplog):
    for meant in (0, 5, time.time_ns()):
        lc.delayed(lc.Timestamp(meant))
    assert not caplog.messages
    for _ in range(2):
        lc.delayed(lc.Timestamp(int(time.time())))
    (warning,) = caplog.messages
    assert "looks like seconds" in warning


async def publish_alone(client, name, **arguments):
    await client.publish(name, b"", **arguments)


async def publish_in_flight(client, name, partitioner=None, **arguments):
    async with client.publisher(name, partitioner=partitioner) as publisher:
        await publisher.send(b"", **arguments)


async def publish_batch(client, name, partitioner=None, **arguments):
    async with client.publisher(name, partitioner=partitioner) as publisher:
        await publisher.send_batch([lc.Outgoing(b"", **arguments)])


@pytest.mark.parametrize("publish", [publish_alone, publish_in_flight, publish_batch])
def test_key_chooses_the_partition_that_the_server_would(shared, publish, caplog):
    name = fresh()
    keys = [b"", *(b"customer %d" % number for number in range(12))]

    async def scenario():
        async with lc.connect(shared.address) as client:
            await client.create_stream(name, partitions=3)
            for key in keys:
                await publish(client, name, key=key)
            async with client.subscribe(name, start="earliest", stop="latest") as messages:
                return {message.key: message.partition async for message in messages}

    chosen = run("asyncio", scenario)
    by_key = {"stream": name, "partition": api_pb2.PublishRequest.PARTITION_BY_KEY}
    for key in keys:
        request = api_pb2.PublishRequest(key=key, **by_key)
        assert shared.api().Publish(request, timeout=TIMEOUT).partition == chosen[key]
    assert set(chosen.values()) == {0, 1, 2}
    assert not caplog.messages


def test_default_ack_policy_is_all(shared):
    with sync.connect(shared.address) as client, NatsClient(shared.nats_url) as nats:
        client.create_stream(name := fresh(), group="g")  # so that whole requests pass through NATS
        arrived = nats.subscribe(name)
        client.publish(name, b"")
        client.publish_to_subject(name, b"")
        with client.publisher(name) as publisher:
            publisher.send(b"")
        sent = [api_pb2.Message.FromString(arrived.get(timeout=TIMEOUT).data[8:]) for _ in range(3)]
    assert [message.ackPolicy for message in sent] == [api_pb2.ALL] * 3
