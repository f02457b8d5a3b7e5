"""Released and current servers pass the producer table of a purged log to each other, and can roll back."""

import pytest
import released
from calls import create, publish, publish_many, until
from servers import NO_FAILOVER, Servers

from liftbridge.client.sync import connect

pytestmark = pytest.mark.long


@pytest.mark.parametrize("is_leader_released", [True, False])
def test_follower_catches_up_with_a_purged_log_of_another_release(tmp_path, is_leader_released):
    servers = Servers(tmp_path, 3, NO_FAILOVER)
    for server in servers.all:
        server.environment = released.environment()
    with servers:
        stream = create(servers.any_api(), replicationFactor=3, segmentMaxBytes={"value": 500})
        leader = servers.leader_of(stream)
        follower = next(server for server in servers.all if server is not leader)
        upgraded = follower if is_leader_released else leader
        assert upgraded.stop() == 0
        upgraded.environment = {}
        upgraded.start()
        servers.wait_in_sync(stream, 3)
        with connect(leader.address) as client:
            client.cluster.elect(stream, leader=leader.server_id)
            until(lambda: servers.leader_of(stream) is leader)
            assert follower.stop() == 0
            publish_many(leader.api(), stream, [bytes(200)] * 10, ackPolicy="ALL")
            client.cluster.purge_stream(stream, everything=True)
            until(lambda: not list(leader.data_dir.glob(f"streams/*/0/{0:020}.log")))
        follower.start()
        servers.wait_in_sync(stream, 3)
        assert publish(leader.api(), stream, ackPolicy="ALL").offset == 10
        assert list(leader.data_dir.glob("streams/*/0/producers"))

        assert upgraded.stop() == 0
        upgraded.environment = released.environment()
        upgraded.start()
        servers.wait_in_sync(stream, 3)
        assert publish(upgraded.api(), stream, ackPolicy="ALL").offset == 11
