"""Bulk work fills a distant or narrow link, and delays the live messages on it by only a few round trips.

`make search KIND=distance` tries many links.
"""

import math
import struct
from contextlib import AsyncExitStack, nullcontext
from pathlib import Path
from types import SimpleNamespace

import pytest
import trio
from virtual_cluster.calls import rpc
from virtual_cluster.network import HOST, PORTS
from virtual_cluster.scenarios import scenario
from virtual_cluster.servers import form_quiet
from virtual_cluster.steps import until, wait_healthy, within
from virtual_cluster.world import world

from liftbridge.backup.export import StreamExporter
from liftbridge.client import AckPolicy, Move, by_key

LIVE, BULK = "live", "bulk"
LIVE_INTERVAL = 0.1
MEASURED_SECONDS = 4
# A window starts with this size, before it knows the link. Until that has crossed, it may delay the others.
FIRST_WINDOW_BYTES = 1 << 20
# What bulk work may add to the latency of a live message: round trips, seconds, and bytes that cross first.
ROUND_TRIPS, SECONDS, BYTES = 5, 0.1, 256 << 10
MIN_USED = 0.6  # of the link's rate, so that bulk work cannot pass by standing still
TIME = struct.Struct("d")


class Trial:
    """A live stream and a bulk stream that share one link. A kind of bulk work is a coroutine method."""

    def __init__(self, cluster, stack, round_trip, rate):
        self.cluster, self.stack, self.round_trip, self.rate = cluster, stack, round_trip, rate
        self.partitions = world.choices.choice((1, 4, 24))
        self.value_bytes = world.choices.choice((1000, 10_000))
        self.settling_seconds = 1 + 10 * round_trip + 2 * FIRST_WINDOW_BYTES / rate
        self.sent = []
        self.acked, self.delivered = {}, {}  # the latencies, by the time of sending
        world.log(f"the bulk stream has {self.partitions} partitions and values of {self.value_bytes} bytes")

    # The kinds of bulk work. Each sets the trial up, and then calls `measure`.

    async def reader(self):
        client = await self._distant_client()
        await self.measure(client, client, ("s1", "client"), self._replay, client)

    async def group(self):
        client = await self._distant_client()
        await self.measure(client, client, ("s1", "client"), self._consume, client)

    async def backup(self):
        async def discard(block):
            pass

        client = await self._distant_client()
        reporter = SimpleNamespace(note=world.log, progress=lambda *_: nullcontext(lambda _: None))
        export = StreamExporter(client, [BULK], discard, reporter)
        await self.measure(client, client, ("s1", "client"), export.run)

    async def publisher(self):
        client = await self._distant_client(filled=False)
        await self.measure(client, client, ("client", "s1"), self._fill, client)

    async def mirror(self):
        await form_quiet(self.cluster, size=1)
        Path("sources.yaml").write_text(f"eu:\n  servers: ['{HOST}:{PORTS['s1']}']\n")
        await form_quiet(target := self.cluster.another(), {"mirrors.sources.file": "sources.yaml"}, size=1)
        client = await self._create(["s1"], ["s1"])
        await self._fill(client)
        self.cluster.network.link("m1", ["s1"], self.round_trip, self.rate)

        async def create_mirror(stream):
            await rpc("m1", "CreateMirror", stream=stream, source="eu", source_stream=stream)

        await create_mirror(LIVE)
        reader = await self.stack.enter_async_context(target.client())
        await self.measure(client, reader, ("s1", "m1"), create_mirror, BULK)

    async def refill(self):
        live_leader = world.choices.choice(("s1", "s2"))
        client = await self._distant_server([live_leader, "s3"], ["s1"])
        moves = [Move(BULK, number, ("s1", "s3")) for number in range(self.partitions)]
        await self.measure(client, client, ("s1", "s3"), client.cluster.reassign, moves)

    async def follower(self):
        client = await self._distant_server(["s1", "s3"], ["s1", "s3"], filled=False)
        await self.measure(client, client, ("s1", "s3"), self._fill, await self._connect())

    async def relayed_reader(self):
        await self._distant_server(["s1"], ["s1"])
        live, bulk = await self._clients_of_one_address()
        await self.measure(live, live, ("s1", "s3"), self._replay, bulk)

    async def forwarded_publisher(self):
        await self._distant_server(["s1"], ["s1"], filled=False)
        live, bulk = await self._clients_of_one_address()
        await self.measure(live, live, ("s3", "s1"), self._fill, bulk)

    # Setting up.

    async def _connect(self, *names):
        return await self.stack.enter_async_context(self.cluster.client(*names))

    async def _distant_client(self, *, filled=True):
        await form_quiet(self.cluster, {"cursors.stream.partitions": 1}, size=1)
        client = await self._create(["s1"], ["s1"])
        if filled:
            await self._fill(client)
        self.cluster.network.link("client", ["s1"], self.round_trip, self.rate)
        return await self._connect()

    async def _distant_server(self, live_replicas, bulk_replicas, *, filled=True):
        """Form a cluster whose server s3 is behind the link. Its connections are older than that link."""
        await form_quiet(self.cluster)
        client = await self._create(live_replicas, bulk_replicas)
        if filled:
            await self._fill(client)
        self.cluster.network.link("s3", ["s1", "s2"], self.round_trip, self.rate)
        return client

    async def _clients_of_one_address(self):
        for name in ("s1", "s2"):
            self.cluster.network.refuse("client", name)
        return await self._connect("s3"), await self._connect("s3")

    async def _create(self, live_replicas, bulk_replicas):
        """Create both streams, with the first of their replicas as the leader, and return a client."""
        client = await self._connect()
        for stream, count, replicas in (LIVE, 1, live_replicas), (BULK, self.partitions, bulk_replicas):

            async def has_settled(stream=stream, replicas=replicas):
                await client.cluster.elect(stream)
                partitions = (await client.stream(stream)).partitions.values()
                return all((each.leader, {*each.isr}) == (replicas[0], {*replicas}) for each in partitions)

            await client.create_stream(stream, partitions=count, replication_factor=len(replicas))
            if len(self.cluster.names) > 1:
                await client.cluster.reassign([Move(stream, each, tuple(replicas)) for each in range(count)])
                await wait_healthy(self.cluster)
                await until(has_settled)
        return client

    # Bulk work.

    async def _fill(self, client):
        """Publish more than the link carries during the trial. The values cannot be compressed."""
        total = self.rate * (self.settling_seconds + MEASURED_SECONDS + 1)
        async with client.publisher(BULK, ack_policy=AckPolicy.ALL, partitioner=by_key) as publisher:
            for number in range(int(total / self.value_bytes)):
                await publisher.send(world.choices.randbytes(self.value_bytes), key=b"%d" % number)

    async def _replay(self, client):
        async with client.subscribe(BULK, all_partitions=True, start="earliest") as messages:
            while await messages.batch():
                pass

    async def _consume(self, client):
        async with client.consumer("group", streams=[BULK], start="earliest") as member:
            async for _ in member.batches():
                pass

    # Live messages.

    async def _publish_live(self, client):
        async def publish(sent_at):
            await client.publish(LIVE, TIME.pack(sent_at), ack_policy=AckPolicy.ALL, timeout=60)
            self.acked[sent_at] = world.now() - sent_at

        async with trio.open_nursery() as tasks:
            while True:
                self.sent.append(world.now())
                tasks.start_soon(publish, world.now())
                await trio.sleep(LIVE_INTERVAL * world.choices.uniform(0.5, 1.5))

    async def _read_live(self, client):
        async with client.subscribe(LIVE, start="earliest") as messages:
            async for message in messages:
                (sent_at,) = TIME.unpack(message.value)
                self.delivered[sent_at] = world.now() - sent_at

    def _latency(self, since, until=math.inf):
        """Return the longest time to an ack or to the delivery. It is infinite if one of them is missing."""
        return max(
            latencies.get(sent_at, math.inf)
            for sent_at in self.sent
            if since <= sent_at < until
            for latencies in (self.acked, self.delivered)
        )

    async def measure(self, publisher, reader, route, work, *arguments):
        """Run `work`, which sends its data along `route`, beside live messages between the two clients."""
        carried = self.cluster.network.carried
        async with trio.open_nursery() as tasks:
            tasks.start_soon(self._publish_live, publisher)
            tasks.start_soon(self._read_live, reader)
            with within(30, "live messages arrive"):
                await until(lambda: self.delivered)
            await trio.sleep(1)
            quiet = world.now()
            await trio.sleep(1 + 4 * self.round_trip)
            began = world.now()
            usual = self._latency(quiet, quiet + 1)
            tasks.start_soon(work, *arguments)
            await trio.sleep(self.settling_seconds)
            settled, before = world.now(), carried[route]
            await trio.sleep(MEASURED_SECONDS)
            ended, used = world.now(), (carried[route] - before) / MEASURED_SECONDS / self.rate
            with trio.move_on_after(10):
                await until(lambda: self._latency(began, ended) < math.inf)
            limit = usual + ROUND_TRIPS * self.round_trip + SECONDS + BYTES / self.rate
            first, later = self._latency(began, settled), self._latency(settled, ended)
            world.log(
                report := f"live messages take {usual:.3f} s alone, {first:.3f} s as bulk work begins and "
                f"{later:.3f} s later (limit {limit:.3f} s); it uses {used:.0%} of the link"
            )
            assert later < limit < math.inf, report
            assert first < limit + 2 * FIRST_WINDOW_BYTES / self.rate, report
            assert used > MIN_USED, report
            tasks.cancel_scope.cancel()
            self.cluster.network.link(route[0], [route[1]], 0)  # so that the clients close quickly


