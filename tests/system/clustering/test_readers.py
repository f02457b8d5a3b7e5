"""Every server of a cluster knows who reads a stream, or says what it does not know."""

from __future__ import annotations

import signal

import pytest
import released
from calls import create, subscribe
from operating import Operator
from servers import Servers, described, until

from liftbridge.admin.groups import delete_group
from liftbridge.client import connect, sync


def test_subscriptions_on_all_servers_are_found(tmp_path):
    with Servers(tmp_path, 3, {"cursors.stream.partitions": 3}) as servers:
        name = create(servers.any_api(), replicationFactor=3)
        until(lambda: len(described(servers.any_api(), name).isr) == 3)
        calls = [subscribe(server.api(), name, readISRReplica=True) for server in servers.all]
        for server in servers.all:
            found = Operator(server).DescribeReaders(stream=name)
            assert sorted(each.broker for each in found.subscriptions) == ["s0", "s1", "s2"]
            assert not found.incomplete
        servers[2].process.send_signal(signal.SIGSTOP)
        try:
            found = Operator(servers[0]).DescribeReaders(stream=name)
        finally:
            servers[2].process.send_signal(signal.SIGCONT)
        assert "s2" not in [each.broker for each in found.subscriptions]
        assert any(each.startswith("the subscriptions on s2 are not known") for each in found.incomplete)
        for call in calls:
            call.cancel()


@pytest.fixture(scope="module")
def mixed(tmp_path_factory):
    servers = Servers(tmp_path_factory.mktemp("mixed"), 2, {"cursors.stream.partitions": 2})
    servers[0].environment = released.environment("820495f")
    with servers:
        yield servers


@pytest.mark.timeout(900)  # the released version may have to be built first
def test_older_server_is_named_as_the_reason(mixed):
    name = create(mixed.any_api(), replicationFactor=2)
    with sync.connect(mixed[0].address) as old:
        old.set_cursor("__group:g", name, 0, 0)
        old.set_cursor("c", name, 0, 0)
        found = old.cluster.readers(name)
        assert (list(found.groups), list(found.cursors)) == (["g"], ["c"])
        assert ["too old" in each for each in found.incomplete] == [True]
    found = Operator(mixed[1]).DescribeReaders(stream=name)
    assert ([each.group for each in found.groups], [each.cursor for each in found.cursors]) == (["g"], ["c"])
    assert found.incomplete == ["the subscriptions on s0 are not known: its version is too old"]


@pytest.mark.timeout(900)
@pytest.mark.parametrize("asked", [0, 1])
async def test_group_is_deleted_through_either_version(mixed, asked):
    name = create(mixed.any_api(), partitions=4)
    async with connect(mixed[asked].address) as client:
        await client.cluster.reset_group("gone", "earliest", stream=name)
        assert await delete_group(client, "gone") == 4
        assert not (await client.cluster.groups(["gone"])).groups
