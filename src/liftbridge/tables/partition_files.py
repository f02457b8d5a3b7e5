"""Read-only access to a partition's segment files, for tables.

Opening a `Log` would run recovery, which writes, so this module uses the native `LogSegment` directly. A
running server may remove or replace files meanwhile, so the directory is listed again when one disappears.

Invariant: offsets are silently omitted only if compaction or expiry removed their messages. Offsets removed
by retention are reported, and damage is an error.
"""

from __future__ import annotations

import logging
import os
import re
import uuid
from bisect import bisect_right
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from liftbridge._log import SEGMENT_HEADER_BYTES, BatchCodec, LogSegment, first_offset_since
from liftbridge.broker.offline.promises import promise_of
from liftbridge.client.arrow.table import TableError
from liftbridge.log.encryption_keys import MasterKeyError, MasterKeyring, MissingKeyError, key_of
from liftbridge.log.errors import LogError
from liftbridge.log.files import INDEX_SUFFIX, READ_CHUNK_BYTES
from liftbridge.log.header import SegmentHeader
from liftbridge.log.index import load_index, read_summary
from liftbridge.log.manifest import UNKNOWN_START, ManifestEntry
from liftbridge.log.migration import OLD_NOTES, with_old_notes
from liftbridge.log.segment_shift import is_shift_name
from liftbridge.log.segments import scan_through, scan_to
from liftbridge.native._table import PartitionScanCursor
from liftbridge.protocol.coverage import EARLIEST

logger = logging.getLogger("liftbridge.client")

_SEGMENT_NAME = re.compile(r"[0-9]{20}\.log(\.swap)?")


class PartitionSegmentReader:
    """The segments in the directory of a partition. Methods raise OSError, LogError and TableError."""

    def __init__(self, directory: Path, number: int) -> None:
        self.directory = directory
        self.number = number
        self._stream_id = uuid.UUID(directory.parent.name)

    def offsets(self) -> range:
        """Return the current offset range of the log."""
        promised = promise_of(self.directory) or ManifestEntry()  # first, because a running server raises it
        while files := self._listed():
            last = max(files)
            with suppress(_SegmentRemovedError):
                segment = self._open(files[last], last, None)
                end = last if segment is None else segment.next_offset
                if end < promised.committed:
                    raise LogError(f"the messages from offset {end} on were committed, and are missing")
                return range(self._start(files), end)
        raise LogError("the partition directory has no segment files")

    def read(self, span: PartitionScanCursor, now: int) -> Iterator[bytearray | range]:
        """Yield the messages in `span` that have not expired at `now`, and the ranges of removed offsets."""
        while not span.done:
            files = self._listed()
            if not files:
                raise TableError(f"{self.directory} has no segments any more: the stream was deleted")
            if gone := span.skip_to(self._start(files)):
                yield gone
            bases = sorted(files)
            at = bisect_right(bases, span.next_offset) - 1
            if at < 0 and not span.done:
                raise LogError(f"the segment with offset {span.next_offset} is missing")
            with suppress(_SegmentRemovedError):
                for base, next_offset in zip(bases[at:], [*bases[at + 1 :], None], strict=True):
                    if span.done:
                        return
                    segment = self._open(files[base], base, next_offset)
                    if segment is not None:
                        yield from _read_segment(segment, span, now)
                    if not span.done and (next_offset is None or span.next_offset < next_offset):
                        raise LogError(f"the messages from offset {span.next_offset} on are missing")

    def _listed(self) -> dict[int, Path]:
        """Return the segment files by base offset.

        A `.swap` file, which compaction writes, replaces the segment files in its offset range.
        """
        names = sorted(each.name for each in self.directory.iterdir())
        if any(map(is_shift_name, names)):
            raise LogError("retention is shortening a segment; try again, or start the server to finish it")
        names = list(filter(_SEGMENT_NAME.fullmatch, names))
        files = {int(name[:20]): self.directory / name for name in names if name.endswith(".log")}
        for path in [self.directory / name for name in names if name.endswith(".swap")]:
            try:
                with path.open("rb") as file:
                    header = SegmentHeader.decode(file.read(SEGMENT_HEADER_BYTES))
            except FileNotFoundError:
                return self._listed()  # the compaction has ended
            if header is None:
                raise LogError(f"the header of {path.name} is damaged")
            replaced = range(header.base_offset, header.end_offset)
            files = {base: each for base, each in files.items() if base not in replaced}
            files[header.base_offset] = path
        return files

    def _start(self, files: dict[int, Path]) -> int:
        start = with_old_notes(promise_of(self.directory) or ManifestEntry(), self.directory, OLD_NOTES).start
        return min(files) if start == UNKNOWN_START else start

    def _open(self, path: Path, base: int, next_offset: int | None) -> LogSegment | None:
        """Open a segment. `next_offset` is the base offset of the next segment, or None for the last.

        Return None for a last file that is still empty.
        """
        try:
            file = path.open("rb", buffering=0)
        except FileNotFoundError:
            if path.is_symlink():
                raise
            raise _SegmentRemovedError from None
        with file:
            block = file.read(SEGMENT_HEADER_BYTES)
            header = SegmentHeader.decode(block)
            if header is None and next_offset is None and not file.read(SEGMENT_HEADER_BYTES).strip(b"\0"):
                return None  # the server was still creating this file
            ours = self._stream_id, self.number, base
            if header is None or (header.stream_id, header.partition, header.base_offset) != ours:
                raise LogError(f"the header of {path.name} is damaged, or belongs to another segment")
            codec = self._codec(block, path)
            segment = LogSegment(os.dup(file.fileno()), path, base, end_offset=header.end_offset, codec=codec)
        if next_offset is None:
            if reason := scan_through(segment, segment.size):
                logger.warning(
                    "%s: the data after offset %d is left out (%s). A server is writing it, or has crashed; "
                    "`liftbridge log verify` tells whether it is damage",
                    *(path, segment.next_offset - 1, reason),
                )
            return segment
        # The index file of a compacted segment may still describe the file that it replaced.
        summary = None if header.end_offset >= 0 else read_summary(path.with_suffix(INDEX_SUFFIX), *ours)
        if summary is None or summary.next_offset != next_offset or not load_index(segment, summary):
            scan_to(segment, segment.size, max(next_offset, header.end_offset))
        return segment

    def _codec(self, block: bytes, path: Path) -> BatchCodec:
        key = key_of(block, path)
        try:
            data_key = None if key is None else MasterKeyring.load(os.environ).unwrap(key, path)
        except (MasterKeyError, MissingKeyError) as error:
            text = f"{path} is encrypted: set LIFTBRIDGE_ENCRYPTION_KEY to the key of its server"
            raise TableError(text) from error
        return BatchCodec(self._stream_id, self.number, data_key=data_key)


class _SegmentRemovedError(Exception):
    """A running server removed a segment file after it was listed."""


def _read_segment(segment: LogSegment, span: PartitionScanCursor, now: int) -> Iterator[bytearray]:
    # Search by time only in an undamaged segment, since the search would skip damage unnoticed.
    if span.since != EARLIEST and not segment.holes:
        found = first_offset_since(segment, span.since)
        span.skip_to(segment.next_offset if found < 0 else found)
    while not span.done and span.next_offset < segment.next_offset:
        frames, next_offset = segment.read_frames(
            span.next_offset, span.last + 1, b"", READ_CHUNK_BYTES, False, now
        )
        taken = span.take(frames)[0]
        span.skip_to(next_offset)
        yield taken
