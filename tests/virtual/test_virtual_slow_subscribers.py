"""A slow NATS subscriber holds back only the streams that it reads, and the status names them."""

import math
import re
from contextlib import asynccontextmanager

import pytest
import trio
from virtual_cluster import raw_rpc, servers
from virtual_cluster.calls import all_values, create, described, rpc, send, status, subscription
from virtual_cluster.nats_client import nats_subscriber
from virtual_cluster.scenarios import scenario
from virtual_cluster.steps import until, wait_healthy, within
from virtual_cluster.world import world

from liftbridge.broker.connections.service import ConnectionService
from liftbridge.client import AckPolicy
from liftbridge.net.nats.backlog import HELD_BACK_SECONDS
from liftbridge.proto import api_pb2

CAUSE = "nats_slow_subscriber"
BULK_RATE = 12e6  # bytes per second; a stalled connection carries 6.5 MB/s
VALUE_BYTES = 20_000
# What the others may wait: for a few turns, and once for what is queued when the stall begins.
LIVE_SECONDS, FIRST_SECONDS = 0.06, 0.4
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


async def held_back():
    """Return the streams that the status names, which must report nothing else."""
    found = await problems()
    assert {problem.cause for problem in found} <= {CAUSE}, found
    return {name for problem in found for name in re.findall(r"'(\w+)'", problem.reason)}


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


async def check_status_clears(cluster):
    cluster.nats_cluster.remove_slow_subscribers()
    await trio.sleep(HELD_BACK_SECONDS + 1)
    assert await problems() == []


@pytest.mark.parametrize(("size", "route"), [("1", "lane"), ("3", "lane"), ("1", "nats")])
@scenario
async def test_slow_subscriber_holds_back_only_its_stream(cluster, size, route):
    await form(cluster, int(size), "logs", **({"group": "balanced"} if route == "nats" else {}))
    live, logs = LiveTraffic(cluster), Bulk(cluster, "logs")
    async with running(live, logs):
        cluster.nats_cluster.add_slow_subscriber("logs")
        await live.check()
        assert await held_back() == {"logs"}
        assert ("stream edit logs --no-nats-copies" in (await problems())[0].advice) == (route == "lane")
        assert len(logs.received) * VALUE_BYTES > 5e6 * (SETTLING_SECONDS + MEASURED_SECONDS)
        await logs.finish()
    await check_status_clears(cluster)


@scenario
async def test_slow_subscriber_does_not_hold_back_cursors_and_queues(cluster):
    await form(cluster, 1, "logs", has_cursors=True)
    live, logs = LiveConsumers(cluster), Bulk(cluster, "logs")
    async with running(live, logs):
        cluster.nats_cluster.add_slow_subscriber("logs")
        await live.check()
        assert await held_back() == {"logs"}


@scenario
async def test_only_the_first_of_repeated_stalls_delays_the_others(cluster):
    """NATS disconnects the subscriber before the queue of the first stall is gone, and it comes back."""
    await form(cluster, 1, "logs")
    live = LiveTraffic(cluster)

    async def stall():
        """Return how long a live message has waited."""
        async with running(logs := Bulk(cluster, "logs", 50e6, in_flight=400)):
            cluster.nats_cluster.freeze(cluster.nats)  # lets the queue grow as behind a very fast publisher
            await trio.sleep(0.2)
            cluster.nats_cluster.add_slow_subscriber("logs")
            cluster.nats_cluster.repair(cluster.nats)
            began = world.now()
            await trio.sleep(0.7)
            cluster.nats_cluster.remove_slow_subscribers()
            await logs.finish()
        return live.longest(began)

    async with running(live):
        assert await stall() > FIRST_SECONDS
        assert await held_back() == set()
        await trio.sleep(3)
        assert await stall() < FIRST_SECONDS
        assert await held_back() == {"logs"}


@scenario
async def test_busy_stream_with_a_fast_subscriber_keeps_its_rate(cluster):
    await form(cluster, 1, "logs", "video")
    logs, video = Bulk(cluster, "logs"), Bulk(cluster, "video", 15e6)
    async with running(logs, video):
        cluster.nats_cluster.add_slow_subscriber("logs")
        await trio.sleep(SETTLING_SECONDS)
        before = len(video.received)
        await trio.sleep(0.5)
        assert (len(video.received) - before) * VALUE_BYTES > 0.9 * 15e6 * 0.5
        assert video.sent - len(video.received) < LIVE_SECONDS * 15e6 / VALUE_BYTES
        assert await held_back() == {"logs"}
        await video.finish()
        await logs.finish()


