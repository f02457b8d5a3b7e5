"""Creates mirrors, and adds the partitions and the dead-letter stream that their sources gain later.

Invariants:
- A mirror is read-only and has no NATS subscription from the moment it is created.
- The mirror of an encrypted stream is encrypted, unless its creator has asked for plain text.

Tests: tests/system/server/test_server_mirrors.py, tests/system/server/test_server_mirror_state.py.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator
from dataclasses import dataclass, replace

from google.protobuf.message import DecodeError

from liftbridge.broker.authz.recording import RecordingPermission
from liftbridge.broker.config import ServerConfig
from liftbridge.broker.config.mirror_sources import MirrorSource
from liftbridge.broker.config.partition_settings import complete_settings
from liftbridge.broker.cursors.store import ENABLE_CURSORS_ADVICE
from liftbridge.broker.metadata.controller import MetadataController
from liftbridge.broker.mirrors.errors import MirrorError, source_error
from liftbridge.broker.mirrors.sources import OPTIONS, MirrorSourceRegistry, MirrorSourceStreamClient
from liftbridge.broker.partitions.replicas import ReplicaManager
from liftbridge.broker.stream_info.settings import requested_settings
from liftbridge.client import Client
from liftbridge.client.errors import LiftbridgeError
from liftbridge.core.metadata.mirrors import mirror_of
from liftbridge.core.metadata.model import (
    OWN_SUBJECTS,
    MirrorRecord,
    MirrorSyncState,
    StreamRecord,
    StreamSettings,
)
from liftbridge.core.metadata.operations import AddPartitionsOperation
from liftbridge.core.metadata.state import ClusterState
from liftbridge.core.metadata.stream_subjects import unplaced_stream
from liftbridge.core.metadata.validation import (
    CURSORS_STREAM,
    RESERVED_NAMES,
    check_add_partitions,
    is_stream_name,
    shown,
)
from liftbridge.proto import backup_pb2, cluster_pb2
from liftbridge.protocol.conditions import StatusCondition
from liftbridge.protocol.metadata_errors import MetadataError, invalid
from liftbridge.protocol.names import DEAD_LETTER_SUFFIX
from liftbridge.protocol.reasons import Reason
from liftbridge.stream_state.description import (
    carried_settings,
    definition_of,
    has_server_subject,
    inherited,
    moved_subject,
    subjects_of,
)
from liftbridge.stream_state.state import ExportedStream, export_stream

_logger = logging.getLogger("liftbridge.mirrors")


@dataclass(frozen=True)
class _MirrorDefinition:
    """The parameters with which a mirror will be created."""

    name: str
    subjects: tuple[str, ...]
    group: str
    replicas: int
    partitions: int
    settings: StreamSettings
    mirror: MirrorRecord

    def unplaced_stream(self) -> StreamRecord:
        return unplaced_stream(self.name, self.subjects, self.partitions, self.settings)


class MirrorCreator:
    """The handler that creates mirrors and adds partitions to them. All methods raise MetadataError."""

    def __init__(
        self,
        config: ServerConfig,
        controller: MetadataController,
        replicas: ReplicaManager,
        sources: MirrorSourceRegistry,
    ) -> None:
        self._config = config
        self._controller = controller
        self._sources = sources
        self._replicas = replicas

    async def create(
        self, request: cluster_pb2.CreateMirrorRequest, permission: RecordingPermission
    ) -> cluster_pb2.CreateMirrorResponse:
        """Create a mirror or, with `dry_run`, only validate the request. The source must be reachable."""
        overrides = requested_settings(request.settings)
        original = request.source_stream or request.stream
        if not is_stream_name(original) or original in RESERVED_NAMES:
            raise invalid(f"{shown(original)} is not the name of a stream that can be mirrored")
        await self._sources.refresh()
        try:
            source = self._sources.find(request.source)
            exported = await self._export(source, original)
        except MirrorError as error:
            problem = error.problem
            if problem.cause is StatusCondition.MIRROR_SOURCE_GONE:
                raise MetadataError(Reason.NOT_FOUND, problem.reason) from error
            text = str(problem) if problem.cause is StatusCondition.MIRROR_REFUSED else problem.reason
            raise MetadataError(Reason.FAILED_PRECONDITION, f"no mirror was created: {text}") from error
        await self._controller.refresh()
        description = exported.description
        definition = self._define(
            request.stream, source.name, description, overrides, request.subject, request.replication_factor
        )
        response = cluster_pb2.CreateMirrorResponse(
            source=source.name, warnings=self._warnings(definition.name, exported), dry_run=request.dry_run
        )
        stream = self._controller.state.streams.get(definition.name)
        # The mirror of a dead-letter stream may exist already, because it is created automatically soon after
        # the mirror of its parent stream.
        if not (
            _copies(stream, definition.mirror) and has_server_subject(definition.name, definition.subjects[0])
        ):
            self._check(definition)
            await permission.check(None, definition.unplaced_stream())
            if request.dry_run:
                return response
            stream = await self._create(definition)
        assert stream is not None
        response.partitions = len(stream.partitions)
        response.subject = stream.subject
        response.replication_factor = len(stream.partitions[0].replicas)
        return response

    async def _export(self, source: MirrorSource, name: str) -> ExportedStream:
        """Fetch the description and state of a stream from a source. Raises MirrorError."""
        async with self._sources.router(source) as router:
            try:
                router.forget(name)
                return await export_stream(Client(router, OPTIONS), name)
            except LiftbridgeError as error:
                raise source_error(source.name, name, error) from error
            except DecodeError as error:
                reason = f"source {source.name} does not answer like a Liftbridge server"
                raise MirrorError(StatusCondition.MIRROR_UNREACHABLE, reason) from error

    def carried(self, description: backup_pb2.Stream, overrides: StreamSettings) -> StreamSettings:
        """Return the explicit settings that a mirror needs in this cluster to behave like its source."""
        return carried_settings(
            description,
            overrides,
            lambda own: complete_settings(
                self._config, own, self._controller.guarantees_of(own), subjects_of(description)
            ),
        )

    def _define(
        self,
        name: str,
        source: str,
        description: backup_pb2.Stream,
        overrides: StreamSettings,
        subject: str = "",
        replicas: int = 0,
    ) -> _MirrorDefinition:
        definition = definition_of(description)
        subjects = subjects_of(description)
        # A mirror with a different name than its source gets its own subject. Otherwise, once promoted, it
        # would also store the messages that are published to the source stream.
        own_subject = subject or ("" if name == description.name else name)
        if not subject and name.endswith(DEAD_LETTER_SUFFIX):
            own_subject = moved_subject(description, name, self._controller.namespace) or own_subject
        own = {*overrides.given(), *([OWN_SUBJECTS] if own_subject else [])}
        followed = MirrorSyncState(subjects, frozenset(own), all_state=description.has_all_state)
        return _MirrorDefinition(
            name,
            (own_subject,) if own_subject else subjects,
            definition.group,
            replicas or definition.replicationFactor,
            definition.partitions,
            self.carried(description, overrides),
            MirrorRecord(source, description.name, description.created, followed=followed),
        )

    def _warnings(self, name: str, exported: ExportedStream) -> Iterator[str]:
        """Yield a warning for each kind of data that a mirror in this cluster would not copy."""
        if CURSORS_STREAM not in self._controller.state.streams and exported.has_consumers:
            yield (
                "this cluster has no cursors, so the mirror copies no positions and no queues; "
                f"{ENABLE_CURSORS_ADVICE}"
            )
        dead = self._controller.state.streams.get(name + DEAD_LETTER_SUFFIX)
        if dead is not None and dead.mirror is None and exported.has("queue"):
            yield (
                f"there is a stream {dead.name!r}, so the mirror cannot copy dead letters, nor the queues "
                "that have any; copy that stream to another name if you need it, and delete it"
            )

    def _check(self, definition: _MirrorDefinition) -> None:
        self._controller.state.check_name_is_free(definition.name)
        self._check_room(definition.partitions)
        self._controller.catalog.check_creation(
            name=definition.name,
            subjects=definition.subjects,
            group=definition.group,
            partitions=definition.partitions,
            settings=definition.settings,
            is_copy=True,
        )

    async def _create(self, definition: _MirrorDefinition) -> StreamRecord:
        stream = await self._controller.catalog.create_stream(
            name=definition.name,
            subject=definition.subjects[0],
            more_subjects=definition.subjects[1:],
            group=definition.group,
            replication_factor=definition.replicas,
            partitions=definition.partitions,
            settings=definition.settings,
            mirror=definition.mirror,
            is_copy=True,
        )
        text = "stream %s is a mirror of stream %s of source %s"
        _logger.info(text, stream.name, definition.mirror.stream, definition.mirror.source)
        return stream

    async def follow_dead_letters(
        self, parent: StreamRecord, source: MirrorSourceStreamClient, exported: ExportedStream
    ) -> StreamRecord | None:
        """Return the mirror of the source's dead-letter stream, creating it if necessary.

        Returns None if the source has no such stream. Also raises MirrorError and LiftbridgeError.
        """
        name = parent.name + DEAD_LETTER_SUFFIX
        original = source.name + DEAD_LETTER_SUFFIX
        info = (await source.client.metadata([original])).streams.get(original)
        if info is None or not (exported.has("queue") or has_server_subject(original, info.subject)):
            return None
        copied = MirrorRecord(source.source.name, original, info.creation_timestamp)
        existing = self._controller.state.streams.get(name)
        if _copies(existing, copied):
            return existing
        try:
            if existing is not None:
                earlier = existing.mirror and replace(copied, creation_ns=existing.mirror.creation_ns)
                if earlier is None or not _copies(existing, earlier):
                    reason = (
                        f"the dead letters of the source cannot be copied, because there is a stream {name!r}"
                    )
                    raise MirrorError(
                        StatusCondition.MIRROR_REFUSED, reason, "copy it to another name, and delete it"
                    )
                _logger.info("the source has replaced stream %s, so its mirror is replaced too", original)
                await self._controller.catalog.delete_stream(name)
            own = (mirror_of(parent).followed or MirrorSyncState()).own
            overrides = StreamSettings(
                **{key: value for key, value in parent.settings.given().items() if key in own}
            )
            description = (await export_stream(source.client, original)).description
            replicas = max(len(each.target) for each in parent.partitions)
            definition = self._define(
                name, copied.source, description, inherited(overrides), replicas=replicas
            )
            self._check(definition)
            return await self._create(definition)
        except MetadataError as error:
            reason = f"the mirror of the dead letters, {name}, cannot be created: {error.text}"
            raise MirrorError(StatusCondition.MIRROR_STATE_STALE, reason) from error

    async def grow(self, mirror: StreamRecord, count: int) -> None:
        """Give a mirror `count` partitions, if it has fewer."""

        def operation(state: ClusterState) -> AddPartitionsOperation | None:
            stream = state.stream_by_id(mirror.stream_id)
            if stream is None or stream.mirror is None or stream.mirror.stopped:
                return None
            first = len(stream.partitions)
            if count <= first:
                return None
            check_add_partitions(stream.name, stream.subject, count)
            self._check_room(count - first)
            factor = max(len(each.target) for each in stream.partitions)
            placed = self._controller.catalog.place_partitions(state, count - first, factor, stream)
            return AddPartitionsOperation(stream.name, stream.stream_id, first, placed)

        if count > len(mirror.partitions) and await self._controller.change(operation) is not None:
            _logger.info("mirror %s has %d partitions, like its source", mirror.name, count)

    def _check_room(self, partitions: int) -> None:
        if lack := self._replicas.lack_of_room(partitions):
            raise MetadataError(Reason.RESOURCE_EXHAUSTED, lack)


def _copies(stream: StreamRecord | None, mirror_record: MirrorRecord) -> bool:
    """Return whether `stream` mirrors the same source stream as `mirror_record`."""
    mirror = None if stream is None else stream.mirror
    identity = mirror_record.source, mirror_record.stream, mirror_record.creation_ns
    return mirror is not None and (mirror.source, mirror.stream, mirror.creation_ns) == identity
