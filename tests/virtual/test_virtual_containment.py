"""A bug in any kind of task is reported, spares the other streams, and leaves no trace once it is gone.

Only a bug in Raft or in applying metadata ends the server.
"""

import inspect
import pkgutil
import re
from collections.abc import Callable
from contextlib import contextmanager, suppress
from datetime import timedelta
from pathlib import Path
from typing import NamedTuple
from unittest.mock import patch

import pytest
import trio
from virtual_cluster.calls import (
    all_messages,
    all_values,
    create,
    described,
    poll,
    rpc,
    send_until_acked,
    status,
)
from virtual_cluster.cluster import Cluster
from virtual_cluster.network import HOST, PORTS, as_stream
from virtual_cluster.raw_rpc import CallEndedError
from virtual_cluster.scenarios import scenario
from virtual_cluster.servers import (
    choose_leader,
    failure_of,
    files_with,
    flip_bit,
    form_quiet,
    log_of,
    start,
    stop,
)
from virtual_cluster.steps import until, wait_healthy, within
from virtual_cluster.world import world

from liftbridge.broker.cluster.service import ClusterService
from liftbridge.util.containment import QUIET_SECONDS

BROKEN = "broken"
HEALTHY = "healthy"
SECOND = timedelta(seconds=1)
SMALL_SEGMENTS = {"segment_max_bytes": 200, "cleaner_interval": SECOND}
COMPACTED = SMALL_SEGMENTS | {"keyed": True, "compact_enabled": True, "compact_tombstones": True}
SETTINGS = {
    "activity.stream.enabled": True,
    "cursors.stream.partitions": 1,
    "mirrors.sources.file": "sources.yaml",
    "streams.cleaner.workers": 1,  # so that a failure could starve the other stream
    "streams.compact.min.dirty.percent": 0,
    "streams.scrub.interval": "5s",
}


class PlantedError(Exception):
    pass


@contextmanager
def planted(method):
    """Make a method of the server raise whenever it works for the stream `BROKEN`."""
    owner_name, _, name = f"liftbridge.broker.{method}".rpartition(".")
    owner = pkgutil.resolve_name(owner_name)
    original = inspect.getattr_static(owner, name)

    def concerns_broken(value):
        inner = [getattr(value, each, None) for each in ("partition", "_partition", "_replica")]
        return any(BROKEN in str(each) for each in (value, *inner))

    def fail(*args, **kwargs):
        if any(map(concerns_broken, args)):
            raise PlantedError("the text of a message")
        return original(*args, **kwargs)

    world.planted_error = PlantedError
    with patch.object(owner, name, fail):
        yield


