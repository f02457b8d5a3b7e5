"""Keeps the state of queues in the stream `__cursors`.

All queues of a stream are stored in one partition, chosen by the stream's name. The leader of that partition
reads their records once per leadership, and is their only writer from then on (`core/queues/table.py`). The
records have a subject to which `__cursors` does not subscribe, so clients cannot forge them.

Tests: tests/system/server/test_server_queues.py, tests/system/clustering/test_queue_cluster.py.
"""

from __future__ import annotations

import logging
import time
import uuid
import zlib
from collections import defaultdict
from collections.abc import Sequence
from functools import partial

import trio

from liftbridge._log import RecordFilter
from liftbridge.broker.cursors.store import ENABLE_CURSORS_ADVICE
from liftbridge.broker.erasure.handler import EraseHandler
from liftbridge.broker.partitions.replica.leader_role import LeaderRole
from liftbridge.broker.partitions.replica.partition import PartitionReplica
from liftbridge.broker.queues.leaders import (
    REQUEST_TIMEOUT,
    PartitionLeaderClient,
    append,
    committed,
    or_status,
    scan,
)
from liftbridge.broker.queues.loading import BackgroundLoader
from liftbridge.broker.requests import PeerRequest
from liftbridge.core.metadata.model import StreamRecord
from liftbridge.core.metadata.state import ClusterState
from liftbridge.core.metadata.validation import CURSORS_STREAM
from liftbridge.core.queues.stored import PAGE, UNKNOWN_REASON
from liftbridge.core.queues.table import Answer, QueueStateTable, Record, Request, split_key
from liftbridge.log import BatchBuilder
from liftbridge.net.rpc import RpcFailedError, rpc_error
from liftbridge.proto import api_pb2
from liftbridge.proto import queue_state_pb2 as pb
from liftbridge.protocol.metadata_errors import MetadataError
from liftbridge.protocol.reasons import Reason
from liftbridge.util.containment import retrying

STORE = PeerRequest("queues.store", Request, or_status(Answer))

logger = logging.getLogger("liftbridge.queues")


class _OldReasonIndex:
    """The records in one partition of `__cursors` in which version 0.3 stored failure reasons of jobs.

    A reason often quotes the job's content, so it must be erased with the job, and compaction may not remove
    the record for a long time. The leader of the partition therefore indexes these records when it loads the
    state. It erases those of erased jobs right away, and again after each new erasure, but never a record
    that is the current value of its key. tests/system/clustering/test_queue_cluster.py tests this.
    """

    def __init__(self) -> None:
        # Keyed by stream and partition, then by job offset: the offset and key of each record.
        self._records: defaultdict[tuple[str, int], dict[int, list[tuple[int, bytes]]]] = defaultdict(dict)

    def add(self, record: api_pb2.Message) -> None:
        """Remember a record if it contains failure reasons."""
        stream, partition, _, part = split_key(record.key)
        for dying in pb.Page.FromString(record.value).dying if part.startswith(PAGE) else ():
            if dying.reason != UNKNOWN_REASON:
                self._records[stream, partition].setdefault(dying.offset, []).append(
                    (record.offset, record.key)
                )

    def of_erased_jobs(self, state: ClusterState, table: QueueStateTable) -> list[int]:
        """Return the offsets of the superseded records that contain the failure reason of an erased job."""
        erased_offsets = set()
        for (name, number), jobs in self._records.items():
            stream = state.streams.get(name)
            if stream is None or number >= len(stream.partitions):
                continue
            for job in jobs.keys() & stream.partitions[number].erasures.offsets:
                for offset, key in jobs[job]:
                    current = pb.Page.FromString(table.value(key)).dying
                    if not any(each.offset == job and each.reason != UNKNOWN_REASON for each in current):
                        erased_offsets.add(offset)
        return sorted(erased_offsets)


