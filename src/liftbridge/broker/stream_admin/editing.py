"""Edits the settings and subjects of streams, and purges their oldest messages.

An operator can call any server. To purge a stream, that server first asks the partition leaders up to which
offset messages can be removed. It then commits one metadata operation with these offsets, which every replica
applies, including replicas that were down at the time.

Invariants:
- A purge removes only messages that were committed when it was requested.
- A purge never splits an append.
- Either all partitions of a request are purged or none.

Tests: tests/system/server/test_server_stream_changes.py.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import timedelta
from functools import partial

import trio

from liftbridge.broker.cluster.service import ClusterService
from liftbridge.broker.config.keys import ServerConfig
from liftbridge.broker.config.partition_settings import partition_settings, stored_defaults
from liftbridge.broker.datadir.service import StorageService
from liftbridge.broker.keys.keying import StreamKeying
from liftbridge.broker.partitions.maintenance.service import MaintenanceService
from liftbridge.broker.partitions.readiness import READY, about_partitions
from liftbridge.broker.partitions.reading.key_reads import start_of_append
from liftbridge.broker.partitions.replica.partition import ReplicaState
from liftbridge.broker.partitions.replicas import ReplicaManager
from liftbridge.broker.partitions.service import PartitionService
from liftbridge.broker.queues.dead_letters import extend_retention, follow_durability
from liftbridge.broker.requests import TEXT, PeerRequest
from liftbridge.broker.services import ServiceRegistry
from liftbridge.broker.stream_info.offsets import leader_unavailable
from liftbridge.broker.stream_info.settings import requested_resets, requested_settings, settings_in_effect
from liftbridge.core.metadata import durability
from liftbridge.core.metadata.brokers import BrokerState
from liftbridge.core.metadata.model import StreamRecord, StreamSettings
from liftbridge.core.metadata.operation_format import decode_stream_id
from liftbridge.core.metadata.pausing import chosen_partitions
from liftbridge.core.metadata.placement_risks import has_single_copy
from liftbridge.core.metadata.state import ClusterState
from liftbridge.core.metadata.stream_changes import edited
from liftbridge.core.metadata.stream_operations import (
    EditStreamOperation,
    PartitionPurgePoint,
    PurgeStreamOperation,
)
from liftbridge.core.metadata.validation import check_edit_stream, check_more_subjects, check_purge_stream
from liftbridge.log import LogClosedError, LogError, LogOptions
from liftbridge.proto import cluster_pb2, internal_pb2
from liftbridge.protocol.metadata_errors import MetadataError, invalid
from liftbridge.protocol.reasons import Reason
from liftbridge.util.formatting import duration_text
from liftbridge.util.quantities import INT64_MAX

PLAN_PURGE = PeerRequest("streams.plan_purge", internal_pb2.PurgeQuestion, internal_pb2.PurgeAnswer)
# Why retention cannot free a full disk; empty if nothing prevents it. Versions up to 0.7.0 decline this.
TRY_RETENTION = PeerRequest("streams.try_retention", internal_pb2.AwaitPartitions, TEXT)
# How long a server with a full disk waits for retention to fail. It fails at once, but may succeed slowly.
RETENTION_TIMEOUT = 1.5
# How long a call waits for the leaders of the partitions.
LEADER_TIMEOUT = 5.0
# How long a call waits until other servers have applied the change.
APPLY_TIMEOUT = 2.0

logger = logging.getLogger("liftbridge")


def warn_about_overlap(replicas: ReplicaManager, stream: StreamRecord) -> list[str]:
    """Log and return warnings if a stream shares subjects with another one, and their settings conflict."""
    warnings = replicas.answering.overlap_warnings(stream)
    for warning in warnings:
        logger.warning("%s", warning)
    return warnings


def warn_about_retention(config: ServerConfig, stream: StreamRecord) -> list[str]:
    """Return a warning if a keyed or compacted stream removes messages that it might be expected to keep."""
    log = partition_settings(config, stream).log
    if stream.settings.is_keyed:
        return _warn_about_inherited_limits(stream, log)
    limits = {
        "age": log.retention_max_age_ns,
        "bytes": log.retention_max_bytes,
        "messages": log.retention_max_messages,
    }
    flags = " ".join(f"--retention-max-{name} 0" for name, limit in limits.items() if limit)
    if not log.compact or not flags:
        return []
    age = timedelta(microseconds=log.retention_max_age_ns // 1000)
    when = f"{duration_text(age)} after it was written" if age else "when the stream reaches its limit"
    return [
        f"stream {stream.name!r} is compacted, but retention still deletes the only value of a key {when}; "
        f"`liftbridge stream edit {stream.name} {flags}` keeps every key"
    ]


def _warn_about_inherited_limits(stream: StreamRecord, log: LogOptions) -> list[str]:
    own = stream.settings
    remedies = {}
    if log.retention_max_bytes and own.retention_max_bytes is None:
        remedies[f"limit of {log.retention_max_bytes:,} bytes"] = "--retention-max-bytes 0"
    if log.retention_max_messages and own.retention_max_messages is None:
        remedies[f"limit of {log.retention_max_messages:,} messages"] = "--retention-max-messages 0"
    if log.compact and own.compact_enabled is None:
        remedies["compaction"] = "--no-compact-enabled"
    if not remedies:
        return []
    return [
        f"keyed stream {stream.name!r} inherits the server's {' and '.join(remedies)}, so its keys will lose "
        f"their oldest messages; `liftbridge stream edit {stream.name} {' '.join(remedies.values())}` keeps "
        "them"
    ]


def warn_about_replicas(state: ClusterState, stream: StreamRecord) -> list[str]:
    """Return a warning if a keyed stream has one replica, although the cluster has several servers."""
    servers = sum(broker.state is not BrokerState.REMOVED for broker in state.brokers.values())
    if servers < 2 or not (stream.settings.is_keyed and has_single_copy(stream)):
        return []
    return [
        f"keyed stream {stream.name!r} has one replica, and will not survive the loss of a server; "
        f"`liftbridge cluster replicas {stream.name} {min(servers, 3)}` adds more"
    ]


@dataclass(frozen=True, slots=True)
class _PurgeLimits:
    """The exclusive upper bound of a purge in each partition: an offset or, with `by_time`, a timestamp."""

    by_partition: Mapping[int, int]
    by_time: bool


class StreamAdmin:
    """The handler of the `EditStream` and `PurgeStream` RPCs.

    All methods raise MetadataError if they refuse a request, with the code INTERNAL if there
    is no controller.
    """

    def __init__(self, services: ServiceRegistry) -> None:
        self._config = services.config
        self._controller = services[ClusterService].controller
        self._requests = services[ClusterService].cluster.requests
        self._replicas = services[PartitionService].replicas
        self._pausing = services[PartitionService].pausing
        self._readiness = services[PartitionService].readiness
        self._cleaner = services[MaintenanceService].cleaner
        self._storage = services[StorageService]
        self.keying = StreamKeying(services)
        self._requests.serve(PLAN_PURGE, self._answer_plan)
        self._requests.serve(TRY_RETENTION, self._try_retention)

    async def edit(self, request: cluster_pb2.EditStreamRequest) -> cluster_pb2.EditStreamResponse:
        """Change the settings and subjects of a stream, and return those now in effect on this server.

        Waits for the leaders to subscribe to any new subjects, and warns if they do not or NATS refuses.
        """
        added = tuple(request.add_subjects)
        removed = tuple(request.remove_subjects)
        settings = requested_settings(request.settings)
        reset = requested_resets(request.reset)
        defaults = stored_defaults(self._config.streams).given()
        stored = {name: defaults[name] for name in reset if name in defaults and name not in settings.given()}
        settings = replace(settings, **stored)
        reset = tuple(name for name in reset if name not in stored)

        def operation(state: ClusterState) -> EditStreamOperation:
            stream = state.stream(request.stream)
            check_edit_stream(stream, settings, reset, added, removed)
            durability.check_edit(stream, settings)
            after = edited(stream.settings, settings, reset)
            check_more_subjects(added, after, self._controller.namespace)
            guarantees = self._controller.guarantees_of(after)
            return EditStreamOperation(
                stream.name, stream.stream_id, settings, reset, guarantees, added, removed
            )

        if settings.uses_private_subjects:
            await self._subscribe_privately(operation)
        stream = await (self.keying.make_keyed if settings.keyed else self._controller.change)(operation)
        assert isinstance(stream, StreamRecord), stream
        # A stream that becomes keyed loses its default age limit.
        if settings.keyed or any(name.startswith("retention_") for name in (*settings.given(), *reset)):
            await extend_retention(self._config, self._controller, stream.name, edited=True)
        await follow_durability(self._controller, stream.name, {*settings.given(), *reset})
        changes_subscriptions = (
            added or removed or settings.nats_zero_suffix is not None or settings.uses_private_subjects
        )
        leaders, warnings = await self._confirm_subscriptions(stream) if changes_subscriptions else ([], [])
        if leaders:
            warnings.append(
                f"stream {stream.name!r} was changed, but {', '.join(leaders)} did not confirm the new NATS "
                f"subscriptions within {LEADER_TIMEOUT:g} seconds and may not store messages on the added "
                "subjects yet; check with `liftbridge cluster status` that these servers are running and can "
                "reach NATS"
            )
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._wait_applied, stream)
            if settings.retention_max_bytes or settings.retention_max_messages:
                warnings += await self._warn_about_full_disks(stream)
        in_effect = settings_in_effect(stream, partition_settings(self._config, stream))
        may_overlap = added or settings.nats_acks or settings.nats_zero_suffix or "nats_acks" in reset
        if may_overlap or settings.nats_copies is False:
            warnings += warn_about_overlap(self._replicas, stream)
        if settings.keyed:
            warnings += warn_about_replicas(self._controller.state, stream)
        if any(
            name.startswith(("retention_", "compact_enabled", "keyed"))
            for name in (*settings.given(), *reset)
        ):
            warnings += warn_about_retention(self._config, stream)
        return cluster_pb2.EditStreamResponse(settings=in_effect, subjects=stream.subjects, warnings=warnings)

    async def _warn_about_full_disks(self, stream: StreamRecord) -> list[str]:
        """Return a warning for each server that lacks the space to apply the size limits of a stream."""
        state = self._controller.state
        reachable = {self._controller.broker, *self._requests.linked()}  # others would only delay the edit
        servers = sorted(reachable & {name for partition in stream.partitions for name in partition.replicas})
        answers = await self._requests.ask_all(
            filter(state.registry.alive, servers),
            TRY_RETENTION,
            about_partitions(state, stream, []),
            APPLY_TIMEOUT,
        )
        return [
            f"stream {stream.name!r} still exceeds its limit on {server}: {cause}; free that space there, "
            f"for example by deleting another stream, and repeat this edit, or remove all messages with "
            f"`liftbridge stream purge {stream.name} --all`"
            for server, cause in answers.items()
            if isinstance(cause, str) and cause
        ]

    async def _try_retention(self, question: internal_pb2.AwaitPartitions) -> str:
        if not any(self._storage.failures()):
            return ""
        with trio.move_on_after(RETENTION_TIMEOUT):
            await self._controller.consensus.wait_applied(question.applied)
            if (
                stream := self._controller.state.stream_by_id(decode_stream_id(question.stream_id))
            ) is not None:
                for replica in self._replicas.of_stream(stream.name):
                    self._cleaner.clean_soon(replica)
                return str((await self._cleaner.wait_lack_of_space(stream.stream_id)).strerror)
        return ""

    async def _subscribe_privately(self, edit: Callable[[ClusterState], EditStreamOperation]) -> None:
        """Prepare the partition leaders for an edit that turns `nats-plain` on or `nats-copies` off.

        Each leader then receives its messages on a private NATS subject, so it must subscribe
        first. It does so as soon as `nats_plain` has any stored value, even False
        (`partitions/nats/plain_subjects.py`).

        The leaders must confirm their subscriptions even if False is already stored, because an earlier
        request may have failed after storing it.
        """
        await self._controller.refresh()
        state = self._controller.state
        state.check(operation := edit(state))
        stream = state.stream(operation.name)
        if stream.settings.uses_private_subjects:
            return
        if stream.settings.nats_plain is None:
            off = StreamSettings(nats_plain=False)
            await self._controller.propose(
                EditStreamOperation(stream.name, stream.stream_id, off, (), stream.guarantees)
            )
        leaders, _ = await self._confirm_subscriptions(stream)
        if leaders:
            raise MetadataError(
                Reason.FAILED_PRECONDITION,
                f"stream {stream.name!r} was not changed: the setting needs NATS subscriptions on all its "
                f"leaders, and no confirmation came from {', '.join(leaders)} within {LEADER_TIMEOUT:g} "
                "seconds; check with `liftbridge cluster status` that these servers are running and can "
                "reach NATS, then repeat the edit",
            )

    async def _confirm_subscriptions(self, stream: StreamRecord) -> tuple[list[str], list[str]]:
        """Wait until the leaders of a stream confirm their NATS subscriptions. Return those that do not, and
        the warnings of the others.

        `LeaderReadinessWaiter.wait` is not enough, because it skips unreachable leaders. Paused and
        leaderless partitions need no confirmation: their next leader starts with the current metadata.
        """
        state = self._controller.state
        stream = state.stream(stream.name)
        active = [metadata.id for metadata in stream.partitions if not metadata.paused]
        question = partial(about_partitions, state, stream)
        responses = await self._requests.ask_leaders(stream.name, active, READY, question, LEADER_TIMEOUT)
        silent = {state.partition(stream.name, number).leader for number in responses.pending} - {""}
        return sorted(silent), [line for answer in responses.answers for line in answer.splitlines()]

    async def _wait_applied(self, stream: StreamRecord) -> None:
        with trio.move_on_after(APPLY_TIMEOUT):
            await self._readiness.wait(stream, [])

    async def purge(self, request: cluster_pb2.PurgeStreamRequest) -> Sequence[cluster_pb2.PurgedPartition]:
        """Remove the oldest messages of partitions, and return the result for each partition."""
        check_purge_stream(request.stream)
        await self._controller.refresh()
        state = self._controller.state
        stream = state.stream(request.stream)
        limits = _limits_of(request, chosen_partitions(stream, request.partitions))
        positions = await self._plan(stream, limits)
        for position in positions:
            if position.error:
                where = f"partition {position.partition} of stream {stream.name!r}"
                raise MetadataError(
                    Reason.INTERNAL,
                    f"nothing was removed: {where} cannot be searched: {position.error}",
                )
        purges = tuple(
            PartitionPurgePoint(position.partition, position.before, position.leader_epoch)
            for position in positions
            if position.before > position.first
        )
        if purges and not request.dry_run:
            changed = await self._controller.propose(
                PurgeStreamOperation(stream.name, stream.stream_id, purges)
            )
            assert isinstance(changed, StreamRecord), changed
            await self._wait_applied(changed)
        return [
            cluster_pb2.PurgedPartition(
                partition=position.partition, first=position.before, removed=position.before - position.first
            )
            for position in positions
        ]

    async def _plan(self, stream: StreamRecord, limits: _PurgeLimits) -> Sequence[internal_pb2.PurgePosition]:
        """Ask the leaders up to which offset each partition can be purged. Paused partitions are resumed."""
        state = self._controller.state

        async def resume_paused(numbers: Iterable[int]) -> None:
            for number in numbers:
                if state.partition(stream.name, number).paused:
                    await self._pausing.resumed(stream.name, number)

        responses = await self._requests.ask_leaders(
            stream.name,
            limits.by_partition,
            PLAN_PURGE,
            lambda numbers: internal_pb2.PurgeQuestion(
                stream_id=stream.stream_id.bytes,
                partitions=numbers,
                limits=[limits.by_partition[number] for number in numbers],
                by_time=limits.by_time,
                applied=state.applied_index,
            ),
            LEADER_TIMEOUT,
            is_final=lambda numbers, answer: len(answer.partitions) == len(numbers),
            prepare=resume_paused,
        )
        if responses.pending:
            missing = min(responses.pending)
            where = f"partition {missing} of stream {stream.name!r}"
            raise leader_unavailable(
                "nothing was removed", where, state.partition(stream.name, missing).leader
            )
        positions = (position for answer in responses.answers for position in answer.partitions)
        return sorted(positions, key=lambda position: position.partition)

    async def _answer_plan(self, question: internal_pb2.PurgeQuestion) -> internal_pb2.PurgeAnswer:
        """Report the purge limits of locally led partitions."""
        await self._controller.consensus.wait_applied(question.applied)
        stream_id = decode_stream_id(question.stream_id)
        answer = internal_pb2.PurgeAnswer()
        for partition_id, limit in zip(question.partitions, question.limits, strict=True):
            partition = await self._replicas.ready_leader(stream_id, partition_id)
            if partition is None or partition.state is not ReplicaState.LEADING or not partition.established:
                continue  # the sender retries
            epoch = partition.metadata.leader_epoch
            committed = partition.replica_log.high_watermark + 1
            try:
                if question.by_time:
                    limit = await trio.to_thread.run_sync(partition.log.reader.offset_at_or_after, limit)
                first = partition.replica_log.start_offset
                if partition.settings.log.keyed and first < limit < committed:
                    limit = await trio.to_thread.run_sync(start_of_append, partition.log, limit, first)
            except LogClosedError:
                continue
            except (OSError, LogError) as error:
                answer.partitions.add(partition=partition_id, error=str(error))
                continue
            before = max(first, min(limit, committed))
            answer.partitions.add(partition=partition_id, first=first, before=before, leader_epoch=epoch)
        return answer


def _limits_of(request: cluster_pb2.PurgeStreamRequest, partition_ids: Sequence[int]) -> _PurgeLimits:
    """Return the limits that a purge request specifies. Raises MetadataError INVALID_ARGUMENT."""
    kind = request.WhichOneof("until")
    if bool(kind) == bool(request.before_offsets) or (kind == "everything" and not request.everything):
        raise invalid("specify exactly one of before_offset, before_time, everything and before_offsets")
    if request.before_offsets:
        if len(request.before_offsets) != len(request.partitions):
            raise invalid(
                f"there are {len(request.before_offsets)} offsets for {len(request.partitions)} partitions; "
                "name one for each"
            )
        limits = dict(zip(request.partitions, request.before_offsets, strict=True))
        if len(limits) != len(request.partitions):
            raise invalid("a partition is named twice")
    else:
        limit = {"before_offset": request.before_offset, "before_time": request.before_time}
        limits = dict.fromkeys(partition_ids, limit.get(kind or "", INT64_MAX))
    if kind != "before_time" and min(limits.values()) < 0:
        raise invalid(f"an offset cannot be negative, got {min(limits.values())}")
    return _PurgeLimits(limits, by_time=kind == "before_time")
