"""The replicator of a leader with a simulated follower on a real link."""

from __future__ import annotations

import math
import uuid
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, nullcontext
from types import SimpleNamespace

import trio
from peers_support import KEY, STREAM, Net, Node, fetch, net, own, wait_idle

from liftbridge._log import BatchBuilder
from liftbridge.broker.peers import LinkToFollower, LinkToLeader, link_limits
from liftbridge.broker.replication import followers
from liftbridge.broker.replication.replicator import PartitionReplicator
from liftbridge.core.metadata.model import DurabilitySettings, PartitionRecord
from liftbridge.core.metadata.state import ClusterState
from liftbridge.core.replication.lease import PartitionLeaderLease
from liftbridge.core.replication.messages import (
    FenceReason,
    FetchAcceptedResponse,
    FetchFencedResponse,
    ReplicationDataMessage,
)
from liftbridge.log import Log, LogOptions

EPOCH = 4


class Led:
    """As much of a partition as a role needs; its log is a real one."""

    def __init__(self, directory, number: int, *followers: str) -> None:
        replicas = ("s2", *followers)
        self.metadata = PartitionRecord(
            id=number, replicas=replicas, isr=replicas, leader="s2", leader_epoch=EPOCH, epoch=EPOCH
        )
        self.stream = SimpleNamespace(stream_id=STREAM, guarantees=DurabilitySettings())
        self.log = Log.open(directory / str(number), stream_id=STREAM, partition=number, options=LogOptions())
        self.log.writer.begin_epoch(EPOCH)
        self.high_watermark = -1
        self.role = SimpleNamespace(acks_wait=False, advanced=lambda: None)


def one_record(value: bytes = b"1") -> BatchBuilder:
    """A batch to append."""
    builder = BatchBuilder()
    builder.add_record(value=value, timestamp=1, subject=b"s", reply=b"", key=None, headers=b"")
    return builder


async def follow(made: Net, follower: Node, leader: Node) -> LinkToLeader:
    """The follower's end of a link, which stays open."""
    send, receive = trio.open_memory_channel[LinkToLeader](1)

    async def keep(link: LinkToLeader) -> None:
        await send.send(link)
        await trio.sleep_forever()

    made.nursery.start_soon(follower.peers.follow, leader.id, keep)
    return await receive.receive()


@asynccontextmanager
async def replicating() -> AsyncIterator[tuple[PartitionReplicator, LinkToLeader]]:
    """The leader's replicator, and the follower's link to it."""
    async with net() as made:
        follower = await made.add(Node(own(1)), dials=False)
        leader = await made.add(Node(own(2)), dials=False)
        replicator = PartitionReplicator(
            SimpleNamespace(broker="s2", state=ClusterState()),
            leader.peers,
            PartitionLeaderLease(2.0),
            lambda: 1,
            max_lag=10.0,
        )
        await made.nursery.start(replicator.run)
        yield replicator, await follow(made, follower, leader)


async def test_early_follower_is_answered_when_the_leader_takes_over(tmp_path):
    """Otherwise the follower retries after half a second, and a new stream acks nothing until then."""
    async with replicating() as (replicator, link):
        replicator.lead(Led(tmp_path, 1, "s1"))

        link.send(KEY, fetch("s1", leader_epoch=EPOCH))
        link.send((STREAM, 1), fetch("s1", leader_epoch=EPOCH))
        answers = await answered(link, (STREAM, 1))
        assert KEY not in answers, "it does not lead there yet"

        replicator.lead(Led(tmp_path, 0, "s1"))
        assert isinstance((await answered(link, KEY))[KEY], FetchAcceptedResponse)


