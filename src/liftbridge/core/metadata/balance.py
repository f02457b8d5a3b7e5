"""Plans how to spread replicas evenly over the servers.

The plan depends only on the cluster metadata, so every server computes the same one. The algorithm is greedy,
so a partly executed plan is already an improvement, and a new controller continues its predecessor's work
simply by planning again.

The goals, in this order:

1. Replicas leave the servers that are being removed.
2. The replicas of a partition are spread over zones, and then over machines (`topology.py`).
3. Servers have equally many replicas.
4. The partitions of one stream are spread over the servers.
5. Servers are the preferred leader of equally many partitions. This moves no data.
6. The preferred leaders of one stream are spread over the servers (`leader_balance.py`).

A server that is down or drained gets no new replicas, and keeps its existing ones until it is removed. An
unfit server gets only replicas that must move and that no other can take. If a partition has a replica on a
server that is down, the partition is moved only in order to remove a server: moving its other replicas would
not restore the lost copy, and might never finish. A partition without a leader is not moved, because there is
no replica to copy from. A paused partition is moved only for the first two goals.

Invariants:
- A step improves one goal and worsens no goal of higher priority, so the plan ends.
- No partition gets two replicas on one server, and the number of its replicas stays the same.
- Only as many replicas move as are needed to even out the servers' replica counts. Beyond that, two replicas
  swap places if this spreads a stream's partitions more evenly.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import TypeAlias

from liftbridge.core.metadata.brokers import RegisteredBroker
from liftbridge.core.metadata.leader_balance import LeaderPlanner
from liftbridge.core.metadata.model import PartitionKey, StreamRecord
from liftbridge.core.metadata.topology import Load, Topology

# One step of a plan: the new replicas of each partition that it changes, the preferred leader first.
Step: TypeAlias = Mapping[PartitionKey, tuple[str, ...]]


class ReplicaPlanner:
    """The placement of all replicas during planning. Each planned step counts as executed.

    Partitions and streams are represented by their indices, because there can be a hundred thousand of them
    and they are examined very often.

    Attributes:
        open: the servers that may get replicas.
    """

    def __init__(self, streams: Iterable[StreamRecord], brokers: Iterable[RegisteredBroker]) -> None:
        brokers = list(brokers)
        self.open = sorted(broker.id for broker in brokers if broker.serves)
        self._topology = Topology(brokers)
        self._removing = {broker.id for broker in brokers if broker.removing}
        self._keys: list[PartitionKey] = []
        self._numbers: dict[PartitionKey, int] = {}  # each partition's index, filled on first use
        self._stream_of: list[int] = []
        self._replicas: list[tuple[str, ...]] = []
        # Partitions that are not rebalanced, except to move them off a server that is being removed.
        self._fixed: set[int] = set()
        self._paused: set[int] = set()
        # For each partition that is being reassigned, the dead servers that must be replaced in its target
        # replicas.
        self._lost: dict[int, list[str]] = {}
        self._leaderless: set[int] = set()
        self._held: Counter[str] = Counter()
        self._gains: dict[tuple[str, str], int] = {}
        # The indices of the partitions on each server, keyed by server and then by stream.
        self._on: defaultdict[str, defaultdict[int, dict[int, None]]] = defaultdict(lambda: defaultdict(dict))
        dead = {broker.id for broker in brokers if not broker.alive}
        for number, stream in enumerate(streams):
            for partition in stream.partitions:
                index = len(self._keys)
                if partition.paused:
                    self._paused.add(index)
                if partition.moving or not dead.isdisjoint(partition.replicas):
                    self._fixed.add(index)
                if not partition.leader:
                    self._fixed.add(index)
                    self._leaderless.add(index)
                elif partition.moving and not self._removing.isdisjoint(partition.replicas):
                    needed = self._removing.union(partition.adding)
                    self._lost[index] = [each for each in partition.target if each in dead and each in needed]
                self._keys.append((stream.stream_id, partition.id))
                self._stream_of.append(number)
                self._replicas.append(())
                self._put(index, partition.target)

    @property
    def replicas(self) -> Step:
        """The planned replicas of all partitions."""
        return dict(zip(self._keys, self._replicas, strict=True))

    def _put(self, index: int, replicas: tuple[str, ...]) -> None:
        """Set the planned replicas of a partition."""
        before = self._replicas[index]
        stream = self._stream_of[index]
        for broker in before:
            if broker not in replicas:
                self._held[broker] -= 1
                del self._on[broker][stream][index]
                if not self._on[broker][stream]:
                    del self._on[broker][stream]
        for broker in replicas:
            if broker not in before:
                self._held[broker] += 1
                self._on[broker][stream][index] = None
        self._replicas[index] = replicas

    def _take(self, changes: Mapping[int, tuple[str, ...]]) -> Step:
        for index, replicas in changes.items():
            self._put(index, replicas)
        return {self._keys[index]: replicas for index, replicas in changes.items()}

    def _count(self, broker: str, stream: int) -> int:
        """Return the number of replicas of a stream on a server."""
        return len(self._on[broker].get(stream, ()))

    # -- one partition

    def _load(self, index: int) -> Load:
        """Return the measure of load by which servers are compared for a replica of a partition."""
        return lambda broker: (self._held[broker], self._count(broker, self._stream_of[index]))

    def _place_for(self, index: int, instead: str) -> str:
        """Return the best new server for the partition's replica on server `instead`, or "" if none fits."""
        others = [broker for broker in self._replicas[index] if broker != instead]
        return self._topology.best((each for each in self.open if each != instead), others, self._load(index))

    def _replaced(self, index: int, old: str, new: str) -> tuple[str, ...]:
        return tuple(new if broker == old else broker for broker in self._replicas[index])

    def _may_move(self, index: int, old: str, new: str) -> bool:
        """Whether a replica can move to another server without worsening the partition's spread."""
        replicas = self._replicas[index]
        topology = self._topology
        if new in replicas or new in topology.avoided or index in self._fixed or index in self._paused:
            return False
        others = [broker for broker in replicas if broker != old]
        return topology.crowding(new, others) <= topology.crowding(old, others)

    def _movable(self, stream: int, old: str, new: str) -> int | None:
        """Return a partition of `stream` whose replica on server `old` can move to `new`, or None."""
        return next((index for index in self._on[old][stream] if self._may_move(index, old, new)), None)

    def replace(self, where: PartitionKey, broker: str) -> tuple[str, ...]:
        """Move a server's replica to the best other server, if any. Return the partition's replicas."""
        index = self._number(where)
        # The replica on `broker` is already being moved away, so relocate the first planned replica instead.
        if broker not in self._replicas[index]:
            broker = self._replicas[index][0]
        if place := self._place_for(index, broker):
            self._put(index, self._replaced(index, broker, place))
        return self._replicas[index]

    def _number(self, where: PartitionKey) -> int:
        if not self._numbers:
            self._numbers = {key: number for number, key in enumerate(self._keys)}
        return self._numbers[where]

    def resized(self, where: PartitionKey, factor: int, dispensable: Sequence[str]) -> tuple[str, ...]:
        """Give a partition `factor` replicas, or as many as there are servers, and return them.

        `dispensable` lists the servers whose replicas may be dropped, in order of preference.
        """
        index = self._number(where)
        for broker in dispensable[: max(0, len(self._replicas[index]) - factor)]:
            self._put(index, tuple(each for each in self._replicas[index] if each != broker))
        while len(self._replicas[index]) < factor and (place := self._place_for(index, "")):
            self._put(index, (*self._replicas[index], place))
        return self._replicas[index]

    # -- steps

    def steps(self) -> Iterator[Step]:
        """Yield all steps of the rebalance plan in execution order."""
        yield from self.evacuation()
        yield from self.separation(self._keys)
        while step := self._even_out_brokers():
            yield step
        for stream in sorted(set(self._stream_of)):
            while step := self._spread_out(stream):
                yield step
        yield from self._leader_steps()

    def evacuation(self) -> Iterator[Step]:
        """Move replicas off the servers that are being removed, as far as other servers can take them."""
        for index, lost in self._lost.items():
            for broker in lost:
                if place := self._place_for(index, broker):
                    yield self._take({index: self._replaced(index, broker, place)})
        for going in sorted(self._removing):
            for index in [each for held in self._on[going].values() for each in held]:
                place = self._place_for(index, going)
                if place and index not in self._lost and index not in self._leaderless:
                    yield self._take({index: self._replaced(index, going, place)})

    def separation(self, partitions: Iterable[PartitionKey]) -> Iterator[Step]:
        """Move apart the replicas of some partitions that share a zone or a machine without need."""
        for index in map(self._number, partitions):
            while index not in self._fixed and (
                move := self._topology.move_apart(self._replicas[index], self.open, self._load(index))
            ):
                yield self._take({index: self._replaced(index, *move)})

    def _even_out_brokers(self) -> Step | None:
        """Move a replica from a server to another one that has at least two fewer."""
        fullest = sorted(self.open, key=lambda each: (-self._held[each], each))
        for old in fullest:
            for new in fullest[::-1]:
                if self._held[old] - self._held[new] < 2:
                    break
                index = self._best_to_move(old, new)
                if index is not None:
                    return self._take({index: self._replaced(index, old, new)})
        return None

    def _best_to_move(self, old: str, new: str) -> int | None:
        """Choose a partition to move from server `old` to `new`, or return None if none can move.

        The best choice is from the stream with the highest gain, which is the stream's replica count on `old`
        minus its count on `new`. To avoid scanning all streams for every move, they are tried round robin,
        and the search stops at the first one whose gain is at least that of the previous move.
        """
        best: tuple[int, int, int] | None = None
        for stream in self._on[old]:
            gain = self._count(old, stream) - self._count(new, stream)
            if best is None or gain > best[0]:
                index = self._movable(stream, old, new)
                if index is not None:
                    best = gain, stream, index
                    if gain >= self._gains.get((old, new), gain + 1):
                        break
        if best is None:
            return None
        self._gains[old, new], stream, index = best
        self._on[old][stream] = self._on[old].pop(stream)
        return index

    def _spread_out(self, stream: int) -> Step | None:
        """Move a replica of a stream to a server that has at least two fewer replicas of that stream.

        If this would unbalance the servers, a replica of another stream moves in the opposite direction.
        """
        fullest = sorted(self.open, key=lambda each: (-self._count(each, stream), each))
        for old in fullest:
            for new in fullest[::-1]:
                if self._count(old, stream) - self._count(new, stream) < 2:
                    break
                index = self._movable(stream, old, new)
                if index is None:
                    continue
                changes = {index: self._replaced(index, old, new)}
                if self._held[old] > self._held[new]:
                    return self._take(changes)
                back = self._swap_candidate(stream, new, old)
                if back is not None:
                    return self._take({**changes, back: self._replaced(back, new, old)})
        return None

    def _swap_candidate(self, stream: int, old: str, new: str) -> int | None:
        """Return a partition outside `stream` that can move from server `old` to `new`, or None.

        The move must not make the spread of that partition's own stream less even.
        """
        for other in self._on[old]:
            if other != stream and self._count(old, other) > self._count(new, other):
                index = self._movable(other, old, new)
                if index is not None:
                    return index
        return None

    def _leader_steps(self) -> Iterator[Step]:
        """Reorder replica lists until the preferred leaders are spread evenly."""
        leaders = LeaderPlanner(
            self._replicas, self._stream_of, self._fixed | self._paused, self.open, self._topology.avoided
        )
        return map(self._take, leaders.steps())


def plan(streams: Iterable[StreamRecord], brokers: Iterable[RegisteredBroker]) -> Step:
    """Return the planned replicas of all partitions that have to change."""
    layout = ReplicaPlanner(streams, brokers)
    before = layout.replicas
    for _ in layout.steps():
        pass
    return {where: replicas for where, replicas in layout.replicas.items() if replicas != before[where]}
