"""Imports data directories of the original Liftbridge server into a new data directory of this one.

The order of the steps makes an interruption harmless: copy the logs, verify them, write the metadata, and
finally delete the file `import`. Until then no server starts on the new directory, and repeating the command
resumes the import.

If the directories contain several replicas of a partition, the leader's is copied, or else an in-sync
replica. Each of those has all committed messages.

Invariant: a completed import has verified every log that it wrote, and each has as many
messages as the original.
"""

from __future__ import annotations

import os
import shutil
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace
from pathlib import Path

from xxhash import xxh3_128_hexdigest

from liftbridge._log import MAX_BATCH_BYTES, BatchBuilder, GoServerLogParser
from liftbridge.broker.config import ServerConfig
from liftbridge.broker.config.partition_settings import partition_settings
from liftbridge.broker.datadir.identity import (
    IMPORT_FILE,
    LOCK_FILE,
    METADATA_DIRECTORY,
    STATE_FILE,
    DataDirectory,
)
from liftbridge.broker.offline.directory import wrong_user_text
from liftbridge.broker.offline.imported import write_metadata
from liftbridge.core.metadata.model import StreamRecord
from liftbridge.importing.errors import DataImportError
from liftbridge.importing.messages import FRAME_BYTES, PartitionImporter, count_messages
from liftbridge.importing.metadata import OldAndNewServerIds, is_usable, new_state
from liftbridge.importing.source import GoServerDataDirectory, GoServerSegmentFile
from liftbridge.importing.streams import GoServerStreamCatalog
from liftbridge.importing.unfinished import ImportProgress, PartitionImportProgress
from liftbridge.importing.values import ValueDecryptor, seems_encrypted
from liftbridge.log import Log, LogOptions
from liftbridge.log.encryption_keys import MASTER_KEY_VARIABLE
from liftbridge.log.files import log_directory
from liftbridge.log.manifest import MANIFEST_FILE, Manifest, ManifestEntry
from liftbridge.proto import original_pb2 as original
from liftbridge.protocol.names import RESERVED_NAMES
from liftbridge.protocol.stream_settings import FORMER_OLDEST_AGE


@dataclass(frozen=True)
class ImportReporter:
    """The callbacks of an import: `note` gets lines of text, `progress` the copied and the total bytes."""

    note: Callable[[str], None]
    progress: Callable[[int, int], None]


@dataclass
class ImportTotals:
    """The totals of a completed import.

    Attributes:
        streams, partitions, messages: counts, including the server's internal streams.
        damaged: the number of damaged ranges that were skipped.
        altered: the number of subjects and header names that were changed because they were not valid text.
    """

    streams: int = 0
    partitions: int = 0
    messages: int = 0
    damaged: int = 0
    altered: int = 0


@dataclass(frozen=True)
class _PartitionCopyJob:
    """The source files and log options for copying one partition."""

    stream: StreamRecord
    partition: int
    segments: tuple[GoServerSegmentFile, ...]
    options: LogOptions

    @property
    def name(self) -> str:
        return f"{self.stream.stream_id}/{self.partition}"

    @property
    def size(self) -> int:
        return sum(segment.path.stat().st_size for segment in self.segments)


