"""What all logs of a server share. A program with a single log lets `Log.open` create its own."""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol, TypeVar

from liftbridge.log.clock import TimestampCorrector
from liftbridge.log.manifest import Manifest
from liftbridge.log.open_files import OpenLogFileLimiter
from liftbridge.log.segments import OpenSegmentCache
from liftbridge.log.write_ahead import WriteAheadLog

T = TypeVar("T")


class WithReserve(Protocol):
    def __call__(self, write: Callable[[], T]) -> T: ...


def without_reserve(write: Callable[[], T]) -> T:
    return write()


class SharedLogResources:
    """The manifest, the write-ahead log if any, the known errors of the clock, and limits on open segments.

    Attributes:
        with_reserve: runs a small write that has to precede a removal, and finds room for it on a full disk.
    """

    def __init__(self, manifest: Manifest | None = None, write_ahead: WriteAheadLog | None = None) -> None:
        self.manifest = manifest or Manifest()
        self.write_ahead = write_ahead
        self.clock = TimestampCorrector()
        self.open_files = OpenLogFileLimiter()
        self.open_segments = OpenSegmentCache()
        self.with_reserve: WithReserve = without_reserve