@scenario
async def test_busy_stream_without_subscribers_is_not_limited_by_nats(cluster):
    """Its first parts wait for their turns, because no trace has shown yet that nobody listens."""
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


@pytest.mark.parametrize("request_kind", ["subscribe", "pause"])
@scenario
async def test_request_does_not_overtake_messages_that_wait_for_their_turn(cluster, request_kind):
    await form(cluster, 1, "logs")
    async with running(logs := Bulk(cluster, "logs")):
        cluster.nats_cluster.add_slow_subscriber("logs")
        await trio.sleep(SETTLING_SECONDS)
        logs.begin_stopping()
        await trio.sleep(0.1)
        assert (await described("s1", "logs")).newestOffset < logs.sent - 50
        if request_kind == "subscribe":
            last = logs.sent - 1  # an offset beyond the end would start at the end
            async with subscription("s1", "logs", startPosition="OFFSET", startOffset=last) as call:
                assert (await call.receive()).offset == last
        else:
            await rpc("s1", "PauseStream", name="logs")
        await logs.finish()
        assert (await described("s1", "logs")).paused == (request_kind == "pause")


@scenario
async def test_slow_subscriber_of_a_wildcard_holds_back_the_streams_that_match(cluster):
    names = [f"logs{number}" for number in range(6)]
    await form(cluster, 1)
    for name in names:
        await create("s1", name, subject=f"logs.{name}")
    live, loads = LiveTraffic(cluster), [Bulk(cluster, name, 1.6e6, 4000, f"logs.{name}") for name in names]
    async with running(live, *loads):
        cluster.nats_cluster.add_slow_subscriber("logs.>")
        await live.check()
        assert await held_back() == set(names)
        for load in loads:
            await load.finish()


@scenario
async def test_publisher_that_does_not_read_its_acks_holds_back_only_its_stream(cluster):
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
        assert await held_back() == {"logs"}
        assert "dropped" not in (await problems())[0].reason
        full = world.now()
        await trio.sleep(1.5)
        assert "some were dropped" in (await problems())[0].reason
        assert live.longest(full) < LIVE_SECONDS
    await check_status_clears(cluster)


@pytest.mark.parametrize("event", ["lost-connection", "no-copies", "stop"])
@scenario
async def test_messages_that_wait_for_their_turn_survive(cluster, event):
    await form(cluster, 1, "logs")
    logs = Bulk(cluster, "logs")
    async with running(logs):
        cluster.nats_cluster.add_slow_subscriber("logs")
        await trio.sleep(SETTLING_SECONDS)
        assert await held_back() == {"logs"}
        if event == "no-copies":
            await rpc("s1", "EditStream", stream="logs", settings={"nats_copies": False})
            await logs.stop_publishing()
            assert logs.received == list(range(len(logs.received)))
        else:
            if event == "stop":
                await servers.restart(cluster, "s1")
            else:
                cluster.network.refuse("s1", cluster.nats)
                cluster.network.heal("s1")
            await logs.stop()
            assert list(dict.fromkeys(logs.received)) == list(range(logs.sent))
        assert (await described("s1", "logs")).newestOffset == logs.sent - 1


@pytest.mark.parametrize("trouble", ["distant", "frozen"])
@scenario
async def test_nats_server_that_is_late_for_all_connections_is_not_paced(cluster, trouble):
    await form(cluster, 1, "logs")
    logs = Bulk(cluster, "logs")
    async with running(logs):
        if trouble == "distant":
            cluster.network.delay("s1", [cluster.nats], 0.05)
        else:
            cluster.nats_cluster.freeze(cluster.nats)
        await trio.sleep(0.5)
        cluster.nats_cluster.repair(cluster.nats)
        await trio.sleep(0.2)
        with cluster.inside("s1") as services:
            assert not services[ConnectionService].publishes.pacer.is_active
        await logs.finish()
