"""How backups and restores report errors, notes and progress to the program that runs them.

Tests: tests/cli/transfer/test_cli_backup.py.
"""

from __future__ import annotations

import enum
from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Protocol


class BackupFailureKind(enum.Enum):
    """The kind of a backup error. The command line has an exit status of the same name for each."""

    FAILED = enum.auto()
    USAGE = enum.auto()
    NOT_FOUND = enum.auto()
    EXISTS = enum.auto()
    UNAVAILABLE = enum.auto()
    DENIED = enum.auto()


class BackupError(Exception):
    """A backup, a restore or a copy has failed. The text names the cause and the next step."""

    def __init__(self, text: str, failure: BackupFailureKind = BackupFailureKind.FAILED) -> None:
        super().__init__(text)
        self.failure = failure


class BackupReporter(Protocol):
    """The receiver of notes and progress updates for the user during a backup or restore."""

    def note(self, text: str) -> None:
        """Report something that is not an error, such as a part that cannot be carried over."""

    def progress(self, total: int, label: str) -> AbstractContextManager[Callable[[int], None]]:
        """Begin a step of `total` messages. The context manager yields a function that advances the count."""
