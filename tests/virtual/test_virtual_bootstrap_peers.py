"""The status of a cluster whose bootstrap peers have not all joined, or have left again."""

import trio
from virtual_cluster.bystanders import Tokens
from virtual_cluster.calls import create, described, poll
from virtual_cluster.commands import run_command
from virtual_cluster.scenarios import scenario
from virtual_cluster.servers import QUIET, add, form_quiet, restart, start, stop, wait_exit
from virtual_cluster.steps import STREAM

from liftbridge.admin.health import problems_of
from liftbridge.broker.cluster.bootstrap import FORMING_SECONDS

PEERS = {"clustering.raft.bootstrap.peers": ("s1", "s2", "s3"), "busy.polling": False}


@scenario
async def test_wait_ends_only_when_all_peers_have_joined(cluster):
    """The others have heard of s3, which then stalls before it joins."""
    cluster.configure(QUIET | PEERS)
    for name in ("s1", "s2", "s3"):
        add(cluster, name)
    cluster.start("s1")
    cluster.start("s3")
    await trio.sleep(5)
    cluster.pause("s3")
    await start(cluster, "s2")
    await cluster.wait_serving("s1")
    async with cluster.client("s1") as client:
        missing = ["s3 of clustering.raft.bootstrap.peers has not joined the cluster"]
        await poll(client.cluster.status, lambda status: problems_of(status, past=False) == missing)

    async def resume_later():
        await trio.sleep(20)
        cluster.resume("s3")

    cluster.tasks.start_soon(resume_later)
    output = await run_command("cluster status --wait", *cluster.addresses("s1"))
    assert "All is well: 3 servers" in output
    assert output.count("still waiting, because s3 of clustering.raft.bootstrap.peers") == 1
    await create("s1", replicationFactor=-1)
    assert len((await described("s1", STREAM)).replicas) == 3

    cluster.pause("s3")
    cluster.tasks.start_soon(resume_later)
    output = await run_command("cluster status --wait", *cluster.addresses("s1"))
    assert output.count("still waiting, because s3 is down") == 1


@scenario
async def test_wait_outlasts_servers_that_refuse_connections_and_then_are_starting(cluster):
    cluster.configure(QUIET | PEERS)
    for name in ("s1", "s2", "s3"):
        add(cluster, name)

    async def start_slowly():
        for name in ("s1", "s2", "s3"):
            await trio.sleep(12)
            cluster.start(name)

    cluster.tasks.start_soon(start_slowly)
    assert "All is well: 3 servers" in await run_command("cluster status --wait", *cluster.addresses("s1"))


@scenario
async def test_status_says_which_peer_a_starting_server_waits_for(cluster):
    cluster.configure(QUIET | PEERS)
    for name in ("s1", "s2"):
        add(cluster, name)
    output = await run_command("cluster status --wait", *cluster.addresses("s1"), expect=5)
    assert "start the server there" in output
    cluster.start("s1")
    cluster.start("s2")
    await trio.sleep(5)
    for command in ("cluster status", "cluster status --wait"):
        output = await run_command(command, *cluster.addresses("s1"), expect=5)
        assert "s3 of clustering.raft.bootstrap.peers have not started yet" in output
        assert "cluster status" not in output


@scenario
async def test_starting_server_with_authorization_does_not_name_its_peers(cluster):
    cluster.configure(QUIET | PEERS | Tokens().settings)
    add(cluster, "s1")
    cluster.start("s1")
    await trio.sleep(5)
    output = await run_command("cluster status", *cluster.addresses("s1"), expect=5)
    assert "its log says why" in output and "s3" not in output


@scenario
async def test_wait_outlasts_a_restart_of_the_server_that_it_polls(cluster):
    await form_quiet(cluster, size=1)
    cluster.configure({"clustering.raft.bootstrap.peers": ("s1", "typo")})
    await restart(cluster, "s1")

    async def correct_the_list():
        await trio.sleep(70)  # the time for retries begins with the outage, not with the command
        await stop(cluster, "s1")
        await trio.sleep(30)
        cluster.configure({"clustering.raft.bootstrap.peers": ("s1",)})
        cluster.start("s1")

    cluster.tasks.start_soon(correct_the_list)
    assert "All is well" in await run_command("cluster status --wait", *cluster.addresses())


@scenario
async def test_removed_peer_is_not_missing(cluster):
    await form_quiet(cluster)
    await run_command("cluster remove s3 --wait", *cluster.addresses("s1"))
    await wait_exit(cluster, "s3")
    await restart(cluster, "s2")
    assert "All is well: 2 servers" in await run_command("cluster status --wait", *cluster.addresses("s2"))


@scenario
async def test_peer_that_never_joins_does_not_block_a_cluster_that_is_in_use(cluster):
    await form_quiet(cluster, size=1)
    await create("s1")
    cluster.configure({"clustering.raft.bootstrap.peers": ("s1", "typo")})
    await restart(cluster, "s1")
    missing = "typo of clustering.raft.bootstrap.peers has not joined the cluster"
    async with cluster.client() as client:
        assert problems_of(await client.cluster.status(), past=False) == [missing]
    await trio.sleep(FORMING_SECONDS)
    await restart(cluster, "s1")
    output = await run_command("cluster status --wait", *cluster.addresses())
    assert "All is well" in output and f"s1: {missing}; start typo" in output
    cluster.configure({"clustering.raft.bootstrap.peers": ("s1",)})
    await restart(cluster, "s1")
    assert missing not in await run_command("cluster status", *cluster.addresses())
