"""Asks the replicas of a compacted partition whether its deletions may be removed, and records the answer.

`core/metadata/deletions.py` has the rules. The cleaner calls `advance` after each compaction on a leader.

Tests: tests/virtual/test_virtual_deletions.py.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from functools import partial

import trio

from liftbridge.broker.cluster.health.clock_skew import ClockSkewMonitor
from liftbridge.broker.metadata.controller import MetadataController
from liftbridge.broker.partitions.maintenance.key_expiry import announced_until
from liftbridge.broker.partitions.reading.availability import wait_committed
from liftbridge.broker.partitions.replica.partition import PartitionReplica
from liftbridge.broker.requests import PeerRequest, RequestRouter, answered
from liftbridge.broker.services import ServerProblem
from liftbridge.core.metadata.deletions import CompactionReport, next_agreement
from liftbridge.core.metadata.model import PartitionKey
from liftbridge.core.metadata.operation_format import decode_key, encode_key
from liftbridge.core.metadata.stream_operations import AgreeOnDeletionsOperation
from liftbridge.net.rpc import RpcFailedError
from liftbridge.proto import internal_pb2
from liftbridge.protocol.conditions import StatusCondition
from liftbridge.protocol.metadata_errors import MetadataError

COMPACTION = PeerRequest(
    "replicas.compaction", internal_pb2.CompactionQuestion, internal_pb2.CompactionAnswer
)
STEP_TIMEOUT = 5.0


class DeletionCoordinator:
    """Both sides of the agreement, for all partitions of a server.

    Arguments:
        find: returns the local replica of a partition, or None.
        compact_below: has the offsets of a replica below a limit compacted soon.
        clock: returns ns since the epoch.
    """

    def __init__(
        self,
        controller: MetadataController,
        requests: RequestRouter,
        find: Callable[[PartitionKey], PartitionReplica | None],
        compact_below: Callable[[PartitionReplica, int], None],
        clock: Callable[[], int],
        clocks: ClockSkewMonitor,
    ) -> None:
        self._controller = controller
        self._requests = requests
        self._clocks = clocks
        self._find = find
        self._compact_below = compact_below
        self._clock = clock
        self._held_back: set[PartitionKey] = set()
        requests.serve(COMPACTION, self._answer)

    async def advance(self, partition: PartitionReplica, deletions_end: int) -> None:
        """Take the next step if all replicas allow it. Otherwise the next cleaning tries again."""
        stream = partition.stream
        metadata = partition.metadata
        now = self._clock()
        key = (stream.stream_id, metadata.id)
        before = metadata.deletions
        self._held_back.discard(key)
        # A jump of this machine's clock does not count as time that has passed.
        history = partition.replica_log.services.log_resources.clock.history
        retention = now - history.smallest_since(now - partition.settings.log.tombstone_retention_ns)
        own = CompactionReport(partition.replica_log.high_watermark + 1, now)
        announced = announced_until(partition)
        newest = partition.replica_log.newest_offset
        decide = partial(
            next_agreement, before, deletions_end, retention_ns=retention, announced_ns=announced
        )
        own_proposal = decide([own], slowest_ns=now)
        if own_proposal is None:
            return
        if len(metadata.isr) < len(metadata.replicas):
            self._held_back.add(key)
            return
        question = internal_pb2.CompactionQuestion(partition=encode_key(key), wanted=own_proposal.clean)
        with trio.move_on_after(STEP_TIMEOUT), suppress(MetadataError, RpcFailedError):
            responses = await self._requests.ask_all(metadata.replicas, COMPACTION, question)
            reports = [CompactionReport(each.clean, each.now_ns) for each in answered(responses).values()]
            if len(reports) < len(metadata.replicas):
                return
            if len(reports) == 1:  # otherwise a silent server without a replica would delay the step
                await self._clocks.wait_checked()
            if step := decide(reports, slowest_ns=now - self._clocks.lead_ns):
                await wait_committed(partition, newest, replica=False)  # `announced` relies on these messages
                await self._controller.propose(
                    AgreeOnDeletionsOperation(stream.name, *key, metadata.leader_epoch, step)
                )

    async def _answer(self, question: internal_pb2.CompactionQuestion) -> internal_pb2.CompactionAnswer:
        partition = self._find(decode_key(question.partition))
        clean = 0
        if partition is not None and partition.readable:
            log = partition.log
            committed = partition.replica_log.high_watermark + 1
            if not log.options.compact:
                clean = committed  # this server is configured to keep the deletions
            else:
                with suppress(OSError):  # compaction reports that
                    clean = await trio.to_thread.run_sync(log.compaction.clean_offset)
            if clean < question.wanted:
                self._compact_below(partition, question.wanted)
            clean = min(clean, committed, *(first for first, _ in log.holes))
        return internal_pb2.CompactionAnswer(clean=clean, now_ns=self._clock())

    def problem(self) -> ServerProblem | None:
        """Return the problem that replicas are away and hold back a step, or None."""
        waiting = []
        away = set[str]()
        for key in list(self._held_back):
            if (partition := self._find(key)) is None:
                self._held_back.remove(key)
                continue
            metadata = partition.metadata
            absent = {*metadata.replicas} - {*metadata.isr, *metadata.adding}
            if absent and partition.leader_role is not None:
                waiting.append(str(partition))
                away |= absent
        if not waiting:
            return None
        more = f" and {len(waiting) - 1} more partitions" if len(waiting) > 1 else ""
        return ServerProblem(
            StatusCondition.DELETIONS_KEPT,
            f"the tombstones and expired messages of {min(waiting)}{more} stay on disk until the replicas on "
            f"{', '.join(sorted(away))} are in sync",
        )
