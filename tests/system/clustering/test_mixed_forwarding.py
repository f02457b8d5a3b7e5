"""Released and current servers forward each kind of publish to each other (native/wire/old_frames.pxi)."""

import os

import grpc
import pytest
import released
from batch_calls import BY_KEY, SPREAD, numbers, publish_batch, results
from calls import (
    TIMEOUT,
    NatsClient,
    ack_of,
    fresh,
    publish,
    publish_by_nats,
    publish_many,
    read_all,
    refused,
    until,
)
from harness import run_command
from servers import NO_FAILOVER, Servers

from liftbridge.client import sync
from liftbridge.proto import api_pb2
from liftbridge.protocol.keys import partition_of_key

pytestmark = pytest.mark.timeout(900)  # the released version may have to be built first

OLD, NEW = "s0", "s1"
PARTITIONS = 2


@pytest.fixture(name="servers", scope="module")
def _servers(tmp_path_factory):
    servers = Servers(tmp_path_factory.mktemp("mixed_forwarding"), 2, NO_FAILOVER)
    servers.named(OLD).environment = released.environment()
    with servers:
        yield servers


@pytest.fixture(name="leader", params=[OLD, NEW], ids=["old-leads", "new-leads"])
def _leader(request):
    return request.param


@pytest.fixture(name="api")
def _api(servers, leader):
    """The server that does not lead."""
    return servers.named(NEW if leader == OLD else OLD).api()


@pytest.fixture(name="create")
def _create(servers, leader):
    def create(**settings):
        client.create_stream(stream := fresh(), partitions=PARTITIONS, replication_factor=2, **settings)
        until(lambda: all(len(each.isr) == 2 for each in client.stream(stream).partitions.values()))
        client.cluster.elect(stream, leader=leader)
        until(lambda: all(each.leader == leader for each in client.stream(stream).partitions.values()))
        return stream

    with sync.connect(servers.named(NEW if leader == OLD else OLD).address) as client:
        yield create


@pytest.mark.sample
@pytest.mark.parametrize("keyed", [False, True])
def test_batches_by_key_are_stored_once(api, create, keyed):
    stream, keys = create(keyed=keyed), numbers(60)
    messages = [{"key": key, "value": key, "headers": {"h": key}} for key in keys]
    logs = [[key for key in keys if partition_of_key(key, PARTITIONS) == each] for each in range(PARTITIONS)]
    offsets = [logs[partition_of_key(key, PARTITIONS)].index(key) for key in keys]
    for count in 40, 60:
        response = publish_batch(api, stream, messages[:count], partition=BY_KEY, ackPolicy="ALL", producer=7)
        assert results(response) == offsets[:count]
    for partition, log in enumerate(logs):
        stored = [(each.key, each.value, each.headers["h"]) for each in read_all(api, stream, partition)]
        assert stored == [(key, key, key) for key in log]


def test_only_a_current_server_spreads_and_any_leader_stores_once(api, create, leader):
    stream = create()
    for count in 4, 6:
        response = publish_batch(api, stream, numbers(count), partition=SPREAD, ackPolicy="ALL", producer=7)
    assert results(response) == ([0, 0, 1, 1, 2, 2] if leader == OLD else ["PARTITION_NOT_FOUND"] * 6)


def test_refusals_and_duplicates_in_a_batch_affect_only_their_messages(api, create):
    stream = create()
    with_id = {"value": b"b", "headers": {"Nats-Msg-Id": b"1"}}
    refused_first = {"correlationId": "c" * 5000}
    refused_by_leader = {"headers": {"Nats-TTL": b"soon"}}
    messages = [b"a", refused_first, with_id, refused_by_leader, with_id, b"c"]
    response = publish_batch(api, stream, messages, ackPolicy="ALL", producer=7)
    assert (results(response), response.duplicates) == ([0, "BAD_REQUEST", 1, "BAD_REQUEST", 1, 2], [4])
    assert [each.offset for each in publish_many(api, stream, [b"d", b"e"])] == [3, 4]
    assert [each.value for each in read_all(api, stream)] == [b"a", b"b", b"c", b"d", b"e"]


def test_appends_keep_their_events_and_conditions(api, create):
    def append(after):
        events = [{"value": b"a", "headers": {"h": b"1"}}, {"value": b"b", "headers": {"h": b"2"}}]
        request = api_pb2.AppendRequest(stream=stream, key=b"k", events=events, after=after)
        return api.Append(request, timeout=TIMEOUT).ack.offset

    stream = create(keyed=True)
    assert [append(-1), append(1)] == [1, 3]
    with refused(grpc.StatusCode.ABORTED):
        append(0)
    stored = read_all(api, stream, partition_of_key(b"k", PARTITIONS))
    expected = [(b"k", b"a", b"1", True), (b"k", b"b", b"2", False)] * 2
    assert [(each.key, each.value, each.headers["h"], each.continued) for each in stored] == expected


def test_ack_reaches_the_inbox_of_the_client(servers, api, create):
    stream, inbox = create(), fresh("inbox.")
    with NatsClient(servers.nats_url()) as nats:
        acks = nats.subscribe(inbox)
        ack = publish(api, stream, b"v", ackInbox=inbox, correlationId="mine")
        assert (ack.offset, ack.ackInbox, ack.correlationId) == (0, inbox, "mine")
        assert ack_of(acks.get(timeout=TIMEOUT).data) == ack
        api.Publish(api_pb2.PublishRequest(stream=stream, ackInbox=inbox, correlationId="no deadline"))
        second = ack_of(acks.get(timeout=TIMEOUT).data)
    assert (second.offset, second.correlationId) == (1, "no deadline")


@pytest.mark.parametrize("leader", [NEW])
def test_released_commands_find_no_damage_in_what_a_current_leader_has_stored(servers, create):
    stream = create()
    publish_batch(servers.named(NEW).api(), stream, numbers(3), ackPolicy="ALL")
    late = [
        publish_by_nats(
            servers.nats_url(), stream, b"v", producer=7, number=number, stream="other", ackPolicy="ALL"
        )
        for number in (9, 3)
    ]
    assert [ack.offset for ack in late] == [3, 4]
    old = servers.named(OLD)
    old.stop()
    done = run_command("log", "verify", str(old.data_dir), environment=os.environ | released.environment())
    old.start()
    assert done.status == 0, done.out
