"""A slow NATS subscriber delays the copies of the streams that it reads, and little else."""

import math
import re
from contextlib import asynccontextmanager

import pytest
import trio
from virtual_cluster import raw_rpc, servers
from virtual_cluster.calls import all_values, create, described, rpc, send, status
from virtual_cluster.nats_client import nats_subscriber
from virtual_cluster.scenarios import scenario
from virtual_cluster.steps import STREAM, until, wait_healthy, within
from virtual_cluster.world import world

from liftbridge.broker.partitions.copies.report import BEHIND_SECONDS
from liftbridge.broker.partitions.intake.acks import MAX_WAITING_BYTES, MAX_WINDOW
from liftbridge.client import AckPolicy
from liftbridge.proto import api_pb2

CAUSE = "nats_copies_behind"
BULK_RATE = 12e6  # bytes per second; a stalled connection carries 6.5 MB/s
VALUE_BYTES = 20_000
# What the others may wait: for two rounds, each of at most twice the window's horizon of 25 ms, and once for
# the window that is in flight when the stall begins.
LIVE_SECONDS, FIRST_SECONDS = 0.1, 0.4
SETTLING_SECONDS, MEASURED_SECONDS = 1.0, 1.0


async def form(cluster, size, *streams, has_cursors=False, **settings):
    """Form a cluster in which s1 leads `streams` with these settings, and the stream `live`."""
    if size > 1:
        cluster.nats_cluster.grow()
    options = {"streams.sync.policy": "never", "cursors.stream.partitions": int(has_cursors)}
    await servers.form_quiet(cluster, options, size=size)
    for stream in ("live", *streams):
        await create("s1", stream, **({} if stream == "live" else settings))
        if size > 1:
            await rpc("s1", "ReassignPartitions", moves=[{"stream": stream, "replicas": ["s1"]}])
    await wait_healthy(cluster)


async def problems():
    return [problem for broker in (await status("s1")).brokers for problem in broker.problems]


class LiveTraffic:
    """Publishes to the stream `live` in each way, and times the acks and the copies."""

    def __init__(self, cluster):
        self._cluster = cluster
        self._periods = []

    async def run(self):
        async with (
            nats_subscriber(self._cluster, "live") as copies,
            nats_subscriber(self._cluster, "live-inbox") as acks,
        ):

            async def through_grpc():
                await send("s1", b"live", "live")
                await copies.receive()

            async def to_subject():
                await rpc("s1", "PublishToSubject", subject="live", value=b"live", ackPolicy="ALL")
                await copies.receive()

            async def on_nats():
                await acks.publish("live", api_pb2.Message(value=b"live", ackInbox="live-inbox"))
                await acks.receive()
                await copies.receive()

            while True:
                await self._time(through_grpc, to_subject, on_nats)

    async def _time(self, *steps):
        for step in steps:
            self._periods.append(period := [world.now(), math.inf])
            await step()
            period[1] = world.now()
            await trio.sleep(world.choices.uniform(0, 0.03))

    def longest(self, since):
        return max(min(end, world.now()) - max(start, since) for start, end in self._periods if end > since)

    async def check(self):
        """Check the latency from the beginning of a stall."""
        began = world.now()
        await trio.sleep(SETTLING_SECONDS)
        settled = world.now()
        await trio.sleep(MEASURED_SECONDS)
        first, later = self.longest(began), self.longest(settled)
        world.log(report := f"live messages take {first:.3f} s at first, and {later:.3f} s later")
        assert first < FIRST_SECONDS and later < LIVE_SECONDS, report


class LiveConsumers(LiveTraffic):
    """Times a cursor in the stream `logs`, and the jobs of a queue on the stream `live`."""

    async def run(self):
        async with self._cluster.client() as client, client.queue("live", group="workers") as jobs:

            async def set_cursor():
                await rpc("s1", "SetCursor", stream="logs", cursorId="reader", offset=offset)
                assert (await rpc("s1", "FetchCursor", stream="logs", cursorId="reader")).offset == offset

            async def finish_job():
                await send("s1", b"job", "live")
                job = await anext(jobs)
                assert job.offset == offset
                await job.done()

            offset = 0
            while True:
                await self._time(set_cursor, finish_job)
                offset += 1


