"""Clients that use a cluster during faults, and the checks of what they were told.

The programs and the checks are those of the chaos test (tests/system/chaos). The probes of single servers,
the side streams and the watches on truncations and stale steps are added here.

Invariant: the run fails as soon as there is a finding, so its log ends near the cause.
"""

from __future__ import annotations

from collections.abc import Sequence
from datetime import timedelta
from pathlib import Path

import trio
from chaos import programs
from chaos.changing_values import SHORT_RETENTION
from chaos.history import Held, History
from chaos.jobs import check_jobs
from chaos.progress import ACKS, CLIENT_SECONDS, Progress, check_outages

from liftbridge.broker.cluster.service import ClusterService
from liftbridge.client import Client
from virtual_cluster import side_streams
from virtual_cluster.cluster import Cluster
from virtual_cluster.keyed_stream import KeyedStream
from virtual_cluster.network import HOST, PORTS
from virtual_cluster.plain_stream import AUDIT, PlainStream
from virtual_cluster.probes import FAILURES, TIMEOUT, Probes
from virtual_cluster.stale_steps import StaleStepWatch
from virtual_cluster.steps import (
    STREAM,
    elect,
    move,
    numbers,
    prepare,
    replica_messages,
    until,
    wait_healthy,
    within,
)
from virtual_cluster.truncations import TruncationWatch
from virtual_cluster.world import world

PAUSE = 2.0  # between two calls of a program
PLAIN_PAUSE = 0.3
DEAD_LETTERS = f"{STREAM}.dead"
# Longer than a run plus the largest difference between two clocks.
DEDUP_WINDOW = timedelta(hours=2)


def server_settings() -> dict[str, object]:
    """Return what the workload needs of the servers. The cluster is its own source of mirrors."""
    Path("own.yaml").write_text(f"own:\n  servers: [{HOST}:{PORTS['s1']}]\n")
    return side_streams.AGING_SERVERS | SHORT_RETENTION | {"mirrors.sources.file": "own.yaml"}


def _expect_none(findings: Sequence[str]) -> None:
    assert not findings, "\n".join([f"{len(findings)} findings, the first one last:", *findings[:10][::-1]])


