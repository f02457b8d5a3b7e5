"""The work for one more erasure, dead letter or group does not grow with those before it."""

from unittest import mock

import trio
from virtual_cluster.calls import all_values, create, rpc, send
from virtual_cluster.raw_rpc import open_call
from virtual_cluster.scenarios import scenario
from virtual_cluster.servers import form_quiet
from virtual_cluster.steps import STREAM
from virtual_cluster.workers import wait_figures, worker_at

from liftbridge.broker.groups.patterns import PatternSubscriber
from liftbridge.broker.partitions.replica import replica_log
from liftbridge.broker.queues import dead_jobs, dead_letters
from liftbridge.core.metadata.erasures import WHOLE_KEY
from liftbridge.core.metadata.stream_operations import EraseMessagesOperation
from liftbridge.util.concurrency import visit_all

CURSORS = {"cursors.stream.partitions": 1}
COUNT = 20
KEYS = [b"%d" % number for number in range(COUNT)]


def recording(owner, name, calls):
    """Patch a function so that it adds its arguments and its result to `calls`."""
    original = getattr(owner, name)

    def recorded(*arguments, **keywords):
        calls.append((arguments, result := original(*arguments, **keywords)))
        return result

    return mock.patch.object(owner, name, recorded)


async def erase(key):
    return await rpc("s1", "DeleteMessages", stream=STREAM, key=key)


@scenario
async def test_keys_that_are_erased_together_share_operations(cluster):
    await form_quiet(cluster)
    await create("s1", replicationFactor=3)
    for key in [*KEYS, b"kept"]:
        await send("s1", key, key=key)
    with recording(EraseMessagesOperation, "encode", calls := []):
        responses = await visit_all(erase, KEYS)
    assert len({arguments[0] for arguments, _ in calls}) <= COUNT // 2
    assert [(list(each.offsets), list(each.pending)) for each in responses] == [
        ([at], []) for at in range(COUNT)
    ]
    assert await all_values("s1") == [b"kept"]


@scenario
async def test_log_is_given_each_erased_key_once(cluster):
    await form_quiet(cluster)
    await create("s1", replicationFactor=1)
    with recording(replica_log, "erased_keys", calls := []):
        for key in KEYS[:5]:
            await erase(key)
    assert sum(len(keys) for _, keys in calls) == 5 * WHOLE_KEY.size


@scenario
async def test_backlog_of_dead_letters_is_searched_once(cluster):
    await form_quiet(cluster, CURSORS)
    await create("s1", replicationFactor=3)
    for key in KEYS:
        await send("s1", key)
    with (
        mock.patch.object(dead_jobs, "DEAD_LETTER_BATCH_SIZE", 2),
        recording(dead_letters, "_origin", calls := []),
    ):
        async with worker_at("s1", credit=COUNT) as worker:
            await worker.settle(reject=[{"offset": offset} for offset in await worker.offsets(COUNT)])
            await wait_figures("s1", dead_letters=COUNT)
    assert len(calls) <= 2 * COUNT  # each letter is examined when it is stored, and by the next search


@scenario
async def test_new_group_with_a_pattern_makes_no_work_for_the_others(cluster):
    await form_quiet(cluster, CURSORS)

    async def member(group, task_status):
        settings = {"groupId": group, "consumerId": "m", "streams": ["none.*"]}
        async with open_call("s1", "Consume", open=settings) as call:
            await call.receive()
            task_status.started()
            while True:
                await call.receive()

    with recording(PatternSubscriber, "_next_change", calls := []):
        for number in range(8):
            await cluster.tasks.start(member, f"g{number}")
            await trio.sleep(0.1)
    assert [arguments[1] for arguments, _ in calls] == [f"g{number}" for number in range(8)]
