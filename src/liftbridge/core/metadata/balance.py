"""Plans how to spread replicas evenly over the brokers.

The plan depends on the state alone, so every broker computes the same one. Each step is the best one at that
point. So the beginning of a plan is useful by itself, and a controller continues where the previous one
stopped by planning again.

The goals, in this order:

1. Replicas leave the brokers that are being removed.
2. The replicas of a partition are in as many racks as possible. A broker without a rack counts as a rack.
3. Brokers have equally many replicas.
4. The partitions of one stream are spread over the brokers.
5. Brokers are the preferred leader of equally many partitions. This moves no data.

A broker that is down or drained gets no replicas, and keeps those that it has until it is removed. Only a
removal moves a partition that has a replica on a broker that is down: moving its other replicas would not
restore the lost copy, and might never end. A partition without a leader has no source to copy from.

Invariants:
- A step improves one goal and worsens none before it, so the plan ends.
- No partition gets two replicas on one broker, and the number of its replicas stays the same.
- Only as many replicas move as are needed to make brokers equal. Beyond that, two replicas swap places if
  this spreads a stream.
"""

from __future__ import annotations

from collections import Counter, defaultdict, deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import pairwise
from typing import TypeAlias

from liftbridge.core.metadata.brokers import Broker
from liftbridge.core.metadata.model import PartitionKey, Stream

# Partitions that change together: the replicas of each, the preferred leader first.
Step: TypeAlias = Mapping[PartitionKey, tuple[str, ...]]


