"""Leaders that have a session but do not serve their followers are replaced."""

from __future__ import annotations

import sys

import pytest
from calls import create, publish
from chaos.network import Network
from servers import described, until, values

from liftbridge.proto import api_pb2

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="the proxies look into /proc")

LEADER_TIMEOUT = {"clustering.replica.max.leader.timeout": "2s"}


@pytest.fixture
def network(tmp_path):
    # A follower notices a cut link after half of the session timeout.
    with Network(tmp_path, 3, LEADER_TIMEOUT | {"clustering.session.timeout": "6s"}, machines=False) as made:
        yield made


def between_two(network):
    """A partition without a replica at the controller s0: its number, its leader and its follower."""
    api = network[0].api()
    create(api, "orders", replicationFactor=2, partitions=3)
    for number in range(3):
        partition = described(api, "orders", number)
        if "s0" not in partition.replicas:
            publish(api, "orders", b"before", partition=number, ackPolicy=api_pb2.ALL)
            (follower,) = set(partition.replicas) - {partition.leader}
            return number, partition.leader, follower
    raise AssertionError("every partition has a replica there")


def acked(network, number, value):
    """Publish until there is an ack: a message that is sent before the new leader listens has none."""

    def once():
        request = api_pb2.PublishRequest(
            stream="orders", partition=number, value=value, ackPolicy=api_pb2.ALL
        )
        return network.any_api().Publish(request, timeout=2).ack.offset

    until(once)


def leader_at_s0(network, number):
    return described(network.any_api(), "orders", number).leader


def test_follower_disconnected_only_from_its_leader_takes_over(network):
    number, leader, follower = between_two(network)
    network.proxies.cut(leader, follower)
    network.proxies.cut(follower, leader)
    until(lambda: leader_at_s0(network, number) == follower)
    acked(network, number, b"after")
    found = values(network.named(follower).api(), "orders", 2, number)
    assert found == [b"before", b"after"]
    # Under load the metadata may have got another controller than s0.
    reason = f"{leader} is alive, but its followers receive nothing from it"
    until(lambda: any(reason in server.log for server in network.all))
