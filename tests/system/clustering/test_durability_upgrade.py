"""`streams.durability: replicated` beside servers of the last release that lacks it."""

import pytest
import released
from servers import Servers

from liftbridge.client import UnsupportedError, sync


@pytest.mark.long
@pytest.mark.timeout(900)  # the released version may have to be built first
def test_streams_get_their_copies_during_an_upgrade_that_can_be_rolled_back(tmp_path, caplog):
    old = released.environment(released.RELEASES["0.8.0"])
    servers = Servers(tmp_path, 3)
    for server in servers.all:
        server.environment = old

    def restart(server, environment):
        assert server.stop() == 0
        server.environment = environment
        server.spawn()
        server.wait_up()

    with servers:
        with sync.connect(servers[1].address) as client, pytest.raises(UnsupportedError, match="durability"):
            client.create_stream("orders", durability="replicated")
        restart(servers[0], {"LIFTBRIDGE_STREAMS_DURABILITY": "replicated"})
        with sync.connect(servers[0].address) as client:
            client.create_stream("orders")
        assert "has 3 replicas, but its LEADER acks do not wait" in caplog.text
        restart(servers[0], old)
        with sync.connect(servers[0].address) as client:
            assert len(client.stream("orders").partitions[0].replicas) == 3
            assert client.cluster.streams(["orders"])["orders"].settings.min_isr == 2
