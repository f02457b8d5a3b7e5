"""Creates mirrors, and gives them the partitions that their sources get later.

A mirror begins with the settings that its stream has for itself in the source. They are its own from then on.

Invariant: a mirror is readonly and without a NATS subscription from its first operation on.

Tests: tests/server/test_server_mirrors.py.
"""

from __future__ import annotations

import logging

from google.protobuf.message import DecodeError

from liftbridge.broker.config.mirror_sources import MirrorSource
from liftbridge.broker.metadata.controller import Controller
from liftbridge.broker.mirrors.faults import MirrorError, source_error
from liftbridge.broker.mirrors.sources import OPTIONS, Sources
from liftbridge.broker.partition_health import Cause
from liftbridge.broker.partitions.streams import Streams
from liftbridge.client.cluster_backups import BackupCalls
from liftbridge.client.errors import LiftbridgeError
from liftbridge.metadata.errors import MetadataCode, MetadataError, invalid
from liftbridge.metadata.model import Mirror, Stream, StreamSettings, settings_of_request, subjects_of_request
from liftbridge.metadata.operations import AddPartitions
from liftbridge.metadata.state import ClusterState
from liftbridge.metadata.stream_changes import edited
from liftbridge.metadata.validation import RESERVED_NAMES, check_add_partitions, is_stream_name, shown
from liftbridge.proto import api_pb2, cluster_pb2

_logger = logging.getLogger("liftbridge.mirrors")


class Creation:
    """See the module. All methods raise MetadataError."""

    def __init__(self, controller: Controller, streams: Streams, sources: Sources) -> None:
        self._controller, self._streams, self._sources = controller, streams, sources

    async def create(
        self, request: cluster_pb2.CreateMirrorRequest, settings: StreamSettings
    ) -> cluster_pb2.CreateMirrorResponse:
        """Create a mirror. `settings` replace those of the source, which has to answer."""
        original = request.source_stream or request.stream
        if not is_stream_name(original) or original in RESERVED_NAMES:
            raise invalid(f"{shown(original)} is not the name of a stream that can be mirrored")
        await self._sources.refresh()
        try:
            source = self._sources.find(request.source)
            definition, creation_ns = await self._ask(source, original)
        except MirrorError as error:
            problem = error.problem
            if problem.cause is Cause.MIRROR_SOURCE_GONE:
                raise MetadataError(MetadataCode.NOT_FOUND, problem.reason) from error
            text = str(problem) if problem.cause is Cause.MIRROR_REFUSED else problem.reason
            raise MetadataError(MetadataCode.FAILED_PRECONDITION, f"no mirror was created: {text}") from error
        self._check_room(definition.partitions)
        await self._controller.refresh()
        servers = self._controller.planned_brokers  # one that is down now must not cost a replica for ever
        # Under another name, it would get the messages of its original after a promotion.
        own = request.subject or ("" if request.stream == original else request.stream)
        subjects = (own,) if own else subjects_of_request(definition)
        stream = await self._controller.create_stream(
            name=request.stream,
            subject=subjects[0],
            more_subjects=subjects[1:],
            group=definition.group,
            replication_factor=request.replication_factor or min(definition.replicationFactor, servers),
            partitions=definition.partitions,
            settings=edited(settings_of_request(definition), settings, ()),
            mirror=Mirror(source.name, original, creation_ns),
        )
        _logger.info("stream %s is a mirror of stream %s of source %s", stream.name, original, source.name)
        return cluster_pb2.CreateMirrorResponse(
            source=source.name,
            partitions=len(stream.partitions),
            replication_factor=len(stream.partitions[0].replicas),
            subject=stream.subject,
        )

    async def _ask(self, source: MirrorSource, name: str) -> tuple[api_pb2.CreateStreamRequest, int]:
        """Return how and when a stream was created. Raises MirrorError."""
        async with self._sources.router(source) as router:
            try:
                exported = await BackupCalls(router, OPTIONS).export_stream(name, partial=True)
                router.forget(name)
                info = await router.stream(name)
                return api_pb2.CreateStreamRequest.FromString(exported.definition), info.creation_timestamp
            except LiftbridgeError as error:
                raise source_error(source.name, name, error) from error
            except DecodeError as error:
                reason = f"source {source.name} does not answer like a Liftbridge server"
                raise MirrorError(Cause.MIRROR_UNREACHABLE, reason) from error

    async def grow(self, mirror: Stream, count: int) -> None:
        """Give a mirror `count` partitions, if it has fewer."""

        def operation(state: ClusterState) -> AddPartitions | None:
            stream = state.stream_by_id(mirror.stream_id)
            if stream is None or stream.mirror is None or stream.mirror.stopped:
                return None
            first = len(stream.partitions)
            if count <= first:
                return None
            check_add_partitions(stream.name, stream.subject, count)
            self._check_room(count - first)
            factor = max(len(each.target) for each in stream.partitions)
            placed = self._controller.placed(state, count - first, factor)
            return AddPartitions(stream.name, stream.stream_id, first, placed)

        if count > len(mirror.partitions) and await self._controller.change(operation) is not None:
            _logger.info("mirror %s has %d partitions, like its source", mirror.name, count)

    def _check_room(self, partitions: int) -> None:
        if lack := self._streams.lack_of_room(partitions):
            raise MetadataError(MetadataCode.RESOURCE_EXHAUSTED, lack)
