"""What a coordinator answers to heartbeats: stored starts, changes of assignments, and causes of removals."""

import pytest
import trio
from virtual_cluster import calls
from virtual_cluster.calls import create, poll, poll_for, refused, rpc, send_all, send_until_acked, wait_moved
from virtual_cluster.scenarios import scenario
from virtual_cluster.servers import form_quiet, log_of, restart, start, stop, wait_log
from virtual_cluster.steps import FREQUENT_SNAPSHOTS, STREAM, prepare, take_snapshot, wait_healthy

from liftbridge.client import StatusCode
from liftbridge.proto import api_pb2
from liftbridge.protocol.names import FROM_OLDEST

CURSORS = {"cursors.stream.partitions": 1, "cursors.stream.replication.factor": 1}
PATIENT = {"groups.consumer.timeout": "2m"}


class Member:
    """A cooperative member of the group "g", whose first coordinator is s1."""

    def __init__(self, name="c", position=api_pb2.NEW_ONLY):
        self.ids = {"groupId": "g", "consumerId": name}
        self.start = {"position": position}

    async def join(self, stream=STREAM, **fields):
        fields |= {"streams": [stream], "handoverTimeoutMs": 600_000}
        self.answer = await rpc("s1", "JoinConsumerGroup", **self.ids, **fields)
        return self

    async def heartbeat(self, **fields):
        """Return the granted partitions."""
        fields |= {"epoch": self.answer.epoch, "start": self.start}
        self.answer = await rpc("s1", "FetchConsumerGroupAssignments", timeout=90, **self.ids, **fields)
        return [number for entry in self.answer.assignments for number in entry.partitions]

    async def leave(self, cause=""):
        await rpc("s1", "LeaveConsumerGroup", **self.ids, cause=cause)


async def positions(count):
    cursor = {"stream": STREAM, "cursorId": "__group:g"}
    return [(await rpc("s1", "FetchCursor", partition=number, **cursor)).offset for number in range(count)]


async def place(stream, *servers):
    moves = [
        {"stream": stream, "partition": number, "replicas": [name]} for number, name in enumerate(servers)
    ]
    await rpc("s1", "ReassignPartitions", moves=moves)
    await wait_moved("s1")


async def form_with_old_messages(cluster):
    """The partitions 0 and 1 are on s2 and s3, and have three messages each."""
    await form_quiet(cluster, CURSORS | PATIENT)
    await create("s1", partitions=2)
    await place(STREAM, "s2", "s3")
    for partition in 0, 1:
        await send_all("s1", [b"old"] * 3, partition=partition)
    await trio.sleep(11)


async def replace_coordinator(cluster, how):
    if how == "restart":
        await restart(cluster, "s1")
    else:
        (group,) = (await rpc("s1", "FetchMetadata", groups=["g"])).groupMetadata
        report = {"groupId": "g", "consumerId": "c", "coordinator": "s1", "epoch": group.epoch}
        await rpc("s1", "ReportConsumerGroupCoordinator", **report)


@scenario
async def test_offline_partition_is_withheld_alone_until_its_start_is_stored(cluster):
    await form_with_old_messages(cluster)
    await stop(cluster, "s3")
    member = await Member().join()
    assert await member.heartbeat() == [0]
    assert (member.answer.incomplete, member.answer.startsStored) == (True, True)
    await wait_log("s1", "whose start is not stored yet: the leader of partition 1")
    cluster.start("s3")
    with trio.fail_after(30):
        assert await member.heartbeat(waitMs=60_000) == [0, 1]
    assert not member.answer.incomplete
    assert await positions(2) == [2, 2]


@pytest.mark.parametrize(("how", "position"), [("restart", "NEW_ONLY"), ("report", "LATEST")])
@scenario
async def test_next_coordinator_finishes_a_start_without_skipping(cluster, how, position):
    await form_with_old_messages(cluster)
    await stop(cluster, "s3")
    member = await Member(position=position).join()
    assert await member.heartbeat() == [0]
    await replace_coordinator(cluster, how)
    await start(cluster, "s3")
    await rpc("s1", "AddPartitions", stream=STREAM, partitions=3)
    for partition in 1, 1, 2, 2:
        await send_until_acked("s1", b"new", partition=partition)
    if how == "restart":  # so that only the cursors tell when the group has begun
        await trio.sleep(11)
        await restart(cluster, "s1")
    await poll_for([0, 1, 2], member.heartbeat)
    last_skipped = 2 if position == "NEW_ONLY" else 1
    assert await positions(3) == [last_skipped, last_skipped, FROM_OLDEST]


@scenario
async def test_python_member_begins_only_when_its_start_cannot_move(cluster):
    async def start_cursors_later():
        await trio.sleep(12)
        cluster.start("s3")

    await form_quiet(cluster, CURSORS)
    await create("s1")
    await place(STREAM, "s2")
    await place("__cursors", "s3")
    await stop(cluster, "s3")
    cluster.tasks.start_soon(start_cursors_later)
    async with cluster.client("s1") as client:
        async with client.consumer("g", streams=[STREAM], start="new"):
            pass
        await send_all("s1", [b"first"])
        await trio.sleep(20)
        async with client.consumer("g", streams=[STREAM], start="new") as messages:
            with trio.fail_after(10):
                assert (await anext(messages)).value == b"first"


@scenario
async def test_earliest_needs_no_leader(cluster):
    await form_with_old_messages(cluster)
    await stop(cluster, "s3")
    member = await Member(position=api_pb2.EARLIEST).join()
    assert await member.heartbeat() == [0, 1]
    assert await positions(2) == [FROM_OLDEST] * 2


