"""Rolling upgrade of a cluster from a released version, under load and step by step."""

from __future__ import annotations

import pytest
import released
from calls import create, publish
from operating import Operator
from rounds import soak
from servers import Servers, described, until
from traffic import STREAM, Traffic, findings

from liftbridge.proto import api_pb2

MORE = soak(10, 50)  # messages that have to be acked before it goes on


@pytest.mark.soak
@pytest.mark.timeout(900)  # the released version may have to be built first
def test_an_upgrade_under_load_loses_no_acked_message(tmp_path):
    servers = Servers(tmp_path, 3)
    before = released.environment()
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