class DataDirectoryImporter:
    """An import into `config.data_dir`. Call `run`.

    With `skip_missing`, partitions without a replica in the directories are imported as empty ones.
    """

    def __init__(self, config: ServerConfig, report: ImportReporter, *, skip_missing: bool = False) -> None:
        self._config = config
        self._target = config.data_dir
        self._report = report
        self._skip_missing = skip_missing
        self._values = ValueDecryptor(config.keyring)

    def run(self, directories: Sequence[Path]) -> ImportTotals:
        """Import the directories of the servers of one cluster; the new server gets the id of the first.

        Raises DataImportError, DataDirectoryError, LogError, OSError.
        """
        self._check_target(directories)
        with ExitStack() as opened:
            sources = []
            for path in directories:
                sources.append(GoServerDataDirectory.open(path))
                opened.callback(sources[-1].close)
            newest = max(sources, key=lambda source: source.metadata.last).metadata
            streams = GoServerStreamCatalog.of(newest)
            copies = self._choose(streams, sources)
            before = sources[0].server_id
            server_id = before if is_usable(before) else self._config.clustering.server_id
            data = DataDirectory.open(self._target, server_id)
            opened.callback(data.close)
            unfinished = ImportProgress.open(self._target, _origin(newest.last, copies))
            own = OldAndNewServerIds(data.server_id, before)
            limited = self._with_default_age_limit(streams, copies)
            state = new_state(streams, newest.last[1], own, unfinished.cluster_id, self._config, limited)
            (self._target / "streams").mkdir(mode=0o700, exist_ok=True)
            jobs = [
                self._job(state.streams[name], partition, sources)
                for (name, partition), sources in copies.items()
            ]
            imported = self._copy_all(jobs, unfinished)
            imported.streams = len(streams.by_name)
            # Discard any partial metadata from an interrupted import.
            shutil.rmtree(self._target / METADATA_DIRECTORY, ignore_errors=True)
            self._write_manifest(jobs)
            write_metadata(data, state, unfinished.cluster_id, unfinished.node_id)
            unfinished.end()
            return imported

    def _with_default_age_limit(
        self, streams: GoServerStreamCatalog, copies: dict[tuple[str, int], tuple[GoServerSegmentFile, ...]]
    ) -> set[str]:
        """Return the streams that had the original's default age limit, and report them."""
        if self._config.streams.retention_max_age is not None:
            return set()
        limit = time.time_ns() - FORMER_OLDEST_AGE
        older = {name for (name, _), segments in copies.items() if 0 < _first_timestamp(segments) < limit}
        limited = {
            name
            for name, stream in streams.by_name.items()
            if name not in RESERVED_NAMES
            and name not in older
            and not stream.settings.HasField("retention_max_age_ms")
        }
        if limited:
            self._report.note(
                f"these streams keep the original's default age limit of 7 days: "
                f"{_shown(sorted(limited))}. If its configuration set another, import again with --config"
            )
        return limited

    def _write_manifest(self, jobs: Sequence[_PartitionCopyJob]) -> None:
        """Record where the logs start, or the server would look for earlier messages on other replicas."""
        entries = {
            (job.stream.stream_id, job.partition): ManifestEntry(start=job.segments[0].base_offset)
            for job in jobs
            if job.segments
        }
        Manifest(self._target / MANIFEST_FILE, entries).flush()

    def _check_target(self, directories: Sequence[Path]) -> None:
        target = self._target.resolve()
        for path in directories:
            source = path.resolve()
            if source == target or source in target.parents or target in source.parents:
                raise DataImportError(
                    f"{self._target} and {path} overlap; name a new directory with --data-dir, outside "
                    "of the original's data directory"
                )
        # A directory of root may be a mount point, or hold the directories of many users.
        existing = next(path for path in (target, *target.parents) if path.exists())
        if (owner := existing.stat().st_uid) != 0 and os.geteuid() == 0:
            raise DataImportError(wrong_user_text(existing, owner))
        if not target.is_dir() or (target / IMPORT_FILE).exists():
            return
        # An import that was interrupted right at its start leaves only these two files.
        others = {each.name for each in target.iterdir()} - {LOCK_FILE, STATE_FILE}
        if others:
            raise DataImportError(
                f"{self._target} is not empty: it has {min(others)}; name a new directory with --data-dir"
            )

    # ---- choosing replicas ----

    def _choose(
        self, streams: GoServerStreamCatalog, sources: Sequence[GoServerDataDirectory]
    ) -> dict[tuple[str, int], tuple[GoServerSegmentFile, ...]]:
        """Return the files of the best replica of each partition. Raises DataImportError if there is none."""
        known = {name.partition("/")[0] for name in streams.by_name}
        for source in sources:
            if unknown := source.stream_names() - known:
                self._report.note(
                    f"{source.path} has files of {_shown(sorted(unknown))}, which the cluster does not know. "
                    "They are of deleted streams or of another cluster, and are not imported"
                )
        copies = {}
        missing = []
        for name, stream in streams.by_name.items():
            for partition in stream.partitions:
                best = self._best(name, partition, sources)
                copies[name, partition.id] = tuple(best)
                if not best:
                    missing.append(f"{name}/{partition.id} (on {', '.join(partition.replicas)})")
        if missing and not self._skip_missing:
            raise DataImportError(
                f"the directories lack {len(missing)} partitions: {_shown(missing)}. Name the directories of "
                "these servers, too, or import them as empty partitions with --skip-missing"
            )
        return copies

    def _best(
        self, stream: str, partition: original.OriginalPartition, sources: Sequence[GoServerDataDirectory]
    ) -> Sequence[GoServerSegmentFile]:
        def rank(source: GoServerDataDirectory) -> int:
            return 2 * (source.server_id == partition.leader) + (source.server_id in partition.isr)

        for source in sorted(sources, key=rank, reverse=True):
            if segments := source.segments(stream, partition.id):
                if not rank(source) and partition.isr:
                    self._report.note(
                        f"{source.path} has a replica of {stream}/{partition.id} that was not in sync: the "
                        f"newest messages may be missing. Those in sync were on {', '.join(partition.isr)}"
                    )
                return segments
        return ()

    # ---- copying ----

    def _copy_all(self, jobs: Sequence[_PartitionCopyJob], unfinished: ImportProgress) -> ImportTotals:
        imported = ImportTotals(partitions=len(jobs))
        total = sum(job.size for job in jobs)
        done = 0
        for job in jobs:
            copied = unfinished.partitions.get(job.name) or PartitionImportProgress()
            if not copied.ended:
                for state in self._copy(job, copied, imported):
                    copied = state
                    unfinished.record_progress(job.name, copied)
                    part = sum(each.path.stat().st_size for each in job.segments[: copied.segments])
                    self._report.progress(done + part, total)
            imported.messages += copied.messages
            imported.damaged += copied.damaged
            done += job.size
            self._report.progress(done, total)
        return imported

    def _copy(
        self, job: _PartitionCopyJob, before: PartitionImportProgress, imported: ImportTotals
    ) -> Iterator[PartitionImportProgress]:
        """Copy and verify a partition, and yield its progress at intervals."""
        stream = job.stream
        number = job.partition
        directory = log_directory(self._target, (stream.stream_id, number))
        log = Log.open(
            directory,
            stream_id=stream.stream_id,
            partition=number,
            options=job.options,
            keyring=self._config.keyring,
            power_lost=True,
        )
        epoch = stream.partitions[number].leader_epoch
        decrypt = self._values if job.options.encryption else None
        copy = PartitionImporter(job.segments, log, epoch, decrypt, self._report.note)
        try:
            for segments in copy.run(before.segments, before.messages):
                yield PartitionImportProgress(segments, copy.count, before.damaged + copy.damaged)
        finally:
            log.close()
        imported.altered += copy.altered
        stored = count_messages(directory)
        if stored != copy.count:
            raise DataImportError(
                f"partition {number} of stream {stream.name} has {copy.count} messages in the original and "
                f"{stored} in {directory}; this is a defect of liftbridge: please report it"
            )
        yield PartitionImportProgress(
            len(job.segments), copy.count, before.damaged + copy.damaged, ended=True
        )

    # ---- encryption ----

    def _job(
        self, stream: StreamRecord, partition: int, segments: tuple[GoServerSegmentFile, ...]
    ) -> _PartitionCopyJob:
        """Plan the copy of a partition. Raises DataImportError if it is encrypted and no key is set."""
        options = partition_settings(self._config, stream).log
        if options.encryption and self._config.keyring is None:
            raise DataImportError(
                f"stream {stream.name} is encrypted; set {MASTER_KEY_VARIABLE} to the key of the original "
                f"server, and run the command again ({self._config.keyring_problem})"
            )
        encryption = options.encryption or self._is_encrypted(stream, segments)
        return _PartitionCopyJob(stream, partition, segments, replace(options, encryption=encryption))

    def _is_encrypted(self, stream: StreamRecord, segments: Sequence[GoServerSegmentFile]) -> bool:
        """Return whether a stream's values are encrypted although the stream has no such setting.

        The original server also had a global setting, `streams.encryption`.
        """
        value = _first_value(segments)
        if self._values.opens(value):
            return True
        if seems_encrypted(value):
            self._report.note(
                f"messages of stream {stream.name} look encrypted, and are imported as they are. If the "
                "original had streams.encryption, stop this, delete the new directory, set "
                f"{MASTER_KEY_VARIABLE} to its key, and import again"
            )
        return False


