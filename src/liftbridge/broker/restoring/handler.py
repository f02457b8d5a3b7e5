"""Exports streams for backups, and restores them with their offsets, timestamps, keys and headers.

Restored messages must keep their offsets, because consumers have stored positions that refer to them. They
are therefore not published, but appended by the leaders at the given offsets, and then replicated, synced and
committed as usual. To keep other messages out, the stream is created for the restore and stays read-only
until the end.

A client sends a few messages in each request, which is answered when they are committed. It can safely retry
a request whose response was lost, because messages that are already in the log are skipped. For the same
reason, a request that overtook another would leave a gap. A client whose requests overlap therefore names the
offset that the log must have reached before each. That condition is checked against the log itself, so it
also holds when requests are forwarded or retried, and when the leader changes.

A killed client leaves an unfinished stream, which the next restore replaces. Such a stream has no flag in the
metadata. It is recognized by its partitions, which are all read-only with a read-only timestamp equal to the
stream's creation time. A restore ends when a partition becomes writable.

The client chooses a restore id, from which the stream's UUID is derived. If a second restore replaces the
stream while the first is still running, the first therefore cannot write to the new stream.

Invariants:
- Messages are restored only into a read-only partition, at or after the end of its log.
- A request is stored only in a log that has reached its `after`.
- A stream that received a message before it became read-only is deleted and recreated.
- A stream is replaced only if its restore was started with an id.

Tests: tests/system/clustering/test_restoring.py.
"""

from __future__ import annotations

import logging
import uuid
from collections.abc import Iterable

import trio
from google.protobuf.message import DecodeError

from liftbridge._log import CopiedMessages
from liftbridge.broker.authz.recording import RecordingPermission
from liftbridge.broker.cluster.service import ClusterService
from liftbridge.broker.config.partition_settings import complete_settings, in_effect, partition_settings
from liftbridge.broker.cursors.store import ENABLE_CURSORS_ADVICE
from liftbridge.broker.forwarding.errors import not_leader
from liftbridge.broker.partitions.appended_copies import append_copies, copies_of
from liftbridge.broker.partitions.missing_copies import record_missing
from liftbridge.broker.partitions.reading.availability import led_elsewhere_error, unavailable_error
from liftbridge.broker.partitions.replica.leader_role import LeaderRole
from liftbridge.broker.partitions.replica.partition import PartitionReplica, ReplicaState
from liftbridge.broker.partitions.service import PartitionService
from liftbridge.broker.quotas.service import QuotaService
from liftbridge.broker.services import ServiceRegistry
from liftbridge.broker.stream_info.describer import StreamDescriber
from liftbridge.broker.stream_info.settings import requested_settings
from liftbridge.broker.stream_info.warnings import warn_about_overlap
from liftbridge.core.metadata.features import check_in_effect
from liftbridge.core.metadata.mirrors import refuse_mirror
from liftbridge.core.metadata.model import (
    StreamRecord,
    is_unfinished,
    settings_of_request,
    subjects_of_request,
)
from liftbridge.core.metadata.operations import SetStreamReadonlyOperation
from liftbridge.core.metadata.pausing import no_such_partition
from liftbridge.core.metadata.stream_subjects import unplaced_stream
from liftbridge.core.metadata.validation import CURSORS_STREAM, RESERVED_NAMES, shown
from liftbridge.log import LogError
from liftbridge.net.rpc import CallContext, RpcFailedError, rpc_error
from liftbridge.proto import api_pb2, backup_pb2, cluster_pb2
from liftbridge.protocol.feature_levels import FeatureLevel
from liftbridge.protocol.metadata_errors import MetadataError, invalid
from liftbridge.protocol.names import DEAD_LETTER_SUFFIX
from liftbridge.protocol.reasons import Reason
from liftbridge.stream_state.description import (
    carried_settings,
    definition_of,
    describe,
    moved_subject,
    subjects_of,
    with_settings,
)
from liftbridge.stream_state.kinds import KINDS, ConsumerStateStoreSet
from liftbridge.stream_state.messages import MAX_OFFSET_GAP
from liftbridge.stream_state.state import import_state, read_page
from liftbridge.util.backoff import ExponentialBackoff

