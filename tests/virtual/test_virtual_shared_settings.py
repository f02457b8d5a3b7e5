"""Servers whose settings differ: both sides and the status name the setting."""

from pathlib import Path

from virtual_cluster.calls import poll
from virtual_cluster.commands import run_command
from virtual_cluster.scenarios import scenario
from virtual_cluster.servers import add, form_quiet, log_of, restart, start, stop, wait_log

from liftbridge.admin.health import findings_of
from liftbridge.broker.config import load
from liftbridge.broker.config.shared_settings import shared_settings

MANUAL = Path(__file__).parents[2] / "docs" / "operations" / "cluster.md"
OLD, NEW = "the old secret of the cluster", "the new secret of the cluster"


def lines(status):
    return "\n".join(line for finding in findings_of(status) for line in finding.lines)


def test_the_manual_lists_the_shared_settings():
    text = MANUAL.read_text(encoding="utf-8")
    assert [key for key in shared_settings(load(None, {}, {})) if f"`{key}`" not in text] == []


@scenario
async def test_a_different_setting_is_named_until_it_is_the_same_again(cluster):
    await form_quiet(cluster)
    await stop(cluster, "s3")
    await start(cluster, "s3", settings={"clustering.min.insync.replicas": 2})
    await wait_log("s2", "clustering.min.insync.replicas is 1 on s2 but 2 on s3")
    output = await run_command("cluster status --wait", *cluster.addresses("s1"))
    assert "All is well" in output
    assert "s1, s2 and s3: clustering.min.insync.replicas is 1 on s1, s2 but 2 on s3;" in output, output
    for name in ("s1", "s3"):
        assert "clustering.min.insync.replicas is 1 on s1 but 2 on s3" in log_of(name)
    await restart(cluster, "s3")
    assert "min.insync" not in await run_command("cluster status --wait", *cluster.addresses("s1"))


@scenario
async def test_a_member_with_another_secret_is_named_until_it_stops(cluster):
    await form_quiet(cluster, {"clustering.secret": OLD})
    await stop(cluster, "s3")
    cluster.start("s3", {"clustering.secret": NEW})
    async with cluster.client("s1") as client:
        text = "s1: there is no link to s3: s1 has another clustering.secret than s3"
        await poll(client.cluster.status, lambda status: text in lines(status))
        await wait_log("s3", "waiting for the cluster: there is no link to s1: s1 has another")
        await stop(cluster, "s3")
        await poll(client.cluster.status, lambda status: "secret" not in lines(status))


@scenario
async def test_a_new_server_with_another_secret_is_named(cluster):
    await form_quiet(cluster, {"clustering.secret": OLD})
    add(cluster, "s4")
    cluster.start("s4", {"clustering.secret": NEW, "clustering.raft.bootstrap.peers": ()})
    async with cluster.client("s1") as client:
        text = "cannot join, because its clustering.secret is not that of the cluster"
        await poll(client.cluster.status, lambda status: text in lines(status))
        await wait_log("s4", "with another clustering.secret than this server")
        await stop(cluster, "s4")
        await start(cluster, "s4")
        assert "secret" not in lines(await client.cluster.status())


@scenario
async def test_a_different_new_secret_is_named_before_the_transition_ends(cluster):
    await form_quiet(cluster, {"clustering.secret": OLD})
    for name, secret in {"s1": NEW, "s2": NEW, "s3": f"{NEW} with a typo"}.items():
        await stop(cluster, name)
        await start(cluster, name, settings={"clustering.secret": secret, "transition.old.secret": OLD})
        output = await run_command("cluster status --wait", *cluster.addresses("s1"))
        assert "transition.old.secret is needed by s3" in output, output
    assert "s3: transition.old.secret is needed by s1" in output, output
