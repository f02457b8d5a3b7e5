"""Checks that a server catches up with the cluster before it destroys data (docs/internals/replication.md).

Most such steps do harm only if further servers have lost their data, which the search avoids. So this
compares what the server has applied with what any server had applied when the step became due.

Invariant: the time that counts as due is never later than the true one, so a correct server always passes.
"""

from __future__ import annotations

import re
from contextlib import suppress

from chaos.history import History

from liftbridge.broker.cluster.service import ClusterService
from virtual_cluster.cluster import Cluster
from virtual_cluster.world import CURRENT, world

_STARTED = re.compile(r"start (\w+)")
_GIVEN_UP = re.compile(r"(\S+)/(\d+) (has moved to other servers|is offline)")
_REPLICA_DELETED = re.compile(r"delete \S*/streams/([^/]+)/(\d+)$")
_MESSAGES_REMOVED = re.compile("erased messages are removed|retention removed|compaction removed")


class StaleStepWatch:
    """Follows the log of the run, and adds its findings to `history`."""

    def __init__(self, cluster: Cluster, history: History) -> None:
        self._cluster, self._history = cluster, history
        # The index that the cluster had applied when a server started, and when it gave up a replica.
        self._at_start: dict[str, int] = {}
        self._at_loss: dict[tuple[str, str, str], int] = {}
        world.log_listeners.append(self._note)

    def _note(self, line: str) -> None:
        name = CURRENT.get().name
        if match := _STARTED.fullmatch(line):
            self._at_start[match[1]] = self._newest()
        elif name not in self._cluster.names:
            return
        elif match := _GIVEN_UP.search(line):
            with self._cluster.inside(name) as services:
                if stream := services[ClusterService].controller.state.streams.get(match[1]):
                    self._at_loss.setdefault((name, str(stream.stream_id), match[2]), self._newest())
        elif match := _REPLICA_DELETED.fullmatch(line):
            self._check(name, line, self._at_loss.pop((name, *match.groups()), 0))
        elif _MESSAGES_REMOVED.search(line):
            self._check(name, line)

    def _check(self, name: str, step: str, needed: int = 0) -> None:
        needed = max(needed, self._at_start.get(name, 0))
        if (applied := self._applied(name)) < needed:
            self._history.fails(f"{name} has applied only {applied} of {needed} operations, but: {step}")

    def _newest(self) -> int:
        return max(map(self._applied, self._cluster.names))

    def _applied(self, name: str) -> int:
        with suppress(AttributeError, KeyError), self._cluster.inside(name) as services:
            return services[ClusterService].controller.consensus.applied
        return 0  # it has not loaded its metadata yet
