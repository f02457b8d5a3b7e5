"""The methods of `client.cluster` that `liftbridge backup` and `liftbridge restore` use.

Other programs can use them to copy streams: read the messages with a subscription, and restore them at
their original offsets.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from liftbridge.client._cluster.calls import ClusterMixinBase, dataclass_of
from liftbridge.client._cluster.streams import requested
from liftbridge.client._streams.stream_subjects import log_warnings
from liftbridge.client.errors import Reason, UnsupportedError
from liftbridge.proto import cluster_pb2
from liftbridge.protocol.names import CLUSTER_SERVICE


@dataclass(frozen=True, slots=True)
class StreamCursor:
    """A stored position in a stream. The cursors of consumer groups have the id `__group:<group>`."""

    cursor_id: str
    partition: int
    offset: int


@dataclass(frozen=True, slots=True)
class StreamExport:
    """A stream's definition and one page of its state, as `Cluster.export_stream` returns them."""

    definition: bytes
    """An encoded `CreateStreamRequest` that recreates the stream."""
    readonly: tuple[int, ...]
    """Partitions that are read-only."""
    cursors: tuple[StreamCursor, ...]
    """One page of the stream's cursors."""
    last: bytes
    """The token to pass as `after` for the next page, or empty on the last page."""
    problem: str = ""
    """Why some cursors or queues could not be exported, or empty."""
    description: bytes = b""
    """With `all_state`, an encoded `Stream` of proto/backup.proto."""
    state: tuple[bytes, ...] = ()
    """One page of encoded `State` items of proto/backup.proto. If `description` is set, use this field
    instead of `cursors`."""


@dataclass(frozen=True, slots=True)
class RestorePlan:
    """The result of `Cluster.plan_restore`: how the cluster would restore a stream."""

    definition: bytes
    """The definition to pass to `begin_restore`."""
    replication_factor: int
    """The replication factor, which is lower than requested if the cluster has too few servers."""
    max_request_bytes: int
    queues_refusal: str
    """Always empty, because every cluster that accepts the restore can restore work queues."""
    takes_ordered_queues: bool = False
    """Always true: the cluster can also restore ordered work queues."""
    orders_requests: bool = False
    """Always true: all servers obey the argument `after` of `restore_messages`."""


def _too_old(action: str) -> UnsupportedError:
    """Return the error for servers that would ignore a part of a request instead of refusing it."""
    text = f"the cluster cannot {action} until it has finished the upgrade to 0.9.0 or later"
    return UnsupportedError.of(Reason.UNIMPLEMENTED, text)


