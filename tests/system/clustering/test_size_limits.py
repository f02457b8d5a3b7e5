"""Limits by bytes and messages bound the disks of all replicas, without waiting for the cleaner interval."""

from calls import create, publish_many
from operating import Operator
from servers import NO_FAILOVER, Servers, until, values

from liftbridge.proto import api_pb2, cluster_pb2

MEGABYTE = 10**6


def used(server) -> int:
    """The bytes in the segments of a server. Retention may delete one meanwhile."""
    try:
        return sum(path.stat().st_size for path in server.data_dir.glob("streams/*/*/*.log"))
    except FileNotFoundError:
        return used(server)


def test_limits_bound_all_replicas_after_an_edit_and_under_load(tmp_path):
    with Servers(tmp_path, 2, NO_FAILOVER) as servers:
        create(servers.any_api(), "orders", replicationFactor=2)
        leader = servers.leader_of("orders")
        api, operator = leader.api(), Operator(leader)

        def publish() -> None:
            publish_many(api, "orders", [b"x" * 100_000] * 100, ackPolicy=api_pb2.ALL)

        def wait_until_within(limit: int) -> None:
            until(lambda: all(limit // 2 < used(server) < limit * 1.5 for server in servers.all))

        publish()
        operator.EditStream(
            stream="orders", settings=cluster_pb2.StreamSettings(retention_max_bytes=5 * MEGABYTE)
        )
        wait_until_within(5 * MEGABYTE)
        assert len(values(api, "orders", 30)) == 30
        publish()
        wait_until_within(5 * MEGABYTE)
        settings = cluster_pb2.StreamSettings(retention_max_bytes=0, retention_max_messages=25)
        operator.EditStream(stream="orders", settings=settings)
        publish()
        wait_until_within(25 * 100_000)
        assert not operator.Status().troubled
