"""Group members of programs that end: `stop`, and the timeout of a batch."""

import pytest
from calls import fresh
from client_support import run

import liftbridge.client as lc
from liftbridge.client import sync


@pytest.fixture(scope="module")
def shared(tmp_path_factory, deployment):
    with deployment(tmp_path_factory.mktemp("stops"), {"cursors.stream.partitions": 2}) as server:
        yield server


@pytest.fixture
def client(shared):
    with sync.connect(shared.address) as client:
        yield client


def test_member_stops_where_its_streams_ended_and_the_next_one_continues(client):
    group, streams = fresh("group"), [fresh("first"), fresh("second")]
    for stream in streams:
        client.create_stream(stream, partitions=3)
        client.publish(stream, b"old", partition=1)

    def run_once(value):
        with client.consumer(group, streams=streams, start="earliest", stop="latest") as messages:
            client.publish(streams[0], value, partition=1)
            return [message.value for message in messages]

    assert run_once(b"new") == [b"old", b"old"]
    assert run_once(b"newer") == [b"new"]


def test_new_group_begins_at_the_oldest_message_unless_it_asks_for_new_ones(client, caplog):
    client.create_stream("backlog")
    client.publish("backlog", b"old")
    with client.consumer("default", streams=["backlog"], stop="latest") as member:
        assert [message.value for message in member] == [b"old"]
    with client.consumer("newcomer", streams=["backlog"], start="new", stop="latest") as member:
        assert list(member) == []
    assert not caplog.messages


def test_stop_needs_existing_streams_and_a_known_position(client):
    with pytest.raises(lc.NotFoundError), client.consumer("g", streams=[fresh()], stop="latest"):
        pass
    with pytest.raises(ValueError, match="latest"), client.consumer("g", streams=[fresh()], stop=5):
        pass


def test_batch_that_times_out_is_empty_and_counts_the_previous_one_as_handled(client):
    client.create_stream(stream := fresh())
    with client.consumer(stream, streams=[stream], start="earliest") as member:
        assert member.batch(timeout=0) == []
        client.publish(stream, b"one")
        assert [message.value for message in member.batch(timeout=60)] == [b"one"]
        assert member.batch(timeout=0.05) == []
        assert not member.at_stop
    with client.consumer(stream, streams=[stream], stop="latest") as member:
        assert member.batch(timeout=60) == []
        assert member.at_stop


@pytest.mark.parametrize("backend", ["asyncio", "trio"])
def test_timeout_also_ends_the_wait_for_a_full_batch(shared, backend):
    async def scenario():
        async with lc.connect(shared.address) as client:
            await client.create_stream(stream := fresh())
            await client.publish(stream, b"one")
            async with client.consumer(stream, streams=[stream], start="earliest") as member:
                while not (batch := await member.batch(10, max_wait=3600, timeout=0.05)):
                    pass
                assert [message.value for message in batch] == [b"one"]

    run(backend, scenario)
