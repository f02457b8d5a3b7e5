"""Operations that take the cluster through a delicate moment, so that a random run can cause a fault in it.

Each function begins an operation in the background, and returns while that is probably still going on. The
operation may fail, and nothing depends on its result. A function may return the server to strike.
"""

from __future__ import annotations

import itertools
import uuid
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from pathlib import Path

import trio
from chaos.progress import CLIENT_SECONDS

from liftbridge.broker.datadir.identity import METADATA_DIRECTORY, DataDirectory
from liftbridge.broker.metadata.journal import MetadataJournal
from liftbridge.client import AckPolicy, Client, LiftbridgeError, Move
from liftbridge.core.metadata.operations import FinishUpgradeOperation
from liftbridge.core.raft import EntryKind, RaftLogEntry, RaftMembership, encode_members
from liftbridge.log.segment_swap import CLEANED_SUFFIX
from liftbridge.protocol.feature_levels import FeatureLevel
from virtual_cluster.cluster import Cluster
from virtual_cluster.disk import LOGS
from virtual_cluster.steps import STREAM, until, within
from virtual_cluster.world import world

OTHER = "other"  # a stream that administrators change in ways that the main history cannot follow
SHORT_SYNC = 0.004  # lets a fault hit between two syncs of one job
JOURNAL_LAG = 0.2


def create_unfinished_upgrade(directory: Path, name: str, level: int = FeatureLevel.CURRENT - 1) -> None:
    """Create the first server of a cluster as an upgrade from `level` leaves it, before it is finished."""
    data, members = DataDirectory.open(directory, name), RaftMembership(voters=frozenset({1}))
    cluster_id, entries = uuid.uuid4(), [RaftLogEntry(1, 1, EntryKind.MEMBERS, encode_members(members))]
    entries.append(RaftLogEntry(2, 1, EntryKind.COMMAND, FinishUpgradeOperation(level).encode()))
    MetadataJournal.create(directory / METADATA_DIRECTORY, cluster_id, 1, entries=entries).close()
    data.join_cluster(cluster_id)
    data.close()


async def sleep_briefly(longest: float = 0.06) -> None:
    """Wait for a time that is as likely to be one round trip as a hundred."""
    await trio.sleep(longest * 0.005 ** world.choices.random())


