"""Recovers the files of a log, whether the previous process stopped cleanly, crashed or lost power.

Files are checked in the order of their offsets. A sealed segment is accepted if its index file matches, and
scanned otherwise. The last segment is scanned from the point where its index file ends, which is its end
after an orderly stop. Every scanned byte is synced before it is used. A killed process may have left it only
in the page cache, and it must not be lost in a power failure after it was served or acked.

A bad batch in the last segment, without any valid batch after it, is an incomplete write. It is truncated,
durably, before its offsets are used again. It could also be a committed batch that was damaged, so unless a
power failure explains it, the manifest first stops trusting a replicated log (`core/replication/verdict.py`).

A power failure can leave a more complex state. Any part of the unsynced data may have reached the disk, so
there may be good batches after bad ones. Every batch says how far the log was synced when it was written. A
bad batch below the highest of these points was once on disk, and is therefore damage. The first bad batch
above that point was never known to be on disk, so the log is truncated there. Without a power failure this
cannot happen, because the page cache survives the process. The caller knows which of the two has happened.

Everything else is damage: something that was written is missing or has changed. Damage affects only the
damaged data. The lost offsets become a hole, everything before and after it is served, and nothing is
deleted. A damaged segment gets no new records. The log continues in a new one.

The manifest says where the log starts and how far it must reach. If files are missing at either end, an empty
segment is created there. The gap between two segments is then a hole like any other.

Invariants:

- The recovered log is a prefix of what was written. Only damaged bytes are missing from it, as holes.
- An offset that the manifest or an index file shows to have existed is never given to another record.
- An interrupted and repeated recovery has the same result.
- Without any index file, an undamaged log opens with the same content, only slower.
"""

from __future__ import annotations

import os
import re
import time
import uuid
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

from liftbridge._log import (
    SEGMENT_HEADER_BYTES,
    CorruptBatchError,
    LogSegment,
    add_final_hole,
    check_last_batch,
    find_batch,
    scan_batches,
)
from liftbridge.log.errors import LogDamagedError, LogIdentityMismatchError, LogMissingError
from liftbridge.log.files import (
    DERIVED_SUFFIXES,
    FAILED_SYNC_NAME,
    INDEX_SUFFIX,
    SEGMENT_SUFFIX,
    index_path,
    remove_derived,
    rewrite_file,
    segment_path,
    sync_data,
)
from liftbridge.log.header import SegmentHeader
from liftbridge.log.index import SegmentSummary, ends_with, load_index, read_summary, try_write_index
from liftbridge.log.layout import ENCRYPTED
from liftbridge.log.manifest import UNKNOWN_START, Manifest, ManifestEntry
from liftbridge.log.migration import with_old_notes
from liftbridge.log.resources import WithReserve, without_reserve
from liftbridge.log.segment_shift import finish_shifts, is_shift_name
from liftbridge.log.segment_swap import CLEANED_SUFFIX, SWAP_SUFFIX, finish_swaps
from liftbridge.log.segments import (
    CodecFactory,
    PreviousBatchInfo,
    SealedSegment,
    detached,
    has_data_key,
    has_valid_header,
    is_zero,
    mark_truncated,
    open_segment,
    scan_through,
    truncate_segment,
    truncation_point,
    write_segment,
)
from liftbridge.util.durable_files import TEMPORARY_SUFFIX, make_missing_directories, sync_directory

MISSING = "the data at these offsets is missing"
_SEGMENT_NAME = re.compile(r"[0-9]{20}\.log")


@dataclass(frozen=True)
class DamagedLogRange:
    """A damaged part of a file, which begins at the byte `position`.

    The offsets in [`first_offset`, `next_offset`) are lost. That range may be empty.
    """

    path: Path
    position: int
    first_offset: int
    next_offset: int
    reason: str

    def __str__(self) -> str:
        lost = (
            f"the offsets {self.first_offset} to {self.next_offset - 1} are lost"
            if self.next_offset > self.first_offset
            else "no offset is lost"
        )
        return f"{self.path} is damaged at byte {self.position}, {lost}: {self.reason}"