class Features:
    """Each method uses one feature on a stream, and returns when that has worked."""

    def __init__(self, cluster: Cluster, client, stream: str) -> None:
        self.cluster = cluster
        self.client = client
        self.stream = stream
        self.marker = f"value of {stream}".encode()

    async def publish(self, value=b"x" * 300, **fields):
        await send_until_acked("s1", value, self.stream, key=b"key", **fields)

    async def fill(self):
        await self.publish(self.marker)
        for _ in range(3):
            await self.publish()

    def files(self):
        return files_with(self.cluster, "s1", self.marker)

    async def clean(self):
        await self.fill()
        await until(lambda: not self.files())

    async def erase(self):
        await self.publish(self.marker)
        await self.client.cluster.erase_key(self.stream, b"key")
        await until(lambda: not self.files())

    async def expire(self):
        await self.publish(headers={"Nats-TTL": b"1s"})
        await poll(
            lambda: all_messages("s1", self.stream),
            lambda found: any("Liftbridge-Expired" in each.headers for each in found),
        )

    async def repair(self):
        await self.fill()
        (segment,) = self.files()
        flip_bit(segment, segment.read_bytes().index(self.marker))
        await until(self.files)

    async def work(self):
        self.cluster.tasks.start_soon(self.keep_publishing)
        async with self.client.queue(self.stream, group="workers") as jobs:
            async for job in jobs:
                await job.done()
                if job.offset >= 5:
                    return

    async def watch(self):
        self.cluster.tasks.start_soon(self.keep_publishing)
        async with (
            self.client.subscribe(self.stream, keys=[b"only reports"]),
            self.client.subscribe(self.stream, start="earliest", keys=[b"key"]) as messages,
        ):
            assert [(await anext(messages)).offset for _ in range(6)] == list(range(6))

    async def keep_publishing(self):
        for _ in range(6):
            await trio.sleep(1)
            await self.publish()

    async def mirror(self):
        await self.publish(self.marker)
        await rpc("s1", "CreateMirror", stream=f"{self.stream}-copy", source="own", source_stream=self.stream)
        await until(lambda: len(self.files()) == 2)

    async def lose_member(self):
        await rpc("s1", "JoinConsumerGroup", groupId=self.stream, consumerId="c", streams=[self.stream])
        await until(lambda: f"of group {self.stream} was silent" in log_of("s1"))

    async def set_cursor(self):
        await poll(lambda: rpc("s1", "SetCursor", stream=self.stream, cursorId="c", offset=7))
        assert (await rpc("s1", "FetchCursor", stream=self.stream, cursorId="c")).offset == 7

    async def announce(self):
        name = f"{self.stream}-new"
        await self.client.create_stream(name)
        if self.stream == BROKEN:  # events keep their order, so later ones wait for this one
            await poll(lambda: all_values("s1", "__activity"), lambda found: name in str(found))

    async def idle(self):
        await self.client.cluster.edit_stream(self.stream, auto_pause_time=SECOND)
        await poll(lambda: described("s1", self.stream), lambda partition: partition.paused)

    async def resume(self):
        await rpc("s1", "PauseStream", name=self.stream)
        await self.publish()

    async def listen(self):
        nats = as_stream(await world.network.connect(PORTS[self.cluster.nats]))
        await nats.send_all(f"PUB {self.stream} 1\r\nx\r\n".encode())
        listening = 2 if self.stream == BROKEN else 1
        await until(lambda: f"standby_partitions {listening}" in self.cluster.metrics("s2"))


class Bug(NamedTuple):
    task: str
    method: str
    use: Callable
    settings: dict | None = None
    servers: int = 1


MAINTENANCE = "partitions.maintenance"
TRACKER = "replication.followers.PartitionFollowerTracker"
BUGS = {
    "queue-on-commit": Bug("queue", "queues.running.RunningQueue._on_commit", Features.work),
    "queue": Bug("queue", "queues.running.RunningQueue._tick", Features.work),
    "watch": Bug("watch", "partitions.reading.live.LiveReaderSet._send_reports", Features.watch),
    "mirror": Bug("mirror", "mirrors.copier.MirrorMessageCopier.__init__", Features.mirror),
    "group": Bug("group", "groups.expiry.MemberExpiry._remove", Features.lose_member),
    "cursors": Bug("call", "cursors.store.CursorStore.by_partition", Features.set_cursor),
    "activity": Bug("activity", "internal_streams.activity.ActivityPublisher._publish", Features.announce),
    "expiry": Bug("expiry", f"{MAINTENANCE}.key_expiry.KeyExpirer._delete_keys", Features.expire, COMPACTED),
    "retention": Bug(
        "retention",
        f"{MAINTENANCE}.cleaner.LogCleaner._retain",
        Features.clean,
        SMALL_SEGMENTS | {"retention_max_messages": 1},
    ),
    "compaction": Bug("compaction", f"{MAINTENANCE}.cleaner.LogCleaner._compact", Features.clean, COMPACTED),
    "erasure": Bug("erasure", f"{MAINTENANCE}.eraser.LogEraser._erase", Features.erase),
    "scrub": Bug(
        "scrub", f"{MAINTENANCE}.scrubber.LogScrubber._check_one", Features.repair, SMALL_SEGMENTS, 3
    ),
    "repair": Bug(
        "repair", "replication.repairer.DamagedLogRepairer._repair", Features.repair, SMALL_SEGMENTS, 3
    ),
    "manifest": Bug(
        "manifest", "partitions.replica.partition.PartitionReplica.record_commit", Features.publish
    ),
    "auto-pause": Bug("auto_pause", "partitions.pausing.is_idle", Features.idle),
    "replica": Bug("replica", "partitions.lifecycle.ReplicaLifecycle._take_over", Features.resume),
    "open": Bug("replica", "partitions.replica.replica_log.ReplicaLog.open_log", Features.resume),
    "append": Bug("append", f"{TRACKER}.appended", Features.publish, servers=3),
    "sync": Bug("sync", "partitions.replica.replica_log.ReplicaLog._on_synced", Features.publish),
    "leader": Bug("replication", f"{TRACKER}.send_batches", Features.publish, servers=3),
    "follower": Bug("replication", "replication.fetcher.ReplicaFetcher._handle", Features.publish, servers=3),
    "standby": Bug(
        "standby",
        "partitions.intake.standby_coordinator.StandbyCoordinator._attend_leader",
        Features.listen,
        servers=3,
    ),
}