async def test_follower_begins_again_when_the_log_is_opened_again_in_the_same_epoch(tmp_path):
    """Otherwise a partition that was resumed commits nothing until the follower reports by itself."""
    async with replicating() as (replicator, link):
        led = Led(tmp_path, 0, "s1")
        paused = replicator.lead(led)
        link.send(KEY, fetch("s1", leader_epoch=EPOCH))
        assert isinstance((await answered(link, KEY))[KEY], FetchAcceptedResponse)

        paused.end()
        replicator.lead(led)
        answer = (await answered(link, KEY))[KEY]
        assert isinstance(answer, FetchFencedResponse)
        assert answer.reason is FenceReason.OLD_SESSION


class Scheduled(trio.abc.Instrument):
    """The names of the tasks that have run."""

    def __init__(self) -> None:
        self.names: set[str] = set()

    def task_scheduled(self, task: trio.lowlevel.Task) -> None:
        self.names.add(task.name.rpartition(".")[2])


async def test_message_is_replicated_without_waking_link_tasks(tmp_path, nursery, mock_clock):
    """Waking them costs more than the rest of the work."""
    mock_clock.rate = 1
    async with replicating() as (replicator, link):
        led = Led(tmp_path, 0, "s1")
        leading = replicator.lead(led)
        link.send(KEY, fetch("s1", leader_epoch=EPOCH, last_epoch=EPOCH))
        await answered(link, KEY)

        def on_received(items):
            for _, message, payload in items:
                link.dealt_with(len(payload))
                if message.batches:
                    end = message.batches[-1].next_offset
                    stated = {"next_offset": end, "synced_offset": end, "last_epoch": EPOCH}
                    link.send(KEY, fetch("s1", leader_epoch=EPOCH, **stated))

        link.on_received = on_received
        nursery.start_soon(link.receive)
        mock_clock.rate = 0  # a heartbeat would wake them
        await wait_idle()
        scheduled = Scheduled()
        trio.lowlevel.add_instrument(scheduled)
        for offset in range(3):
            with replicator._peers.read_cycle:
                led.log.writer.append(one_record(), EPOCH)
                leading.appended(100)
            while leading.high_watermark < offset:
                await trio.sleep(0)
        trio.lowlevel.remove_instrument(scheduled)
        assert not scheduled.names & {"_send", "_guarded", "receive", "_accept", "_run_call"}
        nursery.cancel_scope.cancel()


async def test_followers_get_the_high_watermark_when_a_replica_leaves_the_isr(tmp_path):
    """Their readers get the messages without waiting for the next fetch."""
    async with replicating() as (replicator, link):
        led = Led(tmp_path, 0, "s1", "s3")
        led.log.writer.append(one_record(), EPOCH)
        leading = replicator.lead(led)
        link.send(KEY, fetch("s1", leader_epoch=EPOCH, next_offset=1, last_epoch=EPOCH, synced_offset=1))
        await answered(link, KEY)
        assert leading.high_watermark == -1, "s3 has said nothing"

        leading.apply_metadata(led.metadata._replace(isr=("s2", "s1"), epoch=EPOCH + 1))
        while True:
            for where, message, payload in await link.receive():
                link.dealt_with(len(payload))
                if (
                    where == KEY
                    and isinstance(message, ReplicationDataMessage)
                    and message.high_watermark == 0
                ):
                    return


async def test_high_watermark_goes_with_the_next_batch_and_the_last_one_alone(tmp_path, monkeypatch):
    """A message of its own for each would double the work of both ends."""
    monkeypatch.setattr(followers, "WATERMARK_DELAY", 3600.0)
    async with replicating() as (replicator, link):
        led = Led(tmp_path, 0, "s1")
        leading = replicator.lead(led)
        link.send(KEY, fetch("s1", leader_epoch=EPOCH, last_epoch=EPOCH))
        await answered(link, KEY)
        come: list[ReplicationDataMessage] = []

        async def replicate(offset: int) -> None:
            with replicator._peers.read_cycle:
                led.log.writer.append(one_record(), EPOCH)
                leading.appended(100)
            while not (come and come[-1].batches and come[-1].batches[0].first == offset):
                come.extend(message for _, message, _ in await link.receive())
            link.send(KEY, fetch("s1", leader_epoch=EPOCH, last_epoch=EPOCH, next_offset=offset + 1))
            while leading.high_watermark < offset:
                await trio.sleep(0)

        for offset in range(5):
            await replicate(offset)
        last_sent = [(len(data.batches), data.high_watermark) for data in come]
        assert last_sent[-5:] == [(0, 0), (1, 0), (1, 1), (1, 2), (1, 3)], "only the first is told at once"

        monkeypatch.undo()
        monkeypatch.setattr(replicator._led, "_committed_sent", math.inf)  # none is told at once
        await replicate(5)
        assert [(data.batches, data.high_watermark) for _, data, _ in await link.receive()] == [((), 5)]


