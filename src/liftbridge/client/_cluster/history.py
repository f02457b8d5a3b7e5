"""`Cluster.explain`, which reports the history of one message.

The RPC `ExplainMessage` queries the replicas, and `Cluster.readers` supplies the groups and cursors.

Invariant: a value that no server knows is None, never a guess.
"""

from __future__ import annotations

from dataclasses import dataclass

from liftbridge.client._cluster.calls import dataclass_of
from liftbridge.client._cluster.readers import ClusterStreamReadersMixin, StreamReaders
from liftbridge.client.errors import RpcError
from liftbridge.proto import cluster_pb2


@dataclass(frozen=True, slots=True)
class MessageFacts:
    """The metadata of a stored message, without its content. Sizes are in bytes."""

    subject: str
    timestamp: int
    """When the leader received the message, in ns since the epoch. A restore keeps the original time."""
    key_bytes: int
    value_bytes: int
    headers: int
    header_bytes: int
    leader_epoch: int
    """The epoch of the leader that stored the message."""
    batch_messages: int
    """The number of messages in the message's batch, including itself."""
    batch_bytes: int
    """The size of the batch before compression."""
    batch_stored_bytes: int
    """The size of the batch in its file."""
    compression: str
    encrypted: bool


@dataclass(frozen=True, slots=True)
class MessageCopy:
    """The state of a message on one replica."""

    broker: str
    leader: bool
    in_sync: bool
    state: str
    """`stored`, `different` (another message is at the offset), `absent`, `behind` (the replica's log ends
    before the offset), `damaged` or `unknown`."""
    reason: str
    """Why the state is `damaged` or `unknown`."""
    synced: bool | None
    """Whether the message is synced to disk. This field and the following ones are None if the replica does
    not have the message."""
    synced_time: int | None
    """When the sync finished, in ns since the epoch on the replica's clock, or None if no longer known."""
    file: str | None
    """The name of the segment file that contains the message."""
    position: int | None
    """The byte position of the message's batch in `file`."""


@dataclass(frozen=True, slots=True)
class MessageReader:
    """A consumer group or a cursor in the partition of a message."""

    name: str
    position: int | None
    """The stored offset, or None for a group that has not stored one."""
    passed: bool | None
    """Whether `position` is at or after the message. This does not prove that the reader received the
    message, because it may have started at a later offset."""


@dataclass(frozen=True, slots=True)
class MessageHistory:
    """The result of `Cluster.explain`."""

    stream: str
    partition: int
    offset: int
    state: str
    """`stored`, `expired`, `erased`, `purged`, `removed` (by retention), `empty` (such as by compaction),
    `damaged`, or `unknown` if no replica can tell."""
    source: str | None
    """The server whose log was used to describe the message. This is the leader, if it responds."""
    message: MessageFacts | None
    """The message's metadata, or None unless the state is `stored`."""
    committed: bool
    """Whether a replica knows that the offset is committed."""
    committed_time: int | None
    """When the leader committed the message, in ns since the epoch, or None if no longer known."""
    replicas: tuple[MessageCopy, ...]
    groups: tuple[MessageReader, ...]
    cursors: tuple[MessageReader, ...]
    incomplete: tuple[str, ...]
    """The reasons why `groups` or `cursors` may be incomplete."""


class ClusterMessageHistoryMixin(ClusterStreamReadersMixin):
    """The message history method of `Cluster`."""

    async def explain(
        self,
        stream: str,
        offset: int,
        *,
        partition: int | None = None,
        resume: bool = False,
        timeout: float | None = None,
    ) -> MessageHistory:
        """Report where a message is stored, when it was synced and committed, and which readers are past it.

        Args:
            partition: The partition. Optional if the stream has only one.
            resume: Resume the partition if it is paused. Otherwise its log may be closed.
            timeout: Seconds for each of the underlying calls.

        Raises:
            NotFoundError: The stream or partition does not exist, or the log has not reached the offset.
            InvalidArgumentError: `partition` is required, or the offset is negative.
        """
        request = cluster_pb2.ExplainMessageRequest(
            stream=stream, partition=partition, offset=offset, resume=resume
        )
        found = await self._call("ExplainMessage", request, timeout)
        readers_request = cluster_pb2.DescribeReadersRequest(
            stream=stream, partitions=[found.partition], positions_only=True
        )
        try:
            readers = await self._readers(readers_request, timeout)
        except RpcError as error:
            readers = StreamReaders(incomplete=(f"groups and cursors are not known: {error}",))

        def reader(name: str, position: int | None) -> MessageReader:
            return MessageReader(name, position, None if position is None else position >= offset)

        return MessageHistory(
            stream=stream,
            partition=found.partition,
            offset=offset,
            state=found.state,
            source=found.source or None,
            message=dataclass_of(MessageFacts, found.message) if found.HasField("message") else None,
            committed=found.committed,
            committed_time=found.committed_time or None,
            replicas=tuple(map(_copy_of, found.replicas)),
            groups=tuple(
                reader(name, at.position) for name, group in readers.groups.items() for at in group.positions
            ),
            cursors=tuple(
                reader(name, at.position) for name, every in readers.cursors.items() for at in every
            ),
            incomplete=readers.incomplete,
        )


def _copy_of(found: cluster_pb2.MessageCopy) -> MessageCopy:
    if not found.file:
        return dataclass_of(MessageCopy, found, synced=None, synced_time=None, file=None, position=None)
    return dataclass_of(MessageCopy, found, synced_time=found.synced_time or None)
