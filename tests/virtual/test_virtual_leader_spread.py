"""The leaders of each stream are spread over the servers."""

from collections import Counter

import trio
from virtual_cluster.calls import create, poll, rpc
from virtual_cluster.scenarios import scenario
from virtual_cluster.servers import form_quiet, start, stop
from virtual_cluster.steps import wait_healthy


async def leader_counts(*streams):
    found = (await rpc("s1", "FetchMetadata", streams=streams)).streamMetadata
    return sorted(Counter(each.leader for stream in found for each in stream.partitions.values()).values())


@scenario
async def test_streams_that_are_created_just_after_a_restart(cluster):
    await form_quiet(cluster)
    await create("s1", partitions=12, replicationFactor=3)
    await stop(cluster, "s2")
    await start(cluster, "s2")
    await wait_healthy(cluster)
    await create("s1", "clicks", partitions=6, replicationFactor=3)
    for name in "abc":
        await create("s1", name, replicationFactor=3)
    await trio.sleep(30)
    assert await leader_counts("clicks") == [2, 2, 2]
    assert await leader_counts(*"abc") == [1, 1, 1]


@scenario
async def test_rebalance_spreads_streams_that_have_one_leader_each(cluster):
    await cluster.form()
    for name in cluster.names:
        await create("s1", name, partitions=3, replicationFactor=3)
        replicas = sorted(cluster.names, key=name.__ne__)
        moves = [{"stream": name, "partition": number, "replicas": replicas} for number in range(3)]
        await rpc("s1", "ReassignPartitions", moves=moves)

    async def counts():
        return [await leader_counts(name) for name in cluster.names]

    await poll(counts, lambda found: found == [[3]] * 3)
    await rpc("s1", "Rebalance")
    await poll(counts, lambda found: found == [[1, 1, 1]] * 3)
