"""The commit log of one partition.

A log is a directory of segments. `Log` has the parts that work with them:

- `writer` appends messages and syncs them (`writer.py`).
- `reader` reads (`reader.py`).
- `maintenance` has retention, truncation, compaction, erasure and repair (`maintenance.py`).

Each part says which threads may call it. The attributes of `Log` can be read in any thread.
"""

from __future__ import annotations

import uuid
from contextlib import suppress
from pathlib import Path

from liftbridge._log import ATTRIBUTE_EXPIRY, SEGMENT_HEADER_BYTES, KnownMessages
from liftbridge.core.epochs import epochs_of
from liftbridge.log.encryption_keys import Keyring
from liftbridge.log.known import learn_known
from liftbridge.log.maintenance import LogMaintenance
from liftbridge.log.options import LogOptions
from liftbridge.log.reader import LogReader
from liftbridge.log.recovery import Damage, Recovered, begin_encryption, recover
from liftbridge.log.segment_codecs import SegmentCodecs
from liftbridge.log.segments import open_segments
from liftbridge.log.state import LogState, Segments
from liftbridge.log.writer import LogWriter


class Log:
    """The commit log of one partition. `Log.open` opens it.

    Attributes:
        writer, reader, maintenance: see above.
        scanned_bytes: how many bytes the start had to scan.
        truncated_bytes: how many bytes of an unfinished last write the start has removed.
    """

    def __init__(self, state: LogState, found: Recovered) -> None:
        self._state = state
        self.scanned_bytes = found.scanned_bytes
        self.truncated_bytes = found.truncated_bytes
        self.writer = LogWriter(state, found.noted_start)
        self.reader = LogReader(state, self.writer)
        self.maintenance = LogMaintenance(state, self.writer, self.reader, found.damage)

    @classmethod
    def open(
        cls,
        directory: Path,
        *,
        stream_id: uuid.UUID,
        partition: int,
        options: LogOptions,
        keyring: Keyring | None = None,
        power_lost: bool = False,
    ) -> Log:
        """Open the log in a directory, and create it if it is missing. Blocks.

        Arguments:
            keyring: the master keys for encrypted segments.
            power_lost: the machine may have stopped since the log was open. Then any unsynced data may be
                lost.

        Everything found is on disk when this returns. Raises LogDamagedError, ForeignLogError,
        MissingKeyError, LogError, OSError.
        """
        codecs = SegmentCodecs(stream_id, partition, options, keyring)
        found = recover(directory, stream_id, partition, codecs, power_lost=power_lost)
        if options.encryption:
            begin_encryption(found, stream_id, partition, codecs)
        segments = Segments(tuple(found.sealed), found.active)
        state = LogState(directory, stream_id, partition, options, codecs, segments)
        learn_known(state)
        return cls(state, found)

    def close(self) -> None:
        """Sync everything and close the log. Blocks. Raises LogFailedError. A second call has no effect."""
        state = self._state
        try:
            if state.failed is None:
                with state.lock, suppress(OSError):  # otherwise the next start reads the zeros after the data
                    state.segments.active.trim()
                self.writer.sync()
        finally:
            with self.reader.opening, self.writer.sync_lock, state.lock:
                if not state.closed:
                    state.closed = True
                    self.writer.close()
                    for sealed in state.segments.sealed:
                        open_segments.forget(sealed)

    def __repr__(self) -> str:
        return f"<Log {self.directory} offsets {self.start_offset} to {self.next_offset}>"

    def configure(self, options: LogOptions) -> None:
        """Change the options. Compression changes for new segments, and encryption cannot change."""
        state = self._state
        assert options.encryption == state.options.encryption, f"{self.directory}: encryption cannot change"
        state.options = options
        state.codecs.configure(options)
        state.known.configure(options.dedup_window_ns, options.dedup_max_bytes)

    def hide(self, offsets: tuple[int, ...]) -> None:
        """Let reads of messages skip exactly these offsets, which are ascending. The files do not change."""
        self._state.erased = offsets

    @property
    def replacements(self) -> int:
        """Grows with each truncation and repair. After them, the log may have erased records again."""
        return self._state.replacements

    @property
    def directory(self) -> Path:
        return self._state.directory

    @property
    def options(self) -> LogOptions:
        return self._state.options

    @property
    def failed(self) -> Exception | None:
        """Why the log accepts no more changes, or None."""
        return self._state.failed

    @property
    def damage(self) -> tuple[Damage, ...]:
        """What the start found damaged, without what was repaired since."""
        return self.maintenance.damage

    @property
    def known(self) -> KnownMessages:
        """What the log knows of its newest messages. By that, a leader recognises what is sent again."""
        return self._state.known

    @property
    def segments(self) -> Segments:
        return self._state.segments

    @property
    def start_offset(self) -> int:
        """The offset of the oldest record, `next_offset` if there is none."""
        return self._state.segments.start

    @property
    def next_offset(self) -> int:
        return self._state.segments.active.next_offset

    @property
    def synced_offset(self) -> int:
        """All offsets below it are on disk."""
        return self.writer.synced_offset

    @property
    def last_timestamp(self) -> int:
        """The largest timestamp of all records ever appended (ns since the epoch), 0 for none."""
        return self._state.segments.active.last_timestamp

    @property
    def last_epoch(self) -> int:
        """The leader epoch of the last batch ever appended, 0 for none."""
        return self._state.segments.active.last_epoch

    @property
    def epochs(self) -> tuple[tuple[int, int], ...]:
        """The leader epochs and the first offset that can belong to each, the oldest first."""
        segments = self._state.segments
        return epochs_of(
            [*(each.summary.epochs for each in segments.sealed), segments.active.epochs], segments.start
        )

    @property
    def may_expire(self) -> bool:
        """Whether the log has or had records that expire. Then a later read may have another result."""
        return bool((self._state.attributes | self._state.segments.active.attributes) & ATTRIBUTE_EXPIRY)

    @property
    def size_bytes(self) -> int:
        """Bytes of batches in the log."""
        segments = self._state.segments
        return sum(each.size for each in segments.sealed) + segments.active.end - SEGMENT_HEADER_BYTES
