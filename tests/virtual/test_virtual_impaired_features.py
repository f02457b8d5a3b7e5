"""Queues, groups, mirrors, backups, erasure and quotas work promptly beside a slow or full server."""

import itertools
from collections import defaultdict
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace

import pytest
import trio
from virtual_cluster.network import HOST, PORTS
from virtual_cluster.scenarios import scenario
from virtual_cluster.steps import STREAM, elect, prepare, until, wait_healthy, within
from virtual_cluster.world import world

from liftbridge.backup.export import StreamExporter
from liftbridge.client import AckPolicy

RECOVERY_SECONDS = 10
QUOTA = 20
FAULTS = {
    "full-disk": lambda disk: disk.fill(),
    "syncs-0.4": lambda disk: disk.slow_down(0.4),
    "syncs-2": lambda disk: disk.slow_down(2),
}


class Readers:
    """Consumers, workers and subscribers of mirrors, which all get the messages of the stream."""

    def __init__(self, client, tasks):
        self._client, self._tasks = client, tasks
        self._seen = defaultdict(set)  # the values, by the name of the group, queue or mirror
        self._numbers = itertools.count(11)

    def start(self, read, name):
        self._tasks.start_soon(read, self._client, name, self._seen[name])

    async def publish(self):
        value = b"%d" % next(self._numbers)
        await self._client.publish(STREAM, value, key=value, ack_policy=AckPolicy.ALL)
        return value

    async def keep_publishing(self):
        while True:
            await self.publish()
            await trio.sleep(0.5)

    async def check_delivery(self):
        with within(1, f"a message reaches {', '.join(self._seen)}"):
            value = await self.publish()
            await until(lambda: all(value in each for each in self._seen.values()))


async def consume(client, group, seen):
    async with client.consumer(group, streams=[STREAM], start="earliest", checkpoint_interval=1) as messages:
        async for message in messages:
            seen.add(message.value)


async def work(client, queue, seen):
    async with client.queue(STREAM, group=queue) as jobs:
        async for job in jobs:
            await job.done()
            seen.add(job.value)


async def subscribe(client, stream, seen):
    async with client.subscribe(stream, start="earliest") as messages:
        async for message in messages:
            seen.add(message.value)


async def create_mirror(client, name):
    await client.cluster.create_mirror(name, source="own", source_stream=STREAM, replication_factor=3)


async def check_backup(client):
    notes = []
    reporter = SimpleNamespace(note=notes.append, progress=lambda *_: nullcontext(lambda _: None))

    async def discard(block):
        pass

    export = StreamExporter(client, [STREAM], discard, reporter)
    with within(1, "the backup is complete"):
        await export.run()
    assert (notes, export.saved) == ([], [STREAM])


async def check_quota(readers):
    """The quota lets the messages of one second pass at once."""
    began = world.now()
    with within(2, "the quota lets all messages pass"):
        for _ in range(2 * QUOTA):
            await readers.publish()
    assert world.now() - began >= 0.9


@pytest.mark.sample("syncs-2-other")
@pytest.mark.parametrize(
    ("fault", "role"),
    [
        ("syncs-2", "other"),
        ("syncs-0.4", "controller"),
        ("full-disk", "other"),
    ],
)
@scenario
async def test_features_do_not_wait_for_an_impaired_server(cluster, fault, role):
    Path("own.yaml").write_text(f"own:\n  servers: [{HOST}:{PORTS['s1']}, {HOST}:{PORTS['s2']}]\n")
    settings = {"cursors.stream.partitions": 3, "quotas.client.publish.messages": QUOTA}
    await cluster.form(settings | {"mirrors.sources.file": "own.yaml"})
    victim = await prepare(cluster, role)
    async with cluster.client(*cluster.others(victim)) as client, trio.open_nursery() as tasks:
        readers = Readers(client, tasks)
        await create_mirror(client, "mirror")
        await wait_healthy(cluster)
        await elect(client, victim, "mirror")
        readers.start(subscribe, "mirror")
        readers.start(work, "queue")
        for name in cluster.names:  # each server coordinates one
            readers.start(consume, f"group-{name}")
            await readers.check_delivery()
        tasks.start_soon(readers.keep_publishing)

        FAULTS[fault](cluster.disks[victim])
        await trio.sleep(RECOVERY_SECONDS)
        await readers.check_delivery()
        await create_mirror(client, "new-mirror")
        for read, name in (subscribe, "new-mirror"), (consume, "new-group"), (work, "new-queue"):
            readers.start(read, name)
            await readers.check_delivery()
        await check_backup(client)
        await check_quota(readers)
        tasks.cancel_scope.cancel()


@pytest.mark.parametrize("fault", ["syncs-2", pytest.param("full-disk", marks=pytest.mark.exhaustive)])
@scenario
async def test_erasure_waits_for_an_impaired_replica(cluster, fault):
    await cluster.form()
    victim = await prepare(cluster)
    FAULTS[fault](cluster.disks[victim])
    async with cluster.client(*cluster.others(victim)) as client:
        await client.publish(STREAM, b"11", timeout=20)
        await trio.sleep(RECOVERY_SECONDS)
        erasure = await client.cluster.delete_message(STREAM, 3)
    assert erasure.complete, erasure