@dataclass
class RecoveredLog:
    """The result of recovering a log. All of its segments are on disk.

    Attributes:
        active: the active segment, open for writing.
        truncated_bytes: how many unfinished, damaged or outdated bytes were removed.
        damage: all damage that was found, in the order of the offsets.
        promised: the log's entry in the manifest, with what an earlier release has noted. Its start is
            unknown only if the log begins with a doubtful hole (`promise.py`).
        indexed: what the index files of damaged and lost segments said about them, by base offset.
        names: the files that the directory had.
    """

    active: LogSegment
    sealed: list[SealedSegment]
    scanned_bytes: int
    truncated_bytes: int
    damage: list[DamagedLogRange]
    promised: ManifestEntry
    indexed: dict[int, SegmentSummary]
    names: list[str]


def recover(
    directory: Path,
    stream_id: uuid.UUID,
    partition: int,
    codecs: CodecFactory,
    manifest: Manifest,
    *,
    promised: ManifestEntry | None = None,
    replicated: bool = False,
    create: bool = True,
    power_lost: bool = False,
    deep: bool = False,
    with_reserve: WithReserve = without_reserve,
) -> RecoveredLog:
    """Recover the log in a directory. Blocks.

    Arguments:
        manifest: has the log's entry, and is flushed before any data is removed.
        promised: what the log must contain, if the caller knows more than that entry.
        replicated: other replicas exist, so that an unknown start is not taken from the files.
        create: create the log if it has no segments, instead of raising LogMissingError.
        power_lost: a power failure may have destroyed unsynced data since the log was open.
        deep: also scan segments that have a valid index file, in order to find all damage.
        with_reserve: finds room on a full disk for completing a shift, which frees space.

    Raises LogIdentityMismatchError if the files belong to another stream; LogDamagedError if two files have
    the same offsets, or if a newer version has written them; LogError if a key is missing; OSError.
    """
    cut = 0
    indexed = dict[int, SegmentSummary]()
    promised = promised or manifest.promise_of((stream_id, partition))
    while True:
        recovery = _LogRecovery(
            directory,
            stream_id,
            partition,
            codecs,
            manifest,
            replicated=replicated,
            power_lost=power_lost,
            deep=deep,
            with_reserve=with_reserve,
        )
        recovery.truncated_bytes = cut
        recovery.indexed = indexed
        recovered = recovery.run(promised, create=create)
        if recovered is not None:
            return recovered
        cut = recovery.truncated_bytes
        create = True  # the truncation may have removed all files


def has_log_files(directory: Path) -> bool:
    """Whether a directory has any trace of a log. Blocks. Raises OSError."""
    try:
        return any(_is_evidence_of_log(entry.name) for entry in directory.iterdir())
    except (FileNotFoundError, NotADirectoryError):
        return False


def _is_evidence_of_log(name: str) -> bool:
    """Whether a file is a segment, becomes one, or shows where one was. Without any, the log is missing."""
    return name.removesuffix(TEMPORARY_SUFFIX).endswith((SEGMENT_SUFFIX, SWAP_SUFFIX, INDEX_SUFFIX))


def begin_encryption(
    recovered: RecoveredLog, stream_id: uuid.UUID, partition: int, codecs: CodecFactory
) -> None:
    """Make sure that the active segment is encrypted. Blocks.

    An active segment without a data key predates the encryption setting, and is sealed. If it has no record,
    it is replaced, because two segments cannot begin at the same offset. Raises OSError.
    """
    active = recovered.active
    if active.codec is not None and active.codec.encrypted:
        return
    content = b""
    if active.count:
        try_write_index(active, stream_id, partition)
        recovered.sealed.append(SealedSegment.of(active, codecs))
    else:
        content = active.read(SEGMENT_HEADER_BYTES, active.end - SEGMENT_HEADER_BYTES)
    header = SegmentHeader(stream_id, partition, active.next_offset, time.time_ns())
    path = write_segment(active.path.parent, header, codecs, content)
    before = PreviousBatchInfo.of(recovered.sealed[-1].summary) if recovered.sealed else PreviousBatchInfo()
    recovered.active, _ = open_segment(path, os.O_RDWR, codecs, before)
    reason = scan_batches(recovered.active, SEGMENT_HEADER_BYTES + len(content))
    assert not reason, reason


