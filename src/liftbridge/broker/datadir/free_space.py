"""Watches the free space of the disk, and stops partitions from storing messages when it runs low.

A completely full disk does more harm than refused messages. The metadata journal cannot grow, a buffered
write may fail only at the sync, which takes the whole log offline instead of refusing one batch, and the
cleaner has no room to work. Therefore `streams.disk.min.free` reserves space. Below that limit partitions
refuse messages, while reads, cleaning, metadata and the internal streams continue. Partitions store messages
again at 110% of the limit, so that they do not alternate between storing and refusing whenever a segment is
deleted.

The free space is checked every second, because other programs write to the disk too. It is also checked after
every 16 MiB of stored messages, or after a 16th of the limit if that is less. Free space therefore falls only
slightly below the limit, however fast messages arrive. A check is one system call without disk access.

Invariant: only this module sets `problem`, and it logs each change.

Tests: tests/system/server/test_server_disk.py.
"""

from __future__ import annotations

import logging
import os
import tempfile
from contextlib import suppress
from pathlib import Path

import trio

from liftbridge.broker.datadir.reserve import fill, is_short
from liftbridge.broker.datadir.space_trend import FreeSpaceHistory
from liftbridge.broker.partition_health import PartitionHealthProblem
from liftbridge.broker.periodic import next_check
from liftbridge.native._wire import DiskSpaceMonitorBase
from liftbridge.proto import cluster_pb2
from liftbridge.protocol.conditions import StatusCondition
from liftbridge.util.durable_files import sync_file
from liftbridge.util.quantities import INT64_MAX

INTERVAL_SECONDS = 1.0
# The size of a trial write. It is a little larger than a batch of messages.
TRIAL_BYTES = 512 << 10
STEP_BYTES = 16 << 20
# The default of `streams.disk.min.free`: 1 GiB, or a twentieth of the file system if that is less.
DEFAULT_FLOOR_BYTES = 1 << 30
DEFAULT_FLOOR_PART = 20


class DiskSpaceMonitor(DiskSpaceMonitorBase):
    """Watches the file system of a directory.

    The base class (`native/wire/progress.pxi`) counts the stored bytes, and calls `look` after each step.

    Arguments:
        min_free: the bytes that have to be free before messages are stored. None means the default; 0 turns
            the limit off.

    Attributes:
        problem: why messages must not be stored. None when they may be.
        free: the free bytes at the last check.
        min_free: the limit in bytes.

    Raises OSError when the file system cannot be queried.
    """

    def __init__(self, path: Path, min_free: int | None = None) -> None:
        self._path = path
        self._logger = logging.getLogger("liftbridge.disk")
        status = os.statvfs(path)
        if min_free is None:
            min_free = min(DEFAULT_FLOOR_BYTES, status.f_blocks * status.f_frsize // DEFAULT_FLOOR_PART)
        self.min_free = min_free
        self.free = _free(status)
        self._total = status.f_blocks * status.f_frsize
        self._history = FreeSpaceHistory()
        self.problem: PartitionHealthProblem | None = None
        self._enough = min_free + min_free // 10
        self._step = min(STEP_BYTES, min_free // 16)
        self._stored = 0  # bytes since the last check
        self._error = ""
        self._judge()

    @property
    def low(self) -> bool:
        """Whether messages must not be stored."""
        return self.problem is not None

    def look(self) -> None:
        """Check the free space."""
        self._stored = 0
        try:
            status = os.statvfs(self._path)
        except OSError as error:
            if not self._error:
                self._logger.error("the free space of %s cannot be determined: %s", self._path, error)  # noqa: TRY400
            self._error = str(error)
            return
        self._error = ""
        self.free = _free(status)
        self._total = status.f_blocks * status.f_frsize
        self._judge()

    def describe(self) -> cluster_pb2.DiskSpace | None:
        """Return the free space and its trend, or None while the file system cannot be queried."""
        if self._error:
            return None
        disk = cluster_pb2.DiskSpace(
            free_bytes=min(self.free, INT64_MAX),  # some network file systems report no limit this way
            total_bytes=min(self._total, INT64_MAX),
            min_free_bytes=self.min_free,
        )
        if (trend := self._history.trend(self.min_free)) is not None:
            disk.trend = trend.rate
            disk.trend_seconds = round(trend.seconds)
            if trend.seconds_left is not None:
                disk.seconds_left = min(round(trend.seconds_left), INT64_MAX)
        if self.low:
            disk.seconds_left = 0
        return disk

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Check the free space until cancelled, and keep the reserve filled (`reserve.py`)."""
        task_status.started()
        while True:
            if is_short(self._path, self.free):
                with suppress(OSError):  # the next check tries again
                    await trio.to_thread.run_sync(fill, self._path)
            await trio.sleep_until(next_check(INTERVAL_SECONDS))
            self.look()
            self._history.record(trio.current_time(), self.free)

    def _judge(self) -> None:
        if not self.low and self.free < self.min_free:
            self.problem = PartitionHealthProblem(
                StatusCondition.DISK_FULL,
                f"the disk of the server has {self.free} bytes free, less than the {self.min_free} of "
                "streams.disk.min.free",
                "free some space, shorten the retention, or lower that setting",
            )
            self._logger.error(
                "%s has %d bytes free, less than the %d of streams.disk.min.free: messages are refused "
                "until %d are free; reads continue. Free some space, shorten the retention, or lower that "
                "setting",
                self._path,
                self.free,
                self.min_free,
                self._enough,
            )
        elif self.low and self.free >= self._enough:
            self.problem = None
            self._logger.warning("%s has %d bytes free: messages are stored again", self._path, self.free)


def _free(status: os.statvfs_result) -> int:
    """Return the bytes that an unprivileged process may still use."""
    return status.f_bavail * status.f_frsize


def write_trial(directory: Path, *, sync: bool = False) -> None:
    """Test whether the disk accepts a batch by writing a temporary file. Raises OSError."""
    with tempfile.TemporaryFile(dir=directory, suffix=".tmp", buffering=0) as file:
        written = 0
        while written < TRIAL_BYTES:
            written += file.write(bytes(TRIAL_BYTES - written))
        if sync:
            sync_file(file.fileno())
