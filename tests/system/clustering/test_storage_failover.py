"""Leadership moves to servers whose disks store messages."""

from __future__ import annotations

import pytest
from calls import create, publish
from rounds import soak
from servers import NO_FAILOVER, SLOW_FAILOVER, Servers, described, until, values

from liftbridge.broker.offline.promises import promise_of
from liftbridge.proto import api_pb2

# More than any disk has, so no message may be stored.
FULL = {"streams.disk.min.free": "900TB"}


@pytest.mark.soak
@pytest.mark.parametrize("full", soak([(0, 1)], [(0,), (0, 1)]))
def test_partitions_are_led_where_messages_can_be_stored(tmp_path, full):
    servers = Servers(tmp_path, 3, NO_FAILOVER)
    for number in full:
        servers[number].config.update(FULL)
    with servers:
        api = servers[2].api()
        create(api, "orders", partitions=3, replicationFactor=3)
        unfit = {f"s{number}" for number in full}
        until(lambda: unfit.isdisjoint(described(api, "orders", each).leader for each in range(3)))
        for partition in range(3):
            ack = publish(api, "orders", partition=partition, ackPolicy=api_pb2.ALL)
            assert ack.offset == 0


def test_leader_stays_if_no_disk_has_room(tmp_path):
    with Servers(tmp_path, 2, NO_FAILOVER | FULL) as servers:
        api = servers[0].api()
        create(api, "orders", partitions=2, replicationFactor=2)
        for server in servers.all:
            server.wait_log("messages are refused")
        leaders = [described(api, "orders", each).leader for each in range(2)]
        assert sorted(leaders) == ["s0", "s1"]
        assert not any("partitions to other servers" in server.log for server in servers.all)


@pytest.mark.parametrize("obstacle", ["file", "loop"])
def test_server_starts_although_the_directory_of_a_replica_cannot_be_listed(tmp_path, obstacle):
    """A loop of symbolic links stands for the errors that leave the files in place, such as EIO."""
    with Servers(tmp_path, 3, SLOW_FAILOVER) as servers:
        create(servers.any_api(), "orders", replicationFactor=3)
        publish(servers.any_api(), "orders", b"before", ackPolicy=api_pb2.ALL)
        server = servers.leader_of("orders")
        (directory,) = {path.parent for path in server.data_dir.glob("streams/*/0/*")}
        until(lambda: promise_of(directory))
        server.kill()
        hidden = directory.rename(tmp_path / "hidden")
        if obstacle == "file":
            directory.write_text("no directory")
        else:
            directory.symlink_to(directory.name)
        server.start()
        server.wait_log("orders/0 is offline: the log cannot be opened")
        servers.wait_in_sync("orders", 2)
        publish(server.api(), "orders", b"after", ackPolicy=api_pb2.ALL)

        server.stop()
        directory.unlink()
        if obstacle == "loop":
            hidden.rename(directory)
        server.start()
        servers.wait_in_sync("orders", 3)
        assert values(server.api(), "orders", 2, readISRReplica=True) == [b"before", b"after"]
