"""Rolling upgrade of a cluster from a released version, under load and step by step."""

from __future__ import annotations

import pytest
import released
from calls import TIMEOUT, create, publish
from operating import Operator
from rounds import soak
from servers import Servers, described, until
from traffic import STREAM, Traffic, findings

from liftbridge.client import sync
from liftbridge.proto import api_pb2

MORE = soak(10, 50)  # messages that have to be acked before it goes on


@pytest.mark.soak
@pytest.mark.timeout(900)  # the released version may have to be built first
@pytest.mark.parametrize("version", released.ROLLING)
def test_an_upgrade_under_load_loses_no_acked_message(tmp_path, version):
    servers = Servers(tmp_path, 3)
    before = released.environment(released.RELEASES[version])
    for server in servers.all:
        server.environment = before
    with servers:
        create(servers.any_api(), STREAM, replicationFactor=3, minIsr=api_pb2.NullableInt32(value=2))
        with Traffic(servers) as traffic:
            for server in servers.all:
                traffic.wait_acked(MORE)
                assert server.stop() == 0
                server.environment = {}
                traffic.wait_acked(MORE)  # old and new ones go on together
                server.start()
                until(lambda: len(described(servers.any_api(), STREAM).isr) == 3)
            traffic.wait_acked(MORE)
            assert findings(servers, traffic) == []
        Operator(servers[0]).FinishUpgrade()
        create(servers.any_api(), "new", replicationFactor=3)
        for stream in STREAM, "new":
            with servers.client(servers.leader_of(stream)) as api:
                acks = [publish(api, stream, b"x", headers={"Nats-Msg-Id": b"1"}) for _ in range(2)]
                assert acks[0].offset == acks[1].offset
    assert len(traffic.history.acked) > 2 * MORE * len(servers.all)


@pytest.mark.timeout(900)
@pytest.mark.parametrize("commit", ["b2ea1f6", "820495f"])
def test_client_continues_when_leadership_moves_away_from_a_released_server(tmp_path, commit):
    servers = Servers(tmp_path, 2)
    for server in servers.all:
        server.environment = released.environment(commit)
    with servers:
        api = servers.any_api()
        create(api, "orders", replicationFactor=2)
        first = servers.leader_of("orders")
        second = next(server for server in servers.all if server is not first)
        addresses = [server.address for server in servers.all]
        with sync.connect(*addresses) as client, client.subscribe("orders", start="earliest") as messages:
            for number, leader in enumerate((first, second, first)):
                Operator(first).ElectLeaders(stream="orders", leader=leader.server_id)
                until(lambda leader=leader: described(api, "orders").leader == leader.server_id)
                api.Publish(api_pb2.PublishRequest(stream="orders", value=b"%d" % number), timeout=TIMEOUT)
                assert next(messages).value == b"%d" % number
