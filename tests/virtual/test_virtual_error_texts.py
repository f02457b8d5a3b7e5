"""Neither servers nor the client act on the text of an error.

One scenario provokes an error for every reason. It runs a second time with a network that turns all sentences
into nonsense: those for the client, those between servers, and those in acks on NATS. The lengths stay the
same, so both runs must be equal in the exceptions, in every attempt of the client, and in all times.
"""

import re
import uuid
from datetime import timedelta
from functools import partial

import pytest
import trio
from virtual_cluster.raw_rpc import NO_FORWARDING, CallEndedError, call, open_call
from virtual_cluster.runs import Run
from virtual_cluster.scenarios import SEED, run_server, scenario
from virtual_cluster.steps import controller_of, elect, wait_healthy
from virtual_cluster.world import world

from liftbridge.client import AckPolicy, Move, Reason, RpcError
from liftbridge.protocol.error_texts import reason_in_text
from liftbridge.protocol.reader_state import ReaderState

# A word inside a sentence. The first and last words stay, because the bytes beside them may be letters too.
WORD = rb"(?<=[!-~]{2} )(?!true|false|null)[A-Za-z_.]{2,}(?=[,;:]? [!-~]{2})"  # spares JSON
NATS_COMMAND_OR_WORD = re.compile(rb"((?:SUB|PUB|MSG) [ -~]*\r\n)|" + WORD)
CLIENT_REASONS = {
    Reason.CONNECT_FAILED,
    Reason.HOST_NOT_FOUND,
    Reason.WRONG_PORT,
    Reason.TLS_REQUIRED,
    Reason.TLS_NOT_OFFERED,
    Reason.NO_LEADER,
    Reason.TOO_MANY_CALLS,
}
SERVER_REASONS = {reason.name for reason in Reason if reason is not reason.code} - CLIENT_REASONS
SENT_REASON = re.compile("|".join([*sorted(SERVER_REASONS), "BAD_REQUEST"]).encode())
DEADLINE = {"grpc-timeout": "20S"}


class Observer:
    """Rewrites the traffic, and logs what the client gets from each attempt."""

    def __init__(self, *, garble):
        self.garble = garble
        self.received = []
        self.covered = set()

    def rewrite(self, target, data):
        if target == "client":
            self.received += map(bytes.decode, SENT_REASON.findall(data))
        return NATS_COMMAND_OR_WORD.sub(lambda it: it[1] or b"x" * len(it[0]), data) if self.garble else data

    async def expect(self, reason, attempt):
        """Check that a server sends `reason` during the attempt. The client may handle it and succeed."""
        self.received.clear()
        outcome = "success"
        try:
            await attempt
        except RpcError as error:
            outcome = f"{type(error).__name__} {error.code.name} {error.reason} {error.may_have_run}"
            assert error.reason in (*self.received, "OUTCOME_UNKNOWN"), outcome  # the latter after a timeout
        except CallEndedError as error:  # this has the server's own text
            outcome = error.code.name
            derived = reason_in_text(outcome, str(error).removeprefix(f"{outcome}: "))
            assert not self.garble or derived == outcome, f"still readable: {error}"
        world.log(f"outcome: {outcome} after {self.received}")
        assert reason in self.received
        self.covered.add(reason)


async def read(client, stream, **options):
    async with client.subscribe(stream, **options) as messages:
        async for _ in messages:
            pass


async def read_raw(server, **fields):
    async with open_call(server, "Subscribe", **fields) as subscription:
        while True:
            await subscription.receive()


async def pipeline(client, stream, value=b"v", **options):
    async with client.publisher(stream) as publisher:
        await (await publisher.send(value, **options))


async def during(attempt, fault):
    """Await `attempt`, and `fault()` a second after it has begun."""

    async def later():
        await trio.sleep(1)
        await fault()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(later)
        try:
            return await attempt
        except (RpcError, CallEndedError) as error:
            failure = error
    raise failure  # outside the nursery, which would wrap it


async def administer(expect, client, other):
    await expect("STREAM_NOT_FOUND", client.delete_stream("none0"))
    await expect("PARTITION_NOT_FOUND", client.pause_stream("t0", [7]))
    await expect("SERVER_NOT_FOUND", client.cluster.drain("s9"))
    await expect("QUEUE_NOT_FOUND", client.cluster.pause_queue("t0", "q0"))
    await expect("SUBJECT_MISSING", call(other, "CreateStream", name="new0"))
    await expect("NOTHING_TO_CHANGE", client.cluster.edit_stream("t0"))


