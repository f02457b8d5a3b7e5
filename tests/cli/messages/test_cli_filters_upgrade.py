"""Filters, tables, `get` and `stream copy` work with released servers and beside them."""

from __future__ import annotations

import pytest
import released
from calls import until
from cli_support import cli
from servers import Servers
from table_support import orders, publish, rows, subscribed

from liftbridge.client import AckPolicy, sync

pytestmark = [
    pytest.mark.timeout(900),  # a released version may have to be built first
]


def test_old_and_new_leaders_give_the_same_answers(tmp_path):
    servers = Servers(tmp_path, 2)
    old, new = servers.all
    old.environment = released.environment()
    with servers, sync.connect(old.address, new.address) as client:
        client.create_stream("orders", partitions=2, replication_factor=2)
        for number, leader in enumerate(servers.all):
            until(lambda number=number: len(client.stream("orders").partitions[number].isr) == 2)
            client.cluster.elect("orders", [number], leader=leader.server_id)
            until(lambda n=number, it=leader: client.stream("orders").partitions[n].leader == it.server_id)
        publish(client, "orders", orders(60, 2))
        for number in range(2):
            client.publish("orders", b"last", key=b"k%d" % number, partition=number, ack_policy=AckPolicy.ALL)
        everything = subscribed(client, "orders")
        assert rows(client.table("orders")) == everything
        wanted = [each for each in everything if each["key"] == b"eu"]
        assert rows(client.table("orders", keys=[b"eu"])) == wanted
        assert {each["partition"] for each in wanted} == {0, 1}
        for number, server in enumerate(servers.all):
            assert cli(server, "get", "orders", f"k{1 - number}", "--raw").out == "last\n"
        for number, server in enumerate(servers.all):
            cli(server, "stream", "copy", "orders", f"copy{number}")
            assert subscribed(client, f"copy{number}") == everything
