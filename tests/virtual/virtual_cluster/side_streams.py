"""Further streams of the workload, whose settings or existence change during faults.

They show whether a server acts on metadata that is no longer true.
"""

from __future__ import annotations

import itertools
import math
from contextlib import suppress
from datetime import timedelta
from pathlib import Path

import trio
from chaos.history import Held, History

from liftbridge.client import AckPolicy, Client, LiftbridgeError
from virtual_cluster import raw_rpc
from virtual_cluster.cluster import Cluster
from virtual_cluster.probes import FAILURES, noting_refusal, publish_at
from virtual_cluster.steps import KEY, STREAM, replica_messages, until, within
from virtual_cluster.world import world

INTERVAL = 2.0
AGING, ORDERED = "aging", "ordered"
AGE_LIMIT = 5  # seconds
AGING_SERVERS = {"streams.compact.min.lag": f"{AGE_LIMIT}s"}  # what `AgingStream` needs of the servers
# How far a mirror that shows a lag of 0 may be behind: five seconds without a response, and one poll.
MIRROR_SECONDS = 6.5


class AgingStream:
    """A stream whose retention or compaction removes messages, until that is turned off at a random time.

    Messages that were still too young then must stay on all replicas.
    """

    def __init__(self) -> None:
        self._sent_at: dict[int, float] = {}  # of the acked messages, by offset
        self._kept_since = math.inf
        self._removing, self._keeping = world.choices.choice(
            (
                (
                    {"retention_max_age": timedelta(seconds=AGE_LIMIT)},
                    {"retention_max_age": timedelta(days=1)},
                ),
                ({"compact_enabled": True}, {"compact_enabled": False}),
            )
        )

    async def create(self, client: Client) -> None:
        quick = {"segment_max_bytes": 1, "cleaner_interval": timedelta(seconds=1)}
        await client.create_stream(AGING, **quick, **self._removing)

    async def run(self, client: Client) -> None:
        change_at = world.now() + world.choices.uniform(3, 12)
        while world.now() < self._kept_since:
            await trio.sleep(INTERVAL / 2)
            with suppress(LiftbridgeError):
                if (sent := world.now()) < change_at:
                    ack = await client.publish(AGING, b"", key=KEY, ack_policy=AckPolicy.ALL, timeout=1)
                    self._sent_at[ack.offset] = sent
                else:
                    await client.cluster.edit_stream(AGING, **self._keeping, timeout=1)
                    self._kept_since = world.now()
                    world.log(f"{AGING} keeps its messages from now on", "client")

    async def check(self, client: Client) -> list[str]:
        young = {
            offset for offset, sent in self._sent_at.items() if sent + AGE_LIMIT > self._kept_since + 0.1
        }
        replicas = (await client.stream(AGING)).partitions[0].replicas if young else ()
        return [
            f"{name} has removed {sorted(lacking)} from {AGING} with an outdated setting"
            for name in replicas
            if (lacking := young - {message.offset for message in await replica_messages(name, AGING)})
        ]


class OrderedStream:
    """A stream that stores each message only at its expected offset (J-16).

    A deposed leader that still gets messages from NATS would refuse those that its successor stores.
    """

    def __init__(self) -> None:
        self.history = History()

    async def create(self, client: Client) -> None:
        await client.create_stream(ORDERED, optimistic_concurrency_control=True)

    async def run(self, cluster: Cluster) -> None:
        offset = 0
        for number in itertools.count():
            await trio.sleep(INTERVAL / 2)
            name, value = world.choices.choice(cluster.names), b"%d" % number
            with trio.move_on_after(1), suppress(*FAILURES):
                if offset is None:
                    found = await raw_rpc.call(name, "FetchPartitionMetadata", stream=ORDERED)
                    offset = found.metadata.newestOffset + 1
                expected, offset = offset, None
                self.history.sends(value)
                with noting_refusal(self.history, value):
                    ack = await publish_at(name, ORDERED, value, expectedOffset=expected)
                self.history.acks(value, ack.offset, expected=expected)
                offset = expected + 1

    async def check(self, client: Client) -> list[str]:
        leader = (await client.partition(ORDERED)).leader
        held = {message.offset: Held.of(message) for message in await replica_messages(leader, ORDERED)}
        return [f"{ORDERED}: {finding}" for finding in self.history.check({leader: held}, leader)]


async def create_and_delete_streams(client: Client, existing: set[str]) -> None:
    """Keep the journals busy, which also leads to snapshots. `existing` has the streams that surely exist."""
    for number in itertools.count():
        await trio.sleep(INTERVAL)
        with suppress(LiftbridgeError):
            await delete_temporary_streams(client, existing)
            await client.create_stream(name := f"temporary{number}", timeout=INTERVAL)
            existing.add(name)
            await trio.sleep(INTERVAL)


async def delete_temporary_streams(client: Client, existing: set[str]) -> None:
    for name in (await client.metadata(timeout=INTERVAL)).streams:
        if name.startswith("temporary"):
            existing.discard(name)
            await client.delete_stream(name, timeout=INTERVAL)


async def start_mirror(
    source: Cluster, stream: str = STREAM, *, size: int = 1, mirror: Cluster | None = None
) -> Cluster:
    """Form a second cluster, a new one by default, that mirrors a stream under the same name."""
    Path("sources.yaml").write_text(f"source:\n  servers: [{', '.join(source.addresses())}]\n")
    mirror = mirror or source.another()
    await mirror.form({"mirrors.sources.file": "sources.yaml"}, size=size)
    async with mirror.client() as client:
        await client.cluster.create_mirror(stream, source="source", replication_factor=size)
    return mirror


async def watch_mirror_lag(mirror: Cluster, history: History) -> None:
    """A mirror that shows a lag of 0 has all messages that were acked a few seconds earlier."""
    newest_at: list[tuple[float, int]] = []
    async with mirror.client() as client:
        while True:
            await trio.sleep(1)
            newest_at.append((now := world.now(), history.newest))
            due = max((offset for when, offset in newest_at if when < now - MIRROR_SECONDS), default=-1)
            copy = (await client.cluster.contents([STREAM]))[STREAM, 0]
            if copy.mirror_lag == 0 and copy.high_watermark < due:
                history.fails(
                    f"the mirror shows a lag of 0 at offset {copy.high_watermark}, but {due} is due"
                )


async def mirrored(mirror: Cluster, end: int) -> dict[int, Held]:
    """Return the messages of the mirror, once it has reached the offset `end`."""

    async def has_all() -> bool:
        return (await client.partition(STREAM)).high_watermark >= end

    async with mirror.client() as client:
        with within(30, "the mirror has all messages"):
            await until(has_all)
    return {message.offset: Held.of(message) for message in await replica_messages(mirror.names[0], last=end)}
