"""Assigns partitions to the members of a consumer group: evenly, and with few moves.

A move has a cost: the new owner starts from the last checkpoint and reprocesses the messages after it. An
assignment therefore starts from the current one, hands out the unassigned partitions, and then moves single
partitions from heavily to lightly loaded members. It ends when no member has two partitions more than another
member that could take one of them.

Invariants (the last two hold only if the `RebalanceBudget` is not exhausted):
- Every partition of a stream that a member wants belongs to exactly one member that wants it.
- A member with a partition of a stream has, over all its streams, at most one partition more than any other
  member that wants that stream.
- Members that want the same streams differ by at most one partition in each of these streams.

Balancing terminates, because each move reduces the sum of squares of the members' total partition counts or,
failing that, of their counts per stream. A budget still limits the work, because clients choose their streams
and could cause very long chains of moves.

The result depends on the arguments alone, and is part of the meaning of a stored operation. All servers, and
later versions that replay the journal, must compute the same assignment. If you change the result, give the
operations on groups a new layout version.
"""

from __future__ import annotations

import heapq
import math
from collections import defaultdict
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass

# One group member's assignment: its subscribed streams and their assigned partitions, in ascending order.
Share = Mapping[str, tuple[int, ...]]


@dataclass
class RebalanceBudget:
    """The work limit for one group rebalance. `left` is how many more times a member may be examined."""

    left: int


def assign(
    members: Mapping[str, Share], partitions: Mapping[str, int], budget: RebalanceBudget
) -> dict[str, Share]:
    """Assign the partitions of the streams to the members that want them.

    Arguments:
        members: each member's subscribed streams and current partitions, keyed by consumer id.
        partitions: the number of partitions of each stream; a missing stream has none.
        budget: the limit on the work spent on balancing.

    Returns the share of each member, in the order of `members`. An unchanged share is the same object.
    """
    balance = _AssignmentBuilder(members, partitions, budget)
    balance.deal()
    while balance.level() and balance.spread():
        pass
    return balance.shares()


def assign_in_bulk(
    members: Mapping[str, Share], partitions: Mapping[str, int], budget: RebalanceBudget
) -> dict[str, Share]:
    """Assign the partitions with the guarantees of `assign`, after any number of members have changed.

    `assign` examines all members for each move, so hundreds of new members would exhaust its budget. This
    examines them once for all moves of a stream. The results differ, so stored operations need both.
    """
    balance = _BulkAssignmentBuilder(members, partitions, budget)
    balance.deal()
    balance.even_out()
    return balance.shares()


