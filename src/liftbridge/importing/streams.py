"""Reconstructs the streams of the original server from its last snapshot and the later operations.

Members of consumer groups are not imported, because they rejoin by themselves. The positions of groups are
cursors, so they are imported with the stream `__cursors`.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field

from google.protobuf.message import DecodeError

from liftbridge.importing.errors import DataImportError
from liftbridge.importing.raft_files import GoServerRaftState
from liftbridge.proto import original_pb2 as original


@dataclass
class GoServerStreamCatalog:
    """The streams of the original cluster.

    Attributes:
        by_name: the streams, keyed by name. The partitions of each are sorted by id, starting at 0.
        resume_all: the streams in which a publish resumes all paused partitions.
    """

    by_name: dict[str, original.OriginalStream] = field(default_factory=dict)
    resume_all: set[str] = field(default_factory=set)

    @classmethod
    def of(cls, metadata: GoServerRaftState) -> GoServerStreamCatalog:
        """Return the streams that the metadata of a server describes. Raises DataImportError."""
        streams = cls()
        try:
            if metadata.snapshot is not None:
                for stream in original.OriginalSnapshot.FromString(metadata.snapshot).streams:
                    streams._add(stream)
            for data in metadata.operations:
                streams._apply(original.OriginalEntry.FromString(data))
        except (DecodeError, LookupError) as error:
            raise DataImportError(
                f"the metadata of the original server is damaged: {error}; import the directory of another "
                "server of the cluster, or a copy"
            ) from error
        return streams

    def _add(self, stream: original.OriginalStream) -> None:
        partitions = sorted(stream.partitions, key=lambda partition: partition.id)
        if [partition.id for partition in partitions] != list(range(len(partitions))) or not partitions:
            raise LookupError(f"stream {stream.name!r} lacks partitions")
        del stream.partitions[:]
        stream.partitions.extend(partitions)
        self.by_name[stream.name] = stream
        self.resume_all.discard(stream.name)

    def _apply(self, entry: original.OriginalEntry) -> None:
        if entry.operation in _IRRELEVANT:
            return
        change = _CHANGES.get(entry.operation)
        if change is None:
            raise DataImportError(
                f"the original server has stored an operation of the unknown kind {entry.operation}: its "
                "version is newer than this one knows; upgrade liftbridge"
            )
        change(self, entry)

    def _delete(self, entry: original.OriginalEntry) -> None:
        del self.by_name[entry.delete_stream.stream]

    def _change_isr(self, entry: original.OriginalEntry) -> None:
        grows = entry.operation == original.ORIGINAL_EXPAND_ISR
        change = entry.expand_isr if grows else entry.shrink_isr
        isr = self._partition(change.stream, change.partition).isr
        if change.replica in isr:
            isr.remove(change.replica)
        if grows:
            isr.append(change.replica)

    def _change_leader(self, entry: original.OriginalEntry) -> None:
        change = entry.change_leader
        self._partition(change.stream, change.partition).leader = change.leader

    def _pause(self, entry: original.OriginalEntry) -> None:
        for partition in self._chosen(entry.pause_stream):
            partition.paused = True
        self.resume_all.discard(entry.pause_stream.stream)
        if entry.pause_stream.flag:
            self.resume_all.add(entry.pause_stream.stream)

    def _resume(self, entry: original.OriginalEntry) -> None:
        for number in entry.resume_stream.partitions:
            self._partition(entry.resume_stream.stream, number).paused = False

    def _set_readonly(self, entry: original.OriginalEntry) -> None:
        for partition in self._chosen(entry.set_readonly):
            partition.readonly = entry.set_readonly.flag

    def _partition(self, stream: str, number: int) -> original.OriginalPartition:
        partitions = self.by_name[stream].partitions
        if not 0 <= number < len(partitions):
            raise LookupError(f"stream {stream!r} has no partition {number}")
        return partitions[number]

    def _chosen(self, change: original.OriginalPause) -> list[original.OriginalPartition]:
        """Return the partitions that an operation names, or all partitions if it names none."""
        numbers = change.partitions or range(len(self.by_name[change.stream].partitions))
        return [self._partition(change.stream, number) for number in numbers]


_IRRELEVANT = frozenset(
    {
        original.ORIGINAL_PUBLISH_ACTIVITY,
        original.ORIGINAL_CREATE_GROUP,
        original.ORIGINAL_JOIN_GROUP,
        original.ORIGINAL_LEAVE_GROUP,
        original.ORIGINAL_CHANGE_COORDINATOR,
    }
)
_CHANGES: Mapping[int, Callable[[GoServerStreamCatalog, original.OriginalEntry], None]] = {
    original.ORIGINAL_CREATE_STREAM: lambda streams, entry: streams._add(entry.create_stream.stream),
    original.ORIGINAL_SHRINK_ISR: GoServerStreamCatalog._change_isr,
    original.ORIGINAL_EXPAND_ISR: GoServerStreamCatalog._change_isr,
    original.ORIGINAL_CHANGE_LEADER: GoServerStreamCatalog._change_leader,
    original.ORIGINAL_DELETE_STREAM: GoServerStreamCatalog._delete,
    original.ORIGINAL_PAUSE_STREAM: GoServerStreamCatalog._pause,
    original.ORIGINAL_RESUME_STREAM: GoServerStreamCatalog._resume,
    original.ORIGINAL_SET_READONLY: GoServerStreamCatalog._set_readonly,
}