async def test_high_watermark_that_moves_during_a_send_is_sent_too(tmp_path, monkeypatch):
    """Otherwise readers of the follower lack the last messages until another one is published."""
    monkeypatch.setattr(followers, "WATERMARK_DELAY", 1e-9)
    monkeypatch.setattr(LinkToFollower, "takes", lambda *_: False)  # the link's task sends everything
    async with replicating() as (replicator, link):
        led = Led(tmp_path, 0, "s1")
        for _ in range(2):
            led.log.writer.append(one_record(), EPOCH)
        leading = replicator.lead(led)
        send_data = LinkToFollower.send_data

        def report(offset):
            link.send(KEY, fetch("s1", leader_epoch=EPOCH, last_epoch=EPOCH, next_offset=offset))

        async def send_slowly(self, key, data, payload):
            if data.high_watermark == 0:
                report(2)
                while leading.high_watermark < 1 or replicator._led.unsent_watermarks:
                    await trio.sleep(0)
            await send_data(self, key, data, payload)

        monkeypatch.setattr(LinkToFollower, "send_data", send_slowly)
        report(0)
        high_watermark = -1
        while high_watermark < 1:
            for _, message, payload in await link.receive():
                high_watermark = message.high_watermark
                if payload:
                    report(1)


async def test_batches_arrive_in_order_whichever_way_they_take(tmp_path, nursery):
    """Alone in a turn, several in a turn, outside of turns, and too large for a turn. Their size is above the
    credit, and above the windows of HTTP/2."""
    async with replicating() as (replicator, link):
        led = Led(tmp_path, 0, "s1")
        leading = replicator.lead(led)
        link.send(KEY, fetch("s1", leader_epoch=EPOCH, last_epoch=EPOCH))
        await answered(link, KEY)
        payloads, inline = [], []

        def on_received(items):
            for _, _, payload in items:
                payloads.append(payload)
                inline.append(len(payload))
                link.dealt_with(len(payload))

        async def receive():
            while True:
                for _, _, payload in await link.receive():
                    payloads.append(payload)
                    link.dealt_with(len(payload))

        link.on_received = on_received
        nursery.start_soon(receive)
        active = led.log.segments.active
        start = active.end
        for number in range(800):
            with nullcontext() if number % 50 == 7 else replicator._peers.read_cycle:
                for _ in range(1 + (number % 50 == 9)):
                    builder = one_record(bytes(40_000 if number % 50 == 11 else 14_000))
                    led.log.writer.append(builder, EPOCH)
                    leading.appended(builder.size)
            while number % 50 > 20 and sum(map(len, payloads)) < active.end - start:
                await trio.sleep(0)
        assert b"".join(payloads) == active.read(start, active.end - start)
        assert sum(inline) > 4 * link_limits.MIB
        assert active.end - start > link_limits.WINDOW
        nursery.cancel_scope.cancel()


async def answered(link: LinkToLeader, key: tuple[uuid.UUID, int]) -> dict[tuple[uuid.UUID, int], object]:
    """The first answers until there is one for that partition."""
    answers: dict[tuple[uuid.UUID, int], object] = {}
    while key not in answers:
        for where, message, payload in await link.receive():
            link.dealt_with(len(payload))
            if not isinstance(message, ReplicationDataMessage):
                answers.setdefault(where, message)
    return answers
