"""Counts the stored messages that an edit of a stream would remove. An operator can call any server.

Each partition leader applies the edit to its own configuration, since that is what its retention follows.

Invariants:
- Nothing changes. In particular, a paused partition stays paused.
- A partition whose messages could not be counted is reported as such, and never as one that loses nothing.

Tests: tests/system/server/test_server_edit_plans.py.
"""

from __future__ import annotations

import time
from contextlib import suppress
from dataclasses import replace

import trio

from liftbridge.broker.cluster.service import ClusterService
from liftbridge.broker.config.partition_settings import partition_settings
from liftbridge.broker.partitions.replica.partition import PartitionReplica, ReplicaState
from liftbridge.broker.partitions.service import PartitionService
from liftbridge.broker.requests import PeerRequest
from liftbridge.broker.services import ServiceRegistry
from liftbridge.broker.stream_admin.editing import LEADER_TIMEOUT, requested_changes
from liftbridge.core.metadata.model import StreamRecord
from liftbridge.core.metadata.stream_changes import edited
from liftbridge.core.metadata.validation import check_edit_stream
from liftbridge.log import LogError, LogOptions
from liftbridge.log.counting import count_messages
from liftbridge.log.removal_forecast import compacts_more, lowered_limits, removes_more
from liftbridge.proto import cluster_pb2
from liftbridge.protocol.metadata_errors import MetadataError
from liftbridge.util.quantities import MILLISECOND

PLAN_EDIT = PeerRequest(
    "streams.plan_edit", cluster_pb2.PlanStreamEditRequest, cluster_pb2.PlanStreamEditResponse
)
# How long a leader reads keys to count what compaction would remove. It then reports all messages as a bound.
SCAN_TIMEOUT = LEADER_TIMEOUT / 2


class StreamEditPlanner:
    """The handler of `PlanStreamEdit`. It raises MetadataError."""

    def __init__(self, services: ServiceRegistry) -> None:
        self._config = services.config
        self._controller = services[ClusterService].controller
        self._requests = services[ClusterService].cluster.requests
        self._replicas = services[PartitionService].replicas
        self._scanning = trio.Lock()  # each scan may take as much memory as a compaction
        self._requests.serve(PLAN_EDIT, self._answer)

    async def plan(self, request: cluster_pb2.PlanStreamEditRequest) -> cluster_pb2.PlanStreamEditResponse:
        """Return what each partition would lose."""
        await self._controller.refresh()
        stream = self._controller.state.stream(request.stream)
        check_edit_stream(
            stream, *requested_changes(self._controller.catalog.stored_defaults, request), (), ()
        )
        old, new = self._options(stream, request)
        responses = await self._requests.ask_leaders(
            stream.name,
            [each.id for each in stream.partitions if not each.paused],
            PLAN_EDIT,
            lambda _: request,
            LEADER_TIMEOUT,
            retry=False,
        )
        found = {each.partition: each for answer in responses.answers for each in answer.partitions}
        # Without an answer, this server's configuration has to tell whether the edit removes anything.
        missing = [each.id for each in stream.partitions if each.id not in found]
        return cluster_pb2.PlanStreamEditResponse(
            partitions=[found[number] for number in sorted(found)],
            uncounted=missing if removes_more(old, new) else (),
            retention_max_age=lowered_limits(old, new).retention_max_age_ns // MILLISECOND,
        )

    def _options(
        self, stream: StreamRecord, request: cluster_pb2.PlanStreamEditRequest
    ) -> tuple[LogOptions, LogOptions]:
        """Return the options of the stream's logs on this server, before and after the edit."""
        after = replace(
            stream,
            settings=edited(
                stream.settings, *requested_changes(self._controller.catalog.stored_defaults, request)
            ),
        )
        return partition_settings(self._config, stream).log, partition_settings(self._config, after).log

    async def _answer(self, request: cluster_pb2.PlanStreamEditRequest) -> cluster_pb2.PlanStreamEditResponse:
        """Report on the partitions that this server leads and can read."""
        answer = cluster_pb2.PlanStreamEditResponse()
        try:
            await self._controller.refresh()
            stream = self._controller.state.stream(request.stream)
        except MetadataError:
            return answer
        old, new = self._options(stream, request)
        deadline = trio.current_time() + SCAN_TIMEOUT
        for partition in list(self._replicas.of_stream(stream.name)):
            if partition.state is not ReplicaState.LEADING or not partition.established:
                continue
            removal = cluster_pb2.PlannedRemoval(partition=partition.metadata.id)
            try:
                if removes_more(old, new):
                    await self._count(partition, old, new, deadline, removal)
            except (OSError, LogError):
                continue  # the partition is reported as uncounted
            answer.partitions.append(removal)
        return answer

    async def _count(
        self,
        partition: PartitionReplica,
        old: LogOptions,
        new: LogOptions,
        deadline: float,
        removal: cluster_pb2.PlannedRemoval,
    ) -> None:
        log = partition.log
        now = time.time_ns()
        first = partition.replica_log.start_offset
        end = max(first, partition.replica_log.high_watermark + 1)

        def messages(offset: int, limit: int) -> int:
            count = count_messages(log, offset, limit)
            return limit - offset if count is None else count

        def count_oldest() -> tuple[int, int]:
            kept = max(first, min(log.forecast.retained_start(lowered_limits(old, new), now), end))
            return kept, messages(first, kept)

        removal.first, removal.removed = await trio.to_thread.run_sync(count_oldest)
        if not compacts_more(old, new):
            return
        count = None
        with trio.move_on_at(deadline), suppress(FileNotFoundError):  # maintenance may replace a segment
            async with self._scanning:
                count = await trio.to_thread.run_sync(
                    log.forecast.count_compacted,
                    new,
                    removal.first,
                    end,
                    now,
                    trio.from_thread.check_cancelled,
                )
        if count is None:
            count = await trio.to_thread.run_sync(messages, removal.first, end)
        removal.compacted = count
