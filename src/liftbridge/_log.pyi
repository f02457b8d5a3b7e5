"""Types of the C core of the commit log. `_log.pyx` documents the functions."""

import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any, Final, Protocol

from typing_extensions import Buffer

CRC32C_IMPLEMENTATION: Final[str]
MAX_BATCH_BYTES: Final[int]
ATTRIBUTE_EXPIRY: Final[int]
ATTRIBUTE_MESSAGE_IDS: Final[int]
ATTRIBUTE_NUMBERS: Final[int]
UNKNOWN_OFFSET: Final[int]
KEYED_BATCH_BYTES: Final[int]
CLOCK_TOLERANCE_NS: Final[int]
MAX_CLOCK_ERRORS: Final[int]
SEGMENT_HEADER_BYTES: Final[int]

class ClockSkewPeriodTable:
    def __init__(self, errors: Sequence[tuple[int, int, int]] = ()) -> None: ...
    def stored(self, timestamp: int, bound: int) -> int: ...

class LogError(Exception): ...

class CorruptBatchError(LogError):
    path: Path
    position: int
    reason: str
    first_offset: int
    next_offset: int
    def __init__(
        self, path: Path, position: int, reason: str, first_offset: int = -1, next_offset: int = -1
    ) -> None: ...

class BodyCodec(Protocol):
    """Compresses, encrypts and opens the bodies of batches; for annotations only. `BatchCodec` implements it.

    Several threads may call `encode` and `decode` at the same time.
    """

    @property
    def encrypted(self) -> bool: ...
    @property
    def encodes(self) -> bool: ...
    def encode(
        self,
        records: Buffer,
        *,
        attributes: int,
        base_offset: int,
        epoch: int,
        count: int,
        last_delta: int,
        base_timestamp: int,
        max_timestamp: int,
    ) -> tuple[int, bytes]: ...
    def decode(
        self,
        body: Buffer,
        *,
        attributes: int,
        base_offset: int,
        epoch: int,
        count: int,
        last_delta: int,
        base_timestamp: int,
        max_timestamp: int,
        raw_length: int,
    ) -> bytes: ...

def crc32c(data: Buffer, crc: int = 0) -> int: ...
def crc32c_software(data: Buffer, crc: int = 0) -> int: ...
def xxh64(data: Buffer) -> int: ...

class BatchBuilder:
    linked: bool
    count: Final[int]
    base_timestamp: Final[int]
    max_timestamp: Final[int]
    size: Final[int]
    def add_record(
        self,
        *,
        value: Buffer | None,
        timestamp: int,
        subject: Buffer = b"",
        reply: Buffer = b"",
        key: Buffer | None = None,
        headers: Buffer = b"",
        expiry: int = 0,
        producer: int = 0,
        number: int = 0,
    ) -> None: ...
    def reset(self) -> None: ...
    def release(self) -> None: ...

class RecordFilter:
    previous: Final[int]
    def keep_offsets(self, offsets: memoryview | None) -> None: ...
    def __init__(
        self,
        subjects: Sequence[bytes] = (),
        keys: Sequence[bytes] = (),
        headers: Sequence[tuple[bytes, bytes | None]] = (),
    ) -> None: ...
    @property
    def comparisons(self) -> int: ...
    @property
    def passed(self) -> int: ...
    @property
    def first(self) -> int: ...
    @property
    def timestamp(self) -> int: ...
    @property
    def deleted(self) -> bool: ...
    def keep_newest(self, *, expired_deletes: bool, tombstone_deletes: bool) -> None: ...
    def reset(self) -> None: ...

class DeduplicationState:
    window: Final[int]
    size: Final[int]
    dropped: Final[int]
    producers_count: Final[int]
    complete_since: int
    def __len__(self) -> int: ...
    def configure(self, window: int, max_bytes: int) -> None: ...
    def truncate(self, offset: int) -> None: ...
    def purge(self, offset: int) -> None: ...
    def id_at(self, offset: int) -> tuple[int, int, int, int] | None: ...
    def set_erased(self, entries: Iterable[tuple[int, int, int, int]]) -> None: ...
    def learn_ids(self, builder: BatchBuilder, offset: int) -> None: ...
    def expire(self, now: int) -> None: ...

