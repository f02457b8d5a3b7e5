"""The commit log of a partition: segments, indexes, recovery, retention, compaction, group commit."""

from liftbridge._log import BatchBuilder, CorruptBatchError, ReceivedBatches, differing_digests, xxh64
from liftbridge.log.compaction import CompactionResult
from liftbridge.log.encryption_keys import DamagedKeyError, Keyring, MissingKeyError
from liftbridge.log.errors import (
    CleaningStoppedError,
    ForeignLogError,
    LogClosedError,
    LogDamagedError,
    LogError,
    LogFailedError,
)
from liftbridge.log.files import delete_log
from liftbridge.log.flusher import Flusher
from liftbridge.log.log import Log
from liftbridge.log.options import LogOptions
from liftbridge.log.range_reader import RangePiece, read_range
from liftbridge.log.range_repair import CopiedRange, RangeMismatchError
from liftbridge.log.recovery import Damage
from liftbridge.log.throttle import Throttle

__all__ = [
    "Log",
    "LogOptions",
    "Damage",
    "CopiedRange",
    "differing_digests",
    "xxh64",
    "RangePiece",
    "read_range",
    "RangeMismatchError",
    "Throttle",
    "CompactionResult",
    "BatchBuilder",
    "ReceivedBatches",
    "Flusher",
    "delete_log",
    "LogError",
    "CorruptBatchError",
    "LogDamagedError",
    "ForeignLogError",
    "LogFailedError",
    "LogClosedError",
    "Keyring",
    "MissingKeyError",
    "DamagedKeyError",
    "CleaningStoppedError",
]