@scenario
async def test_recreated_stream_is_read_from_its_beginning_after_a_restart(cluster):
    await form_quiet(cluster, CURSORS | PATIENT, size=1)
    await create("s1")
    member = await Member().join()
    await member.heartbeat()
    await rpc("s1", "DeleteStream", name=STREAM)
    await create("s1")
    await send_all("s1", [b"new"])
    await trio.sleep(11)
    await restart(cluster, "s1")
    await member.join(instance="second", replace=True)
    assert await member.heartbeat(instance="second") == [0]
    assert await positions(1) == [FROM_OLDEST]


@scenario
async def test_coordinator_that_cannot_read_positions_grants_only_what_the_member_had(cluster):
    await form_quiet(cluster, CURSORS | PATIENT)
    await create("s1", replicationFactor=1)
    await place("__cursors", "s3")
    member = await Member().join()
    assert await member.heartbeat() == [0]
    await stop(cluster, "s3")
    await replace_coordinator(cluster, "report")
    await rpc("s1", "AddPartitions", stream=STREAM, partitions=2)
    assert await member.heartbeat() == [0]
    assert (member.answer.incomplete, member.answer.startsStored) == (True, False)
    await start(cluster, "s3")
    await poll_for([0, 1], member.heartbeat)
    assert member.answer.startsStored


@scenario
async def test_stream_whose_positions_were_deleted_gets_a_new_start(cluster):
    await form_quiet(cluster, CURSORS, size=1)
    for stream in STREAM, "other":
        await create("s1", stream)
    await Member("stays").join("other")
    member = await Member().join()
    await member.heartbeat()
    await member.leave()
    await rpc("s1", "SetCursor", stream=STREAM, cursorId="__group:g", offset=-1)
    await send_all("s1", [b"old"] * 3)
    await member.join()
    assert await member.heartbeat() == [0]
    assert await positions(1) == [2]


@scenario
async def test_nothing_is_withheld_without_cursors(cluster):
    await form_quiet(cluster, size=1)
    await create("s1")
    member = await Member().join()
    assert await member.heartbeat() == [0]
    assert not member.answer.startsStored


@scenario
async def test_change_wakes_only_the_members_whose_answer_changes(cluster):
    await form_quiet(cluster, CURSORS | PATIENT, size=1)
    await create("s1")
    owner, *idle = [await Member(name).join() for name in "abc"]
    answers = []

    async def wait(member):
        answers.append(await member.heartbeat(waitMs=60_000))

    for member in idle:
        assert await member.heartbeat() == []
    visitor = await Member("visitor").join()  # so that the others have an old epoch
    async with trio.open_nursery() as tasks:
        for member in idle:
            tasks.start_soon(wait, member)
        for leaving, expected in (visitor, []), (owner, [[0]]):
            await trio.sleep(1)
            await leaving.leave()
            await trio.sleep(1)
            assert answers == expected
        tasks.cancel_scope.cancel()


@scenario
async def test_member_that_has_missed_an_answer_does_not_wait(cluster):
    await form_quiet(cluster, CURSORS | PATIENT, size=1)
    await create("s1")
    owner, member = [await Member(name).join() for name in "ab"]
    await member.heartbeat()
    received = member.answer
    await owner.leave()
    await member.heartbeat()
    member.answer = received
    with trio.fail_after(1):
        assert await member.heartbeat(waitMs=60_000) == [0]


@scenario
async def test_removals_are_logged_and_explained(cluster):
    await form_quiet(cluster, CURSORS, size=1)
    await create("s1")
    done, stuck, silent = [await Member(name).join() for name in ("done", "stuck", "silent")]
    await done.leave()
    await stuck.leave("no\ncommit" + "x" * 10_000)
    with refused(StatusCode.FAILED_PRECONDITION, r"has left: 'no\ncommit"):
        await stuck.heartbeat()
    await silent.join(instance="second", replace=True)
    await poll(lambda: "was silent" in log_of("s1"))
    with refused(StatusCode.NOT_FOUND, "was silent for 15.0 s"):
        await silent.heartbeat(instance="second")
    lines = [line for line in log_of("s1").splitlines() if " of group g " in line]
    causes = "has left", r"has left: 'no\ncommit", "was replaced", "was silent"
    assert all(cause in line and len(line) < 500 for cause, line in zip(causes, lines, strict=True))
    assert ["WARN" in line for line in lines] == [False, True, False, True]


@scenario
async def test_coordinator_that_learns_of_its_group_from_a_snapshot_serves_it(cluster):
    await cluster.form(FREQUENT_SNAPSHOTS | {"clustering.raft.cache.size": 1})
    await prepare(cluster, "s3")
    member = {"consumerId": "c", "streams": [STREAM]}
    await calls.rpc("s1", "JoinConsumerGroup", groupId="of-s1", **member)
    cluster.network.refuse("s1", "s2")
    cluster.network.refuse("s2", "s1")
    joined = await calls.rpc("s1", "JoinConsumerGroup", groupId="g", **member)
    assert joined.coordinator == "s2"
    async with cluster.client("s1") as client:
        await take_snapshot(cluster, client, "s1")
    cluster.network.heal()
    await wait_healthy(cluster)
    found = await calls.rpc(
        "s2", "FetchConsumerGroupAssignments", groupId="g", consumerId="c", epoch=joined.epoch
    )
    assert [each.stream for each in found.assignments] == [STREAM]
