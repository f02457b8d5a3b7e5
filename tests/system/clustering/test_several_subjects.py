"""Streams with several subjects in clusters: during transfers of leadership, and beside released servers."""

import pytest
import released
from calls import create, publish_by_nats, until
from operating import Operator
from publishers import Publishers, all_stored_once
from servers import NO_FAILOVER, Servers, described

from liftbridge.client import RpcError, UnsupportedError, sync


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
            for turn in range(9):
                acked, leader = len(publishers.acked), servers[(turn + turn // 3) % 3].server_id
                until(lambda acked=acked: len(publishers.acked) > acked + 30)
                Operator(servers[0]).ElectLeaders(stream="orders", leader=leader)
                client.cluster.edit_stream("orders", **edits[turn % 3])
        all_stored_once(servers, publishers)
        assert all("orders/0 stopped leading" in server.log for server in servers.all)


@pytest.mark.timeout(900)  # the released version may have to be built first
def test_several_subjects_are_refused_until_all_servers_know_them(tmp_path):
    servers = Servers(tmp_path, 2)
    old, new = servers.all
    old.environment = released.environment("820495f")
    with servers:
        with sync.connect(new.address) as client:
            client.create_stream("one", ["a"], replication_factor=2)
            assert client.publish("one", b"x").offset == 0
            # The old server is the controller, and cannot know what it would leave out.
            reason = f"broker {old.server_id!r} runs a version"
            with pytest.raises(RpcError, match=reason):
                client.create_stream("two", ["b", "c"])
            with pytest.raises(RpcError, match=reason):
                client.cluster.edit_stream("one", add_subjects="b")
            with pytest.raises(RpcError, match=reason):
                client.cluster.edit_stream("one", nats_acks=True)
            assert {name: each.subjects for name, each in client.metadata().streams.items()} == {
                "one": ("a",)
            }
        with sync.connect(old.address) as client:
            with pytest.raises(UnsupportedError, match="only streams with one subject"):
                client.create_stream("two", ["b", "c"])
            with pytest.raises(UnsupportedError, match="only streams with one subject"):
                client.cluster.edit_stream("one", add_subjects="b")
            with pytest.raises(UnsupportedError, match="changed only the settings"):
                client.cluster.edit_stream("one", add_subjects="b", retention_max_messages=5)
        assert old.stop() == 0
        old.environment = {}
        old.start()
        servers.wait_members(2)
        until(lambda: len(described(new.api(), "one").isr) == 2)
        with sync.connect(new.address) as client:
            client.cluster.edit_stream("one", add_subjects="b")
        assert publish_by_nats(servers.nats.url, "b", b"y").offset == 1