class Bulk:
    """Publishes numbered messages to a stream until `stop` is called. A fast subscriber gets them."""

    def __init__(self, cluster, stream, rate=BULK_RATE, value_bytes=VALUE_BYTES, subject=None, in_flight=250):
        self._cluster, self._stream, self._rate, self._value_bytes = cluster, stream, rate, value_bytes
        self._subject = subject or stream
        self._in_flight = in_flight
        self.sent = 0
        self.received = []
        self._is_stopping = False
        self._stopped = trio.Event()

    async def run(self):
        async with nats_subscriber(self._cluster, self._subject) as copies, trio.open_nursery() as tasks:
            tasks.start_soon(self._publish)
            while True:
                self.received.append(int(api_pb2.Message.FromString(await copies.receive()).value[:8]))

    async def _publish(self):
        async with (
            self._cluster.client() as client,
            client.publisher(
                self._stream, ack_policy=AckPolicy.ALL, max_in_flight=self._in_flight
            ) as publisher,
        ):
            while not self._is_stopping:
                for _ in range(5):
                    await publisher.send((b"%08d" % self.sent).ljust(self._value_bytes))
                    self.sent += 1
                await trio.sleep(5 * self._value_bytes / self._rate)
        self._stopped.set()

    def begin_stopping(self):
        self._is_stopping = True

    async def stop_publishing(self):
        self.begin_stopping()
        with within(30, f"all messages of {self._stream} are acked"):
            await self._stopped.wait()

    async def stop(self):
        """Stop publishing, and wait until the subscriber has the last message."""
        await self.stop_publishing()
        with within(30, f"the subscriber gets all messages of {self._stream}"):
            await until(lambda: self.sent - 1 in self.received[-1000:])

    async def finish(self):
        await self.stop()
        assert self.received == list(range(self.sent))


@asynccontextmanager
async def running(*loads):
    async with trio.open_nursery() as tasks:
        for load in loads:
            tasks.start_soon(load.run)
        await trio.sleep(0.2)
        yield
        tasks.cancel_scope.cancel()


@pytest.mark.sample("3")
@pytest.mark.parametrize("size", ["1", "3"])
@scenario
async def test_slow_subscriber_delays_only_the_copies_of_its_stream(cluster, size):
    await form(cluster, int(size), "logs")
    live, logs = LiveTraffic(cluster), Bulk(cluster, "logs")
    async with running(live, logs):
        cluster.nats_cluster.add_slow_subscriber("logs")
        await live.check()
        assert logs.sent * VALUE_BYTES > 0.9 * BULK_RATE * (SETTLING_SECONDS + MEASURED_SECONDS)
        assert len(logs.received) * VALUE_BYTES > 5e6 * (SETTLING_SECONDS + MEASURED_SECONDS)
        await logs.finish()


@scenario
async def test_stall_of_a_full_window_without_an_echo_does_not_cost_the_leadership(cluster):
    await servers.form_quiet(cluster, {"streams.sync.policy": "never"})
    await servers.create_on(cluster, *cluster.names)
    cluster.network.delay("s1", [cluster.nats], 0.05)  # so that the window grows
    async with running(bulk := Bulk(cluster, STREAM, value_bytes=4000, in_flight=2000)):
        await trio.sleep(1.5)
        cluster.nats_cluster.add_slow_subscriber(STREAM)
        await trio.sleep(1)
        await bulk.finish()
    (returned,) = re.findall(r"^liftbridge_copies_returned_total (\S+)$", cluster.metrics("s1"), re.MULTILINE)
    assert float(returned) < bulk.sent / 2
    assert await servers.leader(cluster) == "s1" and await problems() == []


@scenario
async def test_status_names_the_partition_whose_copies_are_late(cluster):
    await form(cluster, 1, "logs")
    cluster.network.link("s1", [cluster.nats], 0.001, 200e3)
    async with running(logs := Bulk(cluster, "logs", 4e6)):
        await trio.sleep(0.6)
        await logs.stop_publishing()
        await trio.sleep(BEHIND_SECONDS)
        (problem,) = await problems()
        assert problem.cause == CAUSE and "messages of logs/0, the oldest" in problem.reason
        await logs.finish()
    await trio.sleep(1)
    assert await problems() == []