# How long the creation of a stream waits for the leaders.
LEADER_TIMEOUT = 10.0
# How many times a restore tries to create its stream. It starts over if a message arrives before the stream
# has become read-only.
CREATE_ATTEMPTS = 5
# How long a request waits for the ones that it has overtaken. This outlasts their backoff after a failover.
TURN_TIMEOUT = 10.0

_logger = logging.getLogger("liftbridge.broker.api.restoring")  # JSON logs show this name


class RestoreHandler:
    """The handler of `ExportStream` and of the restore RPCs."""

    def __init__(
        self, services: ServiceRegistry, stores: ConsumerStateStoreSet, describer: StreamDescriber
    ) -> None:
        self._config = services.config
        self._controller = services[ClusterService].controller
        self._replicas = services[PartitionService].replicas
        self._readiness = services[PartitionService].readiness
        self._pausing = services[PartitionService].pausing
        self._quotas = services[QuotaService].publishing
        self._stores = stores
        self._describer = describer
        self._moving_start: set[PartitionReplica] = set()  # their logs take no messages yet

    # -- exporting ---------------------------------------------------------------------------------------

    async def export(self, request: cluster_pb2.ExportStreamRequest) -> cluster_pb2.ExportStreamResponse:
        """Return a stream's description and a page of its state. Raises MetadataError, RpcFailedError."""
        if request.stream in RESERVED_NAMES:
            text = "belongs to the servers; backups of other streams have their cursors"
            raise invalid(f"stream {request.stream!r} {text}")
        await self._controller.refresh()
        stream = self._controller.state.stream(request.stream)
        description = describe(stream, in_effect(stream, partition_settings(self._config, stream)))
        response = cluster_pb2.ExportStreamResponse(
            definition=description.definition, readonly=description.readonly
        )
        if request.all_state:
            page = await read_page(self._stores, stream, request.after, request.known_pieces)
            response.description = description.SerializeToString()
            response.state.extend(item.SerializeToString() for item in page.items)
        else:
            page = await KINDS["cursor"].read(self._stores, stream, request.after)
            for item in page.items:
                response.cursors.add(cursor_id=item.name, partition=item.partition, offset=item.cursor)
        if page.problem and not request.partial:
            text = f"the cursors of stream {stream.name!r} cannot be read completely: {page.problem}"
            raise MetadataError(Reason.INTERNAL, text)
        response.problem = page.problem
        response.last = page.after
        return response

    # -- restoring ---------------------------------------------------------------------------------------

    async def plan(self, request: cluster_pb2.PlanRestoreRequest) -> cluster_pb2.PlanRestoreResponse:
        """Validate a restore, and return the stream definition adapted to this cluster.

        Raises MetadataError.
        """
        try:
            description = backup_pb2.Stream.FromString(request.description)
            definition = definition_of(description)
            subjects = subjects_of(description)
            settings = carried_settings(
                description,
                requested_settings(request.settings),
                lambda own: complete_settings(
                    self._config, own, self._controller.guarantees_of(own), subjects
                ),
            )
        except DecodeError as error:
            raise invalid(f"the description of the stream cannot be decoded: {error}") from error
        definition = with_settings(definition, settings)
        definition.name = request.stream
        if request.stream.endswith(DEAD_LETTER_SUFFIX):
            definition.subject = (
                moved_subject(description, request.stream, self._controller.namespace) or definition.subject
            )
        await self._controller.refresh()
        self._check(definition)
        if description.queues:
            state = self._controller.state
            check_in_effect(FeatureLevel.QUEUE_SETTINGS, state.feature_level, state.brokers.values())
        has_consumers = request.has_cursors or request.has_queues
        if has_consumers and CURSORS_STREAM not in self._controller.state.streams:
            raise MetadataError(
                Reason.FAILED_PRECONDITION,
                f"stream {request.stream!r} has positions of consumers, and cursors are off in this cluster; "
                f"{ENABLE_CURSORS_ADVICE}, or give --without-positions",
            )
        return cluster_pb2.PlanRestoreResponse(
            definition=definition.SerializeToString(),
            replication_factor=definition.replicationFactor,
            max_request_bytes=self._config.limits.request_max_bytes,
            takes_ordered_queues=True,
            orders_requests=True,
        )

    def _check(self, definition: api_pb2.CreateStreamRequest) -> None:
        if lack := self._replicas.lack_of_room(definition.partitions):
            raise MetadataError(Reason.RESOURCE_EXHAUSTED, lack)
        catalog, settings = self._controller.catalog, settings_of_request(definition)
        catalog.check_creation(
            name=definition.name,
            subjects=subjects_of_request(definition),
            group=definition.group,
            partitions=definition.partitions,
            settings=settings,
            is_copy=True,
        )
        # The creation checks this too, but by then the restore has deleted the stream that it replaces.
        catalog.check_servers(self._controller.state, settings, definition.replicationFactor)

    async def begin(
        self, definition: bytes, restore_id: bytes, permission: RecordingPermission
    ) -> cluster_pb2.BeginRestoreResponse:
        """Create an empty, read-only stream for a restore.

        The stream replaces one of the same name whose restore is unfinished. Without a `restore_id`, it
        replaces no other stream and is never replaced. Raises MetadataError.
        """
        try:
            request = api_pb2.CreateStreamRequest.FromString(definition)
        except DecodeError as error:
            raise invalid(f"the definition of the stream is not a CreateStreamRequest: {error}") from error
        stream = await self._create_empty(request, restore_id, permission)
        warnings = warn_about_overlap(self._replicas, stream)
        return cluster_pb2.BeginRestoreResponse(
            replication_factor=stream.replication_factor, warnings=warnings
        )

    async def _create_empty(
        self, request: api_pb2.CreateStreamRequest, restore_id: bytes, permission: RecordingPermission
    ) -> StreamRecord:
        self._check(request)
        ids = stream_ids(restore_id)
        await self._controller.refresh()
        existing = self._controller.state.streams.get(request.name)
        if existing is None or not (restore_id and is_unfinished(existing)):
            self._controller.state.check_name_is_free(request.name)
        subjects = subjects_of_request(request)
        settings = settings_of_request(request)
        await permission.check(
            None, unplaced_stream(request.name, subjects, request.partitions or 1, settings)
        )
        if existing is not None:
            if existing.stream_id in ids:
                return existing  # the client retries because the response was lost
            _logger.info("stream %s, whose restore has not ended, is replaced", shown(request.name))
            await self._delete(existing)
        for stream_id in ids:
            stream = await self._controller.catalog.create_stream(
                name=request.name,
                subject=subjects[0],
                more_subjects=subjects[1:],
                group=request.group,
                replication_factor=request.replicationFactor,
                partitions=request.partitions,
                settings=settings,
                stream_id=stream_id,
                is_copy=True,
            )
            if await self._close_while_empty(stream, replaceable=bool(restore_id)):
                return stream
            await self._delete(stream)
        raise MetadataError(
            Reason.FAILED_PRECONDITION,
            "the restore needs an empty stream, but "
            f"messages arrive on subject {' or '.join(map(shown, subjects))} all the time, and would take "
            "offsets that the backup needs; stop their publishers for a moment",
        )

    async def _close_while_empty(self, stream: StreamRecord, *, replaceable: bool) -> bool:
        """Make a new stream read-only and return whether it is still empty. Delete it on errors."""
        try:
            if replaceable:
                closing = SetStreamReadonlyOperation(
                    stream.name, stream.stream_id, (), True, stream.creation_ns
                )
                await self._controller.change(lambda state: closing)
            else:
                await self._pausing.set_readonly(stream.name, (), readonly=True)
            return not any(await self._fetch_ends(stream.name))
        except BaseException:
            with trio.CancelScope(shield=True), trio.move_on_after(LEADER_TIMEOUT):
                await self._delete(stream)
            raise

    async def _fetch_ends(self, name: str) -> list[int]:
        """Return the next offsets of a new stream. A leader that has just failed gets time to be replaced."""
        deadline = trio.current_time() + LEADER_TIMEOUT
        backoff = ExponentialBackoff(0.1, 1.0)
        while True:
            stream = self._controller.state.stream(name)
            with trio.move_on_at(deadline):
                await self._readiness.wait(stream)
            described = await self._describer.describe(cluster_pb2.DescribeStreamsRequest(streams=[name]))
            ends = [offset for each in described.streams for offset in each.next]
            if len(ends) == len(stream.partitions) and -1 not in ends:
                return ends
            if trio.current_time() >= deadline:
                text = f"partitions of stream {shown(name)} have no leader; see `liftbridge cluster status`"
                raise MetadataError(Reason.INTERNAL, text)
            await trio.sleep(backoff.next_delay())

    async def _delete(self, stream: StreamRecord) -> None:
        current = self._controller.state.streams.get(stream.name)
        if current is not None and current.stream_id == stream.stream_id:
            await self._controller.catalog.delete_stream(stream.name)

    async def store(self, request: cluster_pb2.RestoreMessagesRequest, context: CallContext) -> int:
        """Store messages at their offsets, wait until they are committed, and return the next offset.

        Raises RpcFailedError and MetadataError.
        """
        if self._quotas is not None and request.messages:
            streams = self._controller.state.streams.keys() & {request.stream}
            await self._quotas.wait(context, request.ByteSize(), streams, len(request.messages))
        messages = _messages_of(request.messages)
        partition = await self._leading(request.stream, request.partition)
        if request.restore_id:
            _check_restore(partition.stream, request.restore_id, request.created)
        leader_role = await self._wait_for_turn(partition, request.after)
        if not partition.metadata.readonly:
            text = f"{partition} accepts messages, so none can be restored; begin the restore again"
            raise rpc_error(Reason.ABORTED, text)
        log = partition.replica_log.log
        first = messages.offset(0) if messages else request.next_offset
        if 0 < request.emptied <= MAX_OFFSET_GAP:
            first -= request.emptied
        try:
            if log.next_offset == 0 and first > 0:
                await self._move_start(partition, leader_role, first)
            append_copies(leader_role, log, messages, request.next_offset)
        except (OSError, LogError) as error:
            raise _not_stored(partition, error) from error
        finally:
            partition.waiters.wake()  # the next request may have its turn
        next_offset = log.next_offset
        await _wait_committed(partition, leader_role, next_offset)
        try:
            missing = ((each.first, each.next) for each in request.missing)
            await record_missing(partition, self._controller, missing)
        except (OSError, LogError, MetadataError) as error:
            if leader_role.ended:
                raise _not_leading(partition) from error
            raise _not_stored(partition, error) from error
        return next_offset

    async def _wait_for_turn(self, partition: PartitionReplica, after: int) -> LeaderRole:
        """Wait until the log has reached `after` and takes messages. Raises RpcFailedError."""
        leader_role = partition.leader_role
        if leader_role is None:
            raise _not_leading(partition)
        log = partition.replica_log.log
        with trio.move_on_after(TURN_TIMEOUT):
            # A partition that accepts messages is not being restored, so no earlier request will come.
            while (
                _may_commit(partition, leader_role)
                and partition.metadata.readonly
                and log.next_offset < after
            ):
                await partition.waiters.wait()
        while _may_commit(partition, leader_role) and partition in self._moving_start:
            await partition.waiters.wait()
        if not _may_commit(partition, leader_role):
            raise _not_leading(partition)
        if log.next_offset < after:
            text = f"{partition} lacks the restored messages before offset {after}; begin the restore again"
            raise rpc_error(Reason.ABORTED, text)
        return leader_role

    async def _move_start(self, partition: PartitionReplica, leader_role: LeaderRole, offset: int) -> None:
        """Let an empty log begin at an offset on all replicas. Raises RpcFailedError, OSError, LogError."""
        self._moving_start.add(partition)
        try:
            await leader_role.begin_at(offset)
            await _wait_committed(partition, leader_role, offset)
        finally:
            self._moving_start.remove(partition)

    async def store_state(self, request: cluster_pb2.RestoreStateRequest) -> None:
        """Store consumer state and erasures during a restore. Raises RpcFailedError and MetadataError."""
        await self._controller.refresh()
        stream = self._controller.state.stream(request.stream)
        _check_restore(stream, request.restore_id, request.created)
        if not is_unfinished(stream):
            raise rpc_error(Reason.ABORTED, f"the restore of stream {shown(stream.name)} has ended")
        try:
            items = list(map(backup_pb2.State.FromString, request.state))
            for item in items:
                if not item.HasField("cursor") and not 0 <= item.partition < len(stream.partitions):
                    raise no_such_partition(stream, item.partition)
            await import_state(self._stores, stream, items)
        except DecodeError as error:
            raise invalid(f"the state cannot be decoded: {error}") from error

    async def _leading(self, name: str, number: int) -> PartitionReplica:
        """Return a partition that this server leads, resuming it if it was paused for being idle."""
        if name in RESERVED_NAMES:
            raise invalid(f"the internal stream {name!r} belongs to the servers, and cannot be restored")
        stream = self._controller.state.stream(name)
        refuse_mirror(stream, "nothing can be restored into it")
        if not 0 <= number < len(stream.partitions):
            raise no_such_partition(stream, number)
        if stream.partitions[number].paused:
            await self._pausing.resumed(name, number)
        partition = self._replicas.partition(name, number)
        if partition is None or partition.state is not ReplicaState.LEADING:
            leader = self._controller.state.partition(name, number).leader
            raise led_elsewhere_error(leader, f"partition {number} of stream {name!r}")
        return partition


