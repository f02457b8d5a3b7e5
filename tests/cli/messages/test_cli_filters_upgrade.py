"""Filters, tables, `get` and `stream copy` work with released servers, with their data, and beside them."""

from __future__ import annotations

import random

import pytest
import released
from calls import until
from cli_support import cli
from harness import Server
from rounds import soak
from servers import Servers
from table_support import offsets, orders, publish, rows, subscribed

from liftbridge.client import AckPolicy, Outgoing, sync
from liftbridge.tables import table

KEY = {"LIFTBRIDGE_ENCRYPTION_KEY": "0123456789abcdef0123456789abcdef"}
RARE = [3, 150, 299]
pytestmark = [
    pytest.mark.timeout(900),  # a released version may have to be built first
]


def check_searches(server, name):
    with sync.connect(server.address) as client:
        with client.subscribe(name, start="earliest", stop="latest", keys=[b"rare"]) as messages:
            assert [message.offset for message in messages] == RARE
        assert offsets(client.table(name, keys=[b"rare"])) == RARE
        assert client.latest(name, key=b"first").offset == 0
        assert client.latest(name, key=b"none") is None


@pytest.mark.soak
@pytest.mark.parametrize("commit", soak(["b2ea1f6"], ["b2ea1f6", "820495f"]))
def test_data_stays_searchable_after_an_upgrade_and_back(tmp_path, monkeypatch, commit):
    old, value = {**released.environment(commit), **KEY}, random.Random(1).randbytes
    keys = [b"rare" if number in RARE else b"%d" % number if number else b"first" for number in range(300)]
    streams = {"plain": {}, "secret": {"encryption": True, "compression": "zstd"}}
    with Server(tmp_path, {"streams.sync.policy": "never"}, environment=old) as server:
        with sync.connect(server.address) as client:
            for name, settings in streams.items():
                client.create_stream(name, segment_max_bytes=300_000, **settings)
                for first in range(0, len(keys), 20):
                    publish(client, name, [Outgoing(value(4000), key) for key in keys[first : first + 20]])
        for environment in (KEY, {**released.environment(), **KEY}, KEY):
            assert server.stop() == 0
            server.environment = environment
            server.start()
            for name in streams:
                check_searches(server, name)
            assert len({path.parent for path in tmp_path.rglob("*.summary")}) == len(streams)
        assert server.stop() == 0
    monkeypatch.setenv(*next(iter(KEY.items())))
    for name in streams:
        assert offsets(table(name, source=tmp_path / "data", keys=[b"rare"])) == RARE
    assert "unknown" not in cli(None, "log", "verify", str(tmp_path / "data"), **KEY).out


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
