"""The replicator of a leader with a simulated follower on a real link."""

from __future__ import annotations

import threading
import uuid
import weakref
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, nullcontext
from types import SimpleNamespace

import trio
from peers_support import KEY, STREAM, Following, Net, Node, fetch, net, own, wait_idle

from liftbridge._log import BatchBuilder
from liftbridge.broker.peers import LinkToLeader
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
from liftbridge.log.reader import LogReader

EPOCH = 4
OTHER = (STREAM, 1)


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
        self.copied = 0
        self.role = SimpleNamespace(acks_wait=False, commit_replicated=lambda: None)


def one_record(value: bytes = b"1") -> BatchBuilder:
    """A batch to append."""
    builder = BatchBuilder()
    builder.add_record(value=value, timestamp=1, subject=b"s", reply=b"", key=None, headers=b"")
    return builder


async def follow(made: Net, follower: Node, leader: Node) -> Following:
    """The follower's end of a link, which stays open."""
    send, receive = trio.open_memory_channel[Following](1)

    async def keep(link: LinkToLeader) -> None:
        await send.send(Following(link))
        await trio.sleep_forever()

    made.nursery.start_soon(follower.peers.follow, leader.id, keep)
    return await receive.receive()


@asynccontextmanager
async def replicating() -> AsyncIterator[tuple[PartitionReplicator, Following]]:
    """The leader's replicator, and the follower's link to it."""
    async with net() as made:
        follower = await made.add(Node(own(1)), dials=False)
        leader = await made.add(Node(own(2)), dials=False)
        replicator = PartitionReplicator(
            SimpleNamespace(broker="s2", state=ClusterState()),
            leader.peers,
            PartitionLeaderLease(2.0),
            lambda: 1,
            ask_producers=None,  # it follows nobody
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


async def test_fetcher_that_has_ended_frees_its_log_without_the_garbage_collector(tmp_path):
    """The server freezes its heap after its start, so cycles from that time are never collected."""
    async with replicating() as (replicator, link):
        replica = Led(tmp_path, 0, "s1")
        replica.metadata = replica.metadata._replace(leader="s1")
        fetcher = replicator.follow(replica, SimpleNamespace(standby=None))
        fetcher.connected(link.link)
        fetcher.end()
        log = weakref.ref(replica.log)
        del fetcher, replica
        assert log() is None


class Scheduled(trio.abc.Instrument):
    """The names of the tasks that have run."""

    def __init__(self) -> None:
        self.names: set[str] = set()

    def task_scheduled(self, task: trio.lowlevel.Task) -> None:
        self.names.add(task.name.rpartition(".")[2])


async def test_message_is_replicated_without_waking_link_tasks(tmp_path, mock_clock):
    """Waking them costs more than the rest of the work."""
    mock_clock.rate = 1
    async with replicating() as (replicator, link):
        led = Led(tmp_path, 0, "s1")
        leading = replicator.lead(led)
        link.send(KEY, fetch("s1", leader_epoch=EPOCH, last_epoch=EPOCH))
        await answered(link, KEY)

        def report(_, message, payload):
            if message.batches:
                end = message.batches[-1].next_offset
                link.send(KEY, fetch("s1", last_epoch=EPOCH, next_offset=end, synced_offset=end))

        link.on_item = report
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
        assert not scheduled.names & {"_guarded", "_run_call"}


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
            for where, message, _ in await link.receive():
                if (
                    where == KEY
                    and isinstance(message, ReplicationDataMessage)
                    and message.high_watermark == 0
                ):
                    return


async def test_high_watermark_goes_with_the_next_batch_of_any_partition(tmp_path):
    """A frame of its own for each would double the work of both ends."""
    async with replicating() as (replicator, link):
        quiet, busy = Led(tmp_path, 0, "s1"), Led(tmp_path, 1, "s1")
        quiet.log.writer.append(one_record(), EPOCH)
        replicator.lead(quiet)
        leading = replicator.lead(busy)
        for key in (KEY, OTHER):
            link.send(key, fetch("s1", last_epoch=EPOCH))
            await answered(link, key)
        await wait_idle()
        link.inbox.clear()

        def append():
            busy.log.writer.append(one_record(), EPOCH)
            leading.appended(100)

        quiet.role.commit_replicated = append
        link.send(KEY, fetch("s1", last_epoch=EPOCH, next_offset=1))
        come = [(key, len(data.batches), data.high_watermark) for key, data, _ in await link.receive()]
        assert come == [(KEY, 0, 0), (OTHER, 1, -1)]

        link.send(OTHER, fetch("s1", last_epoch=EPOCH, next_offset=1))
        come = [(key, len(data.batches), data.high_watermark) for key, data, _ in await link.receive()]
        assert come == [(OTHER, 0, 0)], "the last one is sent alone"


async def test_nothing_is_lost_or_reordered_while_the_task_reads_from_the_disk(tmp_path, monkeypatch):
    """A high watermark that moves meanwhile must be sent too, or the follower's readers lack messages."""
    reading, may_continue = threading.Event(), threading.Event()
    read_batches = LogReader.read_batches

    def read_slowly(reader, offset, epoch, size, nowait):
        if offset == 1:
            if nowait:
                raise BlockingIOError
            reading.set()
            may_continue.wait(10)
        return read_batches(reader, offset, epoch, 1, nowait)

    monkeypatch.setattr(LogReader, "read_batches", read_slowly)
    async with replicating() as (replicator, link):
        led = Led(tmp_path, 0, "s1")
        for _ in range(2):
            led.log.writer.append(one_record(), EPOCH)
        leading = replicator.lead(led)
        link.send(KEY, fetch("s1", last_epoch=EPOCH))
        await trio.to_thread.run_sync(reading.wait, 10)
        with replicator._peers.read_cycle:
            led.log.writer.append(one_record(), EPOCH)
            leading.appended(100)
        link.send(KEY, fetch("s1", last_epoch=EPOCH, next_offset=1))
        while leading.high_watermark < 0:
            await trio.sleep(0.01)
        may_continue.set()
        come = []
        while len([batch for data in come for batch in data.batches]) < 3:
            come += [each for _, each, _ in await link.receive() if isinstance(each, ReplicationDataMessage)]
        assert [batch.first for data in come for batch in data.batches] == [0, 1, 2]
        assert come[-1].high_watermark == 0


async def test_batches_arrive_in_order_whichever_way_they_take(tmp_path):
    """Alone in a read cycle, several in one, outside of any, and too large for one frame. Their total size is
    above the window of the link, and above those of HTTP/2."""
    async with replicating() as (replicator, link):
        led = Led(tmp_path, 0, "s1")
        leading = replicator.lead(led)
        link.send(KEY, fetch("s1", leader_epoch=EPOCH, last_epoch=EPOCH))
        await answered(link, KEY)
        payloads = []
        link.on_item = lambda key, message, payload: payloads.append(payload)
        active = led.log.segments.active
        start = active.end
        for number in range(800):
            with nullcontext() if number % 50 == 7 else replicator._peers.read_cycle:
                for _ in range(1 + (number % 50 == 9)):
                    builder = one_record(bytes(400_000 if number % 50 == 11 else 14_000))
                    led.log.writer.append(builder, EPOCH)
                    leading.appended(builder.size)
            while number % 400 > 370 and sum(map(len, payloads)) < active.end - start:
                await trio.sleep(0)
        assert b"".join(payloads) == active.read(start, active.end - start)
        assert active.end - start > 16 << 20


async def test_more_partitions_than_one_read_cycle_serves_get_their_batches(tmp_path, unsynced):
    async with replicating() as (replicator, link):
        leds = [Led(tmp_path, number, "s1") for number in range(600)]
        trackers = [replicator.lead(led) for led in leds]
        for each in trackers:
            link.send(each.key, fetch("s1", last_epoch=EPOCH))
        await answered(link, trackers[-1].key)
        with replicator._peers.read_cycle:
            for led, tracker in zip(leds, trackers, strict=True):
                led.log.writer.append(one_record(), EPOCH)
                tracker.appended(100)
        missing = {each.key for each in trackers}
        while missing:
            missing -= {key for key, _, payload in await link.receive() if payload}


async def answered(link: Following, key: tuple[uuid.UUID, int]) -> dict[tuple[uuid.UUID, int], object]:
    """The first answers until there is one for that partition."""
    answers: dict[tuple[uuid.UUID, int], object] = {}
    while key not in answers:
        for where, message, _ in await link.receive():
            if not isinstance(message, ReplicationDataMessage):
                answers.setdefault(where, message)
    return answers
