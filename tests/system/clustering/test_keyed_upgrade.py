"""Keyed streams work after an upgrade, and while released and current servers take turns at leading."""

import pytest
import released
from calls import fresh, until
from harness import run_command
from servers import NO_FAILOVER, Servers

from liftbridge.client import AckPolicy, LiftbridgeError, Move, sync
from liftbridge.protocol.keys import partition_of_key

OLD, NEW = "s0", "s1"
pytestmark = pytest.mark.timeout(900)  # the released version may have to be built first


@pytest.fixture(name="address", scope="module")
def _address(tmp_path_factory):
    servers = Servers(tmp_path_factory.mktemp("keyed_upgrade"), 2, NO_FAILOVER)
    servers.all[0].environment = released.environment()
    with servers:
        yield servers.all[1].address


@pytest.fixture(name="client")
def _client(address):
    with sync.connect(address) as client:
        yield client


def elect(client, stream, leader, partition=0):
    until(lambda: len(client.stream(stream).partitions[partition].isr) == 2)
    client.cluster.elect(stream, [partition], leader=leader)
    until(lambda: client.stream(stream).partitions[partition].leader == leader)


@pytest.mark.sample
@pytest.mark.parametrize("keyed_first", [True, False])
@pytest.mark.parametrize(("eraser", "successor"), [(OLD, NEW), (NEW, OLD)])
def test_erased_message_is_not_stored_again(client, eraser, successor, keyed_first):
    def send():
        headers = {"Nats-Msg-Id": b"1"}
        return client.publish(stream, b"secret", key=b"ann", headers=headers, ack_policy=AckPolicy.ALL)

    client.create_stream(stream := fresh(), keyed=keyed_first, replication_factor=1)
    if (first := client.stream(stream).partitions[0].leader) != eraser:
        client.cluster.reassign([Move(stream, 0, [eraser])])
        until(lambda: first not in client.stream(stream).partitions[0].replicas)
    send()
    client.cluster.edit_stream(stream, keyed=True)
    assert send().duplicate
    client.append(stream, b"ann", [b"newer"])
    client.cluster.delete_message(stream, 0)
    client.cluster.reassign([Move(stream, 0, [eraser, successor])])  # which never sees the message
    elect(client, stream, successor)
    assert send().duplicate
    assert [each.value for each in client.history(stream, b"ann")] == [b"newer"]


@pytest.mark.parametrize("leader", [OLD, NEW])
def test_stream_becomes_keyed_and_is_read_in_ranges_and_copied(client, address, leader):
    stream, own = fresh(), partition_of_key(b"ann", 2)
    client.create_stream(stream, partitions=2, replication_factor=2)
    for partition in range(2):
        elect(client, stream, leader, partition)
    client.publish(stream, b"misplaced", key=b"ann", partition=1 - own, ack_policy=AckPolicy.ALL)
    with pytest.raises(LiftbridgeError, match="belongs to another partition"):
        client.cluster.edit_stream(stream, keyed=True)
    client.cluster.purge_stream(stream, everything=True)
    assert client.cluster.edit_stream(stream, keyed=True).keyed
    client.append(stream, b"ann", [b"0", b"1", b"2", b"3"])
    for reverse, offsets in (False, [2, 3]), (True, [2, 1]):
        found = client.history(stream, b"ann", start=2, limit=2, reverse=reverse)
        assert [each.offset for each in found] == offsets
    done = run_command("stream", "copy", stream, copy := fresh(), "--partitions", "3", "--server", address)
    assert done.status == 0, done.err
    assert [each.continued for each in client.history(copy, b"ann")] == [True, True, True, False]


def test_key_expires_beside_an_older_server(client):
    client.create_stream(
        stream := fresh(), keyed=True, compact_enabled=True, compact_tombstones=True, replication_factor=2
    )
    elect(client, stream, NEW)
    for key, ttl in (b"live", b"1h"), (b"expired", b"1s"):
        client.publish(stream, b"held", key=key, headers={"Nats-TTL": ttl}, ack_policy=AckPolicy.ALL)
    with client.subscribe(stream, start=2) as messages:
        assert next(messages).headers["Liftbridge-Expired"] == b"1"
    client.append(stream, b"expired", [b"taken"], after=None)
    elect(client, stream, OLD)
    assert [client.latest(stream, key=key).value for key in (b"live", b"expired")] == [b"held", b"taken"]
