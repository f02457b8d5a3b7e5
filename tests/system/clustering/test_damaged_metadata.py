"""A server with damaged metadata copies it from the others and keeps its logs."""

from __future__ import annotations

import pytest
from calls import create, publish, read_all
from reuse import reused
from servers import NO_FAILOVER, Servers, constants

from liftbridge.proto import api_pb2


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with Servers(
        tmp_path_factory.mktemp("cluster"), 3, {**NO_FAILOVER, "clustering.min.insync.replicas": 2}
    ) as servers:
        yield servers


@pytest.fixture
def three(cluster):
    yield from reused(cluster)


def flip_bit(path):
    """Damage a record that is followed by others."""
    content = bytearray(path.read_bytes())
    content[1034] ^= 1
    path.write_bytes(content)


def test_damaged_metadata_stops_a_server_needed_for_a_majority(tmp_path):
    with Servers(tmp_path, 2, NO_FAILOVER) as servers:
        victim = servers[1]
        assert victim.stop() == 0
        (journal,) = (victim.data_dir / "metadata").glob("journal-*")
        flip_bit(journal)
        damaged = journal.read_bytes()
        victim.prepare = constants("broker.cluster.metadata_replacement", SEARCH_TIMEOUT=0.5)
        victim.spawn()
        assert victim.wait_end() == 1
        victim.wait_log("is damaged at byte 1024")
        assert journal.read_bytes() == damaged


def test_metadata_is_replaced_when_two_others_answer(three):
    stream = create(three[0].api(), replicationFactor=3)
    for number in range(10):
        publish(three[0].api(), stream, b"%d" % number, ackPolicy=api_pb2.ALL)
    victim = three[0]
    assert victim.stop() == 0
    (journal,) = (victim.data_dir / "metadata").glob("journal-*")
    flip_bit(journal)
    victim.start()
    victim.wait_log("is damaged at byte 1024")
    victim.wait_log("The metadata is copied from s1, s2")
    three.wait_in_sync(stream, 3)
    create(victim.api(), replicationFactor=3)
    assert publish(victim.api(), stream, b"new", ackPolicy=api_pb2.ALL).offset == 10
    leader = three.leader_of(stream)
    assert [message.value for message in read_all(leader.api(), stream)][:10] == [
        b"%d" % n for n in range(10)
    ]


def test_metadata_and_identity_are_replaced_together(three):
    stream = create(three[0].api(), replicationFactor=3)
    victim = three[0]
    assert victim.stop() == 0
    (journal,) = (victim.data_dir / "metadata").glob("journal-*")
    flip_bit(journal)
    (victim.data_dir / "liftbridge").write_bytes(b"?")
    victim.start()
    victim.wait_log("The metadata is copied from s1, s2")
    three.wait_in_sync(stream, 3)
    victim.wait_log("filled from other servers, because its metadata was damaged")
