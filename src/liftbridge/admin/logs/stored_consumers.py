"""Reads the cursors and queues of all streams from the files of `__cursors` in a data directory.

Tests: tests/cli/logs/test_cli_log_restore.py, tests/virtual/test_virtual_recovery.py.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Container, Sequence
from contextlib import suppress
from pathlib import Path

from google.protobuf.message import DecodeError

from liftbridge.admin.logs.files import read_records
from liftbridge.core.metadata.model import PartitionKey
from liftbridge.core.metadata.state import ClusterState
from liftbridge.core.queues.table import QueueStateTable
from liftbridge.log.files import log_directory
from liftbridge.log.inspect import LogInspector, segment_files
from liftbridge.proto import positions_pb2, queue_state_pb2
from liftbridge.protocol.names import BEGUN_CURSORS, CURSORS_STREAM, GROUP_CURSORS
from liftbridge.stream_state.cursor_positions import decode, is_current, parse_key
from liftbridge.stream_state.messages import MAX_OFFSET_GAP


class StoredConsumerState:
    """The `ConsumerStateSource` for a data directory. `note` is told what is missing."""

    def __init__(self, data_dir: Path, metadata: ClusterState, note: Callable[[str], None]) -> None:
        self.metadata = metadata
        self._cursors: defaultdict[str, list[positions_pb2.ListedCursor]] = defaultdict(list)
        self._data_dir = data_dir
        self._queues = QueueStateTable()
        stream = metadata.streams.get(CURSORS_STREAM)
        if stream is None:
            return
        values: dict[bytes, bytes] = {}
        queues_subject = f"{stream.subject.rpartition('.')[0]}.queues".encode()
        directories = [log_directory(data_dir, (stream.stream_id, each.id)) for each in stream.partitions]
        if not all(map(Path.is_dir, directories)):
            note(
                f"{data_dir} lacks partitions of {CURSORS_STREAM}, so cursors, groups and queues may be lost"
            )
        for directory in filter(Path.is_dir, directories):
            inspector = LogInspector(directory, live=True)
            for record in read_records(inspector, lambda found: note(f"{found.path}: {found.text}")):
                if record.subject == queues_subject:
                    self._queues.apply([(record.key or b"", record.value or b"")])
                else:
                    values[record.key or b""] = record.value or b""
        for key, value in values.items():
            with suppress(DecodeError):  # anybody may publish to the stream
                self._add_cursor(key, value)

    def _add_cursor(self, key: bytes, value: bytes) -> None:
        name = parse_key(key)
        position = decode(value)
        if not value or name is None or name.stream not in self.metadata.streams:
            return
        if is_current(self.metadata, name.stream, position):
            self._cursors[name.stream].append(
                positions_pb2.ListedCursor(**name._asdict(), offset=position.offset)
            )

    def read_offsets(self, incomplete: Container[PartitionKey]) -> dict[PartitionKey, int]:
        """Return how far consumers have read. They would skip new messages that got lower offsets.

        Programs can store any number in a cursor, so theirs count only in logs that may be `incomplete`.
        """
        read: dict[PartitionKey, int] = {}
        for name, cursors in self._cursors.items():
            stream = self.metadata.streams[name]
            for cursor in cursors if stream.mirror is None else ():  # a mirror copies the rest again
                where = stream.stream_id, cursor.partition
                is_offset = cursor.cursor_id.startswith(GROUP_CURSORS) or (
                    where in incomplete and not cursor.cursor_id.startswith(BEGUN_CURSORS)
                )
                if is_offset and cursor.offset >= read.get(where, 0):
                    segments = segment_files(log_directory(self._data_dir, where))
                    bases = (int(each.stem) for each in segments)
                    if cursor.offset < max(bases, default=0) + MAX_OFFSET_GAP:
                        read[where] = cursor.offset + 1
        return read

    async def cursor_page(self, stream: str, partition: int, after: bytes) -> positions_pb2.CursorList:
        """Return all cursors of a stream as those of the first partition."""
        return positions_pb2.CursorList(cursors=() if partition else self._cursors.get(stream, ()))

    async def queue_names(self, stream: str) -> Sequence[queue_state_pb2.Name]:
        return [fence.name for fence in self._queues.fences(stream)]

    async def ask_queues(self, request: queue_state_pb2.StoreRequest) -> queue_state_pb2.StoreAnswer:
        return self._queues.decide(request)[0]
