"""`client.cluster` with real servers, on both backends."""

from __future__ import annotations

import pytest
from calls import create, fresh
from client_support import on_asyncio, on_trio, run
from servers import NO_FAILOVER, described

import liftbridge.client as lc


@pytest.fixture(scope="module")
def three(tmp_path_factory, cluster_deployment):
    """Three servers, none of them drained between two tests."""
    with cluster_deployment(tmp_path_factory.mktemp("operators"), 3, NO_FAILOVER) as servers:
        yield servers


@on_asyncio
@pytest.mark.direct_only
def test_status_reports_brokers_and_partition_counts(three, backend):
    create(three.any_api(), name := fresh("counted"), partitions=2, replicationFactor=2)
    three.wait_in_sync(name, 2)  # another server is asked, which learns of the stream later

    async def scenario():
        async with lc.connect(three[2].address) as client:
            return await client.cluster.status(), await client.metadata()

    found, metadata = run(backend, scenario)
    assert found.cluster_id
    assert found.streams == len(metadata.streams)
    assert found.partitions == sum(len(info.partitions) for info in metadata.streams.values())
    assert (found.offline, found.moving) == (0, 0)
    for server in three.all:
        broker = found.broker(server.server_id)
        assert (broker.state, broker.addresses) == (lc.BrokerState.ACTIVE, (server.address,))
        assert broker.controller == (server.server_id == found.controller)
        assert broker.replicas == metadata.brokers[server.server_id].partition_count
    assert found.broker("s9") is None


@on_trio
@pytest.mark.one_address
def test_drained_server_leads_nothing_until_drain_ends(three, backend):
    name = create(three.any_api(), partitions=3, replicationFactor=3)

    async def scenario():
        async with lc.connect(three[0].address) as client:
            await client.cluster.drain("s1")
            await client.cluster.drain("s1")  # it is, and nothing else was asked for
            status = await client.cluster.status()
            drained = status.broker("s1")
            assert (drained.state, drained.leaders) == (lc.BrokerState.DRAINING, 0)
            with pytest.raises(lc.RpcError, match="drained") as refused:
                await client.cluster.elect(name, leader="s1")
            assert refused.value.code is lc.StatusCode.FAILED_PRECONDITION
            await client.cluster.drain("s1", end=True)
            # None when it leads again already: after a while it does by itself.
            for elected in await client.cluster.elect(name):
                assert (elected.stream, elected.leader, elected.refusal) == (name, "s1", "")
            assert await client.cluster.elect(name) == ()

    run(backend, scenario)
    for number in range(3):
        partition = described(three.any_api(), name, number)
        assert partition.leader == partition.replicas[0]


@on_asyncio
def test_unknown_servers_and_streams_raise_not_found_error(three, backend):
    async def scenario():
        async with lc.connect(three[0].address) as client:
            for call in (
                client.cluster.drain("s9"),
                client.cluster.elect("nothing"),
                client.cluster.elect(leader="s9"),
            ):
                with pytest.raises(lc.NotFoundError):
                    await call
            with pytest.raises(lc.InvalidArgumentError, match="stream"):
                await client.cluster.elect(unclean=True)
            with pytest.raises(ValueError, match="no moves"):
                await client.cluster.reassign([])

    run(backend, scenario)