def stream_ids(restore_id: bytes) -> list[uuid.UUID]:
    """Return the stream UUID for each creation attempt, derived from `restore_id`. Raises MetadataError."""
    if not restore_id:
        return [uuid.uuid4() for _ in range(CREATE_ATTEMPTS)]
    if len(restore_id) != 16:
        raise invalid(f"the id of a restore must have 16 bytes, not {len(restore_id)}")
    return [uuid.uuid5(uuid.UUID(bytes=restore_id), str(attempt)) for attempt in range(CREATE_ATTEMPTS)]


def _check_restore(stream: StreamRecord, restore_id: bytes, created: int) -> None:
    """Raise ABORTED unless this restore created the stream.

    A restore without an id gets a random UUID, in which case the creation time identifies the stream.
    """
    is_random = stream.stream_id.version == 4
    if stream.stream_id not in stream_ids(restore_id) and not (is_random and stream.creation_ns == created):
        text = f"another restore of stream {shown(stream.name)} has begun, so this one cannot continue"
        raise rpc_error(Reason.ABORTED, text)


def _may_commit(partition: PartitionReplica, leader_role: LeaderRole) -> bool:
    """Return whether requests should wait here. A leader that is cut off does not learn of its successor."""
    return not leader_role.ended and not partition.cut_off


async def _wait_committed(partition: PartitionReplica, leader_role: LeaderRole, end: int) -> None:
    """Wait until the offsets below `end` are committed, but not for later ones. Raises RpcFailedError."""
    while _may_commit(partition, leader_role) and partition.replica_log.high_watermark + 1 < end:
        await partition.waiters.wait()
    if not _may_commit(partition, leader_role):
        raise _not_leading(partition)


def _messages_of(encoded: Iterable[bytes]) -> CopiedMessages:
    try:
        return copies_of(encoded)
    except ValueError as error:
        raise invalid(f"a message to restore cannot be decoded, or is out of order: {error}") from error


def _not_stored(partition: PartitionReplica, error: Exception) -> RpcFailedError:
    return rpc_error(Reason.INTERNAL, f"{partition} cannot store messages: {error}")


def _not_leading(partition: PartitionReplica) -> RpcFailedError:
    if partition.cut_off:
        return unavailable_error(partition)
    return not_leader(partition.metadata.leader, f"{partition} has a new leader")
