"""The harness repeats runs exactly, reports failures, and causes the faults that it promises."""

import os
import subprocess
import threading
import time
from types import SimpleNamespace

import pytest
import trio
from disk.powerloss import tree_of
from virtual_cluster.disk import JOURNAL, LOGS
from virtual_cluster.network import PORTS, as_stream
from virtual_cluster.runs import Run
from virtual_cluster.scenarios import RunServer, run_server, scenario
from virtual_cluster.steps import STREAM, numbers, prepare, publish, read_all, within
from virtual_cluster.world import CURRENT, Process, world

from liftbridge.client import LiftbridgeError


@scenario
async def eventful_run(cluster):
    await cluster.form()
    leader = await prepare(cluster)
    cluster.disks[cluster.others(leader)[0]].slow_down(0.1)
    cluster.kill(leader)
    async with cluster.client() as client:
        await publish(client, [11])


def test_same_seed_gives_same_log_and_traffic():
    def execute(server, seed):
        result = server.execute(run := Run(__name__, "eventful_run", {}, seed))
        assert not result.failure, result.report(run)
        return SimpleNamespace(log=result.log, traffic=result.traffic)

    other_seed, first, another_process = execute(run_server, 2), execute(run_server, 1), RunServer()
    try:
        assert execute(another_process, 1) == first
    finally:
        another_process.close()
    assert other_seed.log != first.log
    assert other_seed.traffic != first.traffic


@scenario
async def failing_run(cluster, text):
    await cluster.form(size=2)
    raise AssertionError(text)


def test_failure_shows_merged_log_and_command_that_repeats_it():
    real = time.monotonic, os.fsync, threading.Thread.start
    with pytest.raises(pytest.fail.Exception) as failure:
        failing_run(text="on purpose")
    report = str(failure.value)
    assert "AssertionError: on purpose" in report
    assert [line.split()[1] for line in sorted(report.splitlines()) if "serving clients" in line] in (
        ["s1", "s2"],
        ["s2", "s1"],
    )
    command = report.rpartition("To repeat this run: ")[2]
    repeated = subprocess.run(command, shell=True, capture_output=True, text=True)
    assert repeated.returncode == 1
    assert repeated.stdout.partition("Traceback")[0] == report.partition("Traceback")[0]
    assert (time.monotonic, os.fsync, threading.Thread.start) == real


@scenario
async def test_one_way_cut_holds_back_one_direction_until_it_heals(cluster):
    client = CURRENT.get()
    CURRENT.set(Process("s1"))
    listener = world.network.listen(PORTS["s1"])
    CURRENT.set(client)
    near = as_stream(await world.network.connect(PORTS["s1"]))
    far = await listener.accept()

    cluster.network.cut_one_way("client", "s1")
    await near.send_all(b"held")
    await far.send_all(b"passes")
    assert await near.receive_some() == b"passes"
    with trio.move_on_after(100) as waiting:
        await far.receive_some()
    assert waiting.cancelled_caught
    cluster.network.heal("s1")
    assert await far.receive_some() == b"held"


@scenario
async def test_sync_faults_reach_logs_and_journal(cluster):
    await cluster.form(size=1)
    disk = cluster.disks[await prepare(cluster, "controller")]
    async with cluster.client() as client:

        async def durations():
            began = world.now()
            await publish(client, [11])
            published = world.now()
            await client.cluster.edit_stream(STREAM, retention_max_messages=int(published * 1e6))
            return round(published - began), round(world.now() - published)

        disk.slow_down(1, only=LOGS)
        assert await durations() == (1, 0)
        disk.slow_down(1, only=JOURNAL)
        assert await durations() == (0, 1)

        disk.hang()
        with trio.move_on_after(2) as waiting:
            await publish(client, [12])
        assert waiting.cancelled_caught
        disk.repair()
        with within(1, "acks resume"):
            await publish(client, [13])

        disk.fail()
        with pytest.raises(LiftbridgeError):
            await publish(client, [14], timeout=1)


@scenario
async def test_paused_server_responds_only_after_it_resumes(cluster):
    await cluster.form(size=1)
    assert cluster.readiness("s1").ready
    cluster.pause("s1")
    with trio.move_on_after(1) as waiting:
        await cluster.health("s1")
    assert waiting.cancelled_caught
    cluster.resume("s1")
    assert await cluster.health("s1") == "SERVING"


