"""NATS permissions that were written for an earlier release do not allow a subscription to `<subject>.0`."""

import pytest
from calls import TIMEOUT, publish
from operating import Operator
from servers import Servers, until

from liftbridge.client import sync
from liftbridge.proto import api_pb2

NATS = """
no_auth_user: lift
authorization { users = [ { user: lift, password: lift, permissions: {
  publish: ">", subscribe: { allow: ">", deny: "orders.0" }
} } ] }
"""


def notices(server):
    return [notice for broker in Operator(server).Status().brokers for notice in broker.notices]


@pytest.mark.parametrize("count", [1, 2], ids=["single", "cluster"])
def test_refused_zero_subject_is_reported_and_the_partition_works(tmp_path, count):
    servers = Servers(tmp_path, count)
    servers.nats.config = NATS
    with servers:
        # In the cluster, the leader of partition 0 need not be the server that gets the request.
        for server in servers.all:
            name = f"orders-{server.server_id}"
            request = api_pb2.CreateStreamRequest(name=name, subject="orders", partitions=2)
            (warning,) = server.api().CreateStream(request, timeout=TIMEOUT).warnings
            assert "does not store messages published to 'orders.0'" in warning
            assert f"liftbridge stream edit {name} --no-nats-zero-suffix" in warning
            assert notices(server) == [warning]

            assert publish(server.api(), name, b"x").offset == 0
            status = Operator(server).Status()
            assert not status.troubled
            assert not any(broker.problems for broker in status.brokers)

            with sync.connect(server.address) as client:
                client.cluster.edit_stream(name, nats_zero_suffix=False)
                until(lambda server=server: not notices(server))
                client.delete_stream(name)
