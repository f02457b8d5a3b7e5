"""Bounded reads: an empty range yields nothing, and a read that was cut short never looks complete."""

from datetime import datetime, timezone

import grpc
import pytest
from calls import fresh
from client_support import run
from cluster import STREAM, Cluster

import liftbridge.client as lc
from liftbridge.client import sync

LONG_AGO = datetime(2020, 1, 1, tzinfo=timezone.utc)
both_kinds = pytest.mark.parametrize("all_partitions", [False, True])


@pytest.fixture(scope="module")
def server(tmp_path_factory, deployment):
    with deployment(tmp_path_factory.mktemp("server")) as running:
        yield running


@pytest.fixture
def client(server):
    with sync.connect(server.address) as connected:
        yield connected


@pytest.fixture
def name(client):
    """A stream with the offsets 0 to 4."""
    client.create_stream(name := fresh())
    for _ in range(5):
        client.publish(name, b"")
    return name


@both_kinds
def test_empty_range_yields_nothing(client, name, all_partitions, caplog):
    now = lc.Timestamp(client.latest(name).timestamp + 1)
    for positions in (
        {"start": now, "stop": "latest"},
        {"start": now, "stop": now},
        {"start": "new", "stop": "latest"},
        {"start": 5, "stop": "latest"},
        {"start": now, "stop": 2},
        {"start": "earliest", "stop": LONG_AGO},
        {"start": 0, "stop": LONG_AGO},
        {"start": "latest", "stop": 7, "reverse": True},
    ):
        with client.subscribe(name, all_partitions=all_partitions, **positions) as messages:
            assert (list(messages), messages.missing) == ([], 0), positions
    assert not caplog.messages


@both_kinds
@pytest.mark.parametrize("positions", [{"start": 3, "stop": 1}, {"start": 1, "stop": 3, "reverse": True}])
def test_offsets_in_the_wrong_order_are_an_error(client, name, all_partitions, positions):
    with (
        pytest.raises(lc.InvalidArgumentError) as raised,
        client.subscribe(name, all_partitions=all_partitions, **positions),
    ):
        pass
    assert raised.value.reason == lc.Reason.EMPTY_RANGE


@both_kinds
def test_range_that_was_removed_is_a_gap(client, name, all_partitions):
    client.cluster.purge_stream(name, everything=True)
    gaps = []
    with client.subscribe(
        name, all_partitions=all_partitions, start=1, stop=2, on_gap=gaps.append
    ) as messages:
        assert (list(messages), messages.missing, gaps) == ([], 2, [lc.Gap(name, 0, 1, 3)])


def test_errors_that_the_client_words_have_the_reasons_of_the_reference(client, name):
    def reason_of(stream, partition):
        with pytest.raises(lc.RpcError) as raised, client.subscribe(stream, partition) as messages:
            list(messages)
        return raised.value.reason

    assert reason_of(fresh(), 0) == lc.Reason.STREAM_NOT_FOUND
    assert reason_of(name, 7) == lc.Reason.PARTITION_NOT_FOUND
    client.set_readonly(name)
    assert reason_of(name, 0) == lc.Reason.END_OF_READONLY
    client.pause_stream(name)
    assert reason_of(name, 0) == lc.Reason.PARTITION_PAUSED


@both_kinds
def test_exhausted_resource_is_not_the_end_of_a_range(all_partitions):
    with Cluster() as cluster, sync.connect(*cluster.addresses) as client:
        cluster.falls_after, cluster.fall = 4, (grpc.StatusCode.RESOURCE_EXHAUSTED, "out of memory")
        with client.subscribe(STREAM, all_partitions=all_partitions, start=0, stop=9) as messages:
            assert [message.offset for message in messages] == list(range(10))


@both_kinds
def test_failed_read_fails_again_instead_of_ending(all_partitions):
    with Cluster() as cluster, sync.connect(*cluster.addresses) as client:
        cluster.falls_after, cluster.fall = 4, (grpc.StatusCode.DATA_LOSS, "the log is damaged")
        cluster.fall_trailers = [("liftbridge-damaged-offsets", "5-7")]
        with client.subscribe(STREAM, all_partitions=all_partitions, start=0, stop=9) as messages:
            for _ in range(2):
                with pytest.raises(lc.RpcError) as raised:
                    list(messages)
                assert raised.value.damaged_offsets == (5, 7)


@both_kinds
def test_closing_the_client_is_not_the_end_of_a_range(server, name, all_partitions):
    async def scenario():
        async with lc.connect(server.address) as client:
            messages = client.subscribe(name, all_partitions=all_partitions, start=0, stop=9)
            await messages.__aenter__()
        with pytest.raises(lc.ClientClosedError):
            [message async for message in messages]

    run("trio", scenario)
