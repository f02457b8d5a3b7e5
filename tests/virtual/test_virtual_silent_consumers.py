"""Members of groups and workers of queues that fall silent lose what they hold, in time and not earlier."""

import pytest
import trio
from virtual_cluster.calls import create, refused, rpc, send_all
from virtual_cluster.scenarios import scenario
from virtual_cluster.servers import form_quiet, wait_log
from virtual_cluster.steps import STREAM
from virtual_cluster.workers import QUEUE, wait_figures, worker_at

from liftbridge.client import StatusCode
from liftbridge.proto import api_pb2


async def form_with_members(cluster, partitions, *members):
    """Members expire after two seconds. Returns the epoch of their group."""
    await form_quiet(cluster, {"groups.consumer.timeout": "2s"}, size=1)
    await create("s1", partitions=partitions)
    return [await join(member) for member in members][-1]


async def join(member):
    return (await rpc("s1", "JoinConsumerGroup", groupId="g", consumerId=member, streams=[STREAM])).epoch


async def group():
    return (await rpc("s1", "FetchMetadata", groups=["g"])).groupMetadata[0]


async def assigned(member, epoch):
    response = await rpc("s1", "FetchConsumerGroupAssignments", groupId="g", consumerId=member, epoch=epoch)
    (assignment,) = response.assignments
    return list(assignment.partitions)


@scenario
async def test_silent_member_is_removed_and_others_get_its_partitions(cluster):
    before = await form_with_members(cluster, 4, "silent", "alive")
    await trio.sleep(1.9)
    assert await assigned("alive", before) == [2, 3]
    await trio.sleep(0.3)
    epoch = (await group()).epoch
    assert epoch > before
    assert await assigned("alive", epoch) == [0, 1, 2, 3]
    with refused(StatusCode.FAILED_PRECONDITION, "not a member"):
        await assigned("silent", epoch)
    await wait_log("s1", "consumer silent of group g was silent for 2.0 s")
    # Its id is free again, and so is the group's when the other one falls silent too.
    await join("silent")
    await trio.sleep(2.2)
    assert (await group()).error != api_pb2.ConsumerGroupMetadata.OK
    assert await join("alive") == 0


@scenario
async def test_refused_request_does_not_renew_the_membership(cluster):
    wrong_epoch = await form_with_members(cluster, 1, "c") + 1
    for status in StatusCode.FAILED_PRECONDITION, StatusCode.NOT_FOUND:
        await trio.sleep(1.1)
        with refused(status):
            await assigned("c", wrong_epoch)


@scenario
async def test_members_get_a_full_timeout_after_a_suspension(cluster):
    epoch = await form_with_members(cluster, 2, "c1", "c2")
    cluster.pause("s1")
    await trio.sleep(3)
    cluster.resume("s1")
    await wait_log("s1", "this server was suspended")
    await trio.sleep(1.5)
    assert (await assigned("c1", epoch), await assigned("c2", epoch)) == ([0], [1])


async def form_with_jobs(cluster, count):
    await form_quiet(cluster, {"cursors.stream.partitions": 1}, size=1)
    await create("s1")
    await send_all("s1", [b"job"] * count)


@pytest.mark.parametrize("held", ["alone", "with others"])
@scenario
async def test_death_of_a_worker_counts_only_for_a_job_that_it_held_alone(cluster, held):
    credit, delivery = (1, 2) if held == "alone" else (4, 1)
    await form_with_jobs(cluster, 4)
    async with worker_at("s1", credit, worker="doomed", lease_ms=1000, retry_delay_ms=1) as doomed:
        await doomed.tell(start=(await doomed.offsets(credit))[:1])
    async with worker_at("s1") as worker:
        await worker.tell(done=await worker.offsets(4 - credit))
        for _ in range(credit):  # the suspect is due after 1 ms, so it may overtake the reserve
            if (taken := await worker.offsets(1)) == [0]:
                await wait_figures("s1", suspects=1)
                await worker.tell()
                assert not worker.reserve
            await worker.settle(done=taken)
        assert worker.deliveries == {0: delivery, 1: 1, 2: 1, 3: 1}


@scenario
async def test_extend_keeps_started_jobs_and_gives_up_the_reserve(cluster):
    await form_with_jobs(cluster, 3)
    asked = {"worker": "blocked", "lease_ms": 1000}
    async with worker_at("s1", **asked) as blocked:
        await blocked.offsets(3)
        for _ in range(3):
            assert not (await rpc("s1", "Extend", working=[{"delivery": 1}], **QUEUE, **asked)).lost
            await trio.sleep(0.6)
        while not blocked.lost:
            await blocked.receive()
        assert blocked.lost == [1, 2]
        async with worker_at("s1") as other:
            assert await other.offsets(2) == [1, 2]
            await blocked.settle(done=[0, 1])
            assert blocked.lost == [1, 2, 1]
            await wait_figures("s1", done=1)
            with refused(StatusCode.ABORTED, "was silent for its lease of 1 s"):
                await blocked.receive_until_end()
