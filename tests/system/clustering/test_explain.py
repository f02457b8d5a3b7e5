"""The history of a message has what each replica says, and names those that say nothing."""

from __future__ import annotations

import grpc
from calls import create, publish, refused
from operating import Operator
from servers import NO_FAILOVER, Servers

from liftbridge.proto import api_pb2


def explain(server, name, offset):
    found = Operator(server).ExplainMessage(stream=name, offset=offset)
    return found, {each.broker: each for each in found.replicas}


def test_history_follows_leaders_and_failures(tmp_path):
    with Servers(tmp_path, 3, NO_FAILOVER) as three:
        name = create(three.any_api(), replicationFactor=3, minIsr=api_pb2.NullableInt32(value=3))
        first = three.leader_of(name)
        second, third = (each for each in three.all if each is not first)
        publish(first.api(), name, b"x", ackPolicy=api_pb2.ALL)
        with refused(grpc.StatusCode.INVALID_ARGUMENT, "-1 is not the offset of a message"):
            explain(second, name, -1)
        before, copies = explain(second, name, 0)
        assert [(each.state, each.synced, each.digest) for each in copies.values()] == [
            ("stored", True, b"")
        ] * 3
        assert 0 < max(each.synced_time for each in copies.values()) <= before.committed_time

        Operator(first).ElectLeaders(stream=name, leader=second.server_id)
        assert explain(third, name, 0)[0].committed_time == before.committed_time

        three.crash(first)
        three.wait_in_sync(name, 2)
        after, copies = explain(third, name, 0)
        assert (after.committed, after.committed_time) == (True, 0), "only the dead leader knew the time"
        assert copies[first.server_id].state == "unknown" and copies[first.server_id].reason

        publish(second.api(), name, b"too few replicas", ackPolicy=api_pb2.LEADER)
        waiting, _ = explain(third, name, 1)
        assert (waiting.state, waiting.committed) == ("stored", False)
        assert waiting.message.leader_epoch > before.message.leader_epoch
