"""The commit log of a partition. docs/internals/storage.md describes its files.

A `Log` (`log.py`) consists of `writer.py`, `reader.py` and the jobs that `maintenance.py` lists, such as
retention, compaction and repair. `recovery.py` opens it and compares it with `manifest.py`.
`flusher.py` syncs all logs of a process, many of them at once through `write_ahead.py`. `inspect.py` reads
the files independently, for `liftbridge log`.
"""

from liftbridge._log import BatchBuilder, CorruptBatchError, ReceivedBatches, differing_digests, xxh64
from liftbridge.log.compaction import CompactionResult
from liftbridge.log.encryption_keys import DamagedKeyError, MasterKeyring, MissingKeyError
from liftbridge.log.errors import (
    CleaningStoppedError,
    LogClosedError,
    LogDamagedError,
    LogError,
    LogFailedError,
    LogIdentityMismatchError,
    LogMissingError,
)
from liftbridge.log.files import delete_log
from liftbridge.log.flusher import GroupCommitFlusher
from liftbridge.log.log import Log
from liftbridge.log.options import LogOptions
from liftbridge.log.range_reader import RepairDataChunk, read_range
from liftbridge.log.range_repair import RangeMismatchError, ReplicaBatchRange, given_up_range
from liftbridge.log.recovery import DamagedLogRange, has_log_files
from liftbridge.log.resources import SharedLogResources
from liftbridge.log.set_aside import KEPT_DAYS, discard_log
from liftbridge.log.throttle import DiskBandwidthThrottle
from liftbridge.log.write_ahead import WriteAheadLog

__all__ = [
    "Log",
    "LogOptions",
    "SharedLogResources",
    "DamagedLogRange",
    "ReplicaBatchRange",
    "differing_digests",
    "xxh64",
    "RepairDataChunk",
    "read_range",
    "RangeMismatchError",
    "DiskBandwidthThrottle",
    "CompactionResult",
    "BatchBuilder",
    "ReceivedBatches",
    "GroupCommitFlusher",
    "WriteAheadLog",
    "delete_log",
    "discard_log",
    "KEPT_DAYS",
    "has_log_files",
    "given_up_range",
    "LogError",
    "CorruptBatchError",
    "LogDamagedError",
    "LogIdentityMismatchError",
    "LogMissingError",
    "LogFailedError",
    "LogClosedError",
    "MasterKeyring",
    "MissingKeyError",
    "DamagedKeyError",
    "CleaningStoppedError",
]
