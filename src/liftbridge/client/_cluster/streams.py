"""The stream methods of `client.cluster`: contents, settings and purges.

Invariant: a retried call changes nothing more than the first. `purge_stream` therefore first converts the
requested cutoff, such as a time, to offsets, and then purges up to those offsets.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, fields
from datetime import datetime, timedelta
from typing import Any

from liftbridge.client._cluster.calls import ClusterMixinBase, Problem, dataclass_of
from liftbridge.client._streams.stream_subjects import log_warnings, subjects_of
from liftbridge.client._subscribe.coverage import leader_inventories
from liftbridge.client._util.durations import setting_milliseconds
from liftbridge.client.values import Timestamp, names_of, nanoseconds_of
from liftbridge.proto import cluster_pb2
from liftbridge.protocol.stream_settings import SETTINGS

_MILLISECOND = timedelta(milliseconds=1)


@dataclass(frozen=True, slots=True)
class StreamSettings:
    """The effective settings of a stream: its own overrides, and otherwise the server's configuration.

    The names are those of the arguments of `create_stream`. 0 means "no limit" or "never". A setting that the
    server does not support is None.
    """

    retention_max_bytes: int | None = None
    retention_max_messages: int | None = None
    retention_max_age: timedelta | None = None
    cleaner_interval: timedelta | None = None
    segment_max_bytes: int | None = None
    segment_max_age: timedelta | None = None
    compact_enabled: bool | None = None
    compact_tombstones: bool | None = None
    compact_max_goroutines: int | None = None
    auto_pause_time: timedelta | None = None
    auto_pause_disable_if_subscribers: bool | None = None
    min_isr: int | None = None
    optimistic_concurrency_control: bool | None = None
    dedup_window: timedelta | None = None
    nats_acks: bool | None = None
    compression: str | None = None
    sync_policy: str | None = None
    encryption: bool | None = None
    nats_plain: bool | None = None
    nats_zero_suffix: bool | None = None
    own: frozenset[str] = frozenset()
    """The names of the settings that the stream overrides. The others follow the server's configuration."""
    keyed: bool | None = None
    key_from_subject: int | None = None
    nats_copies: bool | None = None
    durability: str | None = None

    def overrides(self) -> dict[str, Any]:
        """Return the stream's own settings, as arguments for `create_stream` and `edit_stream`."""
        return {name: getattr(self, name) for name in SETTINGS if name in self.own}


@dataclass(frozen=True, slots=True)
class PartitionContents:
    """The offsets, size and throughput of a partition, as reported by its leader."""

    first_offset: int = -1
    """The offset of the oldest message, or -1 if the leader is unreachable."""
    next_offset: int = -1
    """The offset that the next message will get, or -1 if the leader is unreachable."""
    high_watermark: int = -1
    """The offset of the last committed message, or -1 if there is none or the leader is unreachable."""
    last_received: int = 0
    """Time of the last message in ns since the epoch; 0 if none came since the leader started."""
    problem: Problem | None = None
    """Why the partition cannot store or read messages, or None if it can."""
    stream_id: str = ""
    """The stream's UUID, which also names its directory, or empty if the leader is unreachable."""
    size_bytes: int | None = None
    """The size of the messages on the leader's disk. This and the following fields are None if unknown."""
    oldest_time: int | None = None
    """When the oldest message was stored, in ns since the epoch; 0 without messages."""
    newest_time: int | None = None
    """When the newest message was stored, in ns since the epoch; 0 without messages."""
    messages_in: float | None = None
    """Messages per second that were stored in the last minute or two."""
    bytes_in: float | None = None
    messages_out: float | None = None
    """Messages per second that all replicas sent to subscribers in the last minute or two."""
    bytes_out: float | None = None
    mirror_lag: int | None = None
    """For a mirror, the number of committed offsets that it is behind its source. None while not copying."""
    mirror_time: int | None = None
    """For a mirror, the time in ns up to which it has all messages of its source, or 0 if unknown."""
    erasures: int | None = None
    """The number of offsets erased by `delete_message` so far. Copies of the stream compare it with their own
    count to detect erasures that they have missed."""
    mirror_state_time: int | None = None
    """For partition 0 of a mirror, when cursors and queues were last copied, in ns, or 0 if never."""
    messages: int | None = None
    """The number of stored messages."""
    messages_exact: bool | None = None
    """False if `messages` is an upper bound, which may include expired, purged, erased or damaged ones."""

    @property
    def stored(self) -> int | None:
        """The number of offsets from the oldest to the newest message, or None if they are unknown.

        Compaction, expiry and erasure leave offsets without a message, so `messages` may be lower.
        """
        return None if self.next_offset < 0 else self.next_offset - self.first_offset


