"""Reads the directory of a log without changing it, and reports what it contains and what is wrong.

`liftbridge log verify` and `liftbridge log dump` use it. It is a second reader of the format, and shares no
code with the server's reader (`layout.py` explains why). It reads the files in the order of their offsets,
one batch at a time, and yields what it finds, with an `InspectionFinding` for each deviation. The server's
write order determines what counts as damage (docs/internals/storage.md):

- The manifest says where the log starts and how far it is committed. What the files lack of that is damage.
- A crash can lose unsynced data only at the end of the last file. A bad batch there, without a good one after
  it, is an incomplete write, which the server truncates when it restarts. A bad batch anywhere else, or one
  that was synced according to an index file, is a hole in the log.
- Space is allocated in advance, so zeros after the last batch are normal, unless offsets are missing.
- An index only saves time. A damaged index is only a warning. An intact index that contradicts the log counts
  as damage, because the server relies on it.
- A file is created before it gets a header, so a last file without a header or batches is only a warning.
- A `.swap` file is the result of an interrupted compaction for a range of offsets. It is complete and
  replaces the files of that range, which the server deletes when it restarts.

Invariants: files are opened read-only. Memory use is limited to one batch, one index, and a few numbers per
segment. Arbitrary file content produces findings, never an exception.
"""

from __future__ import annotations

import re
import uuid
from collections.abc import Callable, Generator, Iterator
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from liftbridge.core.offset_ranges import OffsetRanges, without
from liftbridge.log import layout
from liftbridge.log.inspection_results import (
    InspectedBatch,
    InspectedIndex,
    InspectedSegment,
    InspectionFinding,
    InspectionTotals,
    Item,
)
from liftbridge.log.layout import HEADER_BLOCK, LogFormatError, UnknownVersionError
from liftbridge.log.lost_offsets import LOST_OFFSETS_FILE
from liftbridge.log.manifest import UNKNOWN_START, ManifestEntry
from liftbridge.log.migration import OLD_NOTES, with_old_notes
from liftbridge.log.segment_scan import (
    ADVICE_NOTHING,
    ADVICE_RESTORE,
    BatchContinuityChecker,
    BufferedFile,
    SegmentScan,
)
from liftbridge.log.segment_shift import is_shift_name, without_shifted
from liftbridge.log.set_aside import DAMAGED_SUFFIX, KEPT_DAYS, is_set_aside

__all__ = [
    "LogInspector",
    "Item",
    "InspectedSegment",
    "InspectedBatch",
    "InspectedIndex",
    "InspectionFinding",
    "is_segment_name",
]

_SEGMENT_NAME = re.compile(r"[0-9]{20}\.log")
_INDEX_NAME = re.compile(r"[0-9]{20}\.index")
_DERIVED_NAME = re.compile(r"[0-9]{20}\.(?:summary|keys)")
_SWAP = ".swap"
_TEMPORARY_SUFFIXES = (".tmp", ".cleaned")
# The known files besides those of segments.
_NOTES = (*OLD_NOTES, "compaction", "erased", "erased-keys", LOST_OFFSETS_FILE, "producers", "sync-failed")
_ADVICE_MISSING = (
    "start the server, which copies the messages from any replica that has them, or restore the files. "
    "Otherwise give them up with `liftbridge log repair`"
)
_ADVICE_ACCEPTED = "start the server; the cluster gives these messages up unless a running replica has them"


def is_segment_name(name: str) -> bool:
    return bool(_SEGMENT_NAME.fullmatch(name) or _INDEX_NAME.fullmatch(name))


def _base_of(path: Path) -> int:
    """Return the offset in the name of a segment, an index file or a `.swap` file."""
    return int(path.name[:20])


def _is_within(finding: InspectionFinding, ranges: OffsetRanges) -> bool:
    """Whether a finding names the offsets that it has lost, and all of them are in `ranges`."""
    first = finding.first_offset
    next_offset = finding.next_offset
    if first is None or next_offset is None:
        return False
    return any(start <= first and next_offset <= end for start, end in ranges)


