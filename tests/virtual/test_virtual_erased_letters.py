"""An erasure through a plain `DeleteMessages` call reaches the dead letters, or says that it has not."""

from unittest import mock

import pytest
import trio
from virtual_cluster.calls import all_values, create, poll, reassign, rpc, send, wait_moved
from virtual_cluster.scenarios import scenario
from virtual_cluster.servers import choose_leader, files_with, form_quiet, start, stop, wait_isr
from virtual_cluster.steps import STREAM
from virtual_cluster.workers import wait_figures, worker_at

from liftbridge.broker.erasure import letters

DEAD = f"{STREAM}.dead"
SECRET = b"ann@example.org"
SERVERS = "s1", "s2", "s3"
REQUESTS = {"offset": {"offsets": [1]}, "key": {"key": b"ann"}}
EITHER = pytest.mark.parametrize("erased", REQUESTS)


async def form_with_jobs(cluster, **settings):
    """Form a cluster in which s2 leads the jobs, and s3 the dead letters. The first job has died."""
    await form_quiet(cluster, {"cursors.stream.partitions": 1})
    await wait_isr(cluster, stream="__cursors")
    await choose_leader(cluster, "s1", "__cursors")
    await create("s1", replicationFactor=3, **settings)
    await choose_leader(cluster, "s2")
    await send("s2", b"other", key=b"bob")
    await reject(0)
    await wait_isr(cluster, stream=DEAD)
    await choose_leader(cluster, "s3", DEAD)
    await send("s2", SECRET, key=b"ann")


async def reject(offset):
    async with worker_at("s2", credit=1) as worker:
        assert await worker.offsets(1) == [offset]
        await worker.settle(reject=[{"offset": offset}])
        await wait_figures("s2", dead_letters=offset + 1)


def holders(cluster):
    return [name for name in SERVERS if files_with(cluster, name, SECRET)]


@EITHER
@scenario
async def test_call_erases_the_dead_letter_and_no_other(cluster, erased):
    await form_with_jobs(cluster)
    await reject(1)
    done = await rpc("s1", "DeleteMessages", stream=STREAM, **REQUESTS[erased])
    assert (list(done.pending), list(done.dead_letters.offsets)) == ([], [1])
    assert (holders(cluster), await all_values("s3", DEAD)) == ([], [b"other"])


@scenario
async def test_partitions_share_one_search_for_the_letters_of_a_key(cluster):
    await form_with_jobs(cluster)
    await reject(1)
    await rpc("s1", "AddPartitions", stream=STREAM, partitions=4)
    matching, read = letters._matching, []

    def noted(log, only, first, end):
        read.extend(range(first, end))
        return matching(log, only, first, end)

    found = []
    with mock.patch.object(letters, "_matching", noted):
        for number in 1, 2, 0, 3, 0:
            done = await rpc("s1", "DeleteMessages", stream=STREAM, partition=number, key=b"ann")
            found.append(list(done.dead_letters.offsets))
    assert (found, read.count(0), holders(cluster)) == ([[], [], [1], [], []], 1, [])


@pytest.mark.sample
@EITHER
@pytest.mark.parametrize("delay", [0.0, 0.6])
@scenario
async def test_letter_that_is_on_its_way_during_the_erasure_is_not_kept(cluster, erased, delay):
    await form_with_jobs(cluster)
    async with worker_at("s2", credit=1) as worker:
        assert await worker.offsets(1) == [1]
        cluster.network.delay("s2", ["s3"], delay)
        await worker.send(reject=[{"offset": 1}])
        await trio.sleep(delay / 3)  # the queue has read the job, and sent its letter
        await rpc("s1", "DeleteMessages", stream=STREAM, **REQUESTS[erased])
        await trio.sleep(5)
    assert (holders(cluster), await all_values("s3", DEAD)) == ([], [b"other"])


@pytest.mark.sample("key")
@EITHER
@scenario
async def test_erasure_is_pending_until_a_repeated_call_has_reached_the_letters(cluster, erased):
    await form_with_jobs(cluster)
    await reject(1)
    cluster.network.cut("s1", "s3")
    cluster.pause("s3")
    done = await rpc("s1", "DeleteMessages", stream=STREAM, **REQUESTS[erased])
    assert "s3" in [each.broker for each in done.pending] and "s3" not in done.erased_on
    cluster.network.heal()
    cluster.resume("s3")
    await poll(
        lambda: rpc("s1", "DeleteMessages", stream=STREAM, **REQUESTS[erased]),
        lambda found: not found.pending,
    )
    assert holders(cluster) == []


@pytest.mark.sample("offset")
@EITHER
@scenario
async def test_replica_that_has_only_the_letter_keeps_every_call_pending(cluster, erased):
    await form_with_jobs(cluster, durability="standard")
    await reassign("s1", ["s1", "s2"])
    await wait_moved("s1")
    await reassign("s1", SERVERS, DEAD)
    await wait_moved("s1")
    await reject(1)
    await choose_leader(cluster, "s1", DEAD)
    await stop(cluster, "s3")
    for _ in range(2):
        done = await rpc("s1", "DeleteMessages", stream=STREAM, **REQUESTS[erased])
        assert [(each.broker, each.needs_repeat) for each in done.pending] == [("s3", False)]
    await start(cluster, "s3")
    await poll(lambda: not holders(cluster))


@scenario
async def test_letters_without_a_leader_need_another_call(cluster):
    await form_quiet(cluster)
    await create("s1", replicationFactor=1)
    await reassign("s1", ["s1"])
    await create("s1", DEAD, replicationFactor=1)
    await reassign("s1", ["s3"], DEAD)
    await wait_moved("s1")
    about = {"Liftbridge-Dead-Partition": b"0", "Liftbridge-Dead-Offset": b"0"}
    await send("s1", SECRET, key=b"ann")
    await send("s3", SECRET, DEAD, key=b"ann", headers=about)
    await send("s3", b"no dead letter", DEAD, key=b"ann")
    await stop(cluster, "s3")
    (pending,) = (await rpc("s1", "DeleteMessages", stream=STREAM, key=b"ann")).pending
    assert (pending.broker, pending.needs_repeat, pending.working) == ("s3", True, False)
    await start(cluster, "s3")
    await poll(
        lambda: rpc("s1", "DeleteMessages", stream=STREAM, key=b"ann"), lambda found: not found.pending
    )
    assert await all_values("s3", DEAD) == [b"no dead letter"]
