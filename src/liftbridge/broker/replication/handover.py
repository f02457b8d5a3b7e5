"""The rule that a leader which is alive loses nothing that it has acked.

With the ack policy LEADER, a leader acks messages that its followers do not have yet, and the next leader
would truncate them. So whatever makes a live leader give up a partition first puts it into a `Handover`. Its
acks then wait for the commit, and it goes on leading until its successor has all that it acked earlier.

| the leader | who hands over | and then |
|---|---|---|
| is asked to, or is impaired | `leadership_transfer.py`, `stepping_aside.py` | names a successor |
| is stopping | `cluster/shutdown.py` | names successors, and is drained of the rest |
| has a stuck disk or a failed journal | `cluster/failover.py` | lets its session expire |
| has a failed log, or a task that has raised | `offline_role.py` | withdraws the replica |

A leader that names its successor waits for as long as it takes. The others cannot go on leading, so they wait
only while their followers make progress. A leader that reaches none counts as cut off. Once one follower has
everything, those that stay behind leave the ISR, so that they neither delay the change nor win the election.

Invariant: no ack is sent ahead of the commit between the beginning of a handover and its end, or while a
proposed change of the leader can still be applied (`core/replication/leader.py`).

Tests: tests/virtual/test_virtual_acked.py.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable

import trio

from liftbridge.broker.replication.followers import PartitionFollowerTracker
from liftbridge.core.metadata.model import PartitionKey

POLL_INTERVAL = 0.02
# Followers that confirm nothing for this long are given up.
STALL_TIMEOUT = 6.0

logger = logging.getLogger("liftbridge.replication")


class Handover:
    """The partitions that their leader is about to give up for one reason. Leaving the block ends it."""

    def __init__(self) -> None:
        self._partitions: dict[PartitionFollowerTracker, None] = {}
        self._lacking = 0
        self._progress_at = 0.0

    def __enter__(self) -> Handover:
        return self

    def __exit__(self, *_: object) -> None:
        self.end()

    def set_partitions(self, partitions: Iterable[PartitionFollowerTracker]) -> None:
        """Let the acks of these partitions wait for the commit, and no longer those of any others."""
        before = self._partitions
        self._partitions = dict.fromkeys(partitions)
        for followers in self._partitions:
            if followers not in before:
                followers.begin_handover()
        for followers in before:
            if followers not in self._partitions:
                followers.end_handover()

    def end(self) -> None:
        self.set_partitions(())
        self._lacking = 0

    def safe_successors(self) -> list[tuple[PartitionKey, int, str]]:
        """Return the partitions in which only some in-sync followers have all acked messages.

        Each comes with its leader epoch and one of those followers.
        """
        found = []
        for followers in self._partitions:
            machine = followers.machine
            others = [broker for broker in machine.isr.committed if broker != machine.broker]
            complete = [broker for broker in others if not machine.lacking_acked(broker)]
            if 0 < len(complete) < len(others):
                found.append((followers.key, machine.epoch, complete[0]))
        return found

    async def wait_for_all_followers(self, led: Callable[[], Iterable[PartitionFollowerTracker]]) -> None:
        """Hand over the partitions that `led` returns to every follower that could be elected.

        Returns when those followers have all acked messages, or have stalled.
        """
        while True:
            self.set_partitions(followers for followers in led() if followers.awaited_successors())
            lacking = sum(followers.lacking_acked() for followers in self._partitions)
            if lacking != self._lacking:
                self._lacking = lacking
                self._progress_at = trio.current_time()
            if not lacking:
                return
            if trio.current_time() >= self._progress_at + STALL_TIMEOUT:
                logger.warning(
                    "followers have stopped copying from this server, so the new leaders of its partitions "
                    "may lack messages that it has acked with the policy LEADER"
                )
                return
            await trio.sleep(POLL_INTERVAL)
