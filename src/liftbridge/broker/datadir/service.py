"""The service that watches the disk and the clock, and syncs the logs.

Tests: tests/system/server/test_server_disk.py, tests/system/server/test_server_clock.py.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Iterable
from functools import partial

import trio

from liftbridge._log import LATENCY_BOUNDS
from liftbridge.broker.datadir.boot_marker import BOOT_FILE, power_may_be_lost, remember_boot
from liftbridge.broker.datadir.clock import ClockJumpDetector
from liftbridge.broker.datadir.free_space import DiskSpaceMonitor, write_trial
from liftbridge.broker.datadir.reserve import write_with_reserve
from liftbridge.broker.services import BaseServerService, ServerProblem, ServiceRegistry
from liftbridge.log import GroupCommitFlusher, SharedLogResources, WriteAheadLog
from liftbridge.protocol.conditions import StatusCondition
from liftbridge.util.containment import retrying
from liftbridge.util.prometheus import MetricFamilies

LOSS_SHOWN_SECONDS = 900.0  # as long as a gap in the messages from NATS

logger = logging.getLogger("liftbridge")


class StorageService(BaseServerService):
    """The storage service. `power_lost` is whether unsynced data of the last run may be lost."""

    clock: ClockJumpDetector
    power_lost: bool

    def __init__(self, services: ServiceRegistry) -> None:
        self._path = services.data.path
        manifest = services.data.manifest
        self.write_ahead = WriteAheadLog(self._path, manifest, services.config.streams.write_ahead_bytes)
        self.log_resources = SharedLogResources(manifest, self.write_ahead)
        self.flusher = GroupCommitFlusher(services.read_cycle, self.write_ahead)
        self.space = DiskSpaceMonitor(self._path, services.config.streams.disk_min_free)
        self._trials_began: list[float] = []
        self._write_error = ""
        self._loss_shown_until = -math.inf
        self._last_trial = -math.inf, 0.0  # when the last trial with a sync ended, and its duration

    async def start(self) -> None:
        self.clock = await trio.to_thread.run_sync(
            ClockJumpDetector.open, self._path, self.log_resources.clock
        )
        self.tasks.start_soon(self.clock.run)
        await self._clear_write_ahead(self.write_ahead.clear)
        self.tasks.start_soon(retrying, "write-ahead log", self.write_ahead.run)
        for role in (self.flusher, self.space):
            await self.tasks.start(role.run)
        self.power_lost = await trio.to_thread.run_sync(power_may_be_lost, self._path)
        if self.write_ahead.damage:
            self._loss_shown_until = trio.current_time() + LOSS_SHOWN_SECONDS

    async def stop(self) -> None:
        await self._clear_write_ahead(self.write_ahead.close)

    async def _clear_write_ahead(self, clear: Callable[[], None]) -> None:
        try:
            await trio.to_thread.run_sync(write_with_reserve, self._path, clear)
        except OSError as error:
            logger.error(  # noqa: TRY400
                "the write-ahead log in %s cannot be replayed: %s. It is kept, and the partitions that need "
                "it stay closed until the cause is fixed",
                self._path,
                error,
            )

    async def remember_boot(self) -> None:
        """Record that since the machine booted, this server has registered and has opened every log."""
        if self.write_ahead.awaits_replay:
            return
        try:
            # Until it is written again, the manifest may promise messages that a power failure has lost.
            await trio.to_thread.run_sync(self.log_resources.manifest.flush)
            await trio.to_thread.run_sync(remember_boot, self._path)
        except OSError as error:
            # The next start will assume that the machine has rebooted, which is safe.
            logger.warning("%s cannot be written: %s", self._path / BOOT_FILE, error)

    async def try_to_write(self) -> None:
        """Test whether the disk accepts writes. `failures` has the result until the next test."""
        self._write_error = await self._trial(sync=False)

    async def try_to_sync(self) -> str:
        """Test whether the disk completes a sync, and return the problem or ""."""
        return await self._trial(sync=True)

    async def _trial(self, *, sync: bool) -> str:
        self._trials_began.append(began := trio.current_time())
        try:
            await trio.to_thread.run_sync(partial(write_trial, self._path, sync=sync))
        except OSError as error:
            return f"its disk cannot be written: {error.strerror or error}"
        finally:
            self._trials_began.remove(began)
        if sync:
            self._last_trial = trio.current_time(), trio.current_time() - began
        return ""

    def sync_seconds(self) -> float:
        """Return how long the newest flush of the logs has taken, or the newest trial if that was later."""
        ended, seconds = self._last_trial
        is_newer = trio.current_time() - ended < self.flusher.idle_for()
        return seconds if is_newer else self.flusher.flush_seconds()

    def stalled_for(self) -> float:
        """Return for how many seconds the syncs of logs, or a test of the disk, have made no progress."""
        now = trio.current_time()
        return max(self.flusher.stalled_for(), now - min(self._trials_began, default=now))

    def failures(self) -> Iterable[ServerProblem]:
        """Return the reason why the disk takes no messages, if there is one."""
        if (full := self.space.problem) is not None:
            yield ServerProblem(full.cause, full.reason, full.advice)
        elif self._write_error:
            yield ServerProblem(StatusCondition.DISK_FAILED, self._write_error)

    def problems(self) -> Iterable[ServerProblem]:
        # No manifest promises the last second of messages, so no partition can report their loss.
        if trio.current_time() < self._loss_shown_until:
            yield ServerProblem(
                StatusCondition.WRITE_AHEAD_LOST,
                f"the write-ahead log could not be replayed completely, because {self.write_ahead.damage}",
            )

    def add_metrics(self, metrics: MetricFamilies) -> None:
        metrics.gauge("disk_free_bytes", "Bytes free on the disk of data.dir.", self.space.free)
        text = "1 when messages are refused because of streams.disk.min.free."
        metrics.gauge("disk_low", text, self.space.low)
        syncs = metrics.add("histogram", "sync_seconds", "Time that a sync of a log took, seconds.")
        syncs.add_histogram(LATENCY_BOUNDS, self.flusher.counts, self.flusher.seconds)
