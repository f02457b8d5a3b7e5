"""The calls of `client.cluster` about streams: their contents, their settings, and purges.

Invariant: a repeated call changes nothing more than the first. So `purge_stream` first asks which offsets
there are, and then names them.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, fields
from datetime import datetime, timedelta
from typing import Any

from liftbridge.client._cluster.calls import OperatorCalls, Problem, value_of
from liftbridge.client._streams.stream_subjects import (
    check_edited,
    edit_of_subjects,
    log_warnings,
    subjects_of,
)
from liftbridge.client._util.durations import setting_milliseconds
from liftbridge.client.values import Timestamp, names_of, nanoseconds_of
from liftbridge.proto import cluster_pb2
from liftbridge.protocol.stream_settings import SETTINGS

_MILLISECOND = timedelta(milliseconds=1)


@dataclass(frozen=True, slots=True)
class StreamSettings:
    """The settings of a stream that are in effect: its own, and for the rest those of the server.

    The names are the arguments of `create_stream`. 0 stands for "no limit" or "never". A setting that the
    server does not know is None.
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
    """Names of the settings that the stream has for itself. The others follow the server's configuration."""

    def overrides(self) -> dict[str, Any]:
        """Return the stream's own settings, as arguments for `create_stream` and `edit_stream`."""
        return {name: getattr(self, name) for name in SETTINGS if name in self.own}


@dataclass(frozen=True, slots=True)
class PartitionContents:
    """The stored offsets of a partition, as its leader knows them."""

    first_offset: int = -1
    """Offset of the oldest message; -1 if its leader could not be asked."""
    next_offset: int = -1
    """Offset that the next message will get; -1 if its leader could not be asked."""
    high_watermark: int = -1
    """Offset of the last committed message; -1 if there is none or its leader could not be asked."""
    last_received: int = 0
    """Time of the last message in ns since the epoch; 0 if none came since the leader started."""
    problem: Problem | None = None
    """The reason if it cannot store or read messages."""
    stream_id: str = ""
    """UUID of the stream and name of its directory; empty if its leader could not be asked."""
    size_bytes: int | None = None
    """Bytes of messages on the leader's disk. This and what follows is None when it is not known."""
    oldest_time: int | None = None
    """When the oldest message was stored, in ns since the epoch; 0 without messages."""
    newest_time: int | None = None
    """When the newest message was stored, in ns since the epoch; 0 without messages."""
    messages_in: float | None = None
    """Messages per second that were stored in the last minute or two."""
    bytes_in: float | None = None
    messages_out: float | None = None
    """Messages per second that the leader sent to subscribers in the last minute or two."""
    bytes_out: float | None = None
    mirror_lag: int | None = None
    """In a mirror: the offsets that its source has committed and it has not. None while it does not copy."""
    mirror_time: int | None = None
    """In a mirror: it has everything that its source had at this time, in ns; 0 if that is unknown."""
    erasures: int | None = None
    """How many offsets `delete_message` has erased so far. It tells a copy that it has too much."""
    mirror_state_time: int | None = None
    """In partition 0 of a mirror: the time of its copy of cursors and queues, in ns; 0 if it has none."""

    @property
    def stored(self) -> int | None:
        """Number of offsets from the oldest to the newest message; None if its leader could not be asked."""
        return None if self.next_offset < 0 else self.next_offset - self.first_offset


_FIELDS = tuple(each.name for each in fields(PartitionContents))
# Columns that older servers omit, in the order of the last fields of `PartitionContents`.
_MEASURES = ("bytes", *_FIELDS[_FIELDS.index("size_bytes") + 1 :])


@dataclass(frozen=True, slots=True)
class StreamDescription:
    """A stream, as the leaders of its partitions know it."""

    name: str
    settings: StreamSettings | None = None
    """None when nobody could be asked, or the servers are too old to tell."""
    partitions: Mapping[int, PartitionContents] = field(default_factory=dict)
    """Those whose leaders could be asked, and those without a leader."""


@dataclass(frozen=True, slots=True)
class PurgedPartition:
    """What a purge has left of a partition."""

    partition: int
    first_offset: int
    """The lowest offset that it has afterwards; of the next message, if none is left."""
    removed: int
    """So many offsets. Compaction may have removed some of their messages before."""