@scenario
async def test_slow_subscriber_does_not_hold_back_cursors_and_queues(cluster):
    await form(cluster, 1, "logs", has_cursors=True)
    live, logs = LiveConsumers(cluster), Bulk(cluster, "logs")
    async with running(live, logs):
        cluster.nats_cluster.add_slow_subscriber("logs")
        await live.check()


@scenario
async def test_busy_stream_with_a_fast_subscriber_gets_its_share(cluster):
    await form(cluster, 1, "logs", "video")
    logs, video = Bulk(cluster, "logs"), Bulk(cluster, "video", 5e6)
    async with running(logs, video):
        cluster.nats_cluster.add_slow_subscriber("logs")
        await trio.sleep(SETTLING_SECONDS + MEASURED_SECONDS)
        assert video.sent - len(video.received) < LIVE_SECONDS * 5e6 / VALUE_BYTES
        await video.finish()
        await logs.finish()


@scenario
async def test_busy_stream_without_subscribers_is_not_limited_by_nats(cluster):
    await form(cluster, 1, "logs", "video")
    cluster.network.link("s1", [cluster.nats], 0.001, 10e6)
    video = Bulk(cluster, "video", 20e6, subject="nothing")
    async with running(Bulk(cluster, "logs")):
        cluster.nats_cluster.add_slow_subscriber("logs")
        await trio.sleep(SETTLING_SECONDS)
        async with running(video):
            await trio.sleep(0.5)
            before = video.sent
            await trio.sleep(0.3)
            assert (video.sent - before) * VALUE_BYTES > 0.9 * 20e6 * 0.3
            await video.stop_publishing()
    assert [int(value[:8]) for value in await all_values("s1", "video")] == list(range(video.sent))


@scenario
async def test_unacked_messages_to_different_subjects_keep_their_order_in_a_stream(cluster):
    await form(cluster, 1)
    for name, subject in ("a", "logs.a"), ("b", "logs.b"), ("both", "logs.*"), ("video", "video"):
        await create("s1", name, subject=subject)
    async with running(Bulk(cluster, "video")):
        cluster.nats_cluster.add_slow_subscriber("video")
        cluster.nats_cluster.add_slow_subscriber("logs.a")
        await trio.sleep(SETTLING_SECONDS)
        for number in range(40):
            subject, value = "logs." + "ab"[number % 2], b"%d" % number
            await raw_rpc.call("s1", "PublishToSubject", subject=subject, value=value)
        await trio.sleep(0.2)
    assert list(map(int, await all_values("s1", "both"))) == list(range(40))


@scenario
async def test_slow_subscriber_of_a_wildcard_delays_only_the_streams_that_match(cluster):
    names = [f"logs{number}" for number in range(6)]
    await form(cluster, 1)
    for name in names:
        await create("s1", name, subject=f"logs.{name}")
    live, loads = LiveTraffic(cluster), [Bulk(cluster, name, 1.6e6, 4000, f"logs.{name}") for name in names]
    async with running(live, *loads):
        cluster.nats_cluster.add_slow_subscriber("logs.>")
        await live.check()
        for load in loads:
            await load.finish()


@scenario
async def test_publisher_that_does_not_read_its_acks_delays_only_its_stream(cluster):
    await form(cluster, 1, "logs")
    # An ack repeats the correlation id, so that few messages fill the connection.
    message = api_pb2.Message(value=b"log", ackInbox="logs-inbox", correlationId="c" * 1000)

    class Flood:
        async def run(self):
            async with nats_subscriber(cluster, "nothing") as connection:
                while True:
                    await connection.publish("logs", message, repeated=100)
                    await trio.sleep(100 * 1000 / BULK_RATE)

    live = LiveTraffic(cluster)
    async with running(live, Flood()):
        cluster.nats_cluster.add_slow_subscriber("logs-inbox")
        await live.check()
        (problem,) = await problems()
        assert problem.cause == "nats_slow_subscriber" and problem.reason.endswith("'logs' are late")
        full = world.now()
        await trio.sleep(1.5)
        assert "some were dropped" in (await problems())[0].reason
        assert live.longest(full) < LIVE_SECONDS
    with within(10, "the backlog is sent"):
        while await problems():
            await trio.sleep(0.5)