class ReceivedBatches:
    def __init__(self, payload: bytes, first: int) -> None: ...
    number: Final[int]
    first: Final[int]
    def __len__(self) -> int: ...
    def __getitem__(self, number: int) -> tuple[int, int, int, int]: ...
    def __iter__(self) -> Iterator[tuple[int, int, int, int]]: ...
    def base_offset(self, number: int) -> int: ...
    def learn(
        self,
        known: DeduplicationState,
        keys: KeyTable | None,
        first: int,
        stop: int,
        opener: BodyCodec | None,
    ) -> None: ...
    def records(self, number: int) -> int: ...
    def base_timestamp(self, number: int) -> int: ...
    def stored(
        self, number: int, codec: BodyCodec | None, opener: BodyCodec | None, earliest: int, latest: int
    ) -> bytes: ...

def gap_batches(first: int, next_offset: int, epoch: int, timestamp: int) -> bytes: ...

class LogSegment:
    def __init__(
        self,
        fd: int,
        path: Path,
        base_offset: int,
        *,
        last_timestamp: int = 0,
        last_epoch: int = 0,
        last_crc: int = -1,
        end_offset: int = -1,
        codec: BodyCodec | None = None,
    ) -> None: ...
    fd: Final[int]
    path: Final[Path]
    base_offset: Final[int]
    next_offset: Final[int]
    end: Final[int]
    last_position: Final[int]
    count: Final[int]
    first_timestamp: Final[int]
    last_timestamp: Final[int]
    last_epoch: Final[int]
    last_crc: Final[int]
    failed: Final[bool]
    codec: Final[BodyCodec | None]
    end_offset: Final[int]
    proven_offset: Final[int]
    synced_offset: int
    created: int
    stored_until: int
    attributes: Final[int]
    holes: Final[list[tuple[int, int, int, int, str]]]
    epochs: Final[tuple[tuple[int, int], ...]]
    def fileno(self) -> int: ...
    size: Final[int]
    def read(self, position: int, length: int) -> bytes: ...
    def find_batch(self, start: int, size: int) -> int: ...
    def append(self, builder: BatchBuilder, base_offset: int, epoch: int = 0) -> None: ...
    def append_control(self, epoch: int, timestamp: int) -> None: ...
    def append_gap(self, next_offset: int) -> None: ...
    def append_received(
        self, received: ReceivedBatches, first: int, stop: int, opener: BodyCodec | None
    ) -> None: ...
    def read_batches(
        self, offset: int, epoch: int, max_bytes: int, nowait: bool = False
    ) -> tuple[bytes, list[tuple[int, int, int, int]]]: ...
    def set_preallocation(self, most: int) -> None: ...
    def trim(self) -> None: ...
    def scan(self, size: int, last: bool = True) -> str: ...
    def batch_at(self, position: int) -> tuple[int, int, int, int, int]: ...
    def skip(self, position: int, reason: str) -> None: ...
    def add_final_hole(self, next_offset: int, size: int, reason: str) -> None: ...
    def check_last(self) -> None: ...
    def index_bytes(self) -> bytes: ...
    def is_old(self, now: int, max_age: int) -> bool: ...
    def load(
        self,
        entries: Buffer,
        *,
        next_offset: int,
        end: int,
        last_position: int,
        count: int,
        first_timestamp: int,
        last_timestamp: int,
        last_epoch: int,
        last_crc: int,
        attributes: int,
        epochs: tuple[tuple[int, int], ...],
    ) -> None: ...
    def follow(self, epoch: int) -> None: ...
    def read_frames(
        self,
        offset: int,
        limit: int,
        prefix: Buffer,
        max_bytes: int = 262144,
        nowait: bool = False,
        now: int = 0,
        only: RecordFilter | None = None,
        clock: ClockSkewPeriodTable | None = None,
    ) -> tuple[bytes, int]: ...
    def read_frames_reverse(
        self,
        offset: int,
        floor: int,
        prefix: Buffer,
        max_bytes: int = 262144,
        nowait: bool = False,
        now: int = 0,
        only: RecordFilter | None = None,
        clock: ClockSkewPeriodTable | None = None,
    ) -> tuple[bytes, int]: ...
    def offset_at_or_after(self, timestamp: int) -> int: ...
    def last_expiry(self, clock: ClockSkewPeriodTable | None = None) -> int: ...
    def learn_known(self, known: DeduplicationState, ids_since: int, numbers_since: int) -> None: ...
    def boundary(self, offset: int) -> tuple[int, int]: ...

