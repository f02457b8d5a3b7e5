"""The calls of `client.cluster` with which `liftbridge backup` and `liftbridge restore` work.

A program that copies streams can use them, too. Messages are read by a subscription, and stored with the
offsets that they had.

Tests: tests/cli/test_cli_backup.py.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from liftbridge.client._cluster.calls import SERVICE, OperatorCalls, value_of
from liftbridge.client._cluster.streams import requested
from liftbridge.client._streams.stream_subjects import log_warnings
from liftbridge.proto import cluster_pb2


@dataclass(frozen=True, slots=True)
class StreamCursor:
    """A stored position in a stream. Those of consumer groups have the id `__group:<group>`."""

    cursor_id: str
    partition: int
    offset: int


@dataclass(frozen=True, slots=True)
class StreamExport:
    """What a stream has beside its messages."""

    definition: bytes
    """An encoded `CreateStreamRequest` that would create it."""
    readonly: tuple[int, ...]
    """Partitions that are read-only."""
    cursors: tuple[StreamCursor, ...]
    """Some of its cursors."""
    last: bytes
    """For the call that returns more cursors. Empty when there are no more."""
    problem: str = ""
    """Why some cursors or queues are missing here."""
    description: bytes = b""
    """With `all_state`: an encoded `Stream` of proto/backup.proto. Empty if the server is too old for
    that."""
    state: tuple[bytes, ...] = ()
    """With a `description`, instead of `cursors`: some encoded `State` items of proto/backup.proto."""


@dataclass(frozen=True, slots=True)
class RestorePlan:
    """How a cluster would restore a stream."""

    definition: bytes
    """For `begin_restore`."""
    replication_factor: int
    """Lower than wanted if there are not so many servers."""
    max_request_bytes: int
    queues_refusal: str
    """Why the cluster cannot take work queues now. Empty if it can."""


class BackupCalls(OperatorCalls):
    """The calls of `client.cluster` for backups."""

    async def export_stream(
        self,
        name: str,
        *,
        after: bytes = b"",
        partial: bool = False,
        all_state: bool = False,
        timeout: float | None = None,
    ) -> StreamExport:
        """Ask how a stream was created, and for its cursors, some thousands at a time.

        Args:
            name: the stream.
            after: `StreamExport.last` of the answer before, for more cursors.
            partial: whether `StreamExport.problem` says that some cursors cannot be read, instead of an
                error. Earlier servers raise it all the same.
            all_state: ask for the description and every kind of state, and not only for cursors.

        Raises:
            NotFoundError: there is no such stream.
        """
        request = cluster_pb2.ExportStreamRequest(
            stream=name, after=after, partial=partial, all_state=all_state
        )
        found = await self._call("ExportStream", request, timeout)
        cursors = tuple(StreamCursor(each.cursor_id, each.partition, each.offset) for each in found.cursors)
        return value_of(StreamExport, found, cursors=cursors)

    async def plan_restore(
        self,
        name: str,
        description: bytes,
        *,
        settings: Mapping[str, Any] | None = None,
        has_cursors: bool = False,
        has_queues: bool = False,
        timeout: float | None = None,
    ) -> RestorePlan:
        """Run the checks of a restore, except whether the name is free. This changes nothing.

        Args:
            name: of the new stream.
            description: as in `StreamExport`.
            settings: as in `create_stream`. They replace those of the description.
            has_cursors: whether `restore_state` will get cursors.
            has_queues: whether it will get work queues.

        Raises:
            RpcError: the restore would be refused for this reason.
        """
        request = cluster_pb2.PlanRestoreRequest(
            stream=name,
            description=description,
            settings=cluster_pb2.StreamSettings(**requested(settings or {})),
            has_cursors=has_cursors,
            has_queues=has_queues,
        )
        return value_of(RestorePlan, await self._call("PlanRestore", request, timeout))

    async def restore_state(
        self,
        stream: str,
        state: Sequence[bytes],
        *,
        restore_id: bytes,
        created: int = 0,
        timeout: float | None = None,
    ) -> None:
        """Store items of `StreamExport.state` in a stream whose restore has not ended. This may be repeated.

        The other arguments are those of `restore_messages`.
        """
        request = cluster_pb2.RestoreStateRequest(
            stream=stream, state=state, restore_id=restore_id, created=created
        )
        await self._call("RestoreState", request, timeout)

    async def begin_restore(
        self, definition: bytes, *, restore_id: bytes = b"", timeout: float | None = None
    ) -> int:
        """Create an empty, read-only stream for the messages of a backup. `Client.set_readonly` ends the
        restore, with which at least one partition has to become writable once.

        Args:
            definition: an encoded `CreateStreamRequest`.
            restore_id: 16 random bytes. With them, the stream replaces one whose restore has not ended, and
                `restore_messages` with the same bytes never stores into the stream of a later restore.

        Returns:
            The replication factor, which is lower than wanted if there are not so many servers.

        Raises:
            StreamExistsError: a stream of that name exists.
        """
        request = cluster_pb2.BeginRestoreRequest(definition=definition, restore_id=restore_id)
        response = await self._call("BeginRestore", request, timeout)
        log_warnings(response)
        return int(response.replication_factor)

    async def restore_messages(
        self,
        stream: str,
        partition: int,
        messages: Sequence[bytes],
        *,
        next_offset: int = 0,
        restore_id: bytes = b"",
        created: int = 0,
        timeout: float | None = None,
    ) -> int:
        """Store messages at their offsets, and wait until they are committed. This may be repeated.

        Args:
            stream: a stream that `begin_restore` has created.
            partition: its number.
            messages: encoded `Message`s in the order of their offsets.
            next_offset: where the partition continues behind them, if not behind the last one.
            restore_id: what `begin_restore` got.
            created: the `creation_timestamp` of the stream after that. Older servers ignore the id there.

        Returns:
            The next offset of the partition.
        """
        request = cluster_pb2.RestoreMessagesRequest(
            stream=stream,
            partition=partition,
            messages=messages,
            next_offset=next_offset,
            restore_id=restore_id,
            created=created,
        )
        raw = await self._router.call_leader(
            f"{SERVICE}RestoreMessages",
            request.SerializeToString(),
            stream,
            partition,
            timeout or self._options.timeout,
        )
        return cluster_pb2.RestoreMessagesResponse.FromString(raw).next_offset
