"""The table source that reads a server's data directory.

The metadata journal maps the stream's name to its directory, and `partition_files.py` reads the logs there.

Invariant: nothing in the data directory is modified or locked, so a server may be running on it.
"""

from __future__ import annotations

import time
import uuid
from collections.abc import Container, Generator, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path

from liftbridge.broker.datadir.identity import METADATA_DIRECTORY
from liftbridge.broker.metadata.stored_state import StoredStateError, read_stored_state
from liftbridge.broker.offline.directory import OfflineDirectory, OfflineDirectoryError, Purpose
from liftbridge.client.arrow.query import TableQuery
from liftbridge.client.arrow.table import MessageChunk, SourceItem, TableError
from liftbridge.client.errors import NotFoundError, Reason
from liftbridge.client.values import Gap
from liftbridge.core.metadata.model import StreamRecord
from liftbridge.log.errors import LogError
from liftbridge.native._table import PartitionScanCursor
from liftbridge.protocol.coverage import find_uncovered
from liftbridge.tables.directory_inventory import DirectoryInventory
from liftbridge.tables.partition_files import PartitionSegmentReader


class DataDirectorySource:
    """The `TableRowSource` for a data directory. Raises NotFoundError and TableError."""

    def __init__(self, path: Path, query: TableQuery) -> None:
        self._query = query
        self._now = time.time_ns()  # expiry is evaluated at this time, so all queries see the same rows
        self._ranges: dict[PartitionSegmentReader, range] = {}
        with _table_errors(path):
            opened = OfflineDirectory.open(path, Purpose.READ)
            directory, purged, stream = _find_stream(path, query.stream)
            self._inventory = DirectoryInventory(opened, query.stream, stream, self._now)
            self.shares_subjects = stream is not None and stream.shares_subjects
            self.partition_count = len(purged)
            for number in query.chosen(purged):
                if not (directory / str(number)).is_dir():
                    raise TableError(
                        f"{path} has no replica of partition {number} of stream {query.stream!r}: choose the "
                        "partitions that it has, and read the others from the directories of other servers"
                    )
                files = PartitionSegmentReader(directory / str(number), number)
                stored = files.offsets()
                first = max(stored.start, purged[number], query.first or 0)
                self._ranges[files] = range(first, min(stored.stop, query.last + 1))

    def read(self, enough: Container[int] | None = None) -> Generator[SourceItem, None, None]:
        query = self._query
        total = sum(map(len, self._ranges.values()))
        before = 0
        for files, offsets in self._ranges.items():
            span = PartitionScanCursor(offsets.start, offsets.stop - 1, query.since, query.until)
            with _table_errors(files.directory):
                if query.period.is_bounded:
                    yield from find_uncovered(self._inventory.of(files), query.period, query.offsets)
                for found in files.read(span, self._now):
                    if isinstance(found, range):
                        yield Gap(query.stream, files.number, found.start, found.stop)
                    else:
                        yield MessageChunk(
                            files.number, found, (before + span.next_offset - offsets.start) / total
                        )
                    if enough is not None and files.number in enough:
                        break
            before += len(offsets)


@contextmanager
def _table_errors(path: Path) -> Iterator[None]:
    try:
        yield
    except OfflineDirectoryError as error:
        raise TableError(str(error)) from error
    except OSError as error:
        text = (
            f"{error.filename or path} cannot be read: {error.strerror}; run this as the user of the server"
        )
        raise TableError(text) from error
    except (LogError, ValueError) as error:
        raise TableError(f"{path} cannot be read: {error}; `liftbridge log verify` checks it") from error


def _find_stream(path: Path, name: str) -> tuple[Path, dict[int, int], StreamRecord | None]:
    """Return a stream's directory, the offset below which each partition was purged, and its metadata.

    `name` may also be the stream's UUID, which works even if the server has lost its metadata.
    """
    with suppress(ValueError, FileNotFoundError):
        directory = path / "streams" / str(uuid.UUID(name))
        return directory, {int(each.name): 0 for each in directory.iterdir() if each.name.isdecimal()}, None
    streams = _streams(path)
    if name not in streams:
        text = f"{path} has no stream {name!r}; it has {', '.join(sorted(streams)) or 'none'}"
        raise NotFoundError.of(Reason.STREAM_NOT_FOUND, text)
    stream = streams[name]
    purged = {each.id: each.purged for each in stream.partitions}
    return path / "streams" / str(stream.stream_id), purged, stream


def _streams(path: Path) -> Mapping[str, StreamRecord]:
    """Return the streams in a data directory, by replaying its metadata journal."""
    advice = "name a data directory, or give the name of a directory in its `streams` as the stream argument"
    if not (path / METADATA_DIRECTORY).is_dir():
        raise TableError(f"{path} has no directory `{METADATA_DIRECTORY}`: {advice}")
    try:
        return read_stored_state(path)[1].streams
    except StoredStateError as error:
        raise TableError(f"{error}; {advice}") from error
