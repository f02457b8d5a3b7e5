"""The rule that a leader which is alive loses nothing that it has acked.

With the ack policy LEADER, a leader acks messages that its followers do not have yet, and the next leader
would truncate them. So whatever makes a live leader give up a partition first puts it into a `Handover`. Its
acks then wait for the commit, and it goes on leading until its successor has all that it acked earlier.

| the leader | who hands over | and then |
|---|---|---|
| is asked to, or is impaired | `leadership_transfer.py`, `failover/stepping_aside.py` | names a successor |
| is stopping | `failover/shutdown.py` | names successors, and is drained of the rest |
| has a stuck disk or a failed journal | `failover/service.py` | lets its session expire |
| has a failed log, or a task that has raised | `offline_role.py` | withdraws the replica |

A leader that names its successor waits for as long as it takes. The others cannot go on leading, so they wait
only while their followers make progress. A leader that reaches none counts as cut off. Once one follower has
everything, those that stay behind leave the ISR, so that they neither delay the change nor win the election.

Invariant: no ack is sent ahead of the commit between the beginning of a handover and its end, or while a
proposed change of the leader can still be applied (`core/replication/leader.py`). That includes a leadership
that begins meanwhile, for example because a log was opened again (`PartitionReplicator.lead`).

Tests: tests/virtual/test_virtual_acked.py.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable

import trio

from liftbridge.broker.replication.followers import PartitionFollowerTracker
from liftbridge.broker.time_slices import in_slices
from liftbridge.core.metadata.model import PartitionKey

POLL_INTERVAL = 0.02
# While some followers lag, how often the other partitions are checked for followers that could be elected.
SCAN_INTERVAL = 0.5
# Followers that confirm nothing for this long are given up. By default, they would report their leader as
# stalled after the same time. A congested link can be busy for seconds with the batches of an ended session.
STALL_TIMEOUT = 15.0
# The same, if each of their partitions has another follower with all acked messages.
SHORT_STALL_TIMEOUT = 6.0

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

    def add(self, followers: PartitionFollowerTracker) -> None:
        """Let the acks of one more partition wait for the commit."""
        if followers not in self._partitions:
            self._partitions[followers] = None
            followers.begin_handover()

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

    def _has_successors(self) -> bool:
        """Whether each partition in which a follower lacks acked messages has one that does not."""
        safe = {key for key, _, _ in self.safe_successors()}
        return all(followers.key in safe for followers in self._partitions if followers.lacking_acked())

    async def wait_for_all_followers(self, led: Callable[[], Iterable[PartitionFollowerTracker]]) -> None:
        """Hand over the partitions that `led` returns to every follower that could be elected.

        Returns when those followers have all acked messages, or have stalled. Only a scan of all partitions
        without a checkpoint can decide that, so it is repeated only when the result may have changed.
        """
        while True:
            self.set_partitions(followers for followers in led() if followers.awaited_successors())
            lagging = [followers for followers in self._partitions if followers.lacking_acked()]
            self._record_progress(sum(followers.lacking_acked() for followers in lagging))
            if not lagging:
                return
            now = trio.current_time()
            short_stall = self._progress_at + SHORT_STALL_TIMEOUT
            stall = self._progress_at + STALL_TIMEOUT
            if now >= stall or (now >= short_stall and self._has_successors()):
                logger.warning(
                    "followers have stopped copying from this server, so the new leaders of its partitions "
                    "may lack messages that it has acked with the policy LEADER"
                )
                return
            with trio.move_on_at(min(now + SCAN_INTERVAL, short_stall if now < short_stall else stall)):
                await self._wait_caught_up(lagging)

    async def _wait_caught_up(self, lagging: Iterable[PartitionFollowerTracker]) -> None:
        while self._lacking:
            await trio.sleep(POLL_INTERVAL)
            self._record_progress(sum([followers.lacking_acked() async for followers in in_slices(lagging)]))

    def _record_progress(self, lacking: int) -> None:
        if lacking != self._lacking:
            self._lacking = lacking
            self._progress_at = trio.current_time()