@pytest.mark.parametrize(("policy", "fault"), [("always", "power"), ("never", "kill"), ("never", "power")])
@scenario
async def test_power_loss_drops_only_what_was_not_synced(cluster, policy, fault):
    await cluster.form(size=1)
    await prepare(cluster, "s1", sync_policy=policy)
    cluster.kill("s1", power_lost=fault == "power")
    cluster.start("s1")
    await cluster.wait_serving("s1")
    async with cluster.client() as client:
        await publish(client, [11])
    assert await read_all(cluster) == numbers(11 if (policy, fault) == ("never", "power") else 1, 11)


@scenario
async def test_sync_covers_only_what_was_written_before_it_began(cluster):
    machine = cluster.machine("s1")
    file = machine.disk.directory.with_name("file")

    def write_and_sync(data):
        with file.open("r+b" if file.exists() else "wb", buffering=0) as opened:
            opened.seek(0, os.SEEK_END)
            opened.write(data)
            os.fsync(opened.fileno())
        os.fsync(os.open(file.parent, os.O_RDONLY))

    CURRENT.set(Process("s1", machine))
    machine.disk.slow_down(1)
    async with trio.open_nursery() as tasks:
        tasks.start_soon(trio.to_thread.run_sync, write_and_sync, b"synced")
        await trio.sleep(0.5)
        os.pwrite(os.open(file, os.O_WRONLY), b" during the sync", len(b"synced"))
    machine.disk.hang()
    cluster.tasks.start_soon(trio.to_thread.run_sync, write_and_sync, b" during a hang")
    await trio.sleep(1)
    file.with_name("unsynced name").touch()

    machine.disk.note_stop()
    machine.disk.lose_power(machine.time_ns(), torn=False)
    assert {path.name: path.read_bytes() for path in file.parent.iterdir()} == {"file": b"synced"}


@scenario
async def test_each_machine_has_its_own_clock(cluster):
    await cluster.form()
    leader = await prepare(cluster)
    cluster.machines[leader].set_clock(3600)
    async with cluster.client() as client:
        await publish(client, [11])
        assert round((await client.latest(STREAM)).timestamp / 1e9 - time.time()) == 3600
    await trio.sleep(2)
    assert [line.split()[1] for line in world.lines if "this machine was set forward" in line] == [leader]


@scenario
async def test_killed_server_runs_no_more_code(cluster):
    await cluster.form(size=1)
    await prepare(cluster, "s1")
    cluster.kill("s1")
    files, logged = tree_of(cluster.directories["s1"]), len(world.lines)
    await trio.sleep(100)
    assert (tree_of(cluster.directories["s1"]), len(world.lines)) == (files, logged)


@scenario
async def test_watchdog_thread_of_the_client_extends_a_lease(cluster):
    """The worker's connection is silent, so only its thread can keep the job."""
    await cluster.form(size=1)
    await prepare(cluster, "s1")
    async with cluster.client() as client, client.queue(STREAM, group="q", lease=2) as jobs:
        job = await anext(aiter(jobs))
        cluster.network.forget("client", "s1")
        await trio.sleep(5)
        async with cluster.client() as observer:
            (queue,) = await observer.cluster.queues(STREAM)
        assert job.offset in [each.offset for each in queue.partitions[0].open_jobs]
        assert queue.in_progress
        await job.done()


@scenario
async def test_connections_share_the_rate_of_a_link(cluster):
    await check_shared_link(cluster, 2_500_000)


@scenario
async def test_wide_link_reaches_its_rate(cluster):
    await check_shared_link(cluster, 100_000_000, seconds=0.5)


async def check_shared_link(cluster, rate, seconds=4):
    async def receive(stream):
        received = 0
        while data := await stream.receive_some(1 << 20):
            received += len(data)
        totals.append(received)

    async def send(stream):
        await stream.send_all(bytes(size))
        await stream.aclose()

    size, totals, own = int(rate * seconds / 2), [], CURRENT.get()
    CURRENT.set(Process("far"))
    listener = cluster.network.listen(5000)
    CURRENT.set(own)
    cluster.network.link("far", [own.name], 0.1, rate)
    async with trio.open_nursery() as tasks:
        pairs = [(as_stream(await cluster.network.connect(5000)), await listener.accept()) for _ in range(2)]
        began = world.now()
        for sender, receiver in pairs:
            tasks.start_soon(send, sender)
            tasks.start_soon(receive, receiver)
    assert totals == [size, size]
    assert world.now() - began == pytest.approx(seconds + 0.05, rel=0.03)
