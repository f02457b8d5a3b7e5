"""Which partitions `FetchInventory` reports while some of their leaders cannot answer."""

from virtual_cluster.calls import create, rpc, wait_moved
from virtual_cluster.scenarios import scenario
from virtual_cluster.servers import choose_leader, form_quiet
from virtual_cluster.steps import STREAM


@scenario
async def test_leader_without_a_controller_reports_only_the_partitions_that_are_followed(cluster):
    await form_quiet(cluster, size=5)
    await create("s1", partitions=2, replicationFactor=2)
    moves = [
        {"stream": STREAM, "partition": number, "replicas": ["s1", follower]}
        for number, follower in enumerate(["s2", "s3"])
    ]
    await rpc("s1", "ReassignPartitions", moves=moves)
    await wait_moved("s1")
    await choose_leader(cluster, "s1")
    cluster.kill("s3", "s4", "s5")
    response = await rpc("s1", "FetchInventory", stream=STREAM)
    assert [each.partition for each in response.partitions] == [0]
