"""A released server reports no gaps of transfers, so a current predecessor does that for it."""

import pytest
import released
from calls import NatsClient, read_all
from harness import Nats
from operating import Operator
from ports import free_port
from servers import Servers, until

from liftbridge.client import sync

pytestmark = pytest.mark.timeout(900)  # the released version may have to be built first


def test_transfer_to_a_released_server_across_a_leaf_node_is_a_gap(tmp_path):
    servers, port = Servers(tmp_path, 2, {"clustering.session.timeout": "60s"}), free_port()
    servers.nats = Nats(tmp_path / "hub", f'leafnodes {{listen: "127.0.0.1:{port}"}}')
    leaf = Nats(tmp_path / "leaf", f'leafnodes {{remotes: [{{url: "nats://127.0.0.1:{port}"}}]}}')
    old, new = servers[0], servers[1]
    old.environment = released.environment(released.RELEASES["0.5.0"])

    def elect(leader):
        servers.wait_in_sync("orders", 2)
        Operator(new).ElectLeaders(stream="orders", leader=leader.server_id)
        until(lambda: servers.leader_of("orders") is leader)

    def transfer_is_reported():
        elect(new)
        count = len(read_all(new.api(), "orders"))
        until(lambda: nats.publish("orders", b"plain") or len(read_all(new.api(), "orders")) > count)
        elect(old)
        return "leaf node or gateway" in new.log.rpartition("orders/0 stopped leading")[2]

    with servers, leaf, NatsClient(leaf.url) as nats:
        new.stop()
        new.config["nats.servers"] = [leaf.url]
        new.start()
        servers.wait_members(2)
        with sync.connect(new.address) as client:
            client.create_stream("orders", replication_factor=2)
        until(transfer_is_reported)  # the first probe reveals the other server's NATS