class QueueStateStore:
    """The persistent state of all queues, in `__cursors`. Methods raise RpcFailedError and MetadataError."""

    def __init__(self, leaders: PartitionLeaderClient, tasks: trio.Nursery, erasing: EraseHandler) -> None:
        self._tasks = tasks
        self._erasing = erasing
        self._old_reasons: dict[int, _OldReasonIndex] = {}
        self._leaders = leaders
        self._subject = f"{leaders.controller.namespace}.queues".encode()
        self._tables: dict[int, tuple[LeaderRole, QueueStateTable]] = {}
        self._loads = BackgroundLoader(tasks)
        leaders.serve(STORE, self._answer)

    def cursors(self) -> StreamRecord:
        """Return the stream `__cursors`, or raise FAILED_PRECONDITION if cursors are disabled."""
        stream = self._leaders.state.streams.get(CURSORS_STREAM)
        if stream is None:
            text = f"queues store their state with the cursors, and cursors are off; {ENABLE_CURSORS_ADVICE}"
            raise rpc_error(Reason.FAILED_PRECONDITION, text)
        return stream

    def partition_of(self, stream: str) -> int:
        """Return the partition of `__cursors` that stores the queues of a stream."""
        return zlib.crc32(stream.encode()) % len(self.cursors().partitions)

    async def ask(self, request: Request) -> Answer:
        """Send a request about one queue to the responsible leader. Any change is committed on return."""
        request.cursors_partition = self.partition_of(request.fence.name.stream)
        return await self._leaders.ask((CURSORS_STREAM, request.cursors_partition), STORE, request)

    async def names(
        self, number: int, stream: str = "", seconds: float = REQUEST_TIMEOUT
    ) -> Sequence[pb.Name]:
        """List the queues stored in a partition of `__cursors`, optionally only those of one stream."""
        request = Request(kind=Request.LIST, cursors_partition=number)
        request.fence.name.stream = stream
        answer: Answer = await self._leaders.ask((CURSORS_STREAM, number), STORE, request, seconds)
        return answer.names

    async def erase_old_reasons(self, number: int) -> None:
        """Erase the failure reasons that version 0.3 stored for erased jobs, in a locally led partition."""
        try:
            table = await self._table(*await self._leaders.led_partition(CURSORS_STREAM, number))
            if offsets := self._old_reasons[number].of_erased_jobs(self._leaders.state, table):
                await self._erasing.copy_erasures(self.cursors(), number, offsets, only_stored=True)
        except (RpcFailedError, MetadataError) as error:  # the next load or erasure tries again
            logger.info("%s/%d was not checked for reasons of erased jobs: %s", CURSORS_STREAM, number, error)

    async def _answer(self, request: Request) -> Answer:
        partition, leader_role = await self._leaders.led_partition(CURSORS_STREAM, request.cursors_partition)
        table = await self._table(partition, leader_role)
        if request.kind == Request.LIST:
            answer, records = self._list(table, request.fence.name.stream)
        else:
            answer, records = table.decide(request)
        if records:
            builder = BatchBuilder()
            now = time.time_ns()
            for key, value in records:
                builder.add_record(key=key, value=value or None, timestamp=now, subject=self._subject)
            append(partition, leader_role, builder)
            table.apply(records)
        if request.kind not in (Request.LIST, Request.READ):
            await committed(partition, leader_role)
        return answer

    def _list(self, table: QueueStateTable, stream: str) -> tuple[Answer, list[Record]]:
        """List the stored queues, and build tombstone records for the queues whose streams were deleted."""
        answer = Answer()
        records = []
        state = self._leaders.state
        for fence in table.fences(stream):
            # The epoch is an index in the metadata log. If this server has not applied that index yet, an
            # unknown stream may be a new one rather than a deleted one.
            if state.applied_index < fence.epoch or state.stream_by_id(uuid.UUID(bytes=fence.stream_id)):
                answer.names.append(fence.name)
            else:
                records += table.removal(fence.name)
        return answer, records

    async def _table(self, partition: PartitionReplica, leader_role: LeaderRole) -> QueueStateTable:
        number = partition.metadata.id
        while number not in self._tables or self._tables[number][0] is not leader_role:
            await self._loads.run(number, partial(self._load, partition, leader_role))
        return self._tables[number][1]

    async def _load(self, partition: PartitionReplica, leader_role: LeaderRole) -> None:
        table = QueueStateTable()
        reasons = _OldReasonIndex()
        end = await committed(partition, leader_role)
        async for message in scan(partition, 0, end, RecordFilter(subjects=[self._subject])):
            table.apply([(message.key, message.value)])
            reasons.add(message)
        # This raises if leadership was lost during the scan, in which case the log may have changed.
        await committed(partition, leader_role)
        self._tables[partition.metadata.id] = leader_role, table
        self._old_reasons[partition.metadata.id] = reasons
        if reasons.of_erased_jobs(self._leaders.state, table):
            self._tasks.start_soon(
                retrying, "erasure", partial(self.erase_old_reasons, partition.metadata.id)
            )