_FIELDS = tuple(each.name for each in fields(PartitionContents))
# The per-partition lists in a `DescribeStreams` response whose entries may be unknown. Their order matches
# the fields of `PartitionContents` from `size_bytes` on.
_MEASURES = ("bytes", *_FIELDS[_FIELDS.index("size_bytes") + 1 :])


@dataclass(frozen=True, slots=True)
class StreamDescription:
    """The settings and contents of a stream, as reported by its partition leaders."""

    name: str
    settings: StreamSettings | None = None
    """The effective settings, or None if no leader was reachable."""
    partitions: Mapping[int, PartitionContents] = field(default_factory=dict)
    """The contents of each partition. Partitions whose leader is unreachable are omitted."""


@dataclass(frozen=True, slots=True)
class PurgedPartition:
    """The result of a purge in one partition."""

    partition: int
    first_offset: int
    """The lowest remaining offset, or the next offset if the partition is now empty."""
    removed: int
    """The number of purged offsets. Compaction may already have removed some of their messages."""


@dataclass(frozen=True, slots=True)
class PlannedRemoval:
    """The stored messages that an edit would remove from one partition. The counts are upper bounds."""

    partition: int
    first_offset: int
    """The lowest offset that the new retention limits let stay."""
    removed: int
    """The number of messages below `first_offset`."""
    compacted: int = 0
    """The number of messages from `first_offset` on that compaction would remove."""


@dataclass(frozen=True, slots=True)
class StreamEditPlan:
    """The result of `Cluster.plan_stream_edit`."""

    partitions: tuple[PlannedRemoval, ...]
    """The partitions that would lose messages."""
    uncounted: tuple[int, ...]
    """The partitions that may lose messages too, but are paused or have no leader that answers."""
    retention_max_age: timedelta | None
    """The new age limit, or None if the edit does not lower it."""


