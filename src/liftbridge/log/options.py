"""The options of one log: segment size, retention, compression, encryption and compaction."""

from __future__ import annotations

from dataclasses import dataclass, fields
from functools import cached_property
from math import ceil, inf

from liftbridge._log import COMPRESSIONS

MAX_SEGMENT_BYTES = (1 << 31) - 1  # positions in a segment must fit 32 bits, the last batch included

MIN_COMPACT_MEMORY_BYTES = 1024

# Retention removes whole segments, so segments are sized such that this many fit into the retention limit (in
# bytes or messages).
SEGMENTS_PER_LIMIT = 4
# The minimum segment size under a small retention limit, because each new segment costs several syncs.
MIN_LIMITED_SEGMENT_BYTES = 1 << 20


@dataclass(frozen=True)
class LogOptions:
    """The options of one log. Zero means no limit, or off.

    Arguments:
        segment_max_bytes: the maximum size of a segment's batches. A larger batch gets its own segment. With
            a retention limit in bytes or messages, segments may be sealed earlier (`segment_bytes`,
            `segment_messages`).
        segment_max_age_ns: a segment is sealed when its first record has this age.
        retention_max_bytes: the maximum size of the log's batches, including the active segment.
        retention_max_messages: the maximum number of messages, including the active segment.
        retention_max_age_ns: a segment is removed when its last record has this age.
        preallocate_bytes: the maximum space that is allocated after the data.
        compression: none, lz4 or zstd, for new batches.
        encryption, compact: whether new segments are encrypted, and whether the log is compacted by key.
        compact_min_dirty_ratio: 0 to 1. Compaction runs if at least this fraction of the sealed bytes is
            uncompacted.
        compact_min_lag_ns: younger records are never removed.
        compact_max_lag_ns: compaction runs if an uncompacted record in a sealed segment has this age.
        tombstones: whether a record with a key and without a value deletes its key. Otherwise it stays like
            any other record. Most clients cannot distinguish an empty value from none.
        tombstone_retention_ns: how long a tombstone or an expired record is kept after all replicas have
            compacted it (`core/metadata/deletions.py`).
        compact_memory_bytes: the memory limit of compaction's key map, at 32 bytes per key. Keys that do not
            fit are left for the next run.
        keyed: whether the log has an index of its keys (`keys.py`).
        dedup_window_ns: how long the log remembers message ids (`Log.deduplication`).
        dedup_max_bytes: the maximum memory for these ids, 36 bytes for each.

    Raises ValueError with the name of an option that is out of range.
    """

    segment_max_bytes: int = 268435456
    segment_max_age_ns: int = 0
    retention_max_bytes: int = 0
    retention_max_messages: int = 0
    retention_max_age_ns: int = 0
    preallocate_bytes: int = 0
    compression: str = "none"
    encryption: bool = False
    compact: bool = False
    compact_min_dirty_ratio: float = 0.5
    compact_min_lag_ns: int = 0
    compact_max_lag_ns: int = 0
    tombstones: bool = False
    tombstone_retention_ns: int = 24 * 3600 * 10**9
    compact_memory_bytes: int = 128 << 20
    keyed: bool = False
    dedup_window_ns: int = 0
    dedup_max_bytes: int = 256 << 20

    @property
    def deletes_expired_keys(self) -> bool:
        """Whether the leader appends a tombstone when the newest record of a key expires."""
        return self.keyed and self.compact and self.tombstones

    @cached_property
    def segment_bytes(self) -> int:
        """The size at which a segment is sealed."""
        if not self.retention_max_bytes:
            return self.segment_max_bytes
        share = max(self.retention_max_bytes // SEGMENTS_PER_LIMIT, MIN_LIMITED_SEGMENT_BYTES)
        return min(self.segment_max_bytes, share)

    @property
    def limited_segment_bytes(self) -> int:
        """The size at which a segment is sealed once it holds `segment_messages` messages."""
        return min(self.segment_bytes, MIN_LIMITED_SEGMENT_BYTES)

    @cached_property
    def segment_messages(self) -> float:
        """The message count at which a segment's size limit drops to `limited_segment_bytes`."""
        return ceil(self.retention_max_messages / SEGMENTS_PER_LIMIT) or inf

    def __post_init__(self) -> None:
        if not 1 <= self.segment_max_bytes <= MAX_SEGMENT_BYTES:
            raise ValueError(
                f"segment_max_bytes is {self.segment_max_bytes}; choose 1 to {MAX_SEGMENT_BYTES} bytes"
            )
        if self.compression not in COMPRESSIONS:
            raise ValueError(f"compression is {self.compression!r}; choose one of {', '.join(COMPRESSIONS)}")
        if self.compact_min_dirty_ratio > 1:
            raise ValueError(f"compact_min_dirty_ratio is {self.compact_min_dirty_ratio}; choose 0 to 1")
        if self.compact_memory_bytes < MIN_COMPACT_MEMORY_BYTES:
            raise ValueError(
                f"compact_memory_bytes is {self.compact_memory_bytes}; "
                f"choose {MIN_COMPACT_MEMORY_BYTES} bytes or more"
            )
        for field in fields(self):
            value = getattr(self, field.name)
            if isinstance(value, (int, float)) and value < 0:
                raise ValueError(f"{field.name} is {value}; it cannot be negative, 0 means no limit")
