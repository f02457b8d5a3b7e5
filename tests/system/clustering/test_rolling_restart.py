"""Clients miss no message during a rolling restart."""

from __future__ import annotations

import pytest
from calls import create
from rounds import soak
from servers import NO_FAILOVER, Servers, described, until
from traffic import STREAM, Traffic, findings

from liftbridge.proto import api_pb2

ROUNDS = soak(1, 2)
MORE = 50  # messages that have to be acked before it goes on


@pytest.mark.timeout(600)
@pytest.mark.soak
def test_clients_miss_no_message_during_a_rolling_restart(tmp_path):
    """Acked messages are stored, and each message is read once without a gap in offsets."""
    with Servers(tmp_path, 3, NO_FAILOVER) as servers:
        create(servers.any_api(), STREAM, replicationFactor=3, minIsr=api_pb2.NullableInt32(value=2))
        with Traffic(servers) as traffic:
            for server in servers.all * ROUNDS:
                traffic.wait_acked(MORE)
                assert server.stop() == 0
                traffic.wait_acked(MORE)  # the others go on
                server.start()
                until(lambda: len(described(servers.any_api(), STREAM).isr) == 3)
            assert findings(servers, traffic) == []
    assert len(traffic.history.acked) > 2 * MORE * ROUNDS * len(servers.all)
