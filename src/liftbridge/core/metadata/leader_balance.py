"""Plans how to spread preferred leaders evenly: first in total, and then within each stream.

A server passes a leadership to another replica of the partition, which moves no data. If two servers share no
partition, leaderships are passed along a chain of other servers.

Invariant: a step makes the totals more even, or else makes one stream more even and neither the totals nor
another stream less so. The plan therefore ends, even if it is computed anew after each step.

Tests: tests/core/metadata/test_balance.py.
"""

from __future__ import annotations

from collections import Counter, defaultdict, deque
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from itertools import pairwise
from typing import TypeAlias

# A server that gives up a leadership, and the one that gets it.
Link: TypeAlias = tuple[str, str]
# The reordered replicas of partitions, by index.
Changes: TypeAlias = dict[int, tuple[str, ...]]


class LeaderPlanner:
    """The preferred leaders during planning. Each planned step counts as executed.

    Arguments:
        replicas, stream_of: the replicas and the stream of each partition, by index.
        fixed: the partitions that keep their preferred leader.
        brokers: those that take part. The `unfit` ones get no further leaderships.
    """

    def __init__(
        self,
        replicas: Sequence[tuple[str, ...]],
        stream_of: Sequence[int],
        fixed: Collection[int],
        brokers: Sequence[str],
        unfit: Collection[str],
    ) -> None:
        self._replicas = list(replicas)
        self._brokers = brokers
        self._fit = [each for each in brokers if each not in unfit]
        self._total: Counter[str] = Counter()
        self._in_stream: defaultdict[int, Counter[str]] = defaultdict(Counter)
        # The partitions that can pass over each link, by stream. Dictionaries serve as ordered sets.
        self._passable: defaultdict[Link, dict[int, dict[int, None]]] = defaultdict(dict)
        # The streams that can pass a partition over each link without becoming less even.
        self._surplus: defaultdict[Link, dict[int, None]] = defaultdict(dict)
        for index, stream in enumerate(stream_of):
            if replicas[index] and (leader := replicas[index][0]) in brokers:
                self._total[leader] += 1
                self._in_stream[stream][leader] += 1
                if index not in fixed:
                    self._add_passable(index, stream)
        for link, streams in self._passable.items():
            for stream in streams:
                self._update_surplus(link, stream)

    def steps(self) -> Iterator[Changes]:
        """Yield the steps in execution order."""
        has_changed = True
        while has_changed:  # spreading one stream can make an exchange possible for another
            has_changed = False
            while chain := next(self._evening_chains(self._total, self._passable.get), None):
                yield self._pass_any(chain)
            for stream, counts in self._in_stream.items():
                while max(counts.values()) > 1 and (changes := self._spread(stream)):
                    has_changed = True
                    yield changes

    def _spread(self, stream: int) -> Changes:
        """Pass on one leadership of a stream. If the totals need it, other streams pass one back."""

        def has_other_surplus(link: Link) -> bool:
            return any(each != stream for each in self._surplus[link])

        for chain in self._evening_chains(
            self._in_stream[stream], lambda link: stream in self._passable[link]
        ):
            back: Sequence[str] = ()
            if self._total[chain[0]] <= self._total[chain[-1]]:
                back = self._chains(chain[-1], has_other_surplus).get(chain[0], ())
                if not back:
                    continue
            changes = self._pass_any(back, except_stream=stream)
            changes.update(self._pass(link, stream) for link in pairwise(chain))
            return changes
        return {}

    def _evening_chains(
        self, counts: Mapping[str, int], is_usable: Callable[[Link], object]
    ) -> Iterator[Sequence[str]]:
        """Yield the chains from a server to one whose count is lower by at least two."""
        lowest = min((counts[each] for each in self._fit), default=0)
        for first in sorted(self._brokers, key=lambda each: (-counts[each], each)):
            if counts[first] - lowest < 2:
                return
            chains = self._chains(first, is_usable)
            for last in sorted(chains, key=counts.__getitem__):
                if counts[first] - counts[last] >= 2:
                    yield chains[last]

    def _chains(self, first: str, is_usable: Callable[[Link], object]) -> dict[str, Sequence[str]]:
        """Return the shortest chain from `first` to each server that it can reach."""
        chains: dict[str, Sequence[str]] = {first: [first]}
        waiting = deque([first])
        while waiting:
            broker = waiting.popleft()
            for other in self._fit:
                if other not in chains and is_usable((broker, other)):
                    chains[other] = [*chains[broker], other]
                    waiting.append(other)
        return chains

    def _pass_any(self, chain: Sequence[str], except_stream: int | None = None) -> Changes:
        """Pass a leadership over each link of a chain, if possible of a stream that has a surplus there."""
        changes = []
        for link in pairwise(chain):
            streams = self._surplus[link] or self._passable[link]
            changes.append(self._pass(link, next(each for each in streams if each != except_stream)))
        return dict(changes)

    def _pass(self, link: Link, stream: int) -> tuple[int, tuple[str, ...]]:
        """Pass a leadership of a stream over a link, and return the partition and its replicas."""
        old, new = link
        index = next(iter(self._passable[link][stream]))
        followers = self._replicas[index][1:]
        for follower in followers:
            streams = self._passable[old, follower]
            del streams[stream][index]
            if not streams[stream]:
                del streams[stream]
        self._replicas[index] = (new, *(old if each == new else each for each in followers))
        self._add_passable(index, stream)
        for counts in (self._total, self._in_stream[stream]):
            counts[old] -= 1
            counts[new] += 1
        for other in self._brokers:
            for affected in ((old, other), (other, old), (new, other), (other, new)):
                self._update_surplus(affected, stream)
        return index, self._replicas[index]

    def _add_passable(self, index: int, stream: int) -> None:
        leader, *followers = self._replicas[index]
        for follower in followers:
            self._passable[leader, follower].setdefault(stream, {})[index] = None

    def _update_surplus(self, link: Link, stream: int) -> None:
        old, new = link
        counts = self._in_stream[stream]
        if counts[old] > counts[new] and stream in self._passable[link]:
            self._surplus[link][stream] = None
        else:
            self._surplus[link].pop(stream, None)