def _shown(names: Sequence[str]) -> str:
    """Join the first ten of a list of names for a message."""
    return ", ".join(names[:10]) + (", ..." if len(names) > 10 else "")


def _first_timestamp(segments: Sequence[GoServerSegmentFile]) -> int:
    """Return the timestamp of the first message, or 0 if there is none."""
    for segment in segments:
        with segment.path.open("rb") as file:
            if len(frame := file.read(FRAME_BYTES)) == FRAME_BYTES:
                return int.from_bytes(frame[8:16], "big", signed=True)
    return 0


def _first_value(segments: Sequence[GoServerSegmentFile]) -> bytes:
    """Return the value of the first message, or b"" if there is none."""
    values = [b""]

    def capture(value: bytes) -> bytes:
        values.append(value)
        return value

    for segment in segments:
        with segment.path.open("rb") as file:
            frame = file.read(FRAME_BYTES)
            length = int.from_bytes(frame[-4:], "big")
            if frame and length <= MAX_BATCH_BYTES:
                # A value that is damaged is reported when it is copied.
                data = frame + file.read(length)
                GoServerLogParser(capture).take(BatchBuilder(), data, 0, 0, MAX_BATCH_BYTES)
                break
    return values[-1]


def _origin(last: tuple[int, int], copies: dict[tuple[str, int], tuple[GoServerSegmentFile, ...]]) -> str:
    """Return a fingerprint of the source files, so that an import cannot resume with different ones."""
    parts = [repr(last)]
    for segments in copies.values():
        for segment in segments:
            status = segment.path.stat()
            parts.append(f"{segment.path.absolute()} {status.st_size} {status.st_mtime_ns}")
    return xxh3_128_hexdigest("\n".join(parts).encode())