class _LogRecovery:
    def __init__(
        self,
        directory: Path,
        stream_id: uuid.UUID,
        partition: int,
        codecs: CodecFactory,
        manifest: Manifest,
        *,
        replicated: bool,
        power_lost: bool,
        deep: bool,
        with_reserve: WithReserve,
    ) -> None:
        self.with_reserve = with_reserve
        self.deep = deep
        self.replicated = replicated
        self.power_lost = power_lost
        self.manifest = manifest
        self.key = stream_id, partition
        self.directory = directory
        self.stream_id = stream_id
        self.partition = partition
        self.codecs = codecs
        self.sealed: list[SealedSegment] = []
        self.scanned_bytes = 0
        self.truncated_bytes = 0
        self.damage: list[DamagedLogRange] = []
        self.lost_segment_indexes: list[Path] = []  # index files at the end of the log without a segment
        # All lower offsets once existed, according to the manifest or an index without its segment.
        self.synced_offset = 0
        self.proven_offset = 0  # all offsets below it were on disk once
        self.indexed: dict[int, SegmentSummary] = {}  # by base offset
        # Intact segments that follow a damaged one. Their index files are written at the end of recovery: an
        # index tells a later recovery that all earlier data was synced, which may not be true yet.
        self.unindexed: list[LogSegment] = []

    def run(self, promised: ManifestEntry, *, create: bool) -> RecoveredLog | None:
        """Return the result, or None if the files were changed and have to be recovered again."""
        names = self._prepare_directory(create=create)
        promised = with_old_notes(promised, self.directory, names)
        self.synced_offset = max(promised.start, promised.committed)
        start = max(promised.start, 0) if self.replicated else promised.start
        paths = self._from_start(self._clean_up(names), start)
        # Remember the first offset before an empty file is removed below. If retention has deleted all other
        # files, that file's name may be the only record of the log's offset.
        first = int(paths[0].stem) if paths else self.synced_offset
        if paths and self._is_empty_file(paths[-1]):
            self._remove(paths.pop())
        paths = self._open_all_sealed(paths)
        active = self._open_last(paths[-1]) if paths else None
        if self.power_lost and self._truncate_unproven(paths):
            return None
        if active is None:
            active = self._begin(self.sealed[-1].next_offset if self.sealed else first)
        if active.next_offset < self.synced_offset:
            self._write_empty(self.synced_offset)
            return None
        sync_directory(self.directory)
        for segment in self.unindexed:
            try_write_index(segment, self.stream_id, self.partition)
        for sealed in self.sealed:
            if sealed.damaged:  # the index is not needed: the next file's name gives the end offset
                index_path(sealed.path).unlink(missing_ok=True)
        # Delete the indexes of lost segments: the active segment's base offset now records the log's end.
        for path in self.lost_segment_indexes:
            path.unlink(missing_ok=True)  # that of a lost first segment is gone already
        if promised.start == UNKNOWN_START and not (self.replicated and self._begins_with_placeholder()):
            promised = promised._replace(start=(self.sealed[0] if self.sealed else active).base_offset)
        return RecoveredLog(
            active,
            self.sealed,
            self.scanned_bytes,
            self.truncated_bytes,
            self.damage,
            promised._replace(trusted=self.manifest.promise_of(self.key).trusted),
            self.indexed if self.damage else {},
            names,
        )

    def _begins_with_placeholder(self) -> bool:
        """Whether the first segment only stands in for files of which no trace is left."""
        if not self.sealed or not (first := self.sealed[0]).damaged:
            return False
        indexed = self.indexed.get(first.base_offset)
        return not (indexed and indexed.count) and first.path.stat().st_size == SEGMENT_HEADER_BYTES

    def _prepare_directory(self, *, create: bool) -> list[str]:
        """Create the directory or finish interrupted changes in it, and return the names of its files.

        The usual case needs few system calls, because each one passes the GIL to another opening thread.
        """
        try:
            names = self._names()
        except (FileNotFoundError, NotADirectoryError):
            names = []
        if any(map(is_shift_name, names)):
            self.with_reserve(partial(finish_shifts, self.directory))
            names = self._names()
        if not create and not any(map(_is_evidence_of_log, names)):
            raise LogMissingError(f"the files in {self.directory} are gone")
        if not any(map(_SEGMENT_NAME.fullmatch, names)):
            make_missing_directories(self.directory)  # a directory is durable before its first segment
        if FAILED_SYNC_NAME in names:
            self._rewrite_after_failed_sync(names)
            names = self._names()
        if any(name.endswith((CLEANED_SUFFIX, SWAP_SUFFIX)) for name in names):
            finish_swaps(self.directory, self.stream_id, self.partition)
            names = self._names()
        return names

    def _names(self) -> list[str]:
        return sorted(entry.name for entry in self.directory.iterdir())

    def _rewrite_after_failed_sync(self, names: list[str]) -> None:
        """After a failed fsync, rewrite all segments that have no valid index file. Raises OSError."""
        for name in filter(_SEGMENT_NAME.fullmatch, names):
            path = self.directory / name
            summary = self._summary(path)
            if summary is None or summary.end != path.stat().st_size:
                rewrite_file(path)
        (self.directory / FAILED_SYNC_NAME).unlink()
        sync_directory(self.directory)

    def _truncate_unproven(self, paths: list[Path]) -> bool:
        """Truncate the log at the first damage in data that was never synced, if there is any."""
        proven = max(self.proven_offset, self.synced_offset)
        first = next((damaged for damaged in self.damage if damaged.first_offset >= proven), None)
        if first is None:
            return False
        later = [path for path in paths if path > first.path or (path == first.path and not first.position)]
        for path in reversed(later):
            if not path.exists():  # it was empty and was deleted
                continue
            self._record_truncation(path.stat().st_size)
            self._remove(path)
            sync_directory(self.directory)  # the newest first, so that a crash leaves no gap
        if first.position:
            self._record_truncation(first.path.stat().st_size - first.position)
            self._trim(first.path, first.position)
        return True

    def _clean_up(self, names: list[str]) -> list[Path]:
        """Delete temporary files, and return the segment files in the order of their offsets."""
        paths = [self.directory / name for name in names if _SEGMENT_NAME.fullmatch(name)]
        indexes = {index_path(path).name for path in paths}
        stems = {path.stem for path in paths}
        for name in names:
            if name.endswith(DERIVED_SUFFIXES) and Path(name).stem not in stems:
                (self.directory / name).unlink()
            orphan = name.endswith(INDEX_SUFFIX) and name not in indexes
            if orphan and self._proves_loss(self.directory / name, paths):
                self.lost_segment_indexes.append(self.directory / name)
            elif orphan or name.endswith(TEMPORARY_SUFFIX):
                (self.directory / name).unlink()
        return paths

    def _from_start(self, paths: list[Path], start: int) -> list[Path]:
        """Return the files from the start of the log on, replacing a lost first file by an empty one."""
        if start == UNKNOWN_START:
            start = next((int(path.stem) for path in (*paths[:1], *self.lost_segment_indexes)), 0)
        while len(paths) > 1 and int(paths[1].stem) <= start:  # retention was interrupted
            self.manifest.flush_before_deletion()
            self._remove(paths.pop(0))
            sync_directory(self.directory)
        if paths and int(paths[0].stem) <= start:
            return paths
        if paths:
            self.proven_offset = max(self.proven_offset, int(paths[0].stem))  # this much was once synced
        return [self._write_empty(start), *paths]

    def _proves_loss(self, index: Path, paths: list[Path]) -> bool:
        """Return whether an index file proves that records at the end of the log are lost.

        Retention deletes a segment before its index file, so an orphaned index is normal at the start of the
        log. Truncation deletes the index first, so an orphaned index at the end of the log means data loss.
        """
        path = index.with_suffix(SEGMENT_SUFFIX)
        if not _SEGMENT_NAME.fullmatch(path.name) or (paths and path < paths[-1]):
            return False
        summary = self._summary(path)
        if summary is None or summary.next_offset == int(path.stem):
            return False
        self.synced_offset = max(self.synced_offset, summary.next_offset)
        return True

    def _remove(self, path: Path) -> None:
        path.unlink()
        index_path(path).unlink(missing_ok=True)
        remove_derived(path)

    def _begin(self, base_offset: int) -> LogSegment:
        return open_segment(self._write_empty(base_offset), os.O_RDWR, self.codecs, self._before())[0]

    def _write_empty(self, base_offset: int) -> Path:
        header = SegmentHeader(self.stream_id, self.partition, base_offset, time.time_ns())
        return write_segment(self.directory, header, self.codecs)

    def _before(self) -> PreviousBatchInfo:
        return self.sealed[-1].behind if self.sealed else PreviousBatchInfo()

    # ---- headers ----

    def _is_empty_file(self, path: Path) -> bool:
        """Return whether the process died while creating this last file, leaving no header and no data."""
        size = path.stat().st_size
        if size > SEGMENT_HEADER_BYTES or self._read_header(path) is not None:
            return False
        if self._summary(path) is not None:
            return False  # its index proves that it was once complete
        self._record_truncation(size)
        return True

    def _read_header(self, path: Path) -> SegmentHeader | None:
        fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
        try:
            return SegmentHeader.decode(os.pread(fd, SEGMENT_HEADER_BYTES, 0))
        except ValueError as error:
            raise LogDamagedError(path, 0, str(error)) from None
        finally:
            os.close(fd)

    def _open(self, path: Path, flags: int) -> tuple[LogSegment, int, bool]:
        """Open a file. Returns the segment, the size of the file, and whether its header is undamaged."""
        try:
            segment, header = open_segment(path, flags, self.codecs, self._before())
        except ValueError as error:
            raise LogDamagedError(path, 0, str(error)) from None
        good = header is not None and has_valid_header(segment)
        if header is not None and (header.stream_id, header.partition) != (self.stream_id, self.partition):
            raise LogIdentityMismatchError(
                f"{path} belongs to stream {header.stream_id} partition {header.partition}, not to stream "
                f"{self.stream_id} partition {self.partition}; "
                "move the file away or restore the right directory"
            )
        if header is not None and header.base_offset != segment.base_offset:
            raise LogDamagedError(path, 0, f"its header says that it begins at offset {header.base_offset}")
        if not good:
            self._record_bad_header(segment)
        return segment, segment.size, good

    def _record_bad_header(self, segment: LogSegment) -> None:
        first = segment.base_offset
        self.damage.append(DamagedLogRange(segment.path, 0, first, first, "the header block is damaged"))

    def _check_data_key(self, segment: LogSegment) -> bool:
        """Return False, and note the damage, if a scanned segment has encrypted batches but no data key.

        The key has its own sector, so a power failure can lose it and leave the rest of the header intact.
        """
        if segment.attributes & ENCRYPTED and not has_data_key(segment):
            self._record_bad_header(segment)
            return False
        return True

    # ---- content ----

    def _summary(self, path: Path) -> SegmentSummary | None:
        summary = read_summary(index_path(path), self.stream_id, self.partition, int(path.stem))
        if summary is not None:
            self.proven_offset = max(self.proven_offset, summary.next_offset)
            self.indexed.setdefault(int(path.stem), summary)
        return summary

    def _record_holes(self, segment: LogSegment) -> None:
        for first, next_offset, position, _, reason in segment.holes:
            self.damage.append(DamagedLogRange(segment.path, position, first, next_offset, reason))

    def _scan_through(self, segment: LogSegment, size: int) -> str:
        reason = scan_through(segment, size)
        self.scanned_bytes += segment.end - SEGMENT_HEADER_BYTES
        self.proven_offset = max(self.proven_offset, segment.proven_offset)
        return reason

    def _open_all_sealed(self, paths: list[Path]) -> list[Path]:
        """Open all files except the last. Returns the files that belong to the log."""
        kept = paths[:1]
        later = paths[:0:-1]
        while later:
            segment, size, good = self._open(kept[-1], os.O_RDONLY)
            while len(later) > 1 and int(later[-2].stem) <= segment.end_offset:
                if not self._is_intact(segment, size):
                    break
                self._remove_obsolete(later.pop(), segment)
            self.sealed.append(self._open_sealed(segment, size, good, int(later[-1].stem)))
            kept.append(later.pop())
        return kept

    def _is_intact(self, segment: LogSegment, size: int) -> bool:
        """Return whether a compacted or repaired segment is intact, and so supersedes files it overlaps."""
        whole, _ = open_segment(segment.path, os.O_RDONLY, self.codecs, self._before())
        return not self._scan_through(whole, size) and not whole.holes

    def _may_be_cut(self, segment: LogSegment, size: int) -> bool:
        """Return whether to ask other replicas for the end of a sparse segment without a valid index.

        Only the index tells a cut between two batches from a compaction of the last ones. A crash can leave
        a segment without an index, but never with a damaged one.
        """
        if not (self.replicated and segment.end_offset >= 0 and index_path(segment.path).exists()):
            return False
        whole, _ = open_segment(segment.path, os.O_RDONLY, self.codecs, self._before())
        return not scan_through(whole, size, last=False) and whole.next_offset < segment.end_offset

    def _remove_obsolete(self, path: Path, segment: LogSegment) -> None:
        """Delete an older copy of a file that compaction or repair has replaced."""
        reason = f"{segment.path.name} has replaced it"
        self.damage.append(DamagedLogRange(path, 0, int(path.stem), int(path.stem), reason))
        self._remove(path)
        sync_directory(self.directory)

    def _open_sealed(self, segment: LogSegment, size: int, good: bool, next_offset: int) -> SealedSegment:
        """Validate a sealed segment, given that the next segment begins at the offset `next_offset`."""
        path = segment.path
        summary = self._summary(path)
        if (
            good
            and summary is not None
            and (summary.end, summary.next_offset) == (size, next_offset)
            and ends_with(summary, segment)
            and not self.deep
        ):
            return SealedSegment(
                path,
                segment.base_offset,
                summary,
                self.codecs,
                sparse=segment.end_offset >= 0,
                created=segment.created,
            )
        if summary is not None and size < summary.end:
            size = mark_truncated(segment, size, summary.end)
        elif summary is None and self._may_be_cut(segment, size):
            size = mark_truncated(segment, size, size + 1)
        reason = self._scan_through(segment, size)
        good = good and self._check_data_key(segment)
        beyond = segment.next_offset > next_offset or (segment.next_offset == next_offset and reason)
        if beyond and self._truncation_was_interrupted(path, next_offset):
            segment = self._finish_truncation(segment, size, next_offset)
            size = segment.end
            reason = ""
        elif segment.next_offset > next_offset:
            # The file overlaps the next one, so it must be an outdated copy. Cut off the overlap.
            last = segment.next_offset - 1
            segment = self._finish_truncation(segment, size, next_offset)
            size = segment.end
            reason = ""
            why = (
                f"it is an earlier copy with offsets up to {last}, and the next file begins at {next_offset}"
            )
            self.damage.append(DamagedLogRange(path, segment.end, next_offset, next_offset, why))
        if segment.next_offset < next_offset or reason:
            add_final_hole(
                segment,
                next_offset,
                max(size, segment.end),
                reason or "the data before the next file is missing",
            )
        sync_data(segment.fileno())
        self._record_holes(segment)
        sealed = self._sealed(segment, good)
        if not sealed.damaged:
            if segment.end < size:
                self._trim(path, segment.end)
            if self.damage:
                self.unindexed.append(detached(segment))
            else:
                try_write_index(segment, self.stream_id, self.partition)
        return sealed

    def _truncation_was_interrupted(self, path: Path, next_offset: int) -> bool:
        """Return whether a truncation to this offset was interrupted after it had created a segment there."""
        later = segment_path(self.directory, next_offset)
        names = [name for name in self._names() if _SEGMENT_NAME.fullmatch(name)]
        return names[-1] == later.name and later.stat().st_size == SEGMENT_HEADER_BYTES

    def _finish_truncation(self, segment: LogSegment, size: int, next_offset: int) -> LogSegment:
        position, start, lost = truncation_point(segment, next_offset)
        # Delete the index durably first. If it reappeared after a power failure, recovery would report the
        # truncated offsets as lost.
        index_path(segment.path).unlink(missing_ok=True)
        sync_directory(self.directory)
        self._record_truncation(size - position)
        # If `next_offset` is inside a batch, the whole batch is cut off, so its earlier offsets are lost.
        truncate_segment(segment.path, position, next_offset, lost=lost or start < next_offset)
        cut, size, _ = self._open(segment.path, os.O_RDONLY)
        self._scan_through(cut, size)
        return cut

    def _sealed(self, segment: LogSegment, good: bool) -> SealedSegment:
        sealed = SealedSegment.of(segment, self.codecs)
        return sealed if good else replace(sealed, damaged=True)

    def _trim(self, path: Path, end: int) -> None:
        fd = os.open(path, os.O_WRONLY | os.O_CLOEXEC)
        try:
            os.ftruncate(fd, end)
            sync_data(fd)
        finally:
            os.close(fd)

    def _open_last(self, path: Path) -> LogSegment | None:
        """Return the last segment, ready for appends. If it is damaged, seal it and return None."""
        segment, size, good = self._open(path, os.O_RDWR)
        summary = self._summary(path)
        if good and not self.deep and summary is not None and summary.end <= size:
            segment = self._after_checkpoint(segment, summary) or segment
        begin = segment.end
        reason = scan_batches(segment, size)
        self.scanned_bytes += segment.end - begin
        good = good and self._check_data_key(segment)
        is_short = segment.next_offset < self.synced_offset or (summary and segment.end < summary.end)
        must_seal = not good or is_short or segment.end_offset >= 0
        if must_seal or (segment.end < size and find_batch(segment, segment.end, size) >= 0):
            self._seal_last(segment, size, reason, summary, good)
            return None
        self._truncate_tail(segment, size)
        sync_data(segment.fileno())
        return segment

    def _truncate_tail(self, segment: LogSegment, size: int) -> None:
        """Remove what follows the last valid batch: an incomplete write, or preallocated zeros."""
        if segment.end < size:
            if not is_zero(segment, size):
                self._record_truncation(size - segment.end)
            os.ftruncate(segment.fileno(), segment.end)

    def _record_truncation(self, length: int) -> None:
        """Record that bytes will be removed. The cluster learns of a power failure by other means."""
        if length and self.replicated and not self.power_lost:
            self.manifest.mark_torn(self.key)
        self.truncated_bytes += length

    def _after_checkpoint(self, segment: LogSegment, summary: SegmentSummary) -> LogSegment | None:
        """Return a copy of the segment with its index file loaded, or None if the index is invalid."""
        known = LogSegment(
            os.dup(segment.fileno()),
            segment.path,
            segment.base_offset,
            end_offset=segment.end_offset,
            codec=segment.codec,
        )
        known.created = segment.created
        if not load_index(known, summary):
            return None
        try:
            check_last_batch(known)
        except CorruptBatchError:
            return None
        return known

    def _seal_last(
        self, segment: LogSegment, size: int, reason: str, summary: SegmentSummary | None, good: bool
    ) -> None:
        """Seal a damaged last segment, and report what it lacks according to its index and the manifest."""
        synced_end, synced_offset = (summary.end, summary.next_offset) if summary is not None else (0, 0)
        scan_problem = self._scan_through(segment, size) or reason
        reason = scan_problem or "the file is shorter than it was"
        readable_end = segment.next_offset
        if segment.next_offset < synced_offset:
            add_final_hole(segment, synced_offset, max(size, segment.end), reason)
        if segment.next_offset < self.synced_offset:
            add_final_hole(segment, self.synced_offset, max(size, segment.end), scan_problem or MISSING)
        if segment.next_offset < segment.end_offset:
            add_final_hole(segment, segment.end_offset, max(size, segment.end), reason)
        if segment.next_offset == segment.base_offset and segment.end == SEGMENT_HEADER_BYTES:
            # No header, no batch, and no evidence of any: the power failed while the file was being created.
            self._record_truncation(size)
            self._remove(segment.path)
            self.damage = [damaged for damaged in self.damage if damaged.path != segment.path]
            return
        if segment.next_offset == readable_end:  # no hole accounts for the tail
            self._truncate_tail(segment, size)
        sync_data(segment.fileno())
        self._record_holes(segment)
        self.sealed.append(self._sealed(segment, good))
        if not self.sealed[-1].damaged and segment.end < synced_end:
            # The file has all its offsets, so it needs only a new index.
            end = segment.next_offset
            why = "an epoch marker is missing at its end"
            self.damage.append(DamagedLogRange(segment.path, segment.end, end, end, why))
            self.unindexed.append(detached(segment))
