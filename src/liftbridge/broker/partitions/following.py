"""The role of a follower of a partition. It copies the log of the leader (`broker/replication`).

Invariant: the fetches from one leader end before those from the next begin.

Tests: tests/system/clustering/test_deposed_leader.py.
"""

from __future__ import annotations

from functools import partial

from liftbridge.broker.partitions.replica_log import ReplicaLog
from liftbridge.broker.partitions.role import Role, role_changes
from liftbridge.broker.replication.fetcher import Fetcher


class FollowerRole(Role):
    """Follows the leader that the metadata names. `fetcher` is None without one."""

    __slots__ = ("_data", "fetcher")

    def __init__(self, data: ReplicaLog) -> None:
        super().__init__()
        self._data = data
        self.fetcher: Fetcher | None = None

    def follow(self) -> None:
        """Follow the current leader, unless that is the case already."""
        model, fetcher, replicator = self._data.model, self.fetcher, self._data.services.replicator
        if self.nursery is None:
            return
        if fetcher is not None:
            if fetcher.follows(model):
                return
            fetcher.end()
            if not fetcher.is_idle:
                self.spawn(partial(self._follow_later, fetcher))
                return
            self.fetcher = None
        if model.leader and model.leader != replicator.broker and replicator.broker_epoch:
            self.fetcher = replicator.follow(self._data)
            role_changes.info("%s follows %s", self._data, model.leader)

    async def _follow_later(self, fetcher: Fetcher) -> None:
        await fetcher.idle()
        if self.fetcher is fetcher:
            self.follow()

    def end(self) -> None:
        """Stop fetching. The leader must not count this replica as a follower."""
        super().end()
        if self.fetcher is not None:
            self.fetcher.end()

    def synced(self, offset: int) -> None:
        """Report to the leader what is on disk."""
        if self.fetcher is not None:
            self.fetcher.progressed()

    def written(self) -> None:
        """Report appended batches to the leader, if they need no sync, and have them synced."""
        data = self._data
        assert self.fetcher is not None, f"{data} was sent batches and does not follow"
        if data.settings.sync_policy != "always":
            self.fetcher.progressed()
        data.request_sync(data.log)

    def advanced(self) -> None:
        """Let subscribers read what the leader has committed."""
        if self.fetcher is not None:
            self._data.advance(self.fetcher.machine.high_watermark)