class StreamCalls(OperatorCalls):
    """The calls about streams; the rest of `client.cluster` is in `cluster.py`."""

    async def contents(
        self, streams: Sequence[str] = (), *, timeout: float | None = None
    ) -> dict[tuple[str, int], PartitionContents]:
        """Return the stored offsets of partitions.

        Args:
            streams: names of streams; empty for all streams.

        Returns:
            The partitions by stream and number. If a leader could not be asked, the offsets are -1.
        """
        return _contents_of(await self._describe(streams, timeout))

    async def streams(
        self, names: Sequence[str] = (), *, timeout: float | None = None
    ) -> dict[str, StreamDescription]:
        """Ask for the settings and the contents of streams.

        Args:
            names: of the streams; none for all. One that does not exist is missing in the answer. Only for
                streams that are named here, `oldest_time` is known.
        """
        response = await self._describe(names, timeout)
        partitions: dict[str, dict[int, PartitionContents]] = {}
        for (name, number), contents in _contents_of(response).items():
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
        nats_zero_suffix: bool | None = None,
        reset: Collection[str] = (),
        add_subjects: str | Sequence[str] = (),
        remove_subjects: str | Sequence[str] = (),
        timeout: float | None = None,
    ) -> StreamSettings:
        """Change settings and subjects of a stream, which goes on meanwhile.

        Args:
            name: of the stream.
            reset: names of settings that are to follow the server's configuration again.
            add_subjects: NATS subjects to record, too. The stream has subscribed to them when this returns.
            remove_subjects: subjects to record no more, but not the first one. Stored messages stay.

        The other arguments are those of `create_stream`; None leaves a setting as it is. Compression applies
        to files that begin later. Encryption cannot be changed.

        Returns:
            The settings that are in effect afterwards.

        Raises:
            NotFoundError: there is no such stream.
            InvalidArgumentError: the server refuses a setting or a subject; nothing has changed.
            UnsupportedError: the server knows only streams with one subject.
        """
        settings = cluster_pb2.StreamSettings(**requested(locals()))
        request = cluster_pb2.EditStreamRequest(stream=name, settings=settings, reset=sorted(reset))
        request.add_subjects.extend(subjects_of(add_subjects))
        request.remove_subjects.extend(subjects_of(remove_subjects))
        with edit_of_subjects(request):
            response = await self._call("EditStream", request, timeout)
        check_edited(request, response)
        log_warnings(response)
        return settings_of(response.settings)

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
        """Remove the oldest messages of a stream. Their offsets are not used again.

        Say one of `before_offset`, `before_time` and `everything`. Messages that are not committed stay, and
        so do those that come during the call.

        Args:
            name: of the stream.
            before_offset: remove messages with lower offsets; or such an offset for each partition.
            before_time: remove messages that are older.
            everything: remove all messages.
            partitions: which ones, none for all.
            dry_run: remove nothing.
            timeout: in seconds, for each of the two calls that this takes.

        Returns:
            What is left of each partition, or would be.

        Raises:
            ValueError: not exactly one limit was given.
            NotFoundError: there is no such stream or partition.
            RpcError: FAILED_PRECONDITION if the leader of a partition cannot be asked. Nothing was removed.
        """
        if (before_offset is not None) + (before_time is not None) + everything != 1:
            raise ValueError("say one of before_offset, before_time and everything")
        request = cluster_pb2.PurgeStreamRequest(stream=name, partitions=partitions, dry_run=True)
        if isinstance(before_offset, Mapping):
            if partitions:
                raise ValueError("before_offset names the partitions already")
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
        # If this is repeated after a fault, it does not remove what has come in between.
        request = cluster_pb2.PurgeStreamRequest(
            stream=name,
            partitions=[each.partition for each in planned],
            before_offsets=[each.first_offset for each in planned],
        )
        await self._purge(request, timeout)
        return planned

    async def _purge(self, request: Any, timeout: float | None) -> tuple[PurgedPartition, ...]:
        response = await self._call("PurgeStream", request, timeout)
        return tuple(
            PurgedPartition(each.partition, each.first, each.removed) for each in response.partitions
        )


def requested(arguments: Mapping[str, Any]) -> dict[str, Any]:
    """Return the settings among the arguments of a method that are not None, as messages have them."""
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


def _contents_of(response: Any) -> dict[tuple[str, int], PartitionContents]:
    problems = {(each.stream, each.partition): value_of(Problem, each.problem) for each in response.problems}
    found = {key: PartitionContents(problem=problem) for key, problem in problems.items()}
    for each in response.streams:
        columns = each.partitions, each.first, each.next, each.high_watermark, each.received
        measures = [getattr(each, name) for name in _MEASURES]
        for row, (partition, first, following, committed, received) in enumerate(zip(*columns, strict=True)):
            key = each.stream, partition
            found[key] = PartitionContents(
                first,
                following,
                committed,
                received,
                problems.get(key),
                each.stream_id,
                *(_known(column, row) for column in measures),
            )
    return found


def _known(column: Sequence[Any], row: int) -> Any:
    """A value of a partition; None when the leader does not know it, or is too old to tell."""
    return column[row] if row < len(column) and column[row] >= 0 else None
