"""Streams with several subjects during transfers of their leadership."""

import pytest
from calls import create, until
from operating import Operator
from publishers import Publishers, all_stored_once
from rounds import soak
from servers import NO_FAILOVER, Servers

from liftbridge.client import sync


@pytest.mark.soak
def test_transfers_and_edits_store_each_message_once(tmp_path):
    with Servers(tmp_path, 3, NO_FAILOVER) as servers, sync.connect(servers[0].address) as client:
        api = servers[0].api()
        # Publishers of NATS use the subject `orders`, which always matches one or two of the subjects.
        create(api, "orders", "shop.orders", moreSubjects=["orders", "shop.*"], replicationFactor=3)
        edits = [
            {"add_subjects": "*"},
            {"remove_subjects": "orders"},
            {"add_subjects": "orders", "remove_subjects": "*"},
        ]
        with Publishers(api, servers.nats.url, "orders") as publishers:
            for turn in range(soak(6, 9)):
                acked, leader = len(publishers.acked), servers[(turn + turn // 3) % 3].server_id
                until(lambda acked=acked: len(publishers.acked) > acked + soak(10, 30))
                Operator(servers[0]).ElectLeaders(stream="orders", leader=leader)
                client.cluster.edit_stream("orders", **edits[turn % 3])
        all_stored_once(servers, publishers)
        for server in servers.all:
            server.wait_log("orders/0 stopped leading")
