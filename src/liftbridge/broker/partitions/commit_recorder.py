"""Records in the manifest how far the logs and the metadata journal are committed, about once a second.

No ack waits for this, and all logs share one write (`log/manifest.py`).

Tests: tests/virtual/test_virtual_lost_data.py.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable

import trio

from liftbridge.broker.metadata.raft_node import RaftNode
from liftbridge.broker.partitions.partition import PartitionReplica
from liftbridge.broker.periodic import next_check
from liftbridge.broker.time_slices import in_slices
from liftbridge.log.manifest import NO_JOURNAL_COMMIT, JournalCommit, Manifest

RECORD_INTERVAL = 1.0

logger = logging.getLogger("liftbridge.partition")


class CommitRecorder:
    """Keeps `manifest` up to date with `replicas` and `raft`. Call `run`, and `flush` after a stop."""

    def __init__(self, manifest: Manifest, replicas: Iterable[PartitionReplica], raft: RaftNode) -> None:
        self._manifest = manifest
        self._replicas = replicas
        self._raft = raft
        self._is_failing = False

    async def run(self) -> None:
        while True:
            await trio.sleep_until(next_check(RECORD_INTERVAL))
            changed = [each for each in self._replicas if each.data.high_watermark != each.data.recorded]
            async for replica in in_slices(changed):
                replica.record_commit()
            await self.flush()

    async def flush(self) -> None:
        """Write what has changed. A failure is logged, and the next call tries again."""
        self._record_journal()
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

    def _record_journal(self) -> None:
        raft, manifest = self._raft, self._manifest
        node_id, last_index = manifest.journal
        if raft.alone:
            # A single server has nobody to copy the metadata from, and must be able to start from a backup.
            manifest.journal = NO_JOURNAL_COMMIT
        elif raft.journal.node_id != node_id or raft.applied > last_index:  # a start applies entries again
            manifest.journal = JournalCommit(raft.journal.node_id, raft.applied)
