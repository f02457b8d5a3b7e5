"""Creates streams, and adds partitions to them. `metadata/catalog.py` validates and places them.

Tests: tests/system/server/test_server_streams.py, tests/system/clustering/test_reassignment.py.
"""

from __future__ import annotations

import logging
from dataclasses import replace

import trio

from liftbridge.broker.authz.recording import RecordingPermission
from liftbridge.broker.cluster.service import ClusterService
from liftbridge.broker.partitions.service import PartitionService
from liftbridge.broker.queues.admin import QueueAdmin
from liftbridge.broker.queues.dead_letters import DeadLetterStore
from liftbridge.broker.services import ServiceRegistry
from liftbridge.broker.stream_admin.subject_check import SubjectCheck
from liftbridge.broker.stream_info.warnings import warn_about_overlap, warn_about_retention
from liftbridge.core.metadata.mirrors import refuse_mirror
from liftbridge.core.metadata.model import StreamRecord, settings_of_request, subjects_of_request
from liftbridge.core.metadata.operations import AddPartitionsOperation
from liftbridge.core.metadata.state import ClusterState
from liftbridge.core.metadata.stream_subjects import unplaced_partitions, unplaced_stream
from liftbridge.core.metadata.validation import MAX_NAME_LENGTH, check_add_partitions, shown
from liftbridge.net.rpc import rpc_error
from liftbridge.proto import api_pb2, cluster_pb2
from liftbridge.protocol.metadata_errors import MetadataError, invalid
from liftbridge.protocol.names import DEAD_LETTER_SUFFIX
from liftbridge.protocol.reasons import Reason

# How long a call waits for the leaders of new partitions to subscribe to NATS.
LEADER_TIMEOUT = 5.0

logger = logging.getLogger("liftbridge")


