"""The history of a message has what each replica says, and names those that say nothing."""

from __future__ import annotations

import released
from calls import create, publish
from erasure_support import command
from operating import Operator
from servers import Servers, described, until

from liftbridge.proto import api_pb2


def explain(server, name, offset):
    found = Operator(server).ExplainMessage(stream=name, offset=offset)
    return found, {each.broker: each for each in found.replicas}


def test_history_follows_leaders_and_failures(tmp_path):
    with Servers(tmp_path, 3) as three:
        name = create(three.any_api(), replicationFactor=3, minIsr=api_pb2.NullableInt32(value=3))
        first = three.leader_of(name)
        second, third = (each for each in three.all if each is not first)
        publish(first.api(), name, b"x", ackPolicy=api_pb2.ALL)
        before, copies = explain(second, name, 0)
        assert [(each.state, each.synced, each.digest) for each in copies.values()] == [
            ("stored", True, b"")
        ] * 3
        assert 0 < max(each.synced_time for each in copies.values()) <= before.committed_time

        Operator(first).ElectLeaders(stream=name, leader=second.server_id)
        assert explain(third, name, 0)[0].committed_time == before.committed_time

        first.kill()
        until(lambda: len(described(second.api(), name).isr) == 2)
        after, copies = explain(third, name, 0)
        assert (after.committed, after.committed_time) == (True, 0), "only the dead leader knew the time"
        assert copies[first.server_id].state == "unknown" and copies[first.server_id].reason

        publish(second.api(), name, b"too few replicas", ackPolicy=api_pb2.LEADER)
        waiting, _ = explain(third, name, 1)
        assert (waiting.state, waiting.committed) == ("stored", False)
        assert waiting.message.leader_epoch > before.message.leader_epoch


def test_released_server_is_named_as_too_old(tmp_path):
    servers = Servers(tmp_path, 2)
    servers[0].environment = released.environment("820495f")
    with servers:
        name = create(servers[1].api(), replicationFactor=2)
        publish(servers[1].api(), name, b"x", ackPolicy=api_pb2.ALL)
        found, copies = explain(servers[1], name, 0)
        assert (found.state, found.source, copies["s0"].reason) == ("stored", "s1", "its version is too old")
        assert "too old for the command" in command(servers[0], "explain", name, 0, status=1).err
