"""Work queues while their leaders die, are frozen, or run an earlier version."""

from __future__ import annotations

import os
import signal

import grpc
import pytest
import released
from calls import create, publish_many, read_all
from erasure_support import files_with
from harness import Server, freeze
from operating import Operator
from queue_calls import Worker, call, fail, filled, operate, wait_figures
from servers import NO_FAILOVER, Servers, described, until

from liftbridge.proto import api_pb2, cluster_pb2
from liftbridge.proto import queue_pb2 as pb

CONFIG = {"cursors.stream.partitions": 1}


def started(*offsets):
    return [pb.Started(offset=offset, delivery=1) for offset in offsets]


def next_leader(servers, old, stream):
    other = next(server for server in servers.running() if server is not old).api()
    return servers.named(until(lambda: described(other, stream).leader.replace(old.server_id, "")))


def test_dead_letters_do_not_wait_for_a_server_that_is_down(tmp_path):
    with Servers(tmp_path, 3, CONFIG | NO_FAILOVER) as servers:
        api = servers[0].api()
        until(lambda: len(described(api, "__cursors").isr) == 3)
        create(api, "s", replicationFactor=3)
        publish_many(api, "s", [b"x"], ackPolicy=api_pb2.ALL)
        servers[2].stop()
        leader = servers.leader_of("s")
        with until(lambda: Worker(leader.api(), "s")) as worker:
            worker.jobs(1)
            worker.settle(reject=[pb.Failure(offset=0)])
            wait_figures(api, "s", dead_letters=1)
        leader.wait_log("when all are up, run `liftbridge cluster replicas s.dead 3`")
        servers[2].start()
        servers.wait_members(3)
        Operator(leader).ReassignPartitions(stream="s.dead", replication_factor=3)
        until(lambda: len(described(api, "s.dead").isr) == 3)


def test_jobs_keep_their_state_when_leaders_are_frozen_and_killed(tmp_path):
    with Servers(tmp_path, 3, CONFIG) as servers:
        api = servers.any_api()
        until(lambda: len(described(api, "__cursors").isr) == 3)
        create(api, "s", replicationFactor=3)
        publish_many(api, "s", [b"x"] * 8, ackPolicy=api_pb2.ALL)
        first = servers.leader_of("s")
        with Worker(first.api(), "s", 5, worker="w") as old:
            old.jobs(5)
            old.settle(start=[2], done=[1], reject=[pb.Failure(offset=0)], credit=0)
            wait_figures(api, "s", dead_letters=1)
            until(lambda: len(described(api, "s.dead").isr) == 3)
            freeze(first.pid)
            try:
                late = old.send(done=[4])
                second = next_leader(servers, first, "s")
                worker = until(lambda: Worker(second.api(), "s", worker="w", working=started(2, 3)))
                assert (worker.offsets(4), worker.lost) == ([4, 5, 6, 7], [])
            finally:
                os.kill(first.pid, signal.SIGCONT)
            assert old.status()[0] is grpc.StatusCode.UNAVAILABLE
            assert old.confirmed < late

        with worker:
            api = second.api()
            until(lambda: all(len(described(api, name).isr) == 3 for name in ("s", "s.dead", "__cursors")))
            worker.settle(done=[2, 3, 4, 7], reject=[pb.Failure(offset=5)])
            second.kill()
        third = next_leader(servers, second, "s")
        with until(lambda: Worker(third.api(), "s", worker="w")) as worker:
            assert worker.offsets(1) == [6]
            asked = next(server for server in servers.running() if server is not third).api()
            wait_figures(asked, "s", done=5, dead=2, dead_letters=2, waiting=1)
            letters = read_all(servers.leader_of("s.dead").api(), "s.dead")
            assert [letter.headers["Liftbridge-Dead-Offset"] for letter in letters] == [b"0", b"5"]
            assert call(asked, "RetryDeadJobs", stream="s", group="g").retried == 2
            assert worker.offsets(2) == [0, 5]
        assert not [server for server in servers.all if "Traceback" in server.log]


@pytest.mark.timeout(900)  # the released version may have to be built first
def test_state_of_the_last_release_is_used_rolled_back_and_erased(tmp_path):
    old = released.environment(released.RELEASES["0.3.0"])
    server = Server(tmp_path / "server", CONFIG | {"queues.max.open.jobs": 100})
    server.environment = old

    def restart(environment):
        assert server.stop() == 0
        server.environment = environment
        return server.start().api()

    with server:
        api = server.api()
        stream = filled(api, 4)
        with Worker(api, stream, 2) as worker:
            worker.jobs(2)
            worker.settle(
                reject=fail(0, reason="ann-at-example"), retry=fail(1, after_ms=3_600_000), credit=0
            )
            wait_figures(api, stream, dead_letters=1)
            worker.leave()
        api = restart({})
        assert [job.reason for job in call(api, "ListDeadJobs", stream=stream, group="g").jobs] == [
            "ann-at-example"
        ]
        publish_many(api, stream, [b"late"] * 200, headers={"Liftbridge-Delay": b"1h"})
        with Worker(api, stream, lease_ms=3000, retry_delay_ms=1) as doomed:
            doomed.tell(start=doomed.offsets(2))
        wait_figures(api, stream, delayed=201, suspects=2, waiting=2)
        api = restart(old)
        wait_figures(api, stream, delayed=201, waiting=2, dead=1)
        api = restart({})
        assert call(api, "RetryJob", stream=stream, group="g", offset=0).before == pb.DEAD
        with Worker(api, stream) as worker:
            while (offsets := worker.offsets(1)) != [0]:
                worker.settle(done=offsets)
        assert [each for each in read_all(api, "__cursors") if b"ann-at-example" in each.value]
        for name in (stream, f"{stream}.dead"):
            operate(api, "DeleteMessages", cluster_pb2.DeleteMessagesRequest(stream=name, offsets=[0]))
        until(lambda: not files_with(tmp_path, b"ann-at-example"))
        wait_figures(restart({}), stream, delayed=201, dead=0)
