"""Servers that have lost messages or metadata get them back from the others."""

import os
import shutil
from functools import partial

import pytest
import trio
from virtual_cluster.calls import (
    all_values,
    create,
    described,
    isr,
    own_values,
    reassign,
    rpc,
    send,
    send_all,
    values,
    wait_moved,
)
from virtual_cluster.disk import LOGS
from virtual_cluster.offline_commands import accept_loss
from virtual_cluster.scenarios import scenario
from virtual_cluster.servers import (
    choose_leader,
    create_on,
    failure_of,
    files_with,
    flip_bit,
    form_quiet,
    leader,
    log_of,
    restart,
    segments,
    start,
    stop,
    wait_isr,
    wait_log,
    wait_state,
)
from virtual_cluster.steps import STREAM, prepare, wait_healthy

from liftbridge.admin.health import reasons
from liftbridge.broker.datadir.manifest import load_manifest
from liftbridge.log.files import log_key
from liftbridge.log.manifest import MANIFEST_FILE
from liftbridge.proto import api_pb2

VALUES = [b"%d" % number for number in range(100)]


async def form_filled(cluster, size=3):
    """Form a cluster in which s1 leads the stream, and all servers have its messages."""
    await form_quiet(cluster, size=size)
    await create("s1", replicationFactor=size)
    await choose_leader(cluster, "s1")
    await send_all("s1", VALUES)


async def start_as_doubtful_leader(cluster, name):
    """Start a server whose log has a damaged end, and end its wait for the other replicas."""
    await start(cluster, name)
    await trio.sleep(10)
    assert not (await described(name)).leader
    await rpc(name, "ElectLeaders", stream=STREAM, unclean=True)
    assert await leader(cluster) == name


