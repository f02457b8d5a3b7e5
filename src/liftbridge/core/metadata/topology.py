"""Knows which servers fail together, and has the one rule by which replicas and Raft voters are spread.

Servers fail together if they share a zone or a machine. A server without a zone is in a zone of its machine,
and a server whose machine is unknown has a machine to itself.

A new replica goes to the server that comes first by these criteria (`Topology.best`):

1. It is neither unfit nor unreachable.
2. Its zone has the fewest of the partition's other replicas.
3. Its machine has the fewest of them.
4. It has the least load.

None of them is a condition, so too few zones never prevent a placement. If all servers are apart, or all are
together, only the first and the last decide.

Invariant: the topology affects only which operations are proposed, never how they are applied.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import TypeAlias

from liftbridge.core.metadata.brokers import BrokerState, RegisteredBroker

# Returns the load of a server as a sort key.
Load: TypeAlias = Callable[[str], tuple[int, ...]]


class FailureDomains:
    """A division of the servers into groups that fail together. `domains` has the group of each server.

    Attributes:
        matters: whether some servers share a group, but not all.
    """

    def __init__(self, domains: Mapping[str, str]) -> None:
        self._domains = domains
        self._sizes = Counter(domains.values()).values()
        self.matters = 1 < len(self._sizes) < len(domains)

    def shared(self, broker: str, others: Iterable[str]) -> int:
        """Return how many of `others` fail together with a server, not counting the server itself."""
        domain = self._domains.get(broker)
        return sum(each != broker and self._domains.get(each) == domain for each in others)

    def most_lost(self, brokers: Iterable[str]) -> int:
        """Return how many of some servers the failure of one group can take."""
        return max(Counter(self._domains.get(each, each) for each in brokers).values(), default=0)

    def can_spread(self, count: int, spare: int) -> bool:
        """Whether `count` servers can be chosen so that no group has more than `spare` of them."""
        return sum(min(size, spare) for size in self._sizes) >= count


class Topology:
    """The zones and machines of the servers.

    Attributes:
        avoided: the servers that get a replica only for lack of others: unfit and `unreachable` ones.
    """

    def __init__(self, brokers: Iterable[RegisteredBroker] = (), unreachable: Iterable[str] = ()) -> None:
        members = [each for each in brokers if each.state is not BrokerState.REMOVED]
        machines = {each.id: each.machine or f"broker {each.id}" for each in members}
        zones = {each.id: each.zone or f"machine {machines[each.id]}" for each in members}
        self.zones = FailureDomains(zones)
        self.machines = FailureDomains(machines)
        self.avoided = {each.id for each in members if not each.duties.preferred_for_replicas}
        self.avoided.update(unreachable)
        self._levels = [level for level in (self.zones, self.machines) if level.matters]

    def crowding(self, broker: str, others: Collection[str]) -> list[int]:
        """Return a sort key that is lowest for the server that is furthest apart from `others`."""
        return [level.shared(broker, others) for level in self._levels]

    def suitable(self, candidates: Iterable[str], others: Collection[str]) -> list[str]:
        """Return the candidates that are best apart from their load, sorted by id."""
        ranks = {
            each: (each in self.avoided, self.crowding(each, others)) for each in {*candidates} - {*others}
        }
        lowest = min(ranks.values(), default=None)
        return sorted(each for each, rank in ranks.items() if rank == lowest)

    def best(self, candidates: Iterable[str], others: Collection[str], load: Load) -> str:
        """Return the candidate that should get a replica beside those on `others`, or "" if there is none."""
        return min(self.suitable(candidates, others), key=load, default="")

    def move_apart(
        self, replicas: Sequence[str], candidates: Collection[str], load: Load = lambda _: ()
    ) -> tuple[str, str] | None:
        """Return one of `replicas` and a fit candidate that would spread them better in its place, or None.

        Each such move lowers the number of pairs that share a zone, or else a machine, so repeating it ends.
        """
        crowded = [each for each in replicas if any(self.crowding(each, replicas))]
        for old in sorted(
            crowded, key=lambda each: (self.crowding(each, replicas), load(each)), reverse=True
        ):
            others = [each for each in replicas if each != old]
            new = self.best((each for each in candidates if each not in self.avoided), others, load)
            if new and self.crowding(new, others) < self.crowding(old, others):
                return old, new
        return None
