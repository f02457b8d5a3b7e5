"""Servers that join a cluster: with wrong settings, with foreign data, or under the id of another."""

import pytest
from virtual_cluster.calls import broker_states, create, poll, send, send_all, values
from virtual_cluster.network import HOST, PORTS
from virtual_cluster.scenarios import scenario
from virtual_cluster.servers import (
    QUIET,
    SEED,
    add,
    failure_of,
    log_of,
    restart,
    start,
    stop,
    wait_log,
)

SECRET, TYPO = "the secret of the cluster", "the sceret of the cluster"
SECRETS = {"none": {}, "right": {"clustering.secret": SECRET}, "wrong": {"clustering.secret": TYPO}}
ELSEWHERE = {"clustering.namespace": "elsewhere"}
AS_S1 = {"clustering.server.id": "s1"}
VALUES = [b"%d" % number for number in range(10)]


def address(name):
    return f"{HOST}:{PORTS[name]}"


async def form_seed(cluster, settings=None):
    """Start s1. It and every later server would create a cluster if they found none."""
    await cluster.form(QUIET | SEED | (settings or {}), size=1)


async def join(cluster, name, settings=None):
    add(cluster, name)
    await start(cluster, name, settings=settings)


async def members(name):
    return sorted(await broker_states(name))


@scenario
async def test_wrong_secret_does_not_create_a_second_cluster(cluster):
    await form_seed(cluster, SECRETS["right"])
    add(cluster, "s2")
    cluster.start("s2", SECRETS["wrong"])
    error = str(await failure_of(cluster, "s2"))
    assert f"server s1 at {address('s1')} runs cluster" in error
    assert "with another clustering.secret than this server" in error
    await wait_log("s1", "not accepted as a server of this cluster: server s2 at")
    assert log_of("s1").count("has another clustering.secret") == 1
    assert not (cluster.directories["s2"] / "metadata").exists()
    await start(cluster, "s2")
    assert await members("s2") == ["s1", "s2"]


@pytest.mark.parametrize("secret", SECRETS)
@scenario
async def test_data_directory_of_another_cluster_is_refused(cluster, secret):
    """The other cluster has only this server, so it would work without others."""
    await form_seed(cluster, SECRETS["none" if secret == "none" else "right"])
    await join(cluster, "s2", ELSEWHERE | SECRETS[secret])
    await stop(cluster, "s2")
    cluster.start("s2", SECRETS[secret])
    error = str(await failure_of(cluster, "s2"))
    assert f"and server s1 at {address('s1')} belongs to cluster" in error
    assert f"{cluster.directories['s2']} belongs to cluster" in error
    await wait_log("s1", "server s2 at")
    await create("s1")


@scenario
async def test_member_rejoins_beside_a_foreign_cluster(cluster):
    """Another cluster uses the same namespace, and responds before the server's own."""
    await form_seed(cluster)
    await join(cluster, "s2")
    await join(cluster, "s3", ELSEWHERE)
    await stop(cluster, "s2", "s3")
    cluster.pause("s1")  # the foreign server starts only if no other cluster responds
    await start(cluster, "s3")
    cluster.start("s2")
    await wait_log("s2", f"server s3 at {address('s3')} belongs to cluster")
    cluster.resume("s1")
    await cluster.wait_serving("s2")
    assert (await members("s2"), await members("s3")) == (["s1", "s2"], ["s3"])


@scenario
async def test_unknown_server_gets_no_vote_in_a_single_server_cluster(cluster):
    """Without a secret, anybody on NATS can join. Without a vote, a guest cannot block the cluster."""
    await form_seed(cluster)
    await join(cluster, "s2")
    await create("s1", "before")
    assert await members("s1") == ["s1", "s2"]
    cluster.kill("s2")
    await create("s1", "after")
    await restart(cluster, "s1")
    await create("s1", "again")


@scenario
async def test_three_servers_survive_the_loss_of_the_first(cluster):
    """The second server gets its vote together with the third."""
    await form_seed(cluster)
    await join(cluster, "s2")
    await join(cluster, "s3")
    cluster.kill("s1")
    await poll(lambda: create("s2"))


async def form_with_copy(cluster):
    """s1 runs, and s2 has a copy of its data directory."""
    await form_seed(cluster)
    await create("s1")
    cluster.kill("s1")
    add(cluster, "s2", copy_of="s1")
    await start(cluster, "s1")


async def check_copy_gives_way(cluster):
    assert f"server s1 runs already, at {address('s1')} since " in str(await failure_of(cluster, "s2"))
    await send_all("s1", VALUES)
    assert await values("s1", len(VALUES)) == VALUES


@scenario
async def test_copy_of_a_server_starts_only_after_the_original_stops(cluster):
    await form_with_copy(cluster)
    cluster.start("s2", AS_S1)
    await check_copy_gives_way(cluster)
    await wait_log("s1", f"another server was started under the id of this one, s1, at {address('s2')}")
    cluster.kill("s1")
    await start(cluster, "s2", settings=AS_S1)
    assert "counts as gone" not in log_of("s2"), "NATS says at once that nobody listens"
    assert (await send("s2", b"to the copy")).offset == 0


@scenario
async def test_copy_stops_when_the_suspended_original_returns(cluster):
    await form_with_copy(cluster)
    cluster.pause("s1")
    await start(cluster, "s2", settings=AS_S1)
    assert "it counts as gone" in log_of("s2")
    cluster.resume("s1")
    await check_copy_gives_way(cluster)
