"""Appends a tombstone when the newest message of a key expires, in keyed streams that have tombstones.

The key table of every replica knows when each key expires, so a new leader continues without a scan. One
task polls the tables of all partitions, and the tombstones of each are appended in slices.

Invariants:
- A tombstone is appended only while the expired message is the newest of its key. The log therefore has at
  most one for each expiry, whichever server leads.
- A message must have expired by the clocks of all servers that respond. Those include the in-sync replicas,
  and at least one other server if the cluster has one.
- Reads skip a message by the same rule (`confirmed_time`), so a tombstone follows what a watcher did not get.

Tests: tests/virtual/test_virtual_deletions.py, tests/virtual/test_virtual_expiry_clocks.py.
"""

from __future__ import annotations

import logging
from bisect import bisect_left
from collections.abc import Callable
from functools import partial

import trio

from liftbridge._log import KEYED_BATCH_BYTES, KeyTable
from liftbridge.broker.cluster.health.clock_skew import ClockSkewMonitor
from liftbridge.broker.partitions.reading.decoding import messages_in
from liftbridge.broker.partitions.reading.scans import FilteredScan
from liftbridge.broker.partitions.reading.subscriptions import read_batch
from liftbridge.broker.partitions.replica.leader_role import LeaderRole
from liftbridge.broker.partitions.replica.partition import PartitionReplica, ReplicaState
from liftbridge.broker.periodic import next_check
from liftbridge.broker.time_slices import in_slices
from liftbridge.core.placeholders import is_placeholder
from liftbridge.log import BatchBuilder, LogError
from liftbridge.log.clock import TimestampCorrector
from liftbridge.net.rpc import RpcFailedError
from liftbridge.proto import api_pb2
from liftbridge.protocol.filters import SubscriptionFilter
from liftbridge.protocol.names import EXPIRED_HEADER
from liftbridge.util.containment import contained, report_failure
from liftbridge.util.quantities import INT64_MAX, SECOND

POLL_INTERVAL = 0.5
# A clock that advances by more than this between two polls may have jumped.
MARGIN_LIFE_NS = SECOND
RETRY_DELAY = 5.0
# A slice covers this many offsets, and holds the event loop for a few milliseconds.
SLICE_OFFSETS = 256
MAX_UNCOMMITTED = 16384
# After the clock has jumped, the table lists keys that have not expired yet. This limits their cost.
MAX_REREADS_PER_SECOND = 20_000

logger = logging.getLogger("liftbridge.cleaner")