KINDS = (
    "reader",
    "group",
    "backup",
    "publisher",
    "mirror",
    "refill",
    "follower",
    "relayed_reader",
    "forwarded_publisher",
)


def draw_case(choices):
    return {
        "work": choices.choice(KINDS),
        "milliseconds": str(round(150 ** choices.random() ** 0.5)),  # 1 to 150, and 32 in the median
        "megabits": str(choices.choice((5, 10, 20, 50))),
    }


@pytest.mark.sample(
    "group-30-10",
    "backup-30-10",
    "mirror-30-10",
    "refill-30-10",
    "relayed_reader-30-10",
    "forwarded_publisher-30-10",
)
@pytest.mark.parametrize(("milliseconds", "megabits"), [("30", "10")])
@pytest.mark.parametrize("work", KINDS)
@scenario
async def test_bulk_work_yields_to_live_messages(cluster, work, milliseconds, megabits):
    async with AsyncExitStack() as stack:
        await getattr(Trial(cluster, stack, int(milliseconds) / 1e3, int(megabits) * 1e6 / 8), work)()


@scenario
async def test_publisher_that_moves_to_the_leader_takes_no_commit_for_each_partition(cluster):
    """It holds back its messages until it has the acks of the server that it used first."""
    async with AsyncExitStack() as stack:
        trial = Trial(cluster, stack, 0.14, 20e6 / 8)
        trial.partitions, trial.value_bytes = 24, 1000
        await trial.follower()
