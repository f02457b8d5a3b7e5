"""Every server of a cluster lists and resets consumer groups."""

from __future__ import annotations

import time

import pytest
import released
from calls import TIMEOUT, create, publish_many
from operating import Operator
from servers import NO_FAILOVER, Servers, described, until

from liftbridge.proto import api_pb2


@pytest.fixture(scope="module")
def two(tmp_path_factory):
    with Servers(
        tmp_path_factory.mktemp("groups"), 2, {**NO_FAILOVER, "cursors.stream.partitions": 4}
    ) as servers:
        yield servers


def test_every_server_lists_and_resets_all_group_positions(two):
    api = two.any_api()
    name = create(api, partitions=8)
    led = {described(api, name, number).leader for number in range(8)}
    led_cursors = {described(api, "__cursors", number).leader for number in range(4)}
    for number in range(8):
        publish_many(api, name, [b"x"] * 3, partition=number)
    since = time.time_ns()
    for number in range(8):
        publish_many(api, name, [b"x"] * 3, partition=number)
    operators = [Operator(server) for server in two.all]
    for operator, place, after in ((operators[0], {"time": since}, 2), (operators[1], {"offset": 1}, 0)):
        found = operator.ResetGroup(group="g", stream=name, **place).positions
        assert [each.after for each in found] == [after] * 8
        for other in operators:
            (group,) = other.DescribeGroups(groups=["g"]).groups
            assert [each.position for each in group.positions] == [after] * 8
            assert [each.lag for each in group.positions] == [5 - after] * 8
    # Otherwise this has shown less than it says.
    assert led == {"s0", "s1"}
    assert led_cursors <= led
    request = api_pb2.JoinConsumerGroupRequest(groupId="g", consumerId="c", streams=[name])
    api.JoinConsumerGroup(request, timeout=TIMEOUT)
    assert {operator.DescribeGroups().groups[0].members[0].consumer for operator in operators} == {"c"}


@pytest.mark.timeout(900)  # the released version may have to be built first
def test_first_upgraded_server_creates_the_cursors_stream(tmp_path):
    """Servers of the released version do not create it by default, but become its replicas."""
    servers = Servers(tmp_path, 2)
    servers[0].environment = released.environment()
    for server in servers.all:
        del server.config["cursors.stream.partitions"]
    with servers:
        until(lambda: len(described(servers[0].api(), "__cursors").isr) == 2)
        create(servers.any_api(), "s")
        leader = servers.leader_of("__cursors")
        request = api_pb2.SetCursorRequest(stream="s", cursorId="__group:g", offset=0)
        leader.api().SetCursor(request, timeout=TIMEOUT)
        found = Operator(servers[1]).DescribeGroups()
        if leader is servers[0]:
            assert "s0, which leads" in found.incomplete
        else:
            assert [group.group for group in found.groups] == ["g"]
        assert servers[0].stop() == 0
        servers[0].environment = {}
        servers[0].start()
        until(lambda: [group.group for group in Operator(servers[0]).DescribeGroups().groups] == ["g"])