class Moments:
    """The moments of a healthy cluster. `client` runs the operations."""

    def __init__(self, cluster: Cluster, client: Client) -> None:
        self._cluster, self._client, self._admin = cluster, client, client.cluster
        self._unfinished: list[str] = []

    async def wait_finished(self) -> None:
        """Wait for the end of the operations that have begun. The faults must have ended."""
        with within(CLIENT_SECONDS, f"these have ended: {self._unfinished}"):
            await until(lambda: not self._unfinished)

    def _start(self, name: str, operation: Callable[[], Awaitable[object]]) -> None:
        async def run() -> None:
            with suppress(LiftbridgeError):
                await operation()
            self._unfinished.remove(name)

        world.log(f"begin {name}")
        self._unfinished.append(name)
        self._cluster.tasks.start_soon(run)

    async def _begin(self, name: str, operation: Callable[[], Awaitable[object]]) -> None:
        self._start(name, operation)
        await sleep_briefly()

    async def calm(self) -> None:
        await trio.sleep(world.choices.random())

    async def election(self) -> None:
        """The controller stops, so the others elect one, and new leaders."""
        name = (await self._admin.status()).controller
        self._cluster.stop(name)
        await self._cluster.wait_exit(name)
        self._cluster.start(name)
        await sleep_briefly(0.5)

    async def transfer(self) -> None:
        partition = (await self._client.stream(STREAM)).partitions[0]
        successor = world.choices.choice(sorted(set(partition.replicas) - {partition.leader}))
        await self._begin(f"a transfer to {successor}", partial(self._admin.elect, STREAM, leader=successor))

    async def drain(self) -> None:
        async def drain_and_return() -> None:
            try:
                await self._admin.drain(name)
                await trio.sleep(2)
            finally:
                await self._insist(partial(self._admin.drain, name, end=True))

        await self._begin(f"to drain {(name := world.choices.choice(self._cluster.names))}", drain_and_return)

    async def _insist(self, operation: Callable[[], Awaitable[object]]) -> None:
        while True:
            with suppress(LiftbridgeError):
                await operation()
                return
            await trio.sleep(1)

    async def _change_metadata(self, times: int) -> None:
        for limit in itertools.islice(itertools.count(10**9 + round(world.now() * 1e3)), times):
            with suppress(LiftbridgeError):
                await self._admin.edit_stream(OTHER, retention_max_bytes=limit)

    async def reassignment(self) -> None:
        """With only three servers, the stream loses a replica and gets it back.

        The server that loses it may learn of that only when later operations are already committed.
        """

        async def reassign() -> None:
            disk = self._cluster.disks[replicas[-1]]
            disk.delay_journal(lag := world.choices.choice((0, JOURNAL_LAG, JOURNAL_LAG)))
            try:
                await self._admin.reassign([Move(STREAM, 0, replicas[: len(self._cluster.names) - 1])])
                for _ in range(4 if lag else 0):  # concurrently, because an edit waits for all servers
                    await trio.sleep(lag * 0.6)
                    self._cluster.tasks.start_soon(self._change_metadata, 1)
                await sleep_briefly(1)
            finally:
                await self._insist(partial(self._admin.reassign, [Move(STREAM, 0, replicas[-3:])]))
                await trio.sleep(1)
                disk.delay_journal(0)

        replicas = tuple(world.choices.sample(self._cluster.names, len(self._cluster.names)))
        await self._begin(f"a reassignment among {', '.join(replicas)}", reassign)

    async def snapshot(self) -> None:
        """Change the metadata until a server writes a snapshot, which needs a low threshold."""
        name = world.choices.choice(self._cluster.names)
        disk, journal = self._cluster.disks[name], self._cluster.directories[name] / METADATA_DIRECTORY

        async def change() -> None:
            await self._change_metadata(40)
            changing.cancel_scope.cancel()

        world.log(f"wait for a snapshot of {name}")
        disk.slow_down(SHORT_SYNC)
        async with trio.open_nursery() as changing:
            changing.start_soon(change)
            while not any(journal.glob("snapshot*.tmp")):
                await trio.sleep(SHORT_SYNC / 2)
            changing.cancel_scope.cancel()
        await sleep_briefly(4 * SHORT_SYNC)
        disk.repair()

    async def erasure(self) -> str:
        """Erase a message, and return a server that is rewriting its segment."""

        async def erase() -> None:
            ack = await self._client.publish(OTHER, b"x", partition=0, ack_policy=AckPolicy.ALL)
            await self._admin.delete_message(OTHER, ack.offset, partition=0)

        name = world.choices.choice((await self._client.stream(OTHER)).partitions[0].replicas)
        stream_id = (await self._admin.contents([OTHER]))[OTHER, 0].stream_id
        disk, log = self._cluster.disks[name], self._cluster.directories[name] / LOGS / stream_id / "0"
        disk.slow_down(SHORT_SYNC, only=LOGS)
        self._start("an erasure", erase)
        with trio.move_on_after(1):
            while not any(log.glob(f"*{CLEANED_SUFFIX}")):
                await trio.sleep(SHORT_SYNC / 2)
        disk.repair()
        return name

    async def upgrade(self) -> None:
        await self._begin("to finish the upgrade", self._admin.finish_upgrade)

    async def administration(self) -> None:
        """Several changes of `OTHER` follow each other."""
        admin, client = self._admin, self._client

        async def publish() -> int:
            return (await client.publish(OTHER, b"x", partition=0, ack_policy=AckPolicy.ALL)).offset

        async def erase() -> None:
            await admin.delete_message(OTHER, await publish(), partition=0)

        async def add_partition() -> None:
            await admin.add_partitions(OTHER, len((await client.stream(OTHER)).partitions) + 1)

        async def make_read_only() -> None:
            await client.set_readonly(OTHER)
            await client.set_readonly(OTHER, readonly=False)

        async def run() -> None:
            for operation in chosen:
                with suppress(LiftbridgeError):
                    await operation()
                    await publish()

        pause, purge = (
            partial(client.pause_stream, OTHER),
            partial(admin.purge_stream, OTHER, everything=True),
        )
        chosen = world.choices.sample(
            [erase, add_partition, make_read_only, pause, purge, admin.rebalance], 3
        )
        await self._begin(", ".join(getattr(each, "func", each).__name__ for each in chosen), run)