def failures(cluster, task):
    metrics = "".join(map(cluster.metrics, cluster.names))
    return sum(map(float, re.findall(rf'task_failures_total{{task="{task}"}} (\S+)', metrics)))


async def reported():
    brokers = (await status("s1")).brokers
    return [each.reason for broker in brokers for each in broker.problems if each.cause == "task_failed"]


@pytest.mark.parametrize("kind", BUGS)
@scenario
async def test_bug_in_a_task_spares_other_streams(cluster, kind):
    bug = BUGS[kind]
    Path("sources.yaml").write_text(f"own:\n  servers: [{HOST}:{PORTS['s1']}]\n")
    await form_quiet(cluster, SETTINGS, size=bug.servers)
    async with cluster.client() as client:
        for stream in (BROKEN, HEALTHY):
            await client.create_stream(stream, replication_factor=bug.servers, **bug.settings or {})
            await choose_leader(cluster, "s1", stream)
        with within(120, "the work on both streams is done"):
            async with trio.open_nursery() as nursery:
                with planted(bug.method):
                    nursery.start_soon(bug.use, Features(cluster, client, BROKEN))
                    await until(lambda: failures(cluster, bug.task) >= 2)
                    await bug.use(Features(cluster, client, HEALTHY))
                    reasons = " ".join(await reported())
                    assert all(cluster.readiness(name).ready for name in cluster.names)
        await Features(cluster, client, BROKEN).publish()
    assert f"'{bug.task}'" in reasons and "PlantedError" in reasons
    assert HEALTHY not in reasons and "the text of a message" not in reasons
    assert any("PlantedError: the text of a message" in line for line in world.lines)
    assert failures(cluster, bug.task) < 50, "retries are paced"
    await trio.sleep(QUIET_SECONDS)
    assert not await reported()
    assert not (await status("s1")).troubled
    await stop(cluster, "s1")


@scenario
async def test_contained_exception_fails_a_run_unless_it_is_planted(cluster):
    await form_quiet(cluster, size=1)
    async with cluster.client() as client:
        await client.create_stream(BROKEN)
        with planted(BUGS["manifest"].method):
            world.planted_error = None
            await Features(cluster, client, BROKEN).publish()
            await poll(lambda: world.faults)
    assert "PlantedError" in world.faults.pop()


def raise_planted(*_):
    raise PlantedError


async def try_to_create(name):
    with suppress(CallEndedError, ConnectionError):
        await create(name, BROKEN)


@pytest.mark.parametrize(
    ("size", "asked", "victim"), [("1", "s1", "s1"), ("3", "s1", "s1"), ("3", "s2", "s1"), ("3", "s1", "s2")]
)
@scenario
async def test_bug_in_applying_metadata_ends_the_server(cluster, size, asked, victim):
    """On a single server, the task of the call applies the operation."""
    await form_quiet(cluster, size=int(size))
    with cluster.inside(victim) as services:
        services[ClusterService].controller.subscribe(raise_planted, raise_planted)
    cluster.tasks.start_soon(try_to_create, asked)
    assert isinstance(await failure_of(cluster, victim), PlantedError)
    await start(cluster, victim)
    await wait_healthy(cluster)
    await send_until_acked(victim, b"the stream was committed", BROKEN)


@pytest.mark.sample("s1", "s2")
@pytest.mark.parametrize("victim", ["s1", "s2", "s3"])
@scenario
async def test_bug_in_handling_a_raft_message_ends_the_server(cluster, victim):
    """On a link that the other server has opened, the task of a call handles the messages."""
    await form_quiet(cluster)
    with cluster.inside(victim) as services:
        services[ClusterService].controller.consensus.core.step = raise_planted
    assert isinstance(await failure_of(cluster, victim), PlantedError)