@scenario
async def test_late_acks_of_several_streams_share_one_limit_and_keep_their_order(cluster):
    await form(cluster, 1, "a", "b")
    message = api_pb2.Message(value=b"log", ackInbox="inbox", correlationId="c" * 10_000)
    offsets = {"a": [], "b": []}

    async def receive(acks):
        while True:
            ack = api_pb2.Ack.FromString(await acks.receive())
            offsets[ack.stream].append(ack.offset)

    async with nats_subscriber(cluster, "inbox") as acks, trio.open_nursery() as tasks:
        tasks.start_soon(receive, acks)
        cluster.nats_cluster.add_slow_subscriber("inbox")
        for _ in range(100):
            await acks.publish("a", message, repeated=20)
            await acks.publish("b", message, repeated=30)
            await trio.sleep(0.005)
        received = sum(map(len, offsets.values()))
        await trio.sleep(5)
        tasks.cancel_scope.cancel()
    late_bytes = (sum(map(len, offsets.values())) - received) * 10_000
    assert 0.9 * MAX_WAITING_BYTES < late_bytes < MAX_WAITING_BYTES + MAX_WINDOW
    assert all(each == sorted(set(each)) for each in offsets.values())


@scenario
async def test_acks_keep_up_with_a_distant_nats_server(cluster):
    await form(cluster, 1, "logs")
    cluster.network.delay("s1", [cluster.nats], 0.05)
    message = api_pb2.Message(value=b"log", ackInbox="logs-inbox", correlationId="c" * 1000)
    bursts, burst, offsets = 200, 100, []

    async def receive(acks):
        while True:
            offsets.append(api_pb2.Ack.FromString(await acks.receive()).offset)

    async with nats_subscriber(cluster, "logs-inbox") as acks, trio.open_nursery() as tasks:
        tasks.start_soon(receive, acks)
        for _ in range(bursts):
            await acks.publish("logs", message, repeated=burst)
            await trio.sleep(burst * 1000 / BULK_RATE)
        await trio.sleep(0.3)
        tasks.cancel_scope.cancel()
    assert offsets == list(range(bursts * burst))


@pytest.mark.sample("lost-connection", "stop")
@pytest.mark.parametrize("event", ["lost-connection", "no-copies", "stop", "pause"])
@scenario
async def test_backlog_of_copies_survives(cluster, event):
    await form(cluster, 1, "logs")
    logs = Bulk(cluster, "logs")
    async with running(logs):
        cluster.nats_cluster.add_slow_subscriber("logs")
        await trio.sleep(SETTLING_SECONDS)
        assert len(logs.received) < logs.sent - 100
        if event == "no-copies":
            await rpc("s1", "EditStream", stream="logs", settings={"nats_copies": False})
            await logs.stop_publishing()
            assert logs.received == list(range(len(logs.received)))
        elif event == "lost-connection":
            cluster.network.refuse("s1", cluster.nats)
            cluster.network.heal("s1")
            await logs.stop()
            assert list(dict.fromkeys(logs.received)) == list(range(logs.sent))
        else:
            await logs.stop_publishing()
            await (
                servers.restart(cluster, "s1") if event == "stop" else rpc("s1", "PauseStream", name="logs")
            )
            await logs.finish()
        assert (await described("s1", "logs")).newestOffset == logs.sent - 1


@scenario
async def test_copies_keep_up_with_a_distant_nats_server(cluster):
    await form(cluster, 1, "logs")
    cluster.network.delay("s1", [cluster.nats], 0.05)
    async with running(logs := Bulk(cluster, "logs", 5e6)):
        await trio.sleep(3)
        assert logs.sent - len(logs.received) < 0.4 * 5e6 / VALUE_BYTES
        await logs.finish()