def cut_log(cluster, name, *, unnoticed):
    """Cut the only log of a server to half. Without the index file it looks as if it was never longer."""
    (log,) = segments(cluster, name)
    os.truncate(log, len(log.read_bytes().rstrip(b"\0")) // 2)
    if unnoticed:
        log.with_suffix(".index").unlink(missing_ok=True)


def destroy_log(directory):
    """Delete a log so that its server cannot restore it from the open files."""
    for path in directory.glob("*.log"):
        os.truncate(path, 0)
    shutil.rmtree(directory)


@pytest.mark.parametrize("loss", ["unnoticed", "noticed"])
@scenario
async def test_leader_has_all_messages_after_a_common_start(cluster, loss):
    """The damaged server ran last, so the metadata lists only that one as in sync."""
    await form_filled(cluster)
    await stop(cluster, "s2", "s3", "s1")
    cut_log(cluster, "s1", unnoticed=loss == "unnoticed")
    await start(cluster, *cluster.names)
    assert await values(await leader(cluster), len(VALUES)) == VALUES
    await wait_isr(cluster)
    assert await own_values("s1", len(VALUES)) == VALUES


@scenario
async def test_longest_log_leads_if_no_replica_knows_of_a_loss(cluster):
    """The servers die before their manifests mention the messages, and no write-ahead log has a copy."""
    await form_quiet(cluster, {"streams.write.ahead.bytes": 0})
    await create_on(cluster, "s1", "s2", "s3")
    await send_all("s1", VALUES)
    cluster.kill(*cluster.names)
    cut_log(cluster, "s1", unnoticed=True)
    await start(cluster, *cluster.names)
    assert await leader(cluster) != "s1"
    assert await values(await leader(cluster), len(VALUES)) == VALUES


@pytest.mark.parametrize("loss", ["power", "disk"])
@scenario
async def test_replica_that_may_have_lost_messages_waits_for_the_one_that_has_them(cluster, loss):
    await form_quiet(cluster, size=5)
    await create_on(cluster, "s4", "s5", minIsr={"value": 2}, syncPolicy="never")
    await send_all("s4", VALUES)
    cluster.kill("s5")
    cluster.kill("s4", power_lost=True)
    if loss == "disk":
        shutil.rmtree(cluster.directories["s4"])
    await wait_state("s1", "s5", "FENCED")
    await start(cluster, "s4")
    await trio.sleep(8)  # longer than an election waits for absent replicas
    assert not (await described("s1")).leader
    await start(cluster, "s5")
    assert await values(await leader(cluster), len(VALUES)) == VALUES


@scenario
async def test_replica_claims_only_what_it_has_while_it_is_refilled(cluster):
    """Its leader still knows how long its log was before the disk was lost (J-11, J-15)."""
    await form_quiet(cluster)
    await create_on(cluster, "s1", "s2", "s3")
    for value in VALUES:
        await send("s1", value.ljust(15_000))
    cluster.kill("s3")
    shutil.rmtree(cluster.directories["s3"])
    await wait_isr(cluster, "s1", "s2")
    cluster.network.link("s1", ["s3"], 0.01, 500_000)
    await start(cluster, "s3")
    with trio.fail_after(30):
        while "s3" not in await isr("s1"):
            own = await described("s3")
            assert own.highWatermark <= own.newestOffset, "s3 calls a message committed that it lacks"
            await trio.sleep(0.2)
    assert (await described("s3")).newestOffset == len(VALUES) - 1, "s3 is in sync without all messages"


@scenario
async def test_server_with_lost_messages_leaves_the_isr_until_it_catches_up(cluster):
    await form_filled(cluster)
    cluster.kill("s2")
    cut_log(cluster, "s2", unnoticed=True)
    await start(cluster, "s2")
    await wait_isr(cluster)
    cluster.kill("s1")
    assert await values(await leader(cluster), len(VALUES)) == VALUES
    assert await own_values("s2", len(VALUES)) == VALUES


@scenario
async def test_paused_partition_gets_a_complete_leader_after_a_resume(cluster):
    """During the pause, the damaged server gets the lost messages, and then becomes the leader."""
    await form_filled(cluster)
    await rpc("s1", "PauseStream", name=STREAM)
    cluster.kill("s2")
    cut_log(cluster, "s2", unnoticed=True)
    await start(cluster, "s2")
    while (name := await leader(cluster)) != "s2":
        await wait_isr(cluster)
        await restart(cluster, name)
    assert (await send("s2", b"after")).offset == len(VALUES)
    assert await values(await leader(cluster), len(VALUES) + 1) == [*VALUES, b"after"]


@scenario
async def test_paused_partition_is_repaired_if_its_last_in_sync_replica_is_damaged(cluster):
    await form_filled(cluster)
    await trio.sleep(2)
    await rpc("s1", "PauseStream", name=STREAM)
    await stop(cluster, "s2", "s3", "s1")
    cut_log(cluster, "s1", unnoticed=False)
    await start(cluster, *cluster.names)
    await wait_log("s1", "are repaired from")
    assert (await described("s3")).paused
    assert (await send(await leader(cluster), b"after")).offset == len(VALUES)
    await wait_isr(cluster)
    assert await own_values("s1", len(VALUES) + 1) == [*VALUES, b"after"]


@scenario
async def test_old_copy_of_a_data_directory_catches_up(cluster):
    await form_filled(cluster)
    await stop(cluster, "s1")
    shutil.copytree(cluster.directories["s1"], "copy")
    await start(cluster, "s1")
    await create("s2", "later", replicationFactor=3)
    await send_all("s2", VALUES)
    cluster.kill("s1")
    shutil.rmtree(cluster.directories["s1"])
    os.rename("copy", cluster.directories["s1"])
    await start(cluster, "s1")
    await wait_log("s1", "because its data directory was restored from an outdated copy")
    await wait_isr(cluster)
    assert await own_values("s1", 2 * len(VALUES)) == VALUES * 2
    await wait_isr(cluster, stream="later")
    await wait_healthy(cluster)


@scenario
async def test_server_with_an_empty_disk_gets_all_replicas(cluster):
    await form_filled(cluster)
    cluster.kill("s1")
    shutil.rmtree(cluster.directories["s1"])
    await start(cluster, "s1")
    await wait_isr(cluster)
    assert await own_values("s1", len(VALUES)) == VALUES


@scenario
async def test_server_without_its_logs_does_not_lead(cluster):
    """Its metadata still says that it is in sync."""
    await form_filled(cluster, size=2)
    await trio.sleep(2)
    cluster.kill(*cluster.names)
    shutil.rmtree(cluster.directories["s1"] / "streams")
    await start(cluster, *cluster.names)
    await wait_log("s1", "the offsets 0 to 99 are lost")
    assert await values(await leader(cluster), len(VALUES)) == VALUES
    await wait_log("s1", "the offsets 0 to 99 are repaired from s2")


async def form_with_snapshot(cluster):
    """Form a cluster in which s1 and s2 have the messages, and a start finds their stream in its snapshot."""
    await form_quiet(cluster, {"clustering.raft.snapshot.threshold": 1, "streams.sync.policy": "never"})
    await create("s1", replicationFactor=2, minIsr={"value": 2})
    await reassign("s1", ["s1", "s2"])
    await wait_moved("s1")
    await send_all("s1", VALUES)
    await trio.sleep(10)


@scenario
async def test_logs_that_are_mounted_after_an_interrupted_start_are_complete(cluster):
    await form_with_snapshot(cluster)
    cluster.kill(*cluster.names)
    logs = cluster.directories["s1"] / "streams"
    os.rename(logs, "unmounted")
    cluster.start("s1")
    await trio.sleep(5)
    await stop(cluster, "s1")
    shutil.rmtree(logs)
    os.rename("unmounted", logs)
    shutil.rmtree(cluster.directories["s2"] / "streams")
    await start(cluster, *cluster.names)
    await wait_healthy(cluster)
    assert await all_values(await leader(cluster)) == VALUES
    assert "are repaired" not in log_of("s1")


@pytest.mark.parametrize("loss", ["directory", "power"])
@scenario
async def test_loss_is_reported_after_an_interrupted_start(cluster, loss):
    """The first start ends before it can tell the cluster."""
    await form_with_snapshot(cluster)
    cluster.kill("s1", power_lost=loss == "power")
    cluster.kill("s2", "s3")
    if loss == "directory":
        shutil.rmtree(cluster.directories["s1"] / "streams")
    cluster.start("s1")
    await trio.sleep(5)
    cluster.kill("s1")
    await start(cluster, "s1", "s3")
    await trio.sleep(20)
    await start(cluster, "s2")
    await wait_healthy(cluster)
    assert await all_values(await leader(cluster)) == VALUES
    await restart(cluster, "s1")
    assert log_of("s1").count("the offsets 0 to 99 are repaired") == (loss == "directory")


async def delete_unreadable_log(cluster, directory):
    cluster.kill("s1")
    (directory / f"{len(VALUES) + 1:020}.log").mkdir()
    await start(cluster, "s1")
    await wait_log("s1", "the log cannot be opened")
    await trio.sleep(10)
    shutil.rmtree(directory)


async def fail_sync(cluster):
    cluster.disks["s1"].fail(only=LOGS)
    await send("s1", b"unacked", ackPolicy=api_pb2.NONE)
    await wait_log("s1", "fsync failed")
    cluster.disks["s1"].repair()


async def delete_failed_log(cluster, directory):
    await fail_sync(cluster)
    destroy_log(directory)


async def cut_failed_log(cluster, directory):
    await fail_sync(cluster)
    cut_log(cluster, "s1", unnoticed=True)


async def delete_paused_log(cluster, directory):
    await rpc("s1", "PauseStream", name=STREAM)
    await trio.sleep(1)
    shutil.rmtree(directory)
    await send("s1", b"resumes", ackPolicy=api_pb2.NONE)


LOSSES = {
    "unreadable": delete_unreadable_log,
    "failed": delete_failed_log,
    "cut": cut_failed_log,
    "paused": delete_paused_log,
}


async def form_with_two_replicas(cluster, settings=None):
    await form_quiet(cluster, settings)
    await create("s1", replicationFactor=2, durability="standard")
    await reassign("s1", ["s1", "s2"])
    await wait_moved("s1")


async def form_with_last_in_sync_replica(cluster):
    """Form a cluster in which only s1 is in sync, and return the directory of its log. s2 has all messages,
    but is down."""
    await form_with_two_replicas(cluster)
    await send_all("s1", VALUES)
    await trio.sleep(2)
    cluster.kill("s2")
    await wait_isr(cluster, "s1")
    return segments(cluster, "s1")[0].parent


async def status_text(cluster):
    async with cluster.client() as client:
        status = await client.cluster.status()
    return "; ".join(reason for partition in status.troubled for reason in reasons(partition))


async def expect_repair(cluster, expected=VALUES):
    """Check that s1 gets its messages from s2, which is out of sync and has the only copy."""
    await trio.sleep(20)
    await start(cluster, "s2")
    await wait_isr(cluster, "s1", "s2")
    assert await all_values(await leader(cluster)) == expected
    for name in ("s1", "s2"):
        assert await own_values(name, len(expected)) == expected


@pytest.mark.parametrize("loss", LOSSES)
@scenario
async def test_last_in_sync_replica_is_repaired_after_a_loss_while_it_runs(cluster, loss):
    await LOSSES[loss](cluster, await form_with_last_in_sync_replica(cluster))
    await expect_repair(cluster, [*VALUES, b"resumes"] if loss == "paused" else VALUES)


async def lose_without_controller(cluster, lose):
    """Let s1 notice that `lose` has damaged its log while it cannot report that."""
    cluster.disks["s1"].fail(only=LOGS)
    await send("s1", b"unacked", ackPolicy=api_pb2.NONE)
    await wait_log("s1", "fsync failed")
    cluster.kill("s3")
    await wait_log("s1", "can reach no controller")  # a report in its Raft log would take effect later
    cluster.disks["s1"].repair()
    lose()
    await wait_log("s1", "are lost")
    await trio.sleep(1)


@pytest.mark.sample("cut-power", "cut-stop", "deleted-kill")
@pytest.mark.parametrize(
    ("loss", "end"), [("cut", "kill"), ("cut", "power"), ("cut", "stop"), ("deleted", "kill")]
)
@scenario
async def test_restart_does_not_forget_an_unreported_loss(cluster, loss, end):
    directory = await form_with_last_in_sync_replica(cluster)
    cut, delete = partial(cut_log, cluster, "s1", unnoticed=True), partial(destroy_log, directory)
    await lose_without_controller(cluster, cut if loss == "cut" else delete)
    if end == "stop":
        await stop(cluster, "s1")
    else:
        cluster.kill("s1", power_lost=end == "power")
    cluster.start("s1")  # this start cannot report the loss either
    await trio.sleep(10)
    cluster.kill("s1")
    await start(cluster, "s1", "s3")
    await expect_repair(cluster)


@scenario
async def test_short_log_that_is_restored_in_time_leads(cluster):
    directory = await form_with_last_in_sync_replica(cluster)
    shutil.copytree(directory, "copy")
    await lose_without_controller(cluster, partial(cut_log, cluster, "s1", unnoticed=True))
    cluster.kill("s1")
    shutil.copytree("copy", directory, dirs_exist_ok=True)
    await start(cluster, "s1", "s3")
    assert await all_values(await leader(cluster)) == VALUES


@scenario
async def test_log_without_segments_counts_as_lost(cluster):
    directory = await form_with_last_in_sync_replica(cluster)
    cluster.kill("s1")
    for file in (*directory.glob("*.log"), *directory.glob("*.index")):
        file.unlink()
    await start(cluster, "s1")
    await expect_repair(cluster)


@scenario
async def test_log_that_is_lost_with_the_manifest_needs_an_unclean_election(cluster):
    """Nothing shows whether s2 has all that s1 had."""
    directory = await form_with_last_in_sync_replica(cluster)
    await stop(cluster, "s1")
    shutil.rmtree(directory)
    (cluster.directories["s1"] / MANIFEST_FILE).unlink()
    await start(cluster, "s1", "s2")
    await trio.sleep(20)
    assert not (await described("s3")).leader
    await rpc("s3", "ElectLeaders", stream=STREAM, unclean=True)
    await wait_isr(cluster, "s1", "s2")
    assert await own_values("s1", len(VALUES)) == VALUES


@pytest.mark.parametrize("end", ["returns", "forced"])
@scenario
async def test_replica_without_a_manifest_waits_for_all_others(cluster, end):
    await form_with_last_in_sync_replica(cluster)
    await stop(cluster, "s1")
    (cluster.directories["s1"] / MANIFEST_FILE).unlink()
    await start(cluster, "s1")
    await trio.sleep(20)
    assert not (await described("s3")).leader
    assert "start s2" in await status_text(cluster)
    if end == "returns":
        await start(cluster, "s2")
    else:
        await rpc("s3", "ElectLeaders", stream=STREAM, unclean=True)
    assert await all_values(await leader(cluster)) == VALUES


@scenario
async def test_accepted_loss_is_repaired_if_a_running_replica_has_the_messages(cluster):
    await form_filled(cluster)
    await stop(cluster, "s1")
    cut_log(cluster, "s1", unnoticed=True)
    accept_loss(cluster, "s1")
    await start(cluster, "s1")
    await wait_log("s1", "are repaired from")
    for name in cluster.names:
        assert await own_values(name, len(VALUES)) == VALUES


@scenario
async def test_offsets_that_are_given_up_disappear_from_a_replica_that_returns(cluster):
    await form_with_last_in_sync_replica(cluster)
    await send("s1", b"later")
    await stop(cluster, "s1")
    (log,) = segments(cluster, "s1")
    os.truncate(log, 4096)
    accept_loss(cluster, "s1")
    await start(cluster, "s1")
    await wait_log("s1", "the lost offsets 0 to 100 are given up")
    assert (await send("s1", b"new")).offset == len(VALUES) + 1
    await start(cluster, "s2")
    await wait_log("s2", "messages that the cluster has given up are kept")
    await wait_healthy(cluster)
    await choose_leader(cluster, "s2")
    assert await all_values("s2") == [b"new"]


@scenario
async def test_follower_keeps_committed_messages_that_its_leader_has_lost_unnoticed(cluster):
    """s1 loses its last message and every record of it, and s2 starts late."""
    await form_with_two_replicas(cluster)
    await choose_leader(cluster, "s1")
    await send_all("s1", VALUES)
    await trio.sleep(2)
    files = [
        *segments(cluster, "s1"),
        *(cluster.directories["s1"] / name for name in (MANIFEST_FILE, "revision")),
    ]
    saved = {path: path.read_bytes() for path in files}
    await send("s1", b"only copy")
    await stop(cluster, "s2")
    await wait_isr(cluster, "s1")
    cluster.kill("s1")
    for path, content in saved.items():
        path.write_bytes(content)
    cluster.kill("s3")
    for name in ("s2", "s3"):  # or they would tell s1 that it is outdated
        (cluster.directories[name] / "revision").unlink()
    await start(cluster, "s1", "s3")
    await send(await leader(cluster), b"other")
    for _ in range(2):
        await start(cluster, "s2")
        await trio.sleep(10)
        assert "s2 cannot follow, because it keeps the committed offsets 100 to 100" in await status_text(
            cluster
        )
        await stop(cluster, "s2")
        (log,) = files_with(cluster, "s2", b"only copy")
        assert log.parent.name == "0"
    shutil.rmtree(log.parent)  # as the status advises
    await start(cluster, "s2")
    await wait_healthy(cluster)
    assert await own_values("s2", len(VALUES) + 1) == [*VALUES, b"other"]


LARGE = [value.ljust(400) for value in VALUES]


async def send_in_four_epochs(cluster):
    for first in range(0, len(LARGE), 25):
        await choose_leader(cluster, "s1" if first % 2 else "s2")
        await send_all("s1", LARGE[first : first + 25])
    await trio.sleep(2)


def lose_last_epochs(cluster, damage):
    """Destroy the last two epochs of `send_in_four_epochs` on s1."""
    (log,) = segments(cluster, "s1")
    content = log.read_bytes()
    first = content.index(LARGE[40])
    if damage == "end":
        os.truncate(log, first)
    elif damage == "middle":
        end = content.index(LARGE[-1]) + 1
        log.write_bytes(content[:first].ljust(end, b"?") + content[end:])
        log.with_suffix(".index").unlink()
    else:
        log.unlink()


async def form_with_epochs_on_the_last_in_sync_replica(cluster):
    """Snapshots let a start open the log before it has reached the other servers."""
    await form_with_two_replicas(cluster, {"clustering.raft.snapshot.threshold": 1})
    await send_in_four_epochs(cluster)
    cluster.kill("s2")
    await wait_isr(cluster, "s1")


@pytest.mark.sample("middle", "all")
@pytest.mark.parametrize("damage", ["end", "middle", "all"])
@scenario
async def test_epochs_that_damage_hides_are_repaired_from_an_outdated_follower(cluster, damage):
    await form_with_epochs_on_the_last_in_sync_replica(cluster)
    await restart(cluster, "s1")
    await send(await leader(cluster), b"later")
    await stop(cluster, "s1")
    lose_last_epochs(cluster, damage)
    if damage == "middle":
        await start(cluster, "s1")
        await leader(cluster)
    else:
        await start_as_doubtful_leader(cluster, "s1")
    await start(cluster, "s2")
    await trio.sleep(20)
    assert await values("s1", len(LARGE)) == LARGE
    assert ("no replica has the offsets 100 to 100" in await status_text(cluster)) == (damage != "middle")


@pytest.mark.sample("end")
@pytest.mark.parametrize("damage", ["end", "all"])
@scenario
async def test_lost_end_is_repaired_from_a_follower_that_is_out_of_sync(cluster, damage):
    await form_with_epochs_on_the_last_in_sync_replica(cluster)
    await stop(cluster, "s1")
    lose_last_epochs(cluster, damage)
    await start_as_doubtful_leader(cluster, "s1")
    await start(cluster, "s2")
    await wait_log("s1", "are repaired from s2")
    assert await own_values("s1", len(LARGE)) == LARGE


@scenario
async def test_epoch_of_a_lost_end_is_known_after_an_interrupted_start(cluster):
    await form_with_epochs_on_the_last_in_sync_replica(cluster)
    await stop(cluster, "s1", "s3")
    lose_last_epochs(cluster, "end")
    cluster.start("s1")  # this start deletes the index
    await trio.sleep(10)
    cluster.kill("s1")
    await start(cluster, "s1", "s3")
    await expect_repair(cluster, LARGE)


@pytest.mark.sample("all")
@pytest.mark.parametrize("damage", ["end", "all"])
@scenario
async def test_partition_waits_for_the_only_replica_that_is_neither_outdated_nor_damaged(cluster, damage):
    """s3 ends in a later epoch than the intact part of s1, but has missed the last messages."""
    await form_quiet(cluster)
    await create("s1", replicationFactor=3, minIsr={"value": 2})
    await send_in_four_epochs(cluster)
    await stop(cluster, "s3")
    await send("s1", b"missed")
    await stop(cluster, "s2", "s1")
    lose_last_epochs(cluster, damage)
    await start(cluster, "s1", "s3")
    await trio.sleep(20)
    assert not (await described("s3")).leader
    await start(cluster, "s2")
    await wait_isr(cluster)
    for name in cluster.names:
        assert await own_values(name, len(LARGE) + 1) == [*LARGE, b"missed"]


@pytest.mark.sample("end")
@pytest.mark.parametrize("damage", ["end", "all"])
@scenario
async def test_outdated_replica_is_not_elected_instead_of_the_last_in_sync_one(cluster, damage):
    """The offset of the lost message must not be used again."""
    await form_with_epochs_on_the_last_in_sync_replica(cluster)
    await send("s1", b"missed")
    await stop(cluster, "s1", "s3")
    lose_last_epochs(cluster, damage)
    await start(cluster, *cluster.names)
    assert (await send(await leader(cluster), b"later")).offset == len(LARGE) + 1


@scenario
async def test_hole_is_not_filled_with_messages_that_were_never_committed(cluster):
    """The damage on s1 hides the leader epoch in which the last offsets of s2 were used again."""
    await form_with_two_replicas(cluster)
    await choose_leader(cluster, "s2")
    await send_all("s2", LARGE)
    await trio.sleep(2)
    cluster.network.cut("s2", "s1", "s3")
    await send_all("s2", [b"uncommitted"] * 20, ackPolicy=api_pb2.LEADER)
    cluster.kill("s2")
    await wait_isr(cluster, "s1")
    cluster.network.heal()  # any earlier, and the messages that are under way would reach s1
    await send_all("s1", [b"acked"] * 10)
    await stop(cluster, "s1")
    (own,) = segments(cluster, "s1")
    os.truncate(own, own.read_bytes().index(LARGE[-1]))

    await start_as_doubtful_leader(cluster, "s1")
    await start(cluster, "s2")
    await trio.sleep(20)
    assert not files_with(cluster, "s1", b"uncommitted")
    assert await values("s1", len(LARGE)) == LARGE
    assert "no replica has the offsets 100 to 109" in await status_text(cluster)


@scenario
async def test_diverged_follower_with_a_lost_end_gets_the_log_of_the_leader(cluster):
    await form_with_two_replicas(cluster, {"clustering.raft.snapshot.threshold": 1})
    await choose_leader(cluster, "s2")
    await send("s2", b"first")
    await trio.sleep(2)
    cluster.network.cut("s2", "s1", "s3")
    for value in LARGE[:20]:
        await send("s2", value, ackPolicy=api_pb2.LEADER)
    await stop(cluster, "s2")
    cluster.network.heal()
    await wait_isr(cluster, "s1")
    await send_all("s1", VALUES)
    (log,) = segments(cluster, "s2")
    os.truncate(log, log.read_bytes().index(LARGE[10]))
    await start(cluster, "s2")
    await wait_isr(cluster, "s1", "s2")
    assert await own_values("s2", len(VALUES) + 1) == [b"first", *VALUES]
    assert "truncating the log at offset 1;" in log_of("s2")


@scenario
async def test_stop_right_after_a_deletion_is_not_reported_as_a_loss(cluster):
    await form_filled(cluster)
    await trio.sleep(10)
    key = log_key(segments(cluster, "s2")[0].parent)
    await rpc("s1", "DeleteStream", name=STREAM)
    await restart(cluster, "s2")
    await trio.sleep(1)
    assert "are lost" not in log_of("s2")
    assert not load_manifest(cluster.directories["s2"]).get(key)


# Damaged metadata.


def damage_journal(cluster, name):
    """Damage a record that is followed by others, and return the file."""
    (journal,) = cluster.directories[name].glob("metadata/journal-*")
    flip_bit(journal, 1034)
    return journal


@scenario
async def test_damaged_metadata_stops_a_server_needed_for_a_majority(cluster):
    await form_quiet(cluster, size=2)
    await stop(cluster, "s2")
    journal = damage_journal(cluster, "s2")
    damaged = journal.read_bytes()
    cluster.start("s2")
    assert "is damaged at byte 1024" in str(await failure_of(cluster, "s2"))
    assert journal.read_bytes() == damaged


@scenario
async def test_metadata_is_replaced_when_two_others_answer(cluster):
    await form_filled(cluster)
    await stop(cluster, "s1")
    damage_journal(cluster, "s1")
    await start(cluster, "s1")
    await wait_log("s1", "is damaged at byte 1024")
    await wait_log("s1", "The metadata is copied from s2, s3")
    await wait_isr(cluster)
    await create("s1", "later", replicationFactor=3)
    assert (await send("s1", b"new")).offset == len(VALUES)
    assert await values(await leader(cluster), len(VALUES)) == VALUES


@scenario
async def test_flipped_bit_in_the_format_version_of_metadata_is_damage_and_not_a_newer_release(cluster):
    await form_filled(cluster)
    await stop(cluster, "s1")
    (journal,) = cluster.directories["s1"].glob("metadata/journal-*")
    flip_bit(journal, 10)
    await start(cluster, "s1")
    await wait_log("s1", "The metadata is copied from s2, s3")
    await wait_isr(cluster)


@pytest.mark.sample("killed")
@pytest.mark.parametrize("end", ["stopped", "killed"])
@scenario
async def test_server_with_a_shortened_journal_does_not_outvote_the_only_complete_one(cluster, end):
    await form_filled(cluster)
    await stop(cluster, "s3")
    (journal,) = cluster.directories["s2"].glob("metadata/journal-*")
    size = journal.stat().st_size
    await create("s1", "newer", replicationFactor=2)
    await send("s2", b"x", "newer")
    if end == "killed":
        cluster.kill("s1", "s2")
    else:
        await stop(cluster, "s2")
        await stop(cluster, "s1")
    os.truncate(journal, size)
    cluster.start("s3")
    cluster.start("s2")
    assert "has lost its end" in str(await failure_of(cluster, "s2"))
    await start(cluster, "s1")
    await start(cluster, "s2")
    await wait_log("s2", "The metadata is copied from s1, s3")
    await wait_healthy(cluster)
    assert await all_values("s2", "newer") == [b"x"]


@scenario
async def test_metadata_and_identity_are_replaced_together(cluster):
    await form_filled(cluster)
    await stop(cluster, "s1")
    damage_journal(cluster, "s1")
    (cluster.directories["s1"] / "liftbridge").write_bytes(b"?")
    await start(cluster, "s1")
    await wait_log("s1", "The metadata is copied from s2, s3")
    await wait_isr(cluster)
    assert await own_values("s1", len(VALUES)) == VALUES


@scenario
async def test_cursors_after_the_last_running_server_loses_its_disk(cluster):
    await cluster.form()
    await prepare(cluster)
    async with cluster.client() as client:
        await client.set_cursor("c", STREAM, 0, 7)
    await stop(cluster, "s1", "s2")
    cluster.kill("s3")
    shutil.rmtree(cluster.directories["s3"])
    await start(cluster, *cluster.names)
    async with cluster.client() as client:
        assert await client.fetch_cursor("c", STREAM, 0) == 7
