"""The commit log of a partition: segments, indexes, recovery, retention, compaction, group commit."""

from liftbridge._log import BatchBuilder, CorruptBatchError, ReceivedBatches, differing, xxh64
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
from liftbridge.log.range_reader import Piece, read_range
from liftbridge.log.range_repair import Copied, RangeMismatchError
from liftbridge.log.recovery import Damage
from liftbridge.log.throttle import Throttle

__all__ = [
    "Log",
    "LogOptions",
    "Damage",
    "Copied",
    "differing",
    "xxh64",
    "Piece",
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
