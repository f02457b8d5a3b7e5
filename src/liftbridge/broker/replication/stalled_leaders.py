"""Detects stalled leaders: their servers are alive, but they do not respond to their followers.

A server detects its own failures (`cluster/health/`), but not a broken path between two others. A single
follower may be wrong, so it only reports what it observes, and the controller counts the reports.

One task checks all leaders that this server follows. If a leader does not answer the start of a session
within `clustering.replica.fetch.timeout`, the follower starts another one. If the leader does not respond
for `clustering.replica.max.leader.timeout`, each heartbeat of this server reports it
(`broker/cluster/health/heartbeats.py`), until it recovers or another leader is elected.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping

import trio

from liftbridge.broker.replication.fetcher import ReplicaFetcher
from liftbridge.broker.replication.replica import isolated
from liftbridge.broker.time_slices import in_slices
from liftbridge.core.metadata.model import PartitionKey
from liftbridge.core.metadata.stalled import LeaderStall

# How many times leaders are checked per fetch timeout or leader timeout, whichever is shorter.
CHECKS_PER_TIMEOUT = 4


class StalledLeaderDetector:
    """Detects leaders of followed partitions that have stopped responding.

    Arguments:
        fetchers: returns the fetchers of all followed partitions.
        eligible: returns the partitions that have this server in their ELR, or None while it is not active.
        fetch_timeout, leader_timeout: the timeouts in seconds, 0 for none.

    Attributes:
        stalled: the partitions with stalled leaders.
    """

    def __init__(
        self,
        fetchers: Callable[[], Iterable[ReplicaFetcher]],
        eligible: Callable[[], set[PartitionKey] | None],
        *,
        fetch_timeout: float,
        leader_timeout: float,
    ) -> None:
        self.stalled: Mapping[PartitionKey, LeaderStall] = {}
        self._fetchers = fetchers
        self._eligible = eligible
        # The replicas that have been in the ELR ever since this server started. No leader has checked their
        # logs.
        self._unchecked: set[PartitionKey] | None = None
        self._fetch_timeout = fetch_timeout or math.inf
        self._leader_timeout = leader_timeout or math.inf

    async def run(self) -> None:
        """Check leaders until cancelled."""
        while True:
            await trio.sleep(min(self._fetch_timeout, self._leader_timeout) / CHECKS_PER_TIMEOUT)
            if self._unchecked != set() and (eligible := self._eligible()) is not None:
                self._unchecked = eligible if self._unchecked is None else eligible & self._unchecked
            stalled = {}
            async for fetcher in in_slices(self._fetchers()):
                now = trio.current_time()
                with isolated(fetcher.partition):
                    if fetcher.stalled_for(now) >= self._leader_timeout:
                        was_in_sync = self._unchecked is not None and fetcher.key not in self._unchecked
                        stalled[fetcher.key] = LeaderStall(fetcher.machine.epoch, was_in_sync)
                    if not fetcher.machine.answered and now - fetcher.asked >= self._fetch_timeout:
                        fetcher.begin()
            self.stalled = stalled