def _ignore(count: int) -> None:
    pass


class LogInspector:
    """A read-only checker of one partition's log directory.

    Arguments:
        promised: the log's entry in the manifest, if it has one.
        live: a server may be writing. An incomplete end of the last file is then not reported.
        first_offset: segments that end at or below this offset are skipped.
        read: called with the number of bytes of each read, to show progress.

    Attributes:
        totals: the sums over all batches, complete once `items` is exhausted.
        start_offset, next_offset: the range of the log, None if unknown.
        stream_id, partition: the partition of the log. None if neither the path nor a file shows it.
    """

    def __init__(
        self,
        directory: Path,
        *,
        promised: ManifestEntry | None = None,
        live: bool = False,
        first_offset: int = 0,
        read: Callable[[int], None] = _ignore,
    ) -> None:
        self.directory = directory
        self.live = live
        self._promised = promised
        self.totals = InspectionTotals()
        self.start_offset: int | None = None
        self.next_offset: int | None = None
        self.stream_id: uuid.UUID | None = None
        self.partition: int | None = None
        self.first_offset = first_offset
        self._read = read
        self._chain = BatchContinuityChecker()
        self._take_identity_from_path()

    def _take_identity_from_path(self) -> None:
        """Take the stream UUID and partition from the path, if the log is inside a data directory."""
        directory = self.directory.absolute()
        try:
            self.stream_id, self.partition = uuid.UUID(directory.parent.name), int(directory.name)
        except ValueError:
            self.stream_id = self.partition = None

    # ---- the directory ----

    def items(self) -> Iterator[Item]:
        """Yield everything in the order of the offsets. Raises OSError if the directory cannot be listed."""
        accepted = () if self._promised is None else self._promised.accepted
        for item in self._items():
            if (
                accepted
                and isinstance(item, InspectionFinding)
                and item.damage
                and _is_within(item, accepted)
            ):
                yield replace(item, kind="accepted", damage=False, advice=_ADVICE_ACCEPTED)
            else:
                yield item

    def _items(self) -> Iterator[Item]:
        is_gone = self._promised is not None and not self.directory.exists()
        names = [] if is_gone else sorted(entry.name for entry in self.directory.iterdir())
        promised = self._promised or ManifestEntry()
        with suppress(OSError):
            promised = with_old_notes(promised, self.directory, names)
        names = yield from self._finish_swaps(without_shifted(names))
        paths = [self.directory / name for name in names if _SEGMENT_NAME.fullmatch(name.removesuffix(_SWAP))]
        in_place: list[InspectedSegment] = []
        misplaced: list[InspectedSegment] = []
        for path in paths:
            try:
                segment = self._read_header(path)
            except OSError as error:
                yield from self._unreadable(path, error)
                continue
            (in_place if self._is_in_place(segment) else misplaced).append(segment)
        if not any(map(is_shift_name, names)):
            yield from self._compare_start(promised, in_place)
        if in_place and self._is_incomplete_file(in_place[-1]):
            yield from self._report_incomplete_file(in_place.pop())
        for segment, after in zip(in_place, [*in_place[1:], None], strict=False):
            if after is None or after.base_offset > self.first_offset:
                yield from self._segment(segment, after)
        self.next_offset = self._chain.next_offset
        yield from self._compare_end(promised, has_files=bool(paths))
        for segment in misplaced:
            yield segment
            yield self._misplaced(segment)
        yield from self._other_files(names, {_base_of(path) for path in paths})

    def _compare_start(
        self, promised: ManifestEntry, in_place: list[InspectedSegment]
    ) -> Iterator[InspectionFinding]:
        """Drop segments below the start of the log from `in_place`, and report a missing first one."""
        start = promised.start
        while len(in_place) > 1 and in_place[1].base_offset <= start:
            path = in_place.pop(0).path
            if not self.live:
                text = "the server was stopped while retention removed this file"
                yield InspectionFinding("leftover", False, path, text, ADVICE_NOTHING)
        if in_place and UNKNOWN_START < start < (first := in_place[0].base_offset):
            path = self.directory / f"{start:020d}.log"
            text = f"the log begins at offset {start}, and the file that begins there is missing"
            yield InspectionFinding("missing", True, path, text, _ADVICE_MISSING, None, None, start, first)
            self.start_offset = start

    def _compare_end(self, promised: ManifestEntry, *, has_files: bool) -> Iterator[InspectionFinding]:
        """Report the committed offsets that are missing at the end of the log."""
        start = max(promised.start, 0)
        last = promised.committed - 1
        end = self.next_offset
        if has_files and end is None:
            return  # other findings say why the end is unknown
        missing = without([(start, promised.committed)], [(0, end or 0)])
        if missing and has_files:
            text = f"the log ends at offset {end}, but messages up to offset {last} were committed"
            yield InspectionFinding(
                "incomplete", True, self.directory, text, _ADVICE_MISSING, None, None, *missing[0]
            )
        elif missing:
            text = f"all its segments are missing, with the offsets {start} to {last}"
            yield InspectionFinding(
                "missing", True, self.directory, text, _ADVICE_MISSING, None, None, *missing[0]
            )
        elif not has_files and not promised.trusted:
            text = "all its segments are missing, and the manifest does not say what they had"
            yield InspectionFinding("missing", True, self.directory, text, _ADVICE_MISSING)

    def _finish_swaps(self, names: list[str]) -> Generator[InspectionFinding, None, list[str]]:
        """Return the names of the files that would remain if every interrupted compaction was completed."""
        for name in [name for name in names if name.endswith(_SWAP)]:
            path = self.directory / name
            offsets = self._range_of(path)
            if offsets is None:
                names = [other for other in names if other != name]
                text = (
                    "it should replace other files after a compaction, but its header does not match its "
                    "name; the server does not open the log while the file is there"
                )
                advice = "restore it from a copy; if the files of its offsets are still there, move it away"
                yield InspectionFinding("swap", True, path, text, advice, 0, HEADER_BLOCK)
                continue
            first, end = offsets
            names = [
                other
                for other in names
                if not (is_segment_name(other) and first <= _base_of(Path(other)) < end)
            ]
            if not self.live:
                text = f"a compaction was interrupted; this file covers the offsets {first} to {end - 1}"
                yield InspectionFinding("swap-pending", False, path, text, ADVICE_NOTHING)
        return names

    def _range_of(self, swap: Path) -> tuple[int, int] | None:
        """Return the offsets that a `.swap` file replaces, or None if recovery would reject the file."""
        if not _SEGMENT_NAME.fullmatch(swap.name.removesuffix(_SWAP)):
            return None
        try:
            with BufferedFile(swap, _ignore) as file:
                header = layout.parse_header_block(file.at(0, HEADER_BLOCK))
        except (LogFormatError, OSError):
            return None
        if header.end_offset is None or header.base_offset != _base_of(swap):
            return None
        if self.stream_id is not None and (header.stream_id, header.partition) != (
            self.stream_id,
            self.partition,
        ):
            return None
        return header.base_offset, header.end_offset

    def _read_header(self, path: Path) -> InspectedSegment:
        """Read a segment's header block. The first valid header determines the log's stream and partition."""
        with BufferedFile(path, _ignore) as file:
            header = problem = None
            try:
                header = layout.parse_header_block(file.at(0, HEADER_BLOCK))
                layout.check_key_slots(file.at(0, HEADER_BLOCK))
            except UnknownVersionError as error:
                return InspectedSegment(path, _base_of(path), file.size, None, str(error), True)
            except LogFormatError as error:
                problem = str(error)
            if header is not None and self.stream_id is None:
                self.stream_id = header.stream_id
                self.partition = header.partition
            return InspectedSegment(path, _base_of(path), file.size, header, problem)

    def _is_in_place(self, segment: InspectedSegment) -> bool:
        header = segment.header
        return header is None or (header.stream_id, header.partition, header.base_offset) == (
            self.stream_id,
            self.partition,
            segment.base_offset,
        )

    def _misplaced(self, segment: InspectedSegment) -> InspectionFinding:
        header = segment.header
        base = segment.base_offset
        start = self.start_offset
        assert header is not None
        # The range of lost offsets. It is set only if the file's name places it at the start or end of the
        # log.
        first = next_offset = None
        if start is None or base < start or base == self.next_offset:
            first = base
            next_offset = start if start is not None and base < start else None
        if (header.stream_id, header.partition) == (self.stream_id, self.partition):
            text = f"its header says that it begins at offset {header.base_offset}, but its name does not"
            advice = "rename it to match its header if that name is free, or else move it away"
            return InspectionFinding(
                "misplaced", True, segment.path, text, advice, 0, HEADER_BLOCK, first, next_offset
            )
        text = (
            f"it belongs to stream {header.stream_id} partition {header.partition}, and the directory to "
            f"stream {self.stream_id} partition {self.partition}"
        )
        advice = "move it out of the directory, or restore the right directory"
        return InspectionFinding(
            "foreign", True, segment.path, text, advice, 0, HEADER_BLOCK, first, next_offset
        )

    def _unreadable(self, path: Path, error: OSError) -> Iterator[InspectionFinding]:
        if self.live and isinstance(error, FileNotFoundError):
            return  # the running server has deleted it
        advice = "check the permissions of the file and the disk, then verify again"
        yield InspectionFinding("unreadable", True, path, f"it cannot be read: {error.strerror}", advice)

    # ---- an incomplete last file ----

    def _is_incomplete_file(self, last: InspectedSegment) -> bool:
        """Return whether a crash has left the last file without a header and without messages."""
        if last.header is not None or last.unknown_version:
            return False
        index = self._read_index(last).content
        if index is not None and index.count:
            return False
        try:
            with BufferedFile(last.path, _ignore) as file:
                return file.find_batch(0, last.base_offset) is None
        except OSError:
            return False

    def _report_incomplete_file(self, last: InspectedSegment) -> Iterator[Item]:
        yield last
        self.totals.tail_bytes += last.size
        if not self.live:
            text = f"the server was stopped while creating this file, which has no message ({last.problem})"
            base = last.base_offset
            yield InspectionFinding(
                "half-made", False, last.path, text, ADVICE_NOTHING, 0, last.size, base, None
            )

    # ---- one segment ----

    def _segment(self, segment: InspectedSegment, after: InspectedSegment | None) -> Iterator[Item]:
        chain = self._chain
        self.totals.segments += 1
        yield segment
        if self.start_offset is None:
            self.start_offset = segment.base_offset
        elif chain.next_offset not in (None, segment.base_offset):
            yield self._gap(segment, chain.next_offset or 0)
            chain.jump(None)
        chain.next_offset = segment.base_offset
        next_offset = after.base_offset if after else None
        if segment.problem is not None:
            yield self._bad_header(segment, next_offset)
        if segment.header is not None and segment.header.sparse:
            chain.last_crc = None
        try:
            if segment.unknown_version:
                chain.jump(next_offset)
                return
            index = self._read_index(segment)
            with BufferedFile(segment.path, self._read) as file:
                yield from SegmentScan(file, segment, next_offset, index, chain, self.totals, self.live).run()
        except OSError as error:
            yield from self._unreadable(segment.path, error)
            chain.jump(None)

    def _gap(self, segment: InspectedSegment, expected: int) -> InspectionFinding:
        base = segment.base_offset
        if base > expected:
            text = f"the previous file ends at offset {expected}; the offsets in between are missing"
            advice = "restore the missing file from a copy or another replica"
            return InspectionFinding("missing", True, segment.path, text, advice, None, None, expected, base)
        text = f"the previous file extends to offset {expected}, past the start of this one"
        advice = "find out which of the two does not belong here, and move it out of the directory"
        return InspectionFinding("overlap", True, segment.path, text, advice, None, None, base, base)

    def _bad_header(self, segment: InspectedSegment, next_offset: int | None) -> InspectionFinding:
        base = segment.base_offset
        problem = segment.problem or ""
        if segment.unknown_version:
            kind = "unknown-version"
            advice = "read it with the version of this program that wrote it"
            return InspectionFinding(
                kind, True, segment.path, problem, advice, 0, HEADER_BLOCK, base, next_offset
            )
        problem += "; its messages can still be read, unless they are encrypted"
        return InspectionFinding(
            "header", True, segment.path, problem, ADVICE_RESTORE, 0, HEADER_BLOCK, base, base
        )

    # ---- everything else ----

    def _read_index(self, segment: InspectedSegment) -> InspectedIndex:
        path = segment.path.with_suffix(".index")
        try:
            with BufferedFile(path, _ignore) as file:
                content = layout.parse_index(file.at(0, layout.INDEX_MAX))
        except FileNotFoundError:
            return InspectedIndex(path, "missing", None)
        except (LogFormatError, OSError):
            return InspectedIndex(path, "damaged", None)
        identity = (content.stream_id, content.partition, content.base_offset)
        if identity != (self.stream_id, self.partition, segment.base_offset):
            return InspectedIndex(path, "foreign", None)
        return InspectedIndex(path, "damaged" if content.problem else "valid", content)

    def _other_files(self, names: list[str], segments: set[int]) -> Iterator[InspectionFinding]:
        if not segments:
            text = "there is no segment file; a start of the server would begin an empty log"
            yield InspectionFinding(
                "empty", False, self.directory, text, "nothing, if nothing was ever recorded here"
            )
        for name in names:
            path = self.directory / name
            if _INDEX_NAME.fullmatch(name):
                if _base_of(path) not in segments and not self.live:
                    yield self._orphan(path)
            elif _DERIVED_NAME.fullmatch(name):
                if _base_of(path) not in segments and not self.live:
                    what = "keys" if path.suffix == ".keys" else "summaries"
                    text = f"the {what} of a segment that is gone"
                    yield InspectionFinding("leftover", False, path, text, ADVICE_NOTHING)
            elif name.endswith(_TEMPORARY_SUFFIXES):
                if not self.live:
                    text = "a temporary file that a stopped server has left behind"
                    yield InspectionFinding("leftover", False, path, text, ADVICE_NOTHING)
            elif is_shift_name(name):
                text = "retention has begun to shorten the first segment on a full disk"
                advice = (
                    "try again if the server is running; otherwise start it, or run `liftbridge log repair`"
                )
                yield InspectionFinding("unreadable", True, path, text, advice)
            elif is_set_aside(name):
                text = "messages that the server has removed from the log, and that may have been committed"
                advice = (
                    f"`liftbridge log restore` can read it; the server deletes it within {KEPT_DAYS} days"
                )
                yield InspectionFinding("kept", False, path, text, advice)
            elif name.endswith(DAMAGED_SUFFIX):
                text = "a damaged file that a repair has replaced and kept"
                yield InspectionFinding(
                    "kept", False, path, text, "delete it when it is no longer needed for analysis"
                )
            elif not _SEGMENT_NAME.fullmatch(name.removesuffix(_SWAP)) and name not in _NOTES:
                text = "it is not a log file, and the server ignores it"
                yield InspectionFinding("unknown", False, path, text, "move it away if nobody needs it here")

    def _orphan(self, path: Path) -> InspectionFinding:
        """Check an index file whose segment is missing. That is harmless at the start of the log."""
        base = _base_of(path)
        content = self._read_index(InspectedSegment(path.with_suffix(".log"), base, 0, None, None)).content
        if content is None or not content.count or base < (self.next_offset or 0):
            return InspectionFinding(
                "leftover", False, path, "the index of a segment that is gone", ADVICE_NOTHING
            )
        next_offset = content.next_offset
        text = (
            f"it describes a segment with the offsets {base} to {next_offset - 1}, and that file is missing"
        )
        advice = "restore the .log file from a copy or another replica before the server starts again"
        return InspectionFinding("missing", True, path, text, advice, None, None, base, next_offset)


def segment_files(partition: Path) -> list[Path]:
    """Return the segments of a log, the oldest first."""
    return sorted(each for each in partition.glob("*.log") if is_segment_name(each.name))