class ClusterBackupMixin(ClusterMixinBase):
    """The backup and restore methods of `Cluster`."""

    async def export_stream(
        self,
        name: str,
        *,
        after: bytes = b"",
        partial: bool = False,
        all_state: bool = False,
        known_pieces: bytes = b"",
        timeout: float | None = None,
    ) -> StreamExport:
        """Fetch a stream's definition and one page of its cursors. A page holds a few thousand cursors.

        Args:
            after: `StreamExport.last` of the previous page.
            partial: Report unreadable cursors in `StreamExport.problem` instead of raising an error.
            all_state: Export the stream's description and all kinds of state, not only its cursors.
            known_pieces: The pieces of the erasure history to leave out, as in `ExportStreamRequest`.

        Raises:
            NotFoundError: The stream does not exist.
            UnsupportedError: The server is too old for `all_state`.
        """
        request = cluster_pb2.ExportStreamRequest(
            stream=name,
            after=after,
            partial=partial,
            all_state=all_state,
            ordered_queues=True,  # a server of 0.9.0 leaves them out otherwise
            known_pieces=known_pieces,
        )
        found = await self._call("ExportStream", request, timeout)
        if all_state and not found.description:
            raise _too_old("export the state of a stream")
        cursors = tuple(StreamCursor(each.cursor_id, each.partition, each.offset) for each in found.cursors)
        return dataclass_of(StreamExport, found, cursors=cursors)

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
        """Check whether a stream can be restored, without changing anything.

        This does not check whether the name is already in use.

        Args:
            name: The name of the new stream.
            description: `StreamExport.description` of the original stream.
            settings: Settings as in `create_stream`, which override those in the description.
            has_cursors: Whether the restore will include cursors.
            has_queues: Whether the restore will include work queues.

        Raises:
            UnsupportedError: The cluster is too old for a restore.
            RpcError: The error with which the restore would be rejected.
        """
        request = cluster_pb2.PlanRestoreRequest(
            stream=name,
            description=description,
            settings=cluster_pb2.StreamSettings(**requested(settings or {})),
            has_cursors=has_cursors,
            has_queues=has_queues,
        )
        plan = dataclass_of(RestorePlan, await self._call("PlanRestore", request, timeout))
        if not plan.orders_requests:
            raise _too_old("restore a stream")
        return plan

    async def restore_state(
        self,
        stream: str,
        state: Sequence[bytes],
        *,
        restore_id: bytes,
        created: int = 0,
        timeout: float | None = None,
    ) -> None:
        """Store items of `StreamExport.state` in a stream that is being restored. This is idempotent.

        Args:
            restore_id: The id that was passed to `begin_restore`.
            created: The new stream's `creation_timestamp`, which identifies a restore that has no id.
        """
        request = cluster_pb2.RestoreStateRequest(
            stream=stream, state=state, restore_id=restore_id, created=created
        )
        await self._call("RestoreState", request, timeout)

    async def begin_restore(
        self, definition: bytes, *, restore_id: bytes = b"", timeout: float | None = None
    ) -> int:
        """Create an empty, read-only stream to restore messages into.

        To end the restore, make at least one partition writable with `Client.set_readonly`.

        Args:
            definition: An encoded `CreateStreamRequest`.
            restore_id: 16 random bytes that identify this restore. If given, a stream of the same name left
                by an unfinished restore is replaced. The id also keeps `restore_messages` from writing into a
                stream that a later restore has created.

        Returns:
            The replication factor, which is lower than requested if the cluster has too few servers.

        Raises:
            StreamExistsError: A stream of that name exists.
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
        missing: Sequence[range] = (),
        emptied: int = 0,
        after: int = 0,
        restore_id: bytes = b"",
        created: int = 0,
        timeout: float | None = None,
    ) -> int:
        """Store messages at their original offsets, and wait until they are committed. This is idempotent.

        Args:
            stream: A stream created by `begin_restore`.
            messages: Encoded `Message`s in offset order.
            next_offset: The partition's next offset, if it does not directly follow the last message.
            missing: Offsets whose messages the copy lacks. Reads of their period will report them as lost.
            emptied: How many offsets directly before the partition's first message were emptied by erasure,
                compaction or expiry. Reads report the offsets before those as removed.
            after: The offset after the last message of the partition's previous call. The leader stores these
                messages only when it has those, so the calls can overlap. After ten seconds without them,
                the call fails with ABORTED and can be repeated.
            restore_id: The id that was passed to `begin_restore`.
            created: The new stream's `creation_timestamp`. `restore_id` makes it unnecessary.

        Returns:
            The next offset of the partition.
        """
        request = cluster_pb2.RestoreMessagesRequest(
            stream=stream,
            partition=partition,
            messages=messages,
            next_offset=next_offset,
            missing=[{"first": each.start, "next": each.stop} for each in missing],
            emptied=emptied,
            after=after,
            restore_id=restore_id,
            created=created,
        )
        raw = await self._router.call_leader(
            f"{CLUSTER_SERVICE}RestoreMessages",
            request.SerializeToString(),
            stream,
            partition,
            timeout or self._options.timeout,
        )
        return cluster_pb2.RestoreMessagesResponse.FromString(raw).next_offset
