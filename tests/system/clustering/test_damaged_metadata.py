"""A server with damaged metadata copies it from the others and keeps its logs."""

from __future__ import annotations

import pytest
from calls import create, publish, read_all
from servers import Servers, described, until

from liftbridge.proto import api_pb2


def flip_bit(path):
    """Damage a record that is followed by others."""
    content = bytearray(path.read_bytes())
    content[1034] ^= 1
    path.write_bytes(content)


@pytest.mark.timeout(200)
def test_metadata_is_replaced_when_two_others_answer(tmp_path):
    with Servers(tmp_path, 3, {"clustering.min.insync.replicas": 2}) as cluster:
        stream = create(cluster[0].api(), replicationFactor=3)
        for number in range(10):
            publish(cluster[0].api(), stream, b"%d" % number, ackPolicy=api_pb2.ALL)
        victim = cluster[0]
        assert victim.stop() == 0
        (journal,) = (victim.data_dir / "metadata").glob("journal-*")
        flip_bit(journal)
        victim.start()
        victim.wait_log("is damaged at byte 1024")
        victim.wait_log("The metadata is copied from s1, s2")
        until(lambda: len(described(victim.api(), stream).isr) == 3)
        create(victim.api(), replicationFactor=3)
        assert publish(victim.api(), stream, b"new", ackPolicy=api_pb2.ALL).offset == 10
        leader = cluster.leader_of(stream)
        assert [message.value for message in read_all(leader.api(), stream)][:10] == [
            b"%d" % n for n in range(10)
        ]


@pytest.mark.timeout(200)
def test_metadata_and_identity_are_replaced_together(tmp_path):
    with Servers(tmp_path, 3) as cluster:
        stream = create(cluster[0].api(), replicationFactor=3)
        victim = cluster[0]
        assert victim.stop() == 0
        (journal,) = (victim.data_dir / "metadata").glob("journal-*")
        flip_bit(journal)
        (victim.data_dir / "liftbridge").write_bytes(b"?")
        victim.start()
        victim.wait_log("The metadata is copied from s1, s2")
        until(lambda: len(described(victim.api(), stream).isr) == 3)
        victim.wait_log("filled from other servers, because its metadata was damaged")


@pytest.mark.timeout(200)
def test_damaged_metadata_stops_a_server_needed_for_a_majority(tmp_path):
    with Servers(tmp_path, 2) as cluster:
        victim = cluster[1]
        assert victim.stop() == 0
        (journal,) = (victim.data_dir / "metadata").glob("journal-*")
        flip_bit(journal)
        damaged = journal.read_bytes()
        victim.spawn()
        assert victim.wait_end() == 1
        victim.wait_log("is damaged at byte 1024")
        assert journal.read_bytes() == damaged
