"""Every server of a cluster lists and resets consumer groups."""

from __future__ import annotations

import time

import pytest
from calls import TIMEOUT, create, publish_many
from operating import Operator
from servers import NO_FAILOVER, Servers, described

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