async def subscribe(expect, client, other):
    """`other` leads no stream, so it relays the errors of raw subscriptions."""
    await expect("NOT_LEADER", read_raw(other, stream="t0", metadata=NO_FORWARDING))
    await expect("STOP_REACHED", read(client, "t0", start="earliest", stop="latest"))
    await expect(
        "STOP_REACHED", read_raw(other, stream="t0", startPosition="EARLIEST", stopPosition="STOP_LATEST")
    )
    await expect("EMPTY_RANGE", read(client, "t0", start=1, stop=0))
    await expect("EMPTY_RANGE", read_raw(other, stream="t0", stopPosition="STOP_OFFSET"))
    await expect("END_OF_READONLY", read(client, "closed0", start="earliest"))
    await expect("END_OF_READONLY", read_raw(other, stream="closed0"))
    await expect("PARTITION_PAUSED", during(read(client, "gone0"), partial(client.pause_stream, "gone0")))
    await client.publish("gone0", b"resumes it")
    await expect("STREAM_DELETED", during(read(client, "gone0"), partial(client.delete_stream, "gone0")))


async def publish(expect, client, other):
    """The refusals of the leader reach `other` as results of parts, or as acks through NATS."""
    raw = partial(call, other, "Publish", metadata=DEADLINE, stream="t0", expectedOffset=-1)
    for send in (client.publish, partial(pipeline, client)):
        await expect("READONLY", send("closed0", b"v"))
        await expect("INCORRECT_OFFSET", send("t0", b"v", expected_offset=99))
        await expect("MESSAGE_TOO_LARGE", send("t0", bytes(12_000)))
    await expect("BAD_REQUEST", pipeline(client, "t0", headers={"Nats-TTL": b"soon"}))
    await expect("BAD_REQUEST", client.publish_to_subject("t0", b"v", headers={"Nats-TTL": b"soon"}))
    await expect("READONLY", client.publish_to_subject("closed0", b"v"))
    await expect("INCORRECT_OFFSET", raw(expectedOffset=99))
    await expect("MESSAGE_TOO_LARGE", raw(value=bytes(12_000)))
    await expect("EARLIER_MESSAGES_MISSING", raw(producer=1, number=5, unacked=2))
    await raw(producer=2, number=5)
    await expect("PRODUCER_FORGOTTEN", raw(producer=2, number=3))
    await expect("NOT_KEYED", client.append("t0", b"k", [b"v"]))
    await client.create_stream("keyed0", replication_factor=3, keyed=True)
    await expect("KEY_CONFLICT", client.append("keyed0", b"k", [b"v"], after=7))


async def join_group(expect, cluster, other):
    """`other` is not the controller, so it forwards the changes of a group."""
    join = partial(call, other, "JoinConsumerGroup", groupId="g0", streams=["t0"])
    await join(consumerId="a0", instance="first")
    await join(consumerId="b0")
    await call(other, "LeaveConsumerGroup", groupId="g0", consumerId="b0")
    group = await join(consumerId="a0", instance="second", replace=True)
    fetch = partial(call, group.coordinator, "FetchConsumerGroupAssignments", groupId="g0", epoch=group.epoch)
    await trio.sleep(1)  # the coordinator applies the join
    await expect("ALREADY_MEMBER", join(consumerId="a0"))
    await expect("STREAM_NOT_FOUND", join(consumerId="c0", streams=["none0"]))
    await expect("GROUP_NOT_FOUND", fetch(groupId="none0", consumerId="a0"))
    await expect("MEMBER_REPLACED", fetch(consumerId="a0", instance="first"))
    await expect("WRONG_GROUP_EPOCH", fetch(consumerId="a0", instance="second", epoch=1))
    await expect("NOT_A_MEMBER", fetch(consumerId="b0", epoch=1))
    await expect(
        "WRONG_GROUP_EPOCH", fetch(consumerId="c0", epoch=group.epoch + 1)
    )  # it may have just joined
    report = partial(
        call, other, "ReportConsumerGroupCoordinator", groupId="g0", coordinator=group.coordinator
    )
    await expect("NOT_A_MEMBER", report(consumerId="b0"))
    await expect("GROUP_NOT_FOUND", report(consumerId="a0", groupId="none0"))
    fields = {"groupId": "g0", "consumerId": "a0", "metadata": NO_FORWARDING}
    bystander = cluster.others(group.coordinator)[0]
    await expect("NOT_COORDINATOR", call(bystander, "FetchConsumerGroupAssignments", **fields))


