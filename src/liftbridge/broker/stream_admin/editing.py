"""Edits the settings and subjects of a stream, and the settings of its queues, on any server.

Tests: tests/system/server/test_server_stream_changes.py.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial

import trio

from liftbridge.broker.authz.recording import RecordingPermission
from liftbridge.broker.cluster.service import ClusterService
from liftbridge.broker.config.partition_settings import partition_settings
from liftbridge.broker.datadir.service import StorageService
from liftbridge.broker.keys.keying import StreamKeying
from liftbridge.broker.partitions.maintenance.service import MaintenanceService
from liftbridge.broker.partitions.ready_request import READY, about_partitions
from liftbridge.broker.partitions.service import PartitionService
from liftbridge.broker.queues.dead_letters import extend_retention, follow_durability
from liftbridge.broker.requests import TEXT, PeerRequest
from liftbridge.broker.services import ServiceRegistry
from liftbridge.broker.stream_admin.former_age_limit import check_keying
from liftbridge.broker.stream_admin.subject_check import SubjectCheck
from liftbridge.broker.stream_info.settings import requested_resets, requested_settings, settings_in_effect
from liftbridge.broker.stream_info.warnings import (
    warn_about_overlap,
    warn_about_retention,
)
from liftbridge.core.metadata import durability
from liftbridge.core.metadata.mirrors import refuse_mirror
from liftbridge.core.metadata.model import OWN_SUBJECTS, StreamRecord, StreamSettings
from liftbridge.core.metadata.operation_format import decode_stream_id
from liftbridge.core.metadata.queue_edits import check_queue_edit, with_queue_edit
from liftbridge.core.metadata.state import ClusterState
from liftbridge.core.metadata.stream_changes import edited
from liftbridge.core.metadata.stream_operations import EditQueueOperation, EditStreamOperation
from liftbridge.core.metadata.validation import check_edit_stream, check_more_subjects
from liftbridge.proto import cluster_pb2, internal_pb2
from liftbridge.protocol.metadata_errors import MetadataError
from liftbridge.protocol.queue_settings import QueueSettings
from liftbridge.protocol.reasons import Reason
from liftbridge.protocol.stream_settings import FIELDS

# Why retention cannot free a full disk; empty if nothing prevents it.
TRY_RETENTION = PeerRequest("streams.try_retention", internal_pb2.AwaitPartitions, TEXT)
# How long a server with a full disk waits for retention to fail. It fails at once, but may succeed slowly.
RETENTION_TIMEOUT = 1.5
# How long a call waits for the leaders of the partitions.
LEADER_TIMEOUT = 5.0
# How long a call waits until other servers have applied the change.
APPLY_TIMEOUT = 2.0


def requested_changes(
    stored_defaults: StreamSettings,
    request: cluster_pb2.EditStreamRequest | cluster_pb2.PlanStreamEditRequest,
) -> tuple[StreamSettings, tuple[str, ...]]:
    """Return the settings that a request stores, and the names of those that it removes."""
    settings = requested_settings(request.settings)
    reset = requested_resets(request.reset)
    defaults = stored_defaults.given()
    stored = {name: defaults[name] for name in reset if name in defaults and name not in settings.given()}
    return replace(settings, **stored), tuple(name for name in reset if name not in stored)


class StreamEditor:
    """The handler of `EditStream` and `EditQueue`. It raises MetadataError, INTERNAL without a controller."""

    def __init__(self, services: ServiceRegistry) -> None:
        self._config = services.config
        self._controller = services[ClusterService].controller
        self._requests = services[ClusterService].cluster.requests
        self._replicas = services[PartitionService].replicas
        self._readiness = services[PartitionService].readiness
        self._cleaner = services[MaintenanceService].cleaner
        self._storage = services[StorageService]
        self._subjects = SubjectCheck(services)
        self.keying = StreamKeying(services)
        self._requests.serve(TRY_RETENTION, self._try_retention)

    async def edit(
        self, request: cluster_pb2.EditStreamRequest, permission: RecordingPermission
    ) -> cluster_pb2.EditStreamResponse:
        """Change the settings and subjects of a stream, and return those now in effect on this server.

        Waits for the leaders to subscribe to any new subjects, and warns if they do not.
        """
        added = tuple(request.add_subjects)
        removed = tuple(request.remove_subjects)
        settings, reset = requested_changes(self._controller.catalog.stored_defaults, request)
        seen: list[StreamRecord] = []

        def operation(state: ClusterState) -> EditStreamOperation:
            stream = state.stream(request.stream)
            seen.append(stream)
            check_edit_stream(stream, settings, reset, added, removed)
            durability.check_edit(stream, settings)
            check_keying(stream, settings, reset)
            after = edited(stream.settings, settings, reset)
            check_more_subjects(added, after, self._controller.namespace)
            guarantees = self._controller.guarantees_of(after)
            return EditStreamOperation(
                stream.name, stream.stream_id, settings, reset, guarantees, added, removed
            )

        if added or any(name.startswith("nats_") for name in (*settings.given(), *reset)):
            await self._check_subjects(operation, permission)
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
        if any(
            name.startswith(("retention_", "compact_enabled", "keyed"))
            for name in (*settings.given(), *reset)
        ):
            warnings += warn_about_retention(self._config, stream)
        unchanged = self._unchanged(seen[-1], stream, [*settings.given(), *reset])
        return cluster_pb2.EditStreamResponse(
            settings=in_effect, subjects=stream.subjects, warnings=warnings, unchanged=unchanged
        )

    def _unchanged(self, before: StreamRecord, after: StreamRecord, fields: list[str]) -> list[str]:
        """Return the names of those settings, and `subjects`, whose value and origin an edit has kept."""

        def values(stream: StreamRecord) -> dict[str, object]:
            found = settings_in_effect(stream, partition_settings(self._config, stream))
            followed = stream.mirror and stream.mirror.followed
            of_settings: dict[str, object] = {
                FIELDS[field].name: (
                    getattr(found, FIELDS[field].name),
                    field in followed.own if followed else FIELDS[field].name in found.own,
                    stream.replication_factor if field == "durability" else None,
                )
                for field in fields
            }
            return of_settings | {OWN_SUBJECTS: stream.subjects}

        old = values(before)
        return [name for name, value in values(after).items() if value == old[name]]

    async def edit_queue(self, request: cluster_pb2.EditQueueRequest) -> cluster_pb2.EditQueueResponse:
        """Change the settings of a queue, and wait until the other servers know them."""
        settings = QueueSettings.of_message(request.settings)

        def operation(state: ClusterState) -> EditQueueOperation | None:
            stream = state.stream(request.stream)
            refuse_mirror(stream, "its queues have the settings of its source")
            edit = EditQueueOperation(
                stream.name, stream.stream_id, request.settings.group, settings, tuple(request.reset)
            )
            check_queue_edit(stream, edit)
            return None if with_queue_edit(stream, edit).queues == stream.queues else edit

        stream = await self._controller.change(operation)
        if isinstance(stream, StreamRecord):
            await self._wait_applied(stream)
        return cluster_pb2.EditQueueResponse(changed=stream is not None)

    async def _check_subjects(
        self, edit: Callable[[ClusterState], EditStreamOperation], permission: RecordingPermission
    ) -> None:
        await self._controller.refresh()
        state = self._controller.state
        state.check(operation := edit(state))
        stream = state.stream(operation.name)
        more = dict.fromkeys((*stream.more_subjects, *operation.add_subjects))
        after = replace(
            stream,
            settings=edited(stream.settings, operation.settings, operation.reset),
            more_subjects=tuple(each for each in more if each not in operation.remove_subjects),
        )
        await permission.check(stream, after)
        await self._subjects.check(stream, after)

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
        silent = {responses.asked[number] for number in responses.pending} - {""}
        return sorted(silent), [line for answer in responses.answers for line in answer.splitlines()]

    async def _wait_applied(self, stream: StreamRecord) -> None:
        with trio.move_on_after(APPLY_TIMEOUT):
            await self._readiness.wait(stream, [])