class Workload:
    """Call `prepare` and `start`, cause faults and end them, and call `finish`.

    The cluster needs `server_settings`.
    """

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self.history = History()
        self._work = programs.Workload(STREAM, self.history, Progress(), world.now, pause=PAUSE)
        self._probes = Probes(cluster, self._work)
        self._aging = side_streams.AgingStream()
        self._ordered = side_streams.OrderedStream()
        self._keyed = KeyedStream(cluster)
        self._plain = PlainStream(cluster)
        self._mirror: Cluster | None = None
        self._changing = trio.CancelScope()

    async def prepare(self, leader: str = "other") -> str:
        """Create the streams, and return the leader of the main one, as `steps.prepare` does.

        Its other replicas are on the first two other servers.
        """
        async with self._cluster.client() as client:
            await client.create_stream(DEAD_LETTERS)
            await self._aging.create(client)
            await self._ordered.create(client)
            leader = await prepare(self._cluster, leader, dedup_window=DEDUP_WINDOW)
            if len(others := self._cluster.others(leader)) > 2:
                await move(client, leader, *others[:2])
            for stream in (side_streams.ORDERED, side_streams.AGING):  # so that the same faults hit them
                if leader in (await client.stream(stream)).partitions[0].replicas:
                    await elect(client, leader, stream)
            await self._keyed.create(client, leader)
            await self._plain.create(client, leader)
            await self._plain.create(client, world.choices.choice((leader, *others)), AUDIT)
            stream_id = (await client.cluster.contents([STREAM]))[STREAM, 0].stream_id
        self._truncations = TruncationWatch(self._cluster, stream_id, self.history)
        StaleStepWatch(self._cluster, self.history)
        for offset, number in enumerate(numbers(1, 10)):
            self.history.sends(b"%d" % number)
            self.history.acks(b"%d" % number, offset)
        return leader

    async def start(self, *, mirror: bool = False) -> None:
        """Start all clients, and wait until each has succeeded."""
        tasks = self._cluster.tasks
        if mirror:
            self._mirror = await side_streams.start_mirror(self._cluster)
            tasks.start_soon(side_streams.watch_mirror_lag, self._mirror, self.history)
        self._plain.start(PLAIN_PAUSE)
        await trio.sleep(0.5)  # until the followers listen
        await self._keyed.start(self._mirror)
        for run in (self._change, self._probes.run_readers, self._fail_on_findings):
            tasks.start_soon(run)
        tasks.start_soon(programs.run_programs, self._cluster.client, self._work, programs.READERS)
        await self.expect_progress(since=world.now(), outage=TIMEOUT)

    @property
    def has_mirror(self) -> bool:
        return self._mirror is not None

    async def _change(self) -> None:
        with self._changing:
            async with self._cluster.client() as client, trio.open_nursery() as tasks:
                tasks.start_soon(programs.run_programs, self._cluster.client, self._work, programs.PUBLISHERS)
                tasks.start_soon(self._probes.run_publishers)
                tasks.start_soon(self._aging.run, client)
                tasks.start_soon(self._ordered.run, self._cluster)
                tasks.start_soon(side_streams.create_and_delete_streams, client, self._probes.existing)

    async def _fail_on_findings(self) -> None:
        while True:
            await trio.sleep(1)
            _expect_none(self.history.findings + self._keyed.findings)

    async def wait_for_ack(self) -> None:
        now = world.now()
        await until(lambda: self._work.progress.all_succeeded_since([ACKS], now))

    async def expect_acks(self, since: float, outage: float) -> None:
        """Wait for an ack, and check that there was no longer gap than `outage` seconds since `since`."""
        await self._expect(since, {ACKS: outage})

    async def expect_progress(self, since: float, outage: float) -> None:
        """Do the same as `expect_acks`, and also wait for each program, with the limit for clients."""
        await self._expect(
            since, {ACKS: outage} | dict.fromkeys(programs.PROGRAMS, max(outage, CLIENT_SECONDS))
        )

    async def _expect(self, since: float, limits: dict[str, float]) -> None:
        progress = self._work.progress
        after = world.now() + 0.05  # responses that were already on their way prove nothing

        def is_over() -> bool:
            outages = progress.outages(limits, since, world.now())
            _expect_none(check_outages(outages, limits, f"since {since:.1f} s"))
            return progress.all_succeeded_since(limits, after)

        await until(is_over)
        world.log(f"there is progress of {'all clients' if len(limits) > 1 else ACKS}")

    async def expect_responses(self) -> None:
        """Check in a settled cluster that a ready server acks, and that an unready one acks or refuses."""
        for name in filter(self._cluster.is_serving, self._cluster.names * 2):
            with within(TIMEOUT - 1, f"{name} responds to a publish"):
                try:
                    await self._probes.publish(name)
                except FAILURES as error:
                    assert not self._cluster.readiness(name).ready, f"{name} is ready, but says {error}"

    def _stays_ready(self, name: str) -> bool:
        with self._cluster.inside(name) as services:
            has_lease = trio.current_time() < services[ClusterService].cluster.lease.until
        return has_lease and self._cluster.readiness(name).ready

    async def finish(self, *, single_fault: bool = False) -> None:
        """Check that the cluster and all clients recover, and compare the history with all replicas.

        After a `single_fault`, there must not even be a reported gap of plain messages.
        """
        await self.expect_recovery()
        # Until a heartbeat is confirmed, a server that has just reconnected may still find itself cut off.
        with within(10, "all servers have a lease and are ready"):
            await until(lambda: all(map(self._stays_ready, self._cluster.names)))
        self._changing.cancel()
        async with self._cluster.client() as client:
            await client.cluster.elect()  # now, because a replica refuses readers while a leadership returns
            await trio.sleep(0.5)  # for that, and for the messages that are on their way
            partition = await client.partition(STREAM)
            replicas = {
                name: await self._held_by(name, partition.high_watermark) for name in partition.replicas
            }
            if self._mirror is not None:
                replicas["the mirror"] = await side_streams.mirrored(self._mirror, partition.high_watermark)
            await self._wait_for_readers(partition.high_watermark)
            _expect_none(self.history.check(replicas, partition.leader))
            _expect_none(self._truncations.check(partition.leader))
            _expect_none(await self._aging.check(client) + await self._ordered.check(client))
            await self._check_jobs(client)
        _expect_none(await self._plain.finish(allow_gaps=not single_fault))
        _expect_none(await self._keyed.finish())

    async def expect_recovery(self) -> None:
        """Check that all servers and clients work again, now that the last fault has ended."""
        ended = world.now()
        await self.expect_progress(since=ended, outage=CLIENT_SECONDS)
        await wait_healthy(self._cluster)

    async def _held_by(self, name: str, last: int) -> dict[int, Held]:
        return {message.offset: Held.of(message) for message in await replica_messages(name, last=last)}

    async def _wait_for_readers(self, last: int) -> None:
        def behind() -> list[str]:
            offsets = self._work.next_offsets | self._probes.next_offsets
            return [reader for reader, offset in offsets.items() if offset <= last]

        with trio.move_on_after(CLIENT_SECONDS):
            await until(lambda: not behind())
        assert not behind(), f"these readers have not got offset {last}: {behind()}"

    async def _check_jobs(self, client: Client) -> None:
        async def is_drained() -> bool:
            (queue,) = await client.cluster.queues(STREAM)
            return not (queue.partitions[0].error or queue.waiting or queue.in_progress or queue.delayed)

        with within(2 * CLIENT_SECONDS, "the queue has no open jobs"):
            await until(is_drained)
        letters = await replica_messages((await client.partition(DEAD_LETTERS)).leader, DEAD_LETTERS)
        _expect_none(check_jobs(self.history.acked, self._work.job_events, letters))
        assert self._work.confirmed_jobs, "no job was confirmed"
        assert letters, "there is no dead letter"