async def survive_faults(expect, cluster, client, leader, other):
    async with cluster.client() as operator:  # `client` does not learn of the elections
        await elect(operator, other, "t0")
        await client.partition("t0")
        await elect(operator, leader, "t0")
        await expect("NOT_LEADER", client.partition("t0"))

    async with cluster.client(leader) as direct:
        cluster.pause(other)  # the ack waits for this follower
        waiting = direct.publish("gone1", b"v", ack_policy=AckPolicy.ALL)
        await expect("OUTCOME_UNKNOWN", during(waiting, partial(direct.delete_stream, "gone1")))
        cluster.resume(other)

    async def lose_nats():
        cluster.lose_nats(other)

    cluster.pause(leader)
    through_nats = call(other, "PublishToSubject", metadata=DEADLINE, subject="t0")
    await expect("OUTCOME_UNKNOWN", during(through_nats, lose_nats))
    cluster.resume(leader)
    for name in cluster.names:
        cluster.lose_nats(name)
    await trio.sleep(1)
    await expect("NATS_UNAVAILABLE", call(other, "PublishToSubject", metadata=DEADLINE, subject="t0"))
    await expect("NATS_UNAVAILABLE", client.publish_to_subject("t0", b"v", timeout=2))
    cluster.network.heal()
    await wait_healthy(cluster)

    cluster.kill(leader)
    await expect("PUBLISH_AGAIN", client.publish("single0", b"v", timeout=30))
    await expect("PUBLISH_AGAIN", call(other, "Publish", metadata=DEADLINE, stream="single0"))
    cluster.kill(*cluster.others(leader, other))
    await trio.sleep(5)
    await expect("NO_CONTROLLER", client.delete_stream("t0", timeout=20))


async def resume_late(expect, client, server):
    quick = {"segment_max_bytes": 1, "cleaner_interval": timedelta(seconds=1)}
    await client.create_stream("values0", compact_enabled=True, **quick)
    for value in b"v", b"":
        await client.publish("values0", value, key=b"k")
    await client.publish("values0", b"v")
    await trio.sleep(5)
    stream_id = uuid.UUID((await client.cluster.contents(["values0"]))["values0", 0].stream_id).int
    for reason, offset, unclean_epoch in ("DELETIONS_MISSED", 1, 0), ("OFFSETS_REUSED", 3, 1):
        state = ReaderState(0, stream_id, unclean_epoch).encode()
        await expect(
            reason,
            read_raw(server, stream="values0", startPosition="OFFSET", startOffset=offset, readerState=state),
        )


async def exceed_read_quota(expect, client, server):
    await client.create_stream("keyed1", keyed=True)
    await client.append("keyed1", b"k", [bytes(50_000)])
    fetch = partial(call, server, "FetchKey", metadata={"grpc-timeout": "1S"}, stream="keyed1", key=b"k")
    await fetch()
    await expect("READ_QUOTA_EXCEEDED", fetch())


@scenario
async def provoke_errors(cluster, texts):
    observer = Observer(garble=texts == "nonsense")
    cluster.network.rewrite, expect = observer.rewrite, observer.expect
    await cluster.form({"clustering.replication.max.bytes": 10_000})
    await wait_healthy(cluster)
    async with cluster.client() as client:
        leader, other = cluster.others(await controller_of(client))
        for stream in ("t0", "closed0", "gone0", "gone1"):
            await client.create_stream(stream, replication_factor=3, optimistic_concurrency_control=True)
            await elect(client, leader, stream)
            for _ in range(2):
                await client.publish(stream, b"v", ack_policy=AckPolicy.ALL)
        await client.create_stream("single0", replication_factor=1)
        await client.cluster.reassign([Move("single0", 0, (leader,))])
        await wait_healthy(cluster)
        await client.set_readonly("closed0")
    async with cluster.client(other) as client:
        await administer(expect, client, other)
        await subscribe(expect, client, other)
        await publish(expect, client, other)
        await join_group(expect, cluster, other)
        await survive_faults(expect, cluster, client, leader, other)
    without_cursors = cluster.another()
    await without_cursors.form(
        {
            "cursors.stream.partitions": 0,
            "streams.compact.tombstone.retention": "1s",
            "quotas.client.read.bytes": 1000,
        },
        size=1,
    )
    await expect("CURSORS_DISABLED", call("m1", "FetchCursor", stream="t0", cursorId="c0"))
    async with without_cursors.client() as client:
        await resume_late(expect, client, "m1")
        await exceed_read_quota(expect, client, "m1")
    assert not SERVER_REASONS - observer.covered, f"not provoked: {SERVER_REASONS - observer.covered}"


@pytest.mark.long
def test_nonsense_texts_change_nothing():
    outcomes = []
    for texts in ("original", "nonsense"):
        run = Run(__name__, provoke_errors.__name__, {"texts": texts}, SEED)
        result = run_server.execute(run)
        assert not result.failure, result.report(run)
        outcomes.append([line for line in result.log if "outcome: " in line])
    assert len(outcomes[0]) > len(SERVER_REASONS)
    assert outcomes[0] == outcomes[1]
