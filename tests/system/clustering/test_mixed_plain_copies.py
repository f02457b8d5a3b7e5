"""Released servers and current ones recognize each other's copies of messages with `nats-plain`."""

import pytest
import released
from calls import TIMEOUT, NatsClient, publish_by_nats, publish_many, read_all
from operating import Operator
from servers import Servers, until

from liftbridge.client import sync

pytestmark = pytest.mark.timeout(900)  # the released version may have to be built first


def test_each_message_is_stored_once_whichever_version_publishes_and_leads(tmp_path):
    servers = Servers(tmp_path, 3, {"clustering.session.timeout": "60s"})
    old, new = servers[0], servers[1]
    old.environment = released.environment()
    with servers, sync.connect(new.address) as client, NatsClient(servers.nats_url()) as nats:
        client.create_stream("orders", replication_factor=3, nats_plain=True)
        arrived, expected, copies = nats.subscribe("orders"), [], []
        for leader in new, old, new:
            Operator(new).ElectLeaders(stream="orders", leader=leader.server_id)
            until(lambda leader=leader: servers.leader_of("orders") is leader)
            for publisher in old, new:
                values = [b"%d" % (len(expected) + number) for number in range(3)]
                publish_many(publisher.api(), "orders", values)
                expected += values
                copies += [arrived.get(timeout=TIMEOUT) for _ in values]  # before the leader changes
        assert sorted(each.data for each in copies) == sorted(expected)

        # A current server has sent this copy while the released one was the leader.
        [again] = [each for each in copies if each.data == b"9"]
        nats.publish("orders", again.data, headers=again.headers)
        publish_by_nats(servers.nats_url(), "orders", b"end")
        assert [each.value for each in read_all(new.api(), "orders")] == [*expected, b"9", b"end"]
