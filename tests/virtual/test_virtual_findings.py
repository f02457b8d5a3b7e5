"""The smallest scenarios of the bugs that the matrix and the random runs have found."""

import shutil

import trio
from virtual_cluster.scenarios import scenario
from virtual_cluster.servers import restart
from virtual_cluster.steps import numbers, prepare, read_replica, wait_healthy


@scenario
async def test_empty_disk_is_not_mistaken_for_an_outdated_copy(cluster):
    """The only server that knows the revision of the lost directory appears after the new one has joined."""
    await cluster.form()
    await prepare(cluster)
    await restart(cluster, "s3")
    await wait_healthy(cluster)
    cluster.pause("s2")
    cluster.kill("s1", "s3")  # s1 has not stored the revisions of the others yet
    shutil.rmtree(cluster.directories["s3"])
    cluster.start("s1")
    cluster.start("s3")
    await trio.sleep(5)
    cluster.resume("s2")
    await wait_healthy(cluster)
    assert await read_replica("s3") == numbers(1, 10)
