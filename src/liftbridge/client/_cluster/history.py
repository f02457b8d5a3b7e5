"""The history of one message: `client.cluster.explain()`.

One call asks the replicas, and `readers` gives the groups and cursors.

Invariant: what no server knows is None, and never a guess.

Tests: tests/system/server/test_server_explain.py, tests/system/clustering/test_explain.py.
"""

from __future__ import annotations

import re
from dataclasses import dataclass

from liftbridge.client._cluster.calls import value_of
from liftbridge.client._cluster.readers import ReaderCalls, StreamReaders
from liftbridge.client.errors import RpcError
from liftbridge.proto import cluster_pb2

_OF_SUBSCRIPTIONS = re.compile(r"(the |\S+ has \d+ )?subscriptions\b")


@dataclass(frozen=True, slots=True)
class MessageFacts:
    """A stored message, without its content. Sizes are in bytes."""

    subject: str
    timestamp: int
    """When the leader took it, in ns since the epoch. A restored message has the time of its original."""
    key_bytes: int
    value_bytes: int
    headers: int
    header_bytes: int
    leader_epoch: int
    """Of the leader that stored it."""
    batch_messages: int
    """The number of messages that are stored in one batch with it, including itself."""
    batch_bytes: int
    """Their size before compression."""
    batch_stored_bytes: int
    """The size of the batch in its file."""
    compression: str
    encrypted: bool


@dataclass(frozen=True, slots=True)
class MessageCopy:
    """What one replica has at the offset of a message."""

    broker: str
    leader: bool
    in_sync: bool
    state: str
    """`stored`, `different` (another message), `absent`, `behind` (its log ends before), `damaged` or
    `unknown`."""
    reason: str
    """Why it is damaged or unknown."""
    synced: bool | None
    """Whether the message is on its disk. This and what follows is None unless it has a message."""
    synced_time: int | None
    """When the sync ended, in ns since the epoch by its clock. None if it does not remember."""
    file: str | None
    """The name of its segment."""
    position: int | None
    """Where the batch begins in that file."""


@dataclass(frozen=True, slots=True)
class MessageReader:
    """A consumer group or a cursor in the partition of a message."""

    name: str
    position: int | None
    """The stored offset. None for a group that has stored none."""
    passed: bool | None
    """Whether that is the message or a later one. The reader may also have begun behind the message."""


@dataclass(frozen=True, slots=True)
class MessageHistory:
    """The answer of `Cluster.explain`."""

    stream: str
    partition: int
    offset: int
    state: str
    """`stored`, `expired`, `erased`, `purged`, `removed` (by retention), `empty` (such as by compaction),
    `damaged`, or `unknown` if no replica can tell."""
    source: str | None
    """The server whose log describes the message: the leader, if it answers."""
    message: MessageFacts | None
    """None unless the state is `stored`."""
    committed: bool
    """Whether a replica knows that the offset is committed."""
    committed_time: int | None
    """When its leader committed it, in ns since the epoch. None if no server remembers."""
    replicas: tuple[MessageCopy, ...]
    groups: tuple[MessageReader, ...]
    cursors: tuple[MessageReader, ...]
    incomplete: tuple[str, ...]
    """Why groups or cursors may be missing."""


class HistoryCalls(ReaderCalls):
    """The call of `client.cluster` for the history of a message."""

    async def explain(
        self,
        stream: str,
        offset: int,
        *,
        partition: int | None = None,
        resume: bool = False,
        timeout: float | None = None,
    ) -> MessageHistory:
        """Ask what has happened to a message: where it is stored, since when, and who has passed it.

        Args:
            stream: name of the stream.
            offset: of the message.
            partition: may be left out if the stream has only one.
            resume: resume the partition if it is paused. Otherwise its log may be closed.
            timeout: in seconds, for each of the calls that this takes.

        Raises:
            NotFoundError: there is no such stream or partition, or the partition has not reached the offset.
            InvalidArgumentError: the partition has to be named, or the offset is negative.
        """
        request = cluster_pb2.ExplainMessageRequest(
            stream=stream, partition=partition, offset=offset, resume=resume
        )
        found = await self._call("ExplainMessage", request, timeout)
        try:
            readers = await self.readers(stream, [found.partition], timeout=timeout)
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
            message=value_of(MessageFacts, found.message) if found.HasField("message") else None,
            committed=found.committed,
            committed_time=found.committed_time or None,
            replicas=tuple(map(_copy_of, found.replicas)),
            groups=tuple(
                reader(name, at.position) for name, group in readers.groups.items() for at in group.positions
            ),
            cursors=tuple(
                reader(name, at.position) for name, every in readers.cursors.items() for at in every
            ),
            # Subscriptions are no part of the history.
            incomplete=tuple(each for each in readers.incomplete if not _OF_SUBSCRIPTIONS.match(each)),
        )


def _copy_of(found: cluster_pb2.MessageCopy) -> MessageCopy:
    if not found.file:
        return value_of(MessageCopy, found, synced=None, synced_time=None, file=None, position=None)
    return value_of(MessageCopy, found, synced_time=found.synced_time or None)