class ClusterStreamAdminMixin(ClusterMixinBase):
    """The stream methods of `Cluster`."""

    async def contents(
        self, streams: Sequence[str] = (), *, timeout: float | None = None
    ) -> dict[tuple[str, int], PartitionContents]:
        """Fetch the offsets, size and throughput of partitions.

        Args:
            streams: The names of the streams. Defaults to all.

        Returns:
            The contents by stream and partition. The offsets are -1 if the leader is unreachable.
        """
        return contents_of(await self._describe(streams, timeout))

    async def streams(
        self, names: Sequence[str] = (), *, timeout: float | None = None
    ) -> dict[str, StreamDescription]:
        """Fetch the settings and contents of streams.

        Args:
            names: The names of the streams. Defaults to all. Streams that do not exist are omitted from the
                result. `oldest_time` is reported only for streams that are named explicitly.
        """
        response = await self._describe(names, timeout)
        partitions: dict[str, dict[int, PartitionContents]] = {}
        for (name, number), contents in contents_of(response).items():
            partitions.setdefault(name, {})[number] = contents
        settings = {
            each.stream: settings_of(each.settings) for each in response.streams if each.HasField("settings")
        }
        return {
            name: StreamDescription(name, settings.get(name), dict(sorted(found.items())))
            for name, found in partitions.items()
        }

    async def _describe(self, streams: Sequence[str], timeout: float | None) -> Any:
        request = cluster_pb2.DescribeStreamsRequest(streams=names_of(streams))
        return await self._call("DescribeStreams", request, timeout)

    async def _inventories(
        self, stream: str, partitions: Sequence[int]
    ) -> list[cluster_pb2.PartitionInventory]:
        """Fetch what a backup records about missing offsets."""
        return await leader_inventories(self._router, stream, partitions, self._options.timeout)

    async def edit_stream(
        self,
        name: str,
        *,
        retention_max_bytes: int | None = None,
        retention_max_messages: int | None = None,
        retention_max_age: timedelta | None = None,
        cleaner_interval: timedelta | None = None,
        segment_max_bytes: int | None = None,
        segment_max_age: timedelta | None = None,
        compact_enabled: bool | None = None,
        compact_tombstones: bool | None = None,
        compact_max_goroutines: int | None = None,
        auto_pause_time: timedelta | None = None,
        auto_pause_disable_if_subscribers: bool | None = None,
        min_isr: int | None = None,
        optimistic_concurrency_control: bool | None = None,
        compression: str | None = None,
        sync_policy: str | None = None,
        dedup_window: timedelta | None = None,
        nats_acks: bool | None = None,
        nats_plain: bool | None = None,
        nats_copies: bool | None = None,
        nats_zero_suffix: bool | None = None,
        keyed: bool | None = None,
        durability: str | None = None,
        reset: Collection[str] = (),
        add_subjects: str | Sequence[str] = (),
        remove_subjects: str | Sequence[str] = (),
        timeout: float | None = None,
    ) -> StreamSettings:
        """Change the settings and subjects of a stream without interrupting it.

        The arguments that are not listed below are those of `create_stream`, and None leaves a setting
        unchanged. A new compression applies only to new segments. Encryption cannot be changed.
        `plan_stream_edit` counts the messages that a lower limit or compaction would remove.

        Args:
            keyed: True makes the stream keyed, if every stored key is in its partition. This is permanent.
            durability: `"standard"` allows an ack before the commit, and `"replicated"` does not.
            reset: The names of settings that should follow the server's configuration again.
            add_subjects: Additional NATS subjects to record. They are being recorded when this
                method returns.
            remove_subjects: Subjects to stop recording, except the first one. Stored messages remain.

        Returns:
            The effective settings after the change.

        Raises:
            NotFoundError: The stream does not exist.
            InvalidArgumentError: The server rejects a setting or subject. Nothing was changed.
        """
        settings = cluster_pb2.StreamSettings(**requested(locals()))
        request = cluster_pb2.EditStreamRequest(stream=name, settings=settings, reset=sorted(reset))
        request.add_subjects.extend(subjects_of(add_subjects))
        request.remove_subjects.extend(subjects_of(remove_subjects))
        response = await self._call("EditStream", request, timeout)
        log_warnings(response)
        return settings_of(response.settings)

    async def plan_stream_edit(
        self,
        name: str,
        settings: Mapping[str, Any],
        *,
        reset: Collection[str] = (),
        timeout: float | None = None,
    ) -> StreamEditPlan:
        """Count the stored messages that `edit_stream` would remove, without changing anything.

        An edit removes messages if it lowers a retention limit, or turns on compaction or tombstones.

        Args:
            settings: The settings to change, by the names of the arguments of `edit_stream`.
            reset: As in `edit_stream`.

        Raises:
            ValueError: There is no such setting.
            NotFoundError: The stream does not exist.
            InvalidArgumentError: The server rejects a setting.
            UnsupportedError: The server is older than release 0.10.0.
        """
        if unknown := settings.keys() - SETTINGS.keys():
            raise ValueError(f"streams have no setting {min(unknown)!r}")
        request = cluster_pb2.PlanStreamEditRequest(
            stream=name, settings=cluster_pb2.StreamSettings(**requested(settings)), reset=sorted(reset)
        )
        response = await self._call("PlanStreamEdit", request, timeout)
        return StreamEditPlan(
            tuple(
                PlannedRemoval(each.partition, each.first, each.removed, each.compacted)
                for each in response.partitions
                if each.removed or each.compacted
            ),
            tuple(response.uncounted),
            response.retention_max_age * _MILLISECOND or None,
        )

    async def purge_stream(
        self,
        name: str,
        *,
        before_offset: int | Mapping[int, int] | None = None,
        before_time: datetime | Timestamp | None = None,
        everything: bool = False,
        partitions: Sequence[int] = (),
        dry_run: bool = False,
        timeout: float | None = None,
    ) -> tuple[PurgedPartition, ...]:
        """Remove the oldest messages of a stream. Their offsets are not reused.

        Pass exactly one of `before_offset`, `before_time` and `everything`. Uncommitted messages, and those
        that arrive during the call, are kept. A warning is logged if a leader has not confirmed the purge.

        Args:
            before_offset: Remove the messages below this offset, or below an offset for each partition.
            before_time: Remove the messages that are older than this time.
            everything: Remove all messages.
            partitions: The partitions to purge. Defaults to all.
            dry_run: Only return what would be removed.
            timeout: Seconds for each of the two underlying calls.

        Returns:
            The new first offset and the number of removed offsets for each partition.

        Raises:
            ValueError: Not exactly one limit was given.
            NotFoundError: The stream or partition does not exist.
            RpcError: With FAILED_PRECONDITION, if a partition's leader is unreachable. Nothing was removed.
        """
        if (before_offset is not None) + (before_time is not None) + everything != 1:
            raise ValueError("pass exactly one of before_offset, before_time and everything")
        request = cluster_pb2.PurgeStreamRequest(stream=name, partitions=partitions, dry_run=True)
        if isinstance(before_offset, Mapping):
            if partitions:
                raise ValueError("do not pass `partitions` when before_offset is a mapping by partition")
            if not before_offset:
                return ()
            request.partitions.extend(before_offset)
            request.before_offsets.extend(before_offset.values())
        elif before_offset is not None:
            request.before_offset = before_offset
        elif before_time is not None:
            request.before_time = nanoseconds_of(before_time)
        else:
            request.everything = True
        planned = await self._purge(request, timeout)
        if dry_run:
            return planned
        # Purge up to fixed offsets, so that a retry does not remove messages that have arrived since.
        request = cluster_pb2.PurgeStreamRequest(
            stream=name,
            partitions=[each.partition for each in planned],
            before_offsets=[each.first_offset for each in planned],
        )
        await self._purge(request, timeout)
        return planned

    async def _purge(self, request: Any, timeout: float | None) -> tuple[PurgedPartition, ...]:
        response = await self._call("PurgeStream", request, timeout)
        log_warnings(response)
        return tuple(
            PurgedPartition(each.partition, each.first, each.removed) for each in response.partitions
        )


