"""What counts as handled when a member of a group takes batches."""

import itertools
import threading
from contextlib import suppress

import pytest
from calls import fresh

from liftbridge.client.sync import connect


@pytest.fixture(scope="module")
def client(tmp_path_factory, deployment):
    directory = tmp_path_factory.mktemp("server") / "server"
    with (
        deployment(directory, {"cursors.stream.partitions": 1}) as server,
        connect(server.address) as connected,
    ):
        yield connected


@pytest.fixture
def member(client):
    client.create_stream(name := fresh())
    for _ in range(10):
        client.publish(name, b"event")
    return lambda **arguments: client.consumer(name, streams=[name], start="earliest", **arguments)


def next_offset(member):
    with member() as consumer:
        return consumer.batch()[0].offset


@pytest.mark.parametrize("error", [ConnectionError, KeyboardInterrupt])
@pytest.mark.parametrize(("automatic", "expected"), [(True, 6), (False, 3)])
def test_failed_batch_is_delivered_again(member, error, automatic, expected, caplog):
    with suppress(error), member(auto_checkpoint=automatic, checkpoint_interval=0) as consumer:
        for batch in consumer.batches(3, 10):
            if batch[0].offset == 0:
                consumer.checkpoint()
            if batch[0].offset == 6:
                raise error
    assert next_offset(member) == expected
    assert "auto_checkpoint" not in caplog.text


def test_failure_after_a_partial_commit_repeats_only_the_rest(member):
    with suppress(ConnectionError), member(checkpoint_interval=0) as consumer:
        consumer.checkpoint(consumer.batch(10, 60)[3])
        raise ConnectionError
    assert next_offset(member) == 4


def test_paused_partition_continues_after_the_last_returned_message(member):
    with member() as consumer:
        last = consumer.batch(3, 60)[-1]
        consumer.pause(last.stream, 0)
        assert consumer.batch(timeout=0.05) == []
        consumer.resume(last.stream, 0)
        assert [each.offset for each in consumer.batch(7, 60)] == list(range(3, 10))


def test_member_that_has_caught_up_with_many_messages_gets_live_ones(client):
    client.create_stream(name := fresh())
    with client.publisher(name) as publisher:
        publisher.send_batch([b""] * 1500)
    with client.consumer(name, streams=[name]) as consumer:
        assert len(consumer.batch(1500, 60)) == 1500
        for offset in range(1500, 1510):
            client.publish(name, b"live")
            assert next(consumer).offset == offset


def test_loop_over_messages_warns_when_it_stores_positions_after_an_error(member, caplog):
    with suppress(ConnectionError), member(checkpoint_interval=0) as consumer:
        list(itertools.islice(consumer, 5))
        raise ConnectionError
    assert next_offset(member) == 4
    assert "consumer.batches()" in caplog.text


def test_start_comes_from_a_callback_in_the_thread_of_the_program(member):
    starts = {threading.current_thread(): 7}
    with member(on_assign=lambda stream, partition: starts[threading.current_thread()]) as consumer:
        assert [each.offset for each in consumer.batch(3, 10)] == [7, 8, 9]
