"""The errors of logs. Each message names the file or directory, the position, and what to do.

`LogError` is the base of all. A failed system call that leaves the log usable is an OSError.
"""

from __future__ import annotations

from pathlib import Path

from liftbridge._log import CorruptBatchError as CorruptBatchError
from liftbridge._log import LogError as LogError


class LogDamagedError(LogError):
    """The log cannot be opened, because stored data is missing or has changed. Nothing was removed.

    The attributes are the file's `path`, the byte `position` of the damage, and the `reason`.
    """

    def __init__(self, path: Path, position: int, reason: str) -> None:
        super().__init__(
            f"{path}: damaged at byte {position}: {reason}; nothing was removed. If no other replica has the "
            "messages, restore the file from a copy, or delete the stream and lose its messages"
        )
        self.path = path
        self.position = position
        self.reason = reason


class LogMissingError(LogError):
    """A log that must exist has no files. Nothing was created."""


class LogIdentityMismatchError(LogError):
    """A segment file belongs to a different stream or partition than the log being opened."""


class LogFailedError(LogError):
    """A write or an fsync has failed, so the file has unknown content. The log accepts no more changes."""


class LogClosedError(LogError):
    """The log was used after it had been closed."""


class CleaningStoppedError(LogError):
    """Retention or compaction was interrupted. The log may be partly cleaned."""


class SegmentUnlinkedError(OSError):
    """Another program has removed the file of an open segment, and it cannot be written again now."""
