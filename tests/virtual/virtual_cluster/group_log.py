"""Checks that members of `Consume` see exactly the committed log, whichever replica they read from.

Each member stays with one server, is alone in its group, and supplies its start, so it may repeat nothing.

Invariants:
- The committed log is what a subscriber of the leaders gets. Nothing is removed before that has got it.
- A server may send what it has read earlier, so a removal binds the members that begin to read after it.
"""

from __future__ import annotations

import itertools
from collections import Counter
from contextlib import suppress
from typing import NamedTuple

import trio

from liftbridge.broker.partitions.replica.partition import PartitionReplica
from liftbridge.broker.partitions.service import PartitionService
from liftbridge.client import Client, RpcError, StatusCode
from liftbridge.proto.api_pb2 import ALL, LEADER, ConsumeResponse, Record
from liftbridge.util.exception_groups import leaves
from virtual_cluster.balancer import open_balanced_call
from virtual_cluster.cluster import Cluster
from virtual_cluster.probes import FAILURES, publish_at
from virtual_cluster.raw_rpc import CallEndedError, RawCall
from virtual_cluster.steps import STREAM
from virtual_cluster.world import Changes, world

# A paused server may end a call for its client's silence, and a leader may be the only one with damage.
ENDS_OF_CALLS = (StatusCode.DEADLINE_EXCEEDED, StatusCode.ABORTED, StatusCode.DATA_LOSS)


def replica_of(cluster: Cluster, server: str) -> PartitionReplica | None:
    """Return a server's replica of `STREAM`. A server that was killed keeps its last state."""
    with cluster.inside(server) as services, suppress(LookupError, AttributeError):  # it is starting
        return services[PartitionService].replicas.partition(STREAM, 0)
    return None


def is_read_as_follower(cluster: Cluster, server: str) -> bool:
    replica = replica_of(cluster, server)
    return replica is not None and not replica.is_named_leader and replica.subscribers > 0


class Removals(NamedTuple):
    purged: int = 0  # the first offset that is not
    erased: frozenset[int] = frozenset()

    def covers(self, offset: int) -> bool:
        return offset < self.purged or offset in self.erased