class StreamCreator:
    """The handler of `CreateStream` and `AddPartitions`. It raises RpcFailedError and MetadataError."""

    def __init__(self, services: ServiceRegistry, queues: QueueAdmin, letters: DeadLetterStore) -> None:
        self._config = services.config
        self._controller = services[ClusterService].controller
        self._replicas = services[PartitionService].replicas
        self._readiness = services[PartitionService].readiness
        self._queues = queues
        self._letters = letters
        self._subjects = SubjectCheck(services)

    async def create(
        self, request: api_pb2.CreateStreamRequest, permission: RecordingPermission
    ) -> api_pb2.CreateStreamResponse:
        if lack := self._replicas.lack_of_room(request.partitions):
            await self._controller.refresh()
            self._controller.state.check_name_is_free(request.name)  # an existing stream needs no room
            raise rpc_error(Reason.RESOURCE_EXHAUSTED, lack)
        if permission.is_only_for_letters(request):
            return await self._create_for_letters(request.name)
        await self._check_subjects(request, permission)
        subject, *more_subjects = subjects_of_request(request)
        settings = settings_of_request(request)
        stream = await self._controller.catalog.create_stream(
            name=request.name,
            subject=subject,
            more_subjects=more_subjects,
            group=request.group,
            replication_factor=request.replicationFactor,
            partitions=request.partitions,
            settings=settings,
            replication_cap=self._config.streams.replication_factor_cap,
        )
        if with_comma := [subject for subject in stream.subjects if "," in subject]:
            logger.warning(
                "stream %s records the single NATS subject %s: the comma is part of it, not a separator",
                shown(stream.name),
                shown(with_comma[0]),
            )
        warnings = warn_about_overlap(self._replicas, stream) + warn_about_retention(self._config, stream)
        with trio.move_on_after(LEADER_TIMEOUT):
            warnings += await self._readiness.wait(stream)
        return api_pb2.CreateStreamResponse(warnings=warnings, replicated=stream.settings.is_replicated)

    async def _create_for_letters(self, name: str) -> api_pb2.CreateStreamResponse:
        await self._controller.refresh()
        state = self._controller.state
        state.check_name_is_free(name)
        # Without the second limit, a reader could create a long chain of streams.
        if len(name) > MAX_NAME_LENGTH or name.endswith(3 * DEAD_LETTER_SUFFIX):
            raise invalid(f"the name of the dead-letter stream {shown(name)} would be too long")
        source = state.stream(name.removesuffix(DEAD_LETTER_SUFFIX))
        refuse_mirror(source, "its dead letters come from its source")
        stream = await self._letters.create_stream(source, for_clients=True)
        response = api_pb2.CreateStreamResponse(replicated=stream.settings.is_replicated)
        with trio.move_on_after(LEADER_TIMEOUT):
            response.warnings.extend(await self._readiness.wait(stream))
        return response

    async def _check_subjects(
        self, request: api_pb2.CreateStreamRequest, permission: RecordingPermission
    ) -> None:
        subjects = subjects_of_request(request)
        settings = settings_of_request(request)
        count = self._controller.catalog.check_creation(
            name=request.name,
            subjects=subjects,
            group=request.group,
            partitions=request.partitions,
            settings=settings,
            is_copy=False,
        )
        state = self._controller.state
        # Programs repeat the creation at every start, and have to learn that the stream exists. As in the
        # original API, only an impossible replication factor is reported before that.
        if request.name in state.streams and -1 <= request.replicationFactor <= len(state.brokers):
            await self._controller.refresh()
            self._controller.state.check_name_is_free(request.name)
        settings = replace(settings, nats_zero_suffix=settings.nats_zero_suffix is not False)
        stream = replace(unplaced_stream(request.name, subjects, count, settings), group=request.group)
        await permission.check(None, stream)
        try:
            await self._subjects.check(None, stream)
        except MetadataError:
            await self._controller.refresh()
            self._controller.state.check_name_is_free(request.name)
            raise

    async def add_partitions(
        self, request: cluster_pb2.AddPartitionsRequest, permission: RecordingPermission
    ) -> cluster_pb2.AddPartitionsResponse:
        warnings = await self._grow(request.stream, request.partitions, permission)
        warnings += await self._queues.order_warnings(request.stream)
        if (stream := self._controller.state.streams.get(request.stream)) is not None:
            warnings += warn_about_overlap(self._replicas, stream)
        return cluster_pb2.AddPartitionsResponse(warnings=warnings)

    async def _grow(self, name: str, partitions: int, permission: RecordingPermission) -> list[str]:
        """Grow a stream to `partitions` partitions, wait until they accept messages, and return warnings."""

        def operation(state: ClusterState) -> AddPartitionsOperation | None:
            stream = state.stream(name)
            refuse_mirror(stream, "it gets new partitions from its source")
            check_add_partitions(name, stream.subject, partitions)
            first = len(stream.partitions)
            if partitions < first:
                raise invalid(
                    f"stream {name!r} has {first} partitions, and their number cannot be reduced, because "
                    "messages would be lost"
                )
            if partitions == first:
                return None
            if lack := self._replicas.lack_of_room(partitions - first):
                raise MetadataError(Reason.RESOURCE_EXHAUSTED, lack)
            factor = max(len(partition.target) for partition in stream.partitions)
            if factor > len(self._controller.catalog.serving_brokers) > 0:
                raise MetadataError(
                    Reason.FAILED_PRECONDITION,
                    f"the new partitions of stream {name!r} need {factor} servers that are neither down nor "
                    "drained; start them or end their drains, and try again",
                )
            placed = self._controller.catalog.place_partitions(state, partitions - first, factor, stream)
            return AddPartitionsOperation(name, stream.stream_id, first, placed)

        await self._controller.refresh()
        if operation(self._controller.state) is not None:
            before = self._controller.state.stream(name)
            after = replace(before, partitions=unplaced_partitions(partitions))
            await permission.check(before, after)
            await self._subjects.check(before, after)
        stream = await self._controller.change(operation)
        if stream is not None:
            assert isinstance(stream, StreamRecord), stream
            with trio.move_on_after(LEADER_TIMEOUT):
                return await self._readiness.wait(stream)
        return []
