"""A change of a queue's leader repeats neither a confirmed job nor a dead letter (J-23, J-24)."""

from contextlib import suppress

import trio
from virtual_cluster.calls import all_values, create, reassign, rpc, send
from virtual_cluster.disk import JOURNAL
from virtual_cluster.raw_rpc import CallEndedError
from virtual_cluster.scenarios import scenario
from virtual_cluster.servers import create_on, files_with, form_quiet, leader
from virtual_cluster.steps import STREAM
from virtual_cluster.workers import QUEUE, wait_figures, worker_at

DEAD_LETTERS = f"{STREAM}.dead"


async def form_with_job(cluster):
    """Form a cluster in which s2 leads the stream, and only s1 stores the state of queues."""
    await form_quiet(cluster, {"cursors.stream.partitions": 1, "cursors.stream.replication.factor": 1})
    assert await leader(cluster, "__cursors") == "s1"
    await create_on(cluster, "s2", "s3")
    await send("s2", b"the job")


@scenario
async def test_deposed_leader_confirms_no_job(cluster):
    """The old leader reaches the state of the queue again, but has yet to learn of its successor."""
    await form_with_job(cluster)
    async with worker_at("s2") as old:
        await old.offsets(1)
        await old.tell(start=[0])
        cluster.disks["s2"].hang(only=JOURNAL)
        cluster.pause("s2")
        assert await leader(cluster) == "s3"
        async with worker_at("s3", worker="other"):
            await wait_figures("s3", done=0)
            cluster.resume("s2")
            late = await old.send(done=[0])
            with trio.move_on_after(5), suppress(CallEndedError):
                await old.receive_until_end()
    assert old.confirmed < late, "the old leader has confirmed a job that its successor will deliver again"


@scenario
async def test_deposed_leader_does_not_describe_its_old_state(cluster):
    await form_with_job(cluster)
    async with worker_at("s2") as old:
        await old.offsets(1)
        await wait_figures("s2", done=0)
        cluster.disks["s2"].hang(only=JOURNAL)
        cluster.pause("s2")
    assert await leader(cluster) == "s3"
    async with worker_at("s3") as worker:
        await worker.settle(done=await worker.offsets(1))
    cluster.resume("s2")
    with suppress(CallEndedError):
        (queue,) = (await rpc("s2", "DescribeQueues", **QUEUE)).queues
        assert queue.partitions[0].error or queue.partitions[0].done == 1, "the confirmed job is not counted"


@scenario
async def test_dead_letter_is_stored_once_if_the_leader_dies_before_it_has_recorded_it(cluster):
    await form_with_job(cluster)
    await create("s1", DEAD_LETTERS)
    await reassign("s1", ["s1"], DEAD_LETTERS)
    cluster.network.delay("s2", ["s1"], 0.05)
    async with worker_at("s2") as worker:
        await worker.offsets(1)
        await worker.send(reject=[{"offset": 0}])
        while not files_with(cluster, "s1", b"the job"):
            await trio.sleep(0.02)
        cluster.kill("s2")
    assert await leader(cluster) == "s3"
    async with worker_at("s3"):
        await wait_figures("s3", dead=1, dead_letters=1)
    assert await all_values("s1", DEAD_LETTERS) == [b"the job"]