class KeyExpirer:
    """A task (`run`) that deletes the expired keys of the partitions that this server leads.

    `clock` returns ns since the epoch, and `update_index` has the key table of a partition completed soon.
    `is_only_server` returns whether the cluster has no other server.
    """

    def __init__(
        self,
        clocks: ClockSkewMonitor,
        clock: Callable[[], int],
        corrector: TimestampCorrector,
        update_index: Callable[[PartitionReplica], None],
        is_only_server: Callable[[], bool],
    ) -> None:
        self._clocks = clocks
        self._clock = clock
        self._update_index = update_index
        self._corrector = corrector
        self._is_only_server = is_only_server
        self._partitions: dict[PartitionReplica, None] = {}
        self._busy: set[PartitionReplica] = set()
        self._added = trio.Event()
        self._scans = trio.CapacityLimiter(1)

    def confirmed_time(self) -> int:
        """Return the latest stored expiry that may count as reached. Any thread may call this.

        Other servers do not know that this clock was set back, so only a single server allows for that.
        """
        now = self._clock()
        if self._is_only_server():
            return self._corrector.history.largest_until(now)
        return min(now, self._clocks.slowest_other())

    def add(self, partition: PartitionReplica) -> None:
        """Watch a partition for as long as this server leads it and its settings call for that."""
        if (table := _table_of(partition)) is not None:
            self._partitions[partition] = None
            self._set_margin(partition, table)
            self._added.set()

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            while True:
                if not self._partitions:
                    self._added = trio.Event()
                    await self._added.wait()
                    await self._clocks.wait_checked()
                now = self.confirmed_time()
                async for partition in in_slices(self._partitions):
                    with contained("expiry", partition):
                        if (table := _table_of(partition)) is None:
                            del self._partitions[partition]
                            continue
                        self._set_margin(partition, table)
                        if table.lacks_expiries:
                            self._update_index(partition)
                        leader = partition.leader_role
                        is_due = table.next_expiry <= now and partition not in self._busy
                        if is_due and leader is not None and _may_append(partition, leader, table):
                            self._busy.add(partition)
                            nursery.start_soon(self._expire, partition, leader, table)
                await trio.sleep_until(next_check(POLL_INTERVAL))

    def _set_margin(self, partition: PartitionReplica, table: KeyTable) -> None:
        """Let conditions treat a key as deleted before its tombstone, as far as the clock can be trusted."""
        now = self._clock()
        lead = max(0, now - self.confirmed_time())
        jump = max([0, *(each.behind for each in self._corrector.history.errors if each.certain)])
        until = now + MARGIN_LIFE_NS if self._is_clock_verified(partition) else 0
        table.set_expiry_margin(lead + jump, until)

    def _is_clock_verified(self, partition: PartitionReplica) -> bool:
        metadata = partition.metadata
        compared = self._clocks.compared
        return compared.issuperset(metadata.isr) and (len(compared) > 1 or self._is_only_server())

    async def _expire(self, partition: PartitionReplica, leader: LeaderRole, table: KeyTable) -> None:
        try:
            await self._clocks.wait_checked()
            if self._is_clock_verified(partition):
                expired = partial(table.expired, self.confirmed_time())
                offsets = await trio.to_thread.run_sync(expired, limiter=self._scans)
                unexpired = await self._delete_keys(partition, leader, table, offsets)
                await trio.sleep(unexpired / MAX_REREADS_PER_SECOND)
        except (OSError, LogError, RpcFailedError) as error:
            if _table_of(partition) is table:
                logger.warning("%s: expired keys cannot be deleted yet: %s", partition, error)
                await trio.sleep(RETRY_DELAY)
        except Exception as error:
            await trio.sleep(report_failure("expiry", partition, error))
        finally:
            self._busy.remove(partition)

    async def _delete_keys(
        self, partition: PartitionReplica, leader: LeaderRole, table: KeyTable, offsets: memoryview
    ) -> int:
        """Append tombstones for the messages at these offsets. Returns how many have not expired."""
        scan = FilteredScan(SubscriptionFilter(), reports=False)
        at = 0
        unexpired = 0
        scan.only.keep_placeholders()
        while at < len(offsets) and _may_append(partition, leader, table):
            part = offsets[at : bisect_left(offsets, offsets[at] + SLICE_OFFSETS)]
            scan.only.keep_offsets(part)
            frames, next_offset = await read_batch(partition, part[0], part[-1] + 1, scan, reverse=False)
            at = bisect_left(offsets, next_offset)
            leader.append_received()  # one of those messages may renew a key
            if not _may_append(partition, leader, table):
                break
            # Unlike the table, a read corrects for jumps of the clock, so it has the last word.
            messages = list(messages_in(frames))
            expired = list(filter(is_placeholder, messages))
            unexpired += len(messages) - len(expired)
            self._append_tombstones(partition, leader, table, expired)
            if partition.log.next_offset - partition.replica_log.high_watermark > MAX_UNCOMMITTED:
                await leader.wait_committed()
            await trio.lowlevel.checkpoint()
        return unexpired

    def _append_tombstones(
        self, partition: PartitionReplica, leader: LeaderRole, table: KeyTable, expired: list[api_pb2.Message]
    ) -> None:
        log = partition.log
        builder = BatchBuilder()
        now = self._clock()
        builder.linked = True
        for message in expired:
            if table.newest(message.key) != message.offset:
                continue
            headers = api_pb2.Message(headers={EXPIRED_HEADER: b"%d" % message.offset}).SerializeToString()
            subject = message.subject.encode()
            builder.add_record(value=None, timestamp=now, subject=subject, key=message.key, headers=headers)
            if builder.size >= KEYED_BATCH_BYTES:
                leader.append_at(builder, log.next_offset)
        if builder.count:
            leader.append_at(builder, log.next_offset)


def announced_until(partition: PartitionReplica) -> int:
    """Return the time up to which expired messages need no further tombstones, and so may be removed."""
    if not partition.settings.log.deletes_expired_keys or partition.stream.mirror is not None:
        return INT64_MAX
    table = _table_of(partition)
    return 0 if table is None or table.lacks_expiries or not table.is_complete else table.next_expiry - 1


def _table_of(partition: PartitionReplica) -> KeyTable | None:
    """Return the key table of a partition whose expired keys this server has to delete, otherwise None."""
    leads = partition.leader_role is not None and partition.replica_log.is_open and not partition.closing
    return partition.log.keys if leads and partition.settings.log.deletes_expired_keys else None


def _may_append(partition: PartitionReplica, leader: LeaderRole, table: KeyTable) -> bool:
    return partition.state is ReplicaState.LEADING and _table_of(partition) is table and leader.may_append
