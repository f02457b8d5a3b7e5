"""The table source that reads backups in object storage.

The manifest lists the offsets and times of all objects, so a scan fetches only those that it needs.

Invariant: all scans read the backups that were chosen when the table was created. The table takes no lease,
so `backup --keep` may delete one of them, which fails the scan.
"""

from __future__ import annotations

import logging
from collections.abc import Container, Generator, Iterator, Sequence
from contextlib import contextmanager

from liftbridge.backup.file_format import gap_text
from liftbridge.backup.objects.history import objects_in
from liftbridge.backup.objects.reading import ObjectBackupReader
from liftbridge.backup.reporting import BackupError, BackupFailureKind
from liftbridge.client.arrow.query import TableQuery
from liftbridge.client.arrow.table import MessageChunk, SourceItem, TableError
from liftbridge.client.errors import NotFoundError, Reason
from liftbridge.native._table import PartitionScanCursor
from liftbridge.proto import api_pb2, backup_pb2
from liftbridge.protocol.coverage import find_uncovered
from liftbridge.tables.backup import frames_in_span, gap_affects

logger = logging.getLogger("liftbridge.client")


class ObjectBackupSource:
    """The `TableRowSource` for a backup in object storage. Raises NotFoundError and TableError."""

    def __init__(self, url: str, query: TableQuery) -> None:
        self._query = query
        with _table_errors():
            self._reader = ObjectBackupReader(url, lambda text: logger.warning("%s", text))
            manifest, inventories = self._reader.manifest([query.stream], query.period)
        self._manifest = manifest
        store = self._reader.store
        if query.stream not in manifest.streams:
            text = f"{store} has no stream {query.stream!r}; it has {', '.join(manifest.streams) or 'none'}"
            raise NotFoundError.of(Reason.STREAM_NOT_FOUND, text)
        definition = api_pb2.CreateStreamRequest.FromString(manifest.streams[query.stream].definition)
        self.partition_count = max(1, definition.partitions)
        self.shares_subjects = bool(definition.keyFromSubject.value)
        numbers = query.chosen(range(self.partition_count))
        stored = manifest.partitions.get(query.stream, {})
        self._partitions = [stored[number] for number in numbers if number in stored]
        self._uncovered = [
            each
            for inventory in inventories
            if inventory.stream == query.stream and inventory.partition in numbers
            for each in find_uncovered(inventory, query.period, query.offsets)
        ]
        if not query.period.has_start and any(
            each.first_offset > (query.first or 0) for each in self._partitions
        ):
            self._suggest_start_time()
        for gap in manifest.gaps:
            if gap_affects(gap, query.stream, numbers):
                logger.warning("%s: %s", store, gap_text(gap))

    def _suggest_start_time(self) -> None:
        with _table_errors():
            if self._reader.has_older_backups(self._manifest):
                logger.warning(
                    "older backups may have older messages of stream %r; give a start time to read them too",
                    self._query.stream,
                )

    def read(self, enough: Container[int] | None = None) -> Generator[SourceItem, None, None]:
        yield from self._uncovered
        query = self._query
        objects_by_partition = [(each, self._objects(each)) for each in self._partitions]
        total = sum(len(objects) for _, objects in objects_by_partition)
        spans = {
            each.partition: PartitionScanCursor(
                max(query.first or 0, each.first_offset), query.last, query.since, query.until
            )
            for each in self._partitions
        }
        finished = set[int]()
        with _table_errors():
            contents = self._reader.contents(self._manifest, objects_by_partition, finished)
            for done, (number, blocks) in enumerate(contents, 1):
                span = spans[number]
                for block in blocks:
                    yield MessageChunk(
                        number, frames_in_span(block.messages, span, self._reader.store), done / total
                    )
                if span.done or (enough is not None and number in enough):
                    finished.add(number)

    def _objects(self, partition: backup_pb2.StoredPartition) -> Sequence[backup_pb2.StoredObject]:
        query = self._query
        first = query.first or 0
        within = [o for o in partition.objects if o.last_offset >= first and o.first_offset <= query.last]
        return objects_in(within, query.period)


@contextmanager
def _table_errors() -> Iterator[None]:
    try:
        yield
    except BackupError as error:
        if error.failure is BackupFailureKind.NOT_FOUND:
            raise NotFoundError.of(Reason.NOT_FOUND, str(error)) from None
        raise TableError(str(error)) from None