def requested(arguments: Mapping[str, Any]) -> dict[str, Any]:
    """Return the stream settings in `arguments` that are not None, with durations in milliseconds."""
    found = {name: arguments[name] for name in SETTINGS if arguments.get(name) is not None}
    return {
        name: setting_milliseconds(SETTINGS[name], value) if SETTINGS[name].kind == "duration" else value
        for name, value in found.items()
    }


def settings_of(found: Any) -> StreamSettings:
    values = {name: getattr(found, name) for name in SETTINGS if found.HasField(name)}
    for name, value in values.items():
        if SETTINGS[name].kind == "duration":
            values[name] = value * _MILLISECOND
    return StreamSettings(**values, own=frozenset(found.own))


def contents_of(response: Any) -> dict[tuple[str, int], PartitionContents]:
    problems = {
        (each.stream, each.partition): dataclass_of(Problem, each.problem) for each in response.problems
    }
    found = {key: PartitionContents(problem=problem) for key, problem in problems.items()}
    for each in response.streams:
        columns = each.partitions, each.first, each.next, each.high_watermark, each.received
        measures = [getattr(each, name) for name in _MEASURES]
        for row, (partition, first, next_offset, committed, received) in enumerate(
            zip(*columns, strict=True)
        ):
            key = each.stream, partition
            found[key] = PartitionContents(
                first,
                next_offset,
                committed,
                received,
                problems.get(key),
                each.stream_id,
                *(_known(column, row) for column in measures),
            )
    return found


def _known(column: Sequence[Any], row: int) -> Any:
    """Return one entry of a per-partition list in the response, or None if the leader did not report it."""
    return column[row] if row < len(column) and column[row] >= 0 else None