class KeyTable:
    complete_from: int
    def __init__(self, secret: bytes) -> None: ...
    def __len__(self) -> int: ...
    @property
    def is_complete(self) -> bool: ...
    @property
    def losses(self) -> int: ...
    def hide(self, purged: int, erased: tuple[int, ...]) -> None: ...
    def newest(self, key: bytes, tombstones: bool = True) -> int: ...
    def offsets(self, first: int, limit: int, *, tombstones: bool) -> memoryview: ...
    def dump(self) -> bytes: ...
    def merge(self, content: bytes, first: int = 0, limit: int = 0) -> None: ...
    def remove(self, first: int, limit: int) -> None: ...
    def add(self, segment: LogSegment) -> None: ...
    def undo(self, segment: LogSegment, offset: int) -> None: ...

def first_misplaced(segment: LogSegment, offset: int, partition: int, partitions: int) -> int: ...
def chunk_at(segment: LogSegment, offset: int, size: int) -> tuple[int, int, int, int, int]: ...
def summarise(segment: LogSegment, position: int, stop: int) -> bytes: ...
def admitted_ranges(summary: Buffer, first: int, only: RecordFilter) -> list[tuple[int, int]]: ...
def siphash13(data: Buffer, secret_low: int, secret_high: int) -> int: ...

class CompactionKeyMap:
    def __init__(self, memory_bytes: int, records: int, secret: Buffer) -> None: ...
    def __len__(self) -> int: ...
    def decide(
        self,
        *,
        limit: int,
        tombstones_below: int,
        expired_below: int,
        now: int,
        clock: ClockSkewPeriodTable,
        counted_from: int,
    ) -> None: ...
    def erase(self, offsets: Sequence[int]) -> None: ...

class CompactedSegmentWriter:
    def __init__(
        self, fd: int, path: Path, codec: BodyCodec | None = None, last_timestamp: int = 0
    ) -> None: ...
    end: Final[int]
    count: Final[int]
    def flush(self) -> None: ...

class CompactionPass:
    def __init__(self, segment: LogSegment, epoch: int, start: int = -1) -> None: ...
    done: Final[bool]
    next_offset: Final[int]
    stopped: Final[int]
    kept_bytes: Final[int]
    kept_tombstones: Final[int]
    removed: Final[int]
    def note(self, keys: CompactionKeyMap, first: int, limit: int) -> int: ...
    def measure(self, keys: CompactionKeyMap) -> int: ...
    def copy(self, keys: CompactionKeyMap, output: CompactedSegmentWriter) -> int: ...

def message_digests(segment: LogSegment, first: int, limit: int, max_bytes: int) -> tuple[bytes, int]: ...
def differing_digests(own: bytes, other: bytes) -> list[tuple[int, int, int]]: ...

class GoServerLogParser:
    last_offset: int
    limit: int
    count: int
    offset: Final[int]
    altered: Final[int]
    def __init__(self, decrypt: Callable[[bytes], bytes] | None = None) -> None: ...
    def take(
        self, builder: BatchBuilder, data: Buffer, position: int, base_offset: int, max_bytes: int
    ) -> tuple[int, str]: ...

class SyncThread:
    def fileno(self) -> int: ...
    def begin(self, descriptors: list[int]) -> None: ...
    def taken(self) -> int: ...
    def end(self) -> list[int]: ...

class LogAppendState:
    keys: KeyTable | None
    lock: Final[threading.Lock]
    failed: Exception | None
    read_only: OSError | None
    closed: bool
    segments: Any
    options: Any
    def is_full(self, size: int, timestamp: int) -> bool: ...

class LogAppender:
    _state: Any
    sync_lock: Final[threading.Lock]
    unsynced: list[Any]
    unsynced_bytes: Final[int]
    used: bool
    synced_offset: int
    _written_bytes: int
    _synced_bytes: int
    _next_checkpoint: int
    def __init__(self, state: LogAppendState) -> None: ...
    def append(self, builder: BatchBuilder, epoch: int = 0) -> int: ...
    def begin_sync(self) -> int | None: ...
    def end_sync(self, error: int) -> int: ...
    def _note_synced(self, offset: int, written_bytes: int) -> int: ...
