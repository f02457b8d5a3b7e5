"""Records in the manifest how far the logs of this server are committed, about once a second.

No ack waits for this, and all logs share one write (`log/manifest.py`).

Tests: tests/virtual/test_virtual_lost_data.py.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable

import trio

from liftbridge.broker.partitions.replica.partition import PartitionReplica
from liftbridge.broker.periodic import next_check
from liftbridge.broker.time_slices import in_slices
from liftbridge.log.manifest import Manifest
from liftbridge.util.containment import contained

RECORD_INTERVAL = 1.0

logger = logging.getLogger("liftbridge.partition")


class CommitRecorder:
    """Keeps `manifest` up to date with `replicas`. Call `run`, and `flush` after the logs are closed."""

    def __init__(self, manifest: Manifest, replicas: Iterable[PartitionReplica]) -> None:
        self._manifest = manifest
        self._replicas = replicas
        self._is_failing = False

    async def run(self) -> None:
        while True:
            await trio.sleep_until(next_check(RECORD_INTERVAL))
            changed = [
                each
                for each in self._replicas
                if each.replica_log.high_watermark != each.replica_log.recorded
            ]
            async for replica in in_slices(changed):
                with contained("manifest", replica):
                    replica.record_commit()
            await self.flush()

    async def flush(self) -> None:
        """Write what has changed. A failure is logged, and the next call tries again."""
        if not self._manifest.needs_flush:
            return
        try:
            await trio.to_thread.run_sync(self._manifest.flush)
        except OSError as error:
            if not self._is_failing:
                logger.warning("%s cannot be written: %s", self._manifest.path, error)
            self._is_failing = True
        else:
            self._is_failing = False