class Layout:
    """The distribution of replicas during planning. Each planned step counts as executed.

    Partitions and streams are numbers here, in the given order, because there can be a hundred thousand of
    them and they are examined very often.

    Arguments:
        streams: all streams.
        brokers: the registry of brokers.

    Attributes:
        open: the brokers that may get replicas.
    """

    def __init__(self, streams: Iterable[Stream], brokers: Iterable[Broker]) -> None:
        brokers = list(brokers)
        self.open = sorted(broker.id for broker in brokers if broker.serves)
        self._racks = {broker.id: broker.rack or f"broker {broker.id}" for broker in brokers}
        self._going = {broker.id for broker in brokers if broker.removing}
        self._keys: list[PartitionKey] = []
        self._numbers: dict[PartitionKey, int] = {}  # created on demand
        self._stream_of: list[int] = []
        self._replicas: list[tuple[str, ...]] = []
        self._fixed: set[int] = set()  # partitions that only a removal changes
        self._lost: dict[int, list[str]] = {}  # of moving partitions, the replicas that need another place
        self._leaderless: set[int] = set()
        self._held: Counter[str] = Counter()
        self._gains: dict[tuple[str, str], int] = {}
        # The partitions by broker and stream.
        self._on: defaultdict[str, defaultdict[int, dict[int, None]]] = defaultdict(lambda: defaultdict(dict))
        dead = {broker.id for broker in brokers if not broker.alive}
        for number, stream in enumerate(streams):
            for partition in stream.partitions:
                which = len(self._keys)
                if partition.moving or partition.paused or not dead.isdisjoint(partition.replicas):
                    self._fixed.add(which)
                if not partition.leader:
                    self._fixed.add(which)
                    self._leaderless.add(which)
                elif partition.moving and not self._going.isdisjoint(partition.replicas):
                    needed = self._going.union(partition.adding)
                    self._lost[which] = [each for each in partition.target if each in dead and each in needed]
                self._keys.append((stream.stream_id, partition.id))
                self._stream_of.append(number)
                self._replicas.append(())
                self._put(which, partition.target)

    @property
    def replicas(self) -> Step:
        """The planned replicas of all partitions."""
        return dict(zip(self._keys, self._replicas, strict=True))

    def _put(self, which: int, replicas: tuple[str, ...]) -> None:
        """Set the planned replicas of a partition."""
        before, stream = self._replicas[which], self._stream_of[which]
        for broker in before:
            if broker not in replicas:
                self._held[broker] -= 1
                del self._on[broker][stream][which]
                if not self._on[broker][stream]:
                    del self._on[broker][stream]
        for broker in replicas:
            if broker not in before:
                self._held[broker] += 1
                self._on[broker][stream][which] = None
        self._replicas[which] = replicas

    def _take(self, changes: Mapping[int, tuple[str, ...]]) -> Step:
        for which, replicas in changes.items():
            self._put(which, replicas)
        return {self._keys[which]: replicas for which, replicas in changes.items()}

    def _count(self, broker: str, stream: int) -> int:
        """Return the number of replicas of a stream on a broker."""
        return len(self._on[broker].get(stream, ()))

    # -- one partition

    def _place_for(self, which: int, instead: str) -> str:
        """Return the best broker for the replica of another broker, or "" if there is none."""
        replicas, stream = self._replicas[which], self._stream_of[which]
        racks = {self._racks.get(broker) for broker in replicas if broker != instead}
        return min(
            (broker for broker in self.open if broker not in replicas),
            key=lambda each: (self._racks[each] in racks, self._held[each], self._count(each, stream), each),
            default="",
        )

    def _replaced(self, which: int, old: str, new: str) -> tuple[str, ...]:
        return tuple(new if broker == old else broker for broker in self._replicas[which])

    def _may_move(self, which: int, old: str, new: str) -> bool:
        """Whether a replica can move to another broker without fewer racks for the partition."""
        replicas = self._replicas[which]
        if new in replicas or which in self._fixed:
            return False
        if self._racks[old] == self._racks[new]:
            return True
        others = {self._racks.get(broker) for broker in replicas if broker != old}
        return self._racks[new] not in others or self._racks[old] in others

    def _movable(self, stream: int, old: str, new: str) -> int | None:
        """Return a partition of a stream whose replica can move from one broker to another."""
        return next((which for which in self._on[old][stream] if self._may_move(which, old, new)), None)

    def replace(self, where: PartitionKey, broker: str) -> tuple[str, ...]:
        """Give the replica of a broker to another one, if there is any. Returns the partition's brokers."""
        which = self._number(where)
        if broker not in self._replicas[which]:  # it is moving away from there already
            broker = self._replicas[which][0]
        if place := self._place_for(which, broker):
            self._put(which, self._replaced(which, broker, place))
        return self._replicas[which]

    def _number(self, where: PartitionKey) -> int:
        if not self._numbers:
            self._numbers = {key: number for number, key in enumerate(self._keys)}
        return self._numbers[where]

    def resized(self, where: PartitionKey, factor: int, dispensable: Sequence[str]) -> tuple[str, ...]:
        """Place a partition on the given number of brokers. Returns these brokers; fewer if there are not
        enough.

        `dispensable` are those of its brokers that it can leave, in this order.
        """
        which = self._number(where)
        for broker in dispensable[: max(0, len(self._replicas[which]) - factor)]:
            self._put(which, tuple(each for each in self._replicas[which] if each != broker))
        while len(self._replicas[which]) < factor and (place := self._place_for(which, "")):
            self._put(which, (*self._replicas[which], place))
        return self._replicas[which]

    # -- steps

    def steps(self) -> Iterator[Step]:
        """Return all steps in the order of their execution."""
        yield from self.evacuation()
        yield from self._into_racks()
        while step := self._evened():
            yield step
        for stream in sorted(set(self._stream_of)):
            while step := self._spread_out(stream):
                yield step
        yield from self._led_evenly()

    def evacuation(self) -> Iterator[Step]:
        """Move replicas off the brokers that are being removed, as far as other brokers have a place."""
        for which, lost in self._lost.items():
            for broker in lost:
                if place := self._place_for(which, broker):
                    yield self._take({which: self._replaced(which, broker, place)})
        for going in sorted(self._going):
            for which in [each for held in self._on[going].values() for each in held]:
                place = self._place_for(which, going)
                if place and which not in self._lost and which not in self._leaderless:
                    yield self._take({which: self._replaced(which, going, place)})

    def _into_racks(self) -> Iterator[Step]:
        if len(set(self._racks.values())) == len(self._racks):
            return
        for which in range(len(self._keys)):
            while which not in self._fixed and (step := self._apart(which)):
                yield step

    def _apart(self, which: int) -> Step | None:
        """Spread a partition to one more rack, if there is one. The replica moves from the fullest broker of
        a rack that has two."""
        replicas = self._replicas[which]
        racks = Counter(self._racks.get(broker) for broker in replicas)
        twice = [broker for broker in replicas if racks[self._racks.get(broker)] > 1]
        for broker in sorted(twice, key=lambda each: (-self._held[each], each)):
            place = self._place_for(which, broker)
            if place and self._racks[place] not in racks:
                return self._take({which: self._replaced(which, broker, place)})
        return None

    def _evened(self) -> Step | None:
        """Move a replica from a broker to another one that has at least two fewer."""
        fullest = sorted(self.open, key=lambda each: (-self._held[each], each))
        for old in fullest:
            for new in fullest[::-1]:
                if self._held[old] - self._held[new] < 2:
                    break
                which = self._best_to_move(old, new)
                if which is not None:
                    return self._take({which: self._replaced(which, old, new)})
        return None

    def _best_to_move(self, old: str, new: str) -> int | None:
        """Return a partition that can move from one broker to another, of the stream that benefits most.

        Streams take turns. The first one that gains as much as the last move did is as good as any other, so
        all streams are examined only once per round.
        """
        found: tuple[int, int, int] | None = None
        for stream in self._on[old]:
            gain = self._count(old, stream) - self._count(new, stream)
            if found is None or gain > found[0]:
                which = self._movable(stream, old, new)
                if which is not None:
                    found = gain, stream, which
                    if gain >= self._gains.get((old, new), gain + 1):
                        break
        if found is None:
            return None
        self._gains[old, new], stream, which = found
        self._on[old][stream] = self._on[old].pop(stream)
        return which

    def _spread_out(self, stream: int) -> Step | None:
        """Move a replica of a stream from a broker to another one that has at least two fewer of it. If this
        would unbalance the brokers, a replica of another stream moves the other way."""
        fullest = sorted(self.open, key=lambda each: (-self._count(each, stream), each))
        for old in fullest:
            for new in fullest[::-1]:
                if self._count(old, stream) - self._count(new, stream) < 2:
                    break
                which = self._movable(stream, old, new)
                if which is None:
                    continue
                changes = {which: self._replaced(which, old, new)}
                if self._held[old] > self._held[new]:
                    return self._take(changes)
                back = self._to_go_back(stream, new, old)
                if back is not None:
                    return self._take({**changes, back: self._replaced(back, new, old)})
        return None

    def _to_go_back(self, stream: int, old: str, new: str) -> int | None:
        """Return a replica of another stream that can move without a worse distribution of that stream."""
        for other in self._on[old]:
            if other != stream and self._count(old, other) > self._count(new, other):
                which = self._movable(other, old, new)
                if which is not None:
                    return which
        return None

    def _led_evenly(self) -> Iterator[Step]:
        """Reorder replicas until each broker is the preferred leader equally often. If two brokers have no
        common partition, the change goes through other brokers."""
        preferred: Counter[str] = Counter()
        passes: defaultdict[tuple[str, str], dict[int, None]] = defaultdict(dict)
        places = set(self.open)
        for which, replicas in enumerate(self._replicas):
            if replicas and replicas[0] in places:
                preferred[replicas[0]] += 1
                if which not in self._fixed:
                    for other in places.intersection(replicas[1:]):
                        passes[replicas[0], other][which] = None
        while path := self._path(preferred, passes):
            changes: dict[int, tuple[str, ...]] = {}
            for old, new in pairwise(path):
                which = next(iter(passes[old, new]))
                replicas = self._replicas[which]
                for other in places.intersection(replicas[1:]):
                    del passes[old, other][which]
                changes[which] = (new, *(old if broker == new else broker for broker in replicas[1:]))
            for which, replicas in changes.items():
                for other in places.intersection(replicas[1:]):
                    passes[replicas[0], other][which] = None
            preferred[path[0]] -= 1
            preferred[path[-1]] += 1
            yield self._take(changes)

    def _path(self, preferred: Mapping[str, int], passes: Mapping[tuple[str, str], object]) -> list[str]:
        """Return a path from a broker that is preferred too often to one that is preferred too seldom. Each
        broker on it shares a partition with the next one, and is preferred there. Empty if there is no such
        path."""
        for first in sorted(self.open, key=lambda each: (-preferred[each], each)):
            before = {first: ""}
            waiting = deque([first])
            while waiting:
                broker = waiting.popleft()
                if preferred[first] - preferred[broker] >= 2:
                    path = [broker]
                    while before[path[-1]]:
                        path.append(before[path[-1]])
                    return path[::-1]
                for other in self.open:
                    if other not in before and passes.get((broker, other)):
                        before[other] = broker
                        waiting.append(other)
        return []


def plan(streams: Iterable[Stream], brokers: Iterable[Broker]) -> Step:
    """Return the planned replicas of all partitions that have to change."""
    layout = Layout(streams, brokers)
    before = layout.replicas
    for _ in layout.steps():
        pass
    return {where: replicas for where, replicas in layout.replicas.items() if replicas != before[where]}
