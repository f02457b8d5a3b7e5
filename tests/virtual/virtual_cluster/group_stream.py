"""The stream that a group reads: its backlog, its producer, and the changes that an operator makes to it.

Invariant: `ends` and `positions` refer to the current stream, also while it is recreated.
"""

from __future__ import annotations

import itertools
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress

import trio

from liftbridge.client import AckPolicy, Client, NotFoundError, RpcError
from liftbridge.protocol.names import GROUP_CURSORS
from virtual_cluster import raw_rpc
from virtual_cluster.cluster import Cluster
from virtual_cluster.group_ledger import GroupLedger
from virtual_cluster.group_members import GROUP
from virtual_cluster.steps import STREAM, until
from virtual_cluster.world import TICK, world


class GroupStream:
    """The stream `STREAM`.

    Attributes:
        ends: the offset after the last acked message of each partition.
        positions: the offset after the group's stored position in each partition.
    """

    def __init__(self, cluster: Cluster, client: Client, ledger: GroupLedger, partitions: int) -> None:
        self.partitions = partitions
        self.ends: Counter[int] = Counter()
        self.positions: Counter[int] = Counter()
        self._cluster = cluster
        self._client = client
        self._ledger = ledger
        self._producing = trio.Lock()

    @property
    def lag(self) -> int:
        return (self.ends - self.positions).total()

    async def create(self) -> None:
        await self._client.create_stream(
            STREAM, partitions=self.partitions, replication_factor=3, exist_ok=True
        )

    async def fill(self, count: int, size: int = 1) -> None:
        """Publish `count` messages of `size` bytes to each partition."""
        async with self._client.publisher(STREAM, ack_policy=AckPolicy.ALL) as publisher:
            for partition, _ in itertools.product(range(self.partitions), range(count)):
                await publisher.send(bytes(size), partition=partition)
                self.ends[partition] += 1

    async def produce(self, interval: float) -> None:
        for number in itertools.count():
            async with self._producing:
                partition = number % self.partitions
                with suppress(RpcError):
                    ack = await self._client.publish(
                        STREAM, b"x", partition=partition, ack_policy=AckPolicy.ALL, timeout=2
                    )
                    self.ends[partition] = ack.offset + 1
            await trio.sleep(interval)

    async def watch_positions(self, interval: float) -> None:
        for number in itertools.count():
            partition = number % self.partitions
            deleted_at = self._ledger.deleted_at
            with suppress(RpcError):
                offset = await self._client.fetch_cursor(GROUP_CURSORS + GROUP, STREAM, partition, timeout=2)
                if deleted_at == self._ledger.deleted_at:
                    self._ledger.check_position(partition, offset)
                    self.positions[partition] = max(offset + 1, 0)
            await trio.sleep(interval)

    async def add_partitions(self) -> None:
        async def add() -> None:
            if len((await self._client.stream(STREAM)).partitions) < self.partitions:
                await self._client.cluster.add_partitions(STREAM, self.partitions)

        async with self._producing:
            first = self.partitions
            self.partitions += world.choices.randint(1, 3)
            world.log(f"grow the stream to {self.partitions} partitions")
            await self._open_partitions(first, add)

    async def recreate(self) -> None:
        async def delete() -> None:
            with suppress(NotFoundError):
                await self._client.delete_stream(STREAM)

        async with self._producing:
            world.log("recreate the stream")
            await _until_done(delete)
            self._ledger.note_deleted()
            self.ends.clear()
            self.positions.clear()
            await trio.sleep(world.choices.choice((0, 0.1, 3)))
            self.partitions = world.choices.randint(1, 4)
            await self._open_partitions(0, self.create)

    async def _open_partitions(self, first: int, operation: Callable[[], Awaitable[None]]) -> None:
        async with trio.open_nursery() as tasks:
            for partition in range(first, self.partitions):
                tasks.start_soon(self._publish_first, partition)
            await _until_done(operation)

    async def _publish_first(self, partition: int) -> None:
        """Publish as soon as a partition exists, so as to overtake the group."""
        request = {"stream": STREAM, "partition": partition, "ackPolicy": "ALL", "expectedOffset": -1}
        for attempt in itertools.count():
            server = world.choices.choice(self._cluster.names)
            with suppress(raw_rpc.CallEndedError, ConnectionError, trio.BrokenResourceError):
                response = await raw_rpc.call(server, "Publish", metadata={"grpc-timeout": "2S"}, **request)
                self.ends[partition] = response.ack.offset + 1
                return
            await trio.sleep(min(TICK * 2**attempt, 1))


async def _until_done(operation: Callable[[], Awaitable[None]]) -> None:
    """Repeat an operation that a server's restart may interrupt."""

    async def is_done() -> bool:
        await operation()
        return True

    await until(is_done)
