"""Mirrors with replicas on either side. tests/system/chaos/mirrors.py has both under faults."""

from __future__ import annotations

from datetime import timedelta

import pytest
from calls import create, publish, publish_many
from harness import Server, run_command
from mirroring import content, stored_form, wait_copied, write_sources
from operating import Operator
from queue_support import GROUP, counted, filled
from servers import SLOW_FAILOVER, Servers, messages, until

from liftbridge.client import sync
from liftbridge.proto import api_pb2


@pytest.fixture(scope="module")
def failed_over(tmp_path_factory):
    """A cluster with two mirrors, whose leader was killed and has returned as a follower.

    `orders` mirrors a purged stream of another cluster, and `copy` the queue `jobs` of this one. Yields stubs
    to the other cluster, a client of this one, its servers, and the server that was killed.
    """
    directory = tmp_path_factory.mktemp("failed-over")
    with Server(directory / "source") as source:
        there, other = source.api(), {"servers": [source.address]}
        publish_many(there, create(there, "orders"), [b"purged"] * 5 + [b"a"])
        Operator(source).PurgeStream(stream="orders", before_offset=5)
        config = write_sources(file := directory / "eu.yaml", eu=other) | {"cursors.stream.partitions": 3}
        with Servers(directory, 3, config | SLOW_FAILOVER) as three:
            addresses = [each.address for each in three.all]
            write_sources(file, eu=other, own={"servers": addresses})
            with sync.connect(*addresses) as client:
                Operator(three[0]).CreateMirror(stream="orders", source="eu", replication_factor=3)
                filled(client, 6, partitions=3, name="jobs", replication_factor=3)
                client.cluster.create_mirror("copy", "own", source_stream="jobs")
                with client.queue("jobs", group=GROUP) as jobs:
                    for job in [next(jobs) for _ in range(6)]:
                        job.reject("bad") if job.value == b"0" else job.done()
                counted(client, "jobs", done=5, dead=1)
                wait_copied(three[0], "orders", 6)
                victim = three.leader_of("copy")
                Operator(victim).ElectLeaders(stream="orders", leader=victim.server_id)
                until(lambda: three.leader_of("orders") is victim)

                victim.kill()
                publish(there, "orders", b"b")
                assert three.leader_of("copy") is not victim
                wait_copied(three.leader_of("orders"), "orders", 7)
                victim.start()
                operator = Operator(victim)
                until(lambda: not (status := operator.Status()).under_replicated and not status.offline)
                yield there, client, three, victim


def test_mirror_changes_its_leader_and_is_promoted_on_all_replicas(failed_over):
    there, _, three, victim = failed_over
    (promoted,) = Operator(victim).PromoteMirror(stream="orders").partitions
    assert promoted.last_offset == 6
    assert publish(victim.api(), "orders", b"own", ackPolicy=api_pb2.ALL).offset == 7
    for server in three.all:
        *copied, own = messages(server.api(), "orders", 3, readISRReplica=True)
        assert (list(map(stored_form, copied)), own.value) == (content(there, "orders"), b"own")


def test_queue_of_a_replicated_mirror_and_of_a_paused_backup_survives_a_new_leader(failed_over):
    _, client, _, victim = failed_over
    client.set_cursor("mine", "jobs", 1, 1)
    client.pause_stream("jobs")
    done = run_command("stream", "copy", "jobs", "restored", "--server", victim.address)
    assert done.status == 0, done
    assert all(each.paused for each in client.stream("jobs").partitions.values())
    assert client.cluster.promote("copy", catch_up=timedelta(minutes=1)).warnings == ()
    for name in ("copy", "restored"):
        counted(client, name, done=5, dead=1, waiting=0)
        assert client.fetch_cursor("mine", name, 1) == 1
        assert client.cluster.retry_dead_jobs(name, GROUP).retried == 1
