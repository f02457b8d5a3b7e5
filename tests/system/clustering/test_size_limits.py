"""Limits by bytes and messages bound the disks of all replicas, without waiting for the cleaner interval."""

import os
from contextlib import ExitStack, closing

import grpc
import pytest
from calls import create, publish, publish_many, read_all
from harness import run_command
from operating import Operator
from servers import NO_FAILOVER, Servers, until, values
from small_disk import MIB, Disk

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


def can_publish(api) -> bool:
    try:
        publish(api, "other", b"x", ackPolicy=api_pb2.ALL)
    except grpc.RpcError:
        return False
    return True


def segment_bytes(disk) -> int:
    try:
        return sum(path.stat().st_size for path in disk.path.glob("data/streams/*/*/*.log*"))
    except FileNotFoundError:
        return segment_bytes(disk)


REMEDIES = {
    "bytes": ("edit", "orders", "--retention-max-bytes", "16MB"),
    "messages": ("edit", "orders", "--retention-max-messages", "160"),
    "age": ("edit", "orders", "--retention-max-age", "1s"),
    "purge": ("purge", "orders", "--all", "--yes"),
    "delete": ("delete", "orders", "--yes"),
}


@pytest.mark.sample
@pytest.mark.skipif(os.uname().sysname != "Linux", reason="mount namespaces are Linux's")
@pytest.mark.parametrize("remedy", REMEDIES)
@pytest.mark.parametrize(("count", "free"), [(1, 2 * MIB), (3, 0)])
def test_full_disks_are_freed_without_free_space(tmp_path, count, free, remedy):
    """Each log is a single segment."""
    servers = Servers(tmp_path, count, NO_FAILOVER)
    with ExitStack() as stack:
        disks = [stack.enter_context(closing(Disk(tmp_path / f"disk{each}"))) for each in range(count)]
        for server, disk in zip(servers.all, disks, strict=True):
            server.prepare, server.data_dir = disk.prepare, disk.mounted / "data"
        stack.enter_context(servers)
        for name in "orders", "other":
            create(servers.any_api(), name, replicationFactor=count)
        api = servers.leader_of("orders").api()
        sent = [(b"%d" % number).ljust(100_000) for number in range(300)]
        publish_many(api, "orders", sent, ackPolicy=api_pb2.ALL)
        for server, disk in zip(servers.all, disks, strict=True):
            disk.leave(free)
            server.wait_log("messages are refused")
            disk.leave(free)
        done = run_command("stream", *REMEDIES[remedy], "--server", servers[0].address)
        assert done.status == 0, done
        until(lambda: all(segment_bytes(disk) < 16 * MEGABYTE for disk in disks))
        until(lambda: can_publish(api))
        if remedy in ("bytes", "messages"):
            kept = [message.value for message in read_all(api, "orders")]
            assert len(kept) > 100 and kept == sent[-len(kept) :]
        assert not any("retention failed" in server.log for server in servers.all)