class CommittedLog:
    """The only partition of `STREAM`, with its producer and an operator who removes messages.

    Attributes:
        values: the committed values, by offset.
        requested, confirmed: the removals that may have happened, and those that have.
        removed: announces a confirmed removal.
    """

    def __init__(self, cluster: Cluster, client: Client) -> None:
        self.values: list[bytes] = []
        self.requested = self.confirmed = Removals()
        self.removed = Changes()
        self.counts: Counter[str] = Counter()
        self._cluster = cluster
        self._client = client
        self._high_watermark = -1
        self._delivered: dict[int, bytes] = {}

    async def observe(self) -> None:
        while True:
            with suppress(RpcError):
                async with self._client.subscribe(STREAM, start=len(self.values)) as messages:
                    async for message in messages:
                        assert message.offset == len(self.values), f"the leader skips to {message.offset}"
                        self.values.append(message.value)
            await trio.sleep(1)

    async def produce(self) -> None:
        """Publish through any server without waiting, so that deposed leaders get messages too."""

        async def publish(server: str, value: bytes) -> None:
            with trio.move_on_after(2), suppress(*FAILURES):
                await publish_at(server, STREAM, value, world.choices.choice((ALL, LEADER)))

        async with trio.open_nursery() as tasks:
            for number in itertools.count():
                value = (b"%d" % number).ljust(world.choices.choice((8, 200)), b".")
                tasks.start_soon(publish, world.choices.choice(self._cluster.names), value)
                await trio.sleep(world.choices.choice((0, 0.001, 0.3, 1)))

    async def remove_messages(self) -> None:
        while True:
            await trio.sleep(world.choices.uniform(0, 6))
            if offsets := range(self.requested.purged, len(self.values)):
                with suppress(RpcError):
                    await world.choices.choice((self._erase, self._erase, self._purge))(offsets)
                    self.removed.announce()

    async def _erase(self, offsets: range) -> None:
        offset = world.choices.choice(offsets)
        self.requested = self.requested._replace(erased=self.requested.erased | {offset})
        await self._client.cluster.delete_message(STREAM, offset, wait=0, timeout=10)
        world.log(f"offset {offset} is erased")
        self.confirmed = self.confirmed._replace(erased=self.confirmed.erased | {offset})
        self.counts["erasures"] += 1

    async def _purge(self, offsets: range) -> None:
        before = world.choices.choice(offsets[: len(offsets) // 2 + 1]) + 1
        self.requested = self.requested._replace(purged=before)
        (done,) = await self._client.cluster.purge_stream(STREAM, before_offset=before, timeout=10)
        world.log(f"the offsets before {done.first_offset} are purged")
        self.confirmed = self.confirmed._replace(purged=max(self.confirmed.purged, done.first_offset))
        self.counts["purges"] += 1

    def note_delivered(self, member: str, record: Record) -> None:
        offset = record.offset
        if offset > self._high_watermark:
            replicas = filter(None, (replica_of(self._cluster, name) for name in self._cluster.names))
            marks = (replica.replica_log.high_watermark for replica in replicas)
            self._high_watermark = max(self._high_watermark, *marks)
        assert offset <= self._high_watermark, f"{member} gets offset {offset}, which is not committed"
        earlier = self._delivered.setdefault(offset, record.value)
        assert record.value == earlier, f"{member} gets {record.value!r} at offset {offset}, not {earlier!r}"

    async def check(self) -> None:
        """Compare what members got with the committed log, and that with what the leader has in the end."""
        for offset, value in self._delivered.items():
            assert self.values[offset : offset + 1] == [value], f"{value!r} was delivered at offset {offset}"
        async with self._client.subscribe(STREAM, start="earliest", stop="latest") as messages:
            final = {message.offset: message.value async for message in messages}
        for offset, value in enumerate(self.values):
            is_removed = offset not in final and self.requested.covers(offset)
            assert is_removed or final.get(offset) == value, f"the committed offset {offset} has changed"


class LogMember:
    """A member that reads the whole log once, and calls its server again after a failure."""

    def __init__(self, cluster: Cluster, log: CommittedLog, server: str, name: str) -> None:
        self.next_offset = 0
        self.name = name
        self._cluster = cluster
        self._log = log
        self._server = server
        self._removed = Removals()  # before it began to read

    async def run(self) -> None:
        while True:
            try:
                async with open_balanced_call(self._cluster, "Consume", server=self._server) as call:
                    settings = {"groupId": self.name, "consumerId": "c", "streams": [STREAM]}
                    await call.send(open=settings | {"maxUncommitted": world.choices.choice((0, 0, 3, 500))})
                    await self._read(call)
            except Exception as error:  # noqa: PERF203 (it calls again)
                for cause in leaves(error):
                    world.log(f"its call ends with {cause!r}", self.name)
                    is_expected = isinstance(cause, CallEndedError) and cause.code in ENDS_OF_CALLS
                    if not (is_expected or isinstance(cause, ConnectionError)):
                        raise
                await trio.sleep(1)

    async def _read(self, call: RawCall) -> None:
        while not self._has_read_enough():
            response = await call.receive()
            starts = []
            if response.kind == ConsumeResponse.ASSIGNED:
                await self._choose_start()
                self._removed = self._log.confirmed
                starts = [{"stream": STREAM, "offset": self.next_offset}]
            elif response.kind == ConsumeResponse.GAP:
                self._check_gap(response.gapFirst, response.gapNext)
            for record in response.records:
                self._check_record(record)
            await call.send(commit=response.id, starts=starts)

    async def _choose_start(self) -> None:
        pass

    def _has_read_enough(self) -> bool:
        return False

    def _check_gap(self, first: int, end: int) -> None:
        text = f"{self.name} is at offset {self.next_offset}, and gets a gap from {first} to {end}"
        assert first == self.next_offset < end <= self._log.requested.purged, text
        self.next_offset = end
        self._log.counts["gaps"] += 1

    def _check_record(self, record: Record) -> None:
        log, offset = self._log, record.offset
        assert offset >= self.next_offset, f"{self.name} gets offset {offset} again"
        first = self.next_offset or log.requested.purged  # 0 stands for the oldest message, and has no gap
        missing = set(range(first, offset)) - log.requested.erased
        assert not missing, f"{self.name} misses the offsets {sorted(missing)} without a gap"
        assert not self._removed.covers(offset), f"{self.name} gets offset {offset} after its removal"
        log.note_delivered(self.name, record)
        log.counts[
            "from followers" if is_read_as_follower(self._cluster, self._server) else "from leaders"
        ] += 1
        self.next_offset = offset + 1


class RereadingMember(LogMember):
    """Reads old messages again and again, if possible just after a removal was confirmed."""

    _end: float = float("inf")

    async def _choose_start(self) -> None:
        log = self._log
        earlier = log.confirmed.purged
        with trio.move_on_after(8):
            await log.removed.wait()
        self.next_offset = world.choices.choice((earlier, log.confirmed.purged))
        self._end = len(log.values)

    def _has_read_enough(self) -> bool:
        if self.next_offset <= self._end:
            return False
        self._end = float("inf")
        return True