class _AssignmentBuilder:
    """A consumer group assignment while it is being computed.

    The lists of partitions are used as stacks, so a partition that has already moved is moved again before
    one that has not.
    """

    def __init__(
        self, members: Mapping[str, Share], partitions: Mapping[str, int], budget: RebalanceBudget
    ) -> None:
        self._members = members
        self._partitions = partitions
        self._budget = budget
        self._total: dict[str, int] = {}
        self._touched: set[str] = set()
        held: defaultdict[str, dict[str, list[int]]] = defaultdict(dict)
        for consumer in sorted(members):
            total = 0
            for stream, share in members[consumer].items():
                count = partitions.get(stream, 0)
                if not share or share[-1] < count:
                    kept = list(share)
                else:
                    kept = [partition for partition in share if partition < count]
                    self._touched.add(consumer)
                held[stream][consumer] = kept
                total += len(kept)
            self._total[consumer] = total
        # The assigned partitions, keyed by stream and then by consumer, both in ascending order.
        self._held = {stream: held[stream] for stream in sorted(held)}

    def deal(self) -> None:
        """Give each unassigned partition to the least loaded member that subscribes to its stream."""
        for stream, held in self._held.items():
            count = self._partitions.get(stream, 0)
            if sum(map(len, held.values())) == count:
                continue
            taken = {partition for share in held.values() for partition in share}
            fewest = [(self._total[consumer], len(share), consumer) for consumer, share in held.items()]
            heapq.heapify(fewest)
            for partition in range(count):
                if partition not in taken:
                    total, share, consumer = fewest[0]
                    held[consumer].append(partition)
                    self._touched.add(consumer)
                    heapq.heapreplace(fewest, (total + 1, share + 1, consumer))
            for total, _, consumer in fewest:
                self._total[consumer] = total

    def level(self) -> bool:
        """Even out the members' total partition counts. Return False if the budget runs out."""
        moved = True
        while moved:
            moved = False
            # Each pass moves at most one partition of each stream, so that an overloaded member gives up
            # partitions evenly across its streams.
            for held in self._held.values():
                if len(held) > 1:
                    if self._budget.left <= 0:
                        return False
                    self._budget.left -= len(held)
                    moved |= self._level_stream(held)
        return True

    def _level_stream(self, held: dict[str, list[int]]) -> bool:
        totals = [self._total[consumer] for consumer in held]
        if max(totals) - min(totals) < 2:
            return False  # the usual case; the code below costs several times as much

        def load(consumer: str) -> tuple[int, int, str]:
            return self._total[consumer], len(held[consumer]), consumer

        least = min(held, key=load)
        most = max((consumer for consumer, share in held.items() if share), key=load, default=least)
        if self._total[most] - self._total[least] < 2:
            return False
        self._move(held, most, least)
        return True

    def spread(self) -> bool:
        """Even out each stream's partitions among members with equal subscriptions.

        Return whether any partition moved.
        """
        moved = False
        for streams, consumers in self._by_subscriptions().items():
            if len(streams) > 1 and len(consumers) > 1:
                for stream in streams:
                    moved |= self._spread_stream(stream, streams, consumers)
        return moved

    def _by_subscriptions(self) -> Mapping[tuple[str, ...], list[str]]:
        alike: defaultdict[tuple[str, ...], list[str]] = defaultdict(list)
        for consumer in self._total:
            alike[tuple(self._members[consumer])].append(consumer)
        return alike

    def _spread_stream(self, stream: str, streams: tuple[str, ...], consumers: list[str]) -> bool:
        held = self._held[stream]

        def load(consumer: str) -> tuple[int, int, str]:
            return len(held[consumer]), self._total[consumer], consumer

        moved = False
        while self._budget.left > 0:
            self._budget.left -= len(consumers) + len(streams)
            sizes = [len(held[consumer]) for consumer in consumers]
            if max(sizes) - min(sizes) < 2:
                break
            least = min(consumers, key=load)
            most = max(consumers, key=load)
            even = self._total[most] <= self._total[least]
            self._move(held, most, least)
            if even:
                # Move a partition of another stream in the opposite direction, so that both members' totals
                # stay unchanged.
                back = max(
                    (name for name in streams if name != stream),
                    key=lambda name: len(self._held[name][least]) - len(self._held[name][most]),
                )
                self._move(self._held[back], least, most)
            moved = True
        return moved

    def _move(self, held: dict[str, list[int]], giver: str, taker: str) -> None:
        held[taker].append(held[giver].pop())
        self._total[giver] -= 1
        self._total[taker] += 1
        self._touched |= {giver, taker}

    def shares(self) -> dict[str, Share]:
        """Return each member's assigned partitions, keyed by consumer id."""
        result = dict(self._members)
        for consumer in self._touched:
            before = result[consumer]
            share = {stream: tuple(sorted(self._held[stream][consumer])) for stream in before}
            result[consumer] = before if share == before else share
        return result


class _BulkAssignmentBuilder(_AssignmentBuilder):
    """An assignment that takes the members for each move from heaps."""

    def even_out(self) -> None:
        """Balance among members with equal subscriptions, and then among all, until nothing moves."""
        alike = self._by_subscriptions()
        peers = [(self._held[stream], names) for streams, names in alike.items() for stream in streams]
        while True:
            # The totals come second, because the moves within each stream already even out most of them.
            for held, names in peers:
                self._transfer(held, names, self._share_first, (2, -math.inf))
            while sum(self._transfer(held, names, self._share_first, (1, 2)) for held, names in peers):
                pass
            if len(alike) == 1 or not sum(
                self._transfer(held, held, self._total_first, (2, -math.inf)) for held in self._held.values()
            ):
                return

    def _share_first(self, held: dict[str, list[int]], consumer: str) -> tuple[int, int]:
        return len(held[consumer]), self._total[consumer]

    def _total_first(self, held: dict[str, list[int]], consumer: str) -> tuple[int, int]:
        return self._total[consumer], len(held[consumer])

    def _transfer(
        self,
        held: dict[str, list[int]],
        consumers: Collection[str],
        load: Callable[[dict[str, list[int]], str], tuple[int, int]],
        min_difference: tuple[int, float],
    ) -> int:
        """Move a stream's partitions from the most to the least loaded consumer. Return how many moved.

        It stops when the difference of their loads, compared as a tuple, is below `min_difference`.
        """
        if self._budget.left <= 0:
            return 0
        takers = sorted((*load(held, name), name) for name in consumers)
        givers = sorted((-major, -minor, name) for major, minor, name in takers if held[name])
        moves = 0
        while givers:
            giver, taker = heapq.heappop(givers)[-1], takers[0][-1]
            most, least = load(held, giver), load(held, taker)
            if (most[0] - least[0], most[1] - least[1]) < min_difference:
                break
            self._move(held, giver, taker)
            moves += 1
            heapq.heapreplace(takers, (*load(held, taker), taker))
            if held[giver]:
                major, minor = load(held, giver)
                heapq.heappush(givers, (-major, -minor, giver))
        self._budget.left -= len(consumers) + moves
        return moves
