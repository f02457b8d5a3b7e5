"""Records what the members of one consumer group handle, and finds violations of the group's guarantees.

Invariants:
- A message is handled once a handler has finished it.
- Unless all repeats are allowed, a message may be handled again only if the member that handled it last was
  excused before its position was seen to be stored.
- A hung member may overlap with others, and messages of a deleted stream do not count.
- The ledger learns only what the members' programs see, and the positions that any client can fetch.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import NamedTuple

from virtual_cluster.world import world


class Place(NamedTuple):
    partition: int
    offset: int
    timestamp: int  # distinguishes the messages of a recreated stream


class GroupLedger:
    def __init__(self, *, allows_repeats: bool) -> None:
        self.findings: list[str] = []
        self.counts: Counter[str] = Counter()
        self.first_unhandled: Counter[int] = Counter()
        self.deleted_at = 0  # when the previous stream of this name was deleted, in nanoseconds
        self.hung: set[str] = set()
        self._allows_repeats = allows_repeats
        self._unstored: dict[Place, str] = {}  # with the member that has handled each
        self._repeatable: set[Place] = set()
        self._in_handler: dict[str, set[int]] = {}
        # For members that get notices: who else has handled each partition since it was assigned.
        self._others: dict[str, dict[int, set[str]]] = {}

    def report(self, text: str) -> None:
        world.log(f"FINDING: {text}")
        self.findings.append(f"at {world.now():.3f} s, {text}")

    def assign(self, member: str, partition: int) -> None:
        world.log(f"gets partition {partition}", member)
        self._others.setdefault(member, {})[partition] = set()

    def revoke(self, member: str, partition: int) -> None:
        world.log(f"loses partition {partition}", member)
        self._others.setdefault(member, {}).pop(partition, None)

    def forget(self, member: str) -> None:
        self._in_handler.pop(member, None)
        self._others.pop(member, None)
        self.hung.discard(member)

    def excuse(self, member: str) -> None:
        """Allow one repeat of what a member has handled and may not have stored."""
        self._repeatable.update(place for place, handler in self._unstored.items() if handler == member)

    def note_hung(self, member: str) -> None:
        world.log("hangs", member)
        self.hung.add(member)
        self.excuse(member)

    def note_deleted(self) -> None:
        self.deleted_at = world.time_ns()
        self.first_unhandled.clear()
        self._in_handler.clear()

    def _current(self, places: Iterable[Place]) -> list[Place]:
        return [place for place in places if place.timestamp > self.deleted_at]

    @contextmanager
    def handler(self, member: str, places: Iterable[Place]) -> Iterator[None]:
        partitions = set() if member in self.hung else {place.partition for place in self._current(places)}
        for partition in sorted(partitions):
            self._check_owner(member, partition)
        self._in_handler[member] = partitions
        try:
            yield
        finally:
            self._in_handler.pop(member, None)

    def _check_owner(self, member: str, partition: int) -> None:
        for other, partitions in self._in_handler.items():
            if partition in partitions:
                self.report(f"{member} and {other} handle partition {partition} at once")
        for each, assigned in self._others.items():
            if each != member:
                if partition in assigned:
                    assigned[partition].add(member)
            elif partition not in assigned:
                self.report(f"{member} handles partition {partition}, which is not assigned to it")
            elif assigned[partition]:
                self.report(f"{member} continues in partition {partition} after {min(assigned[partition])}")

    def note_handled(self, member: str, places: Iterable[Place]) -> None:
        for place in self._current(places):
            partition, offset, _ = place
            expected = self.first_unhandled[partition]
            if offset > expected:
                self.report(f"{member} skips from offset {expected} to {offset} in partition {partition}")
            if member in self.hung:
                self._repeatable.add(place)
            else:
                if offset < expected and not (self._allows_repeats or place in self._repeatable):
                    previous = self._unstored.get(place, "a stored position")
                    self.report(f"{member} repeats offset {offset} of partition {partition} after {previous}")
                self._repeatable.discard(place)
                self._unstored[place] = member
            self.counts["handled again" if offset < expected else "handled"] += 1
            self.first_unhandled[partition] = max(expected, offset + 1)

    def check_position(self, partition: int, position: int) -> None:
        unhandled = self.first_unhandled[partition]
        if position >= unhandled:
            self.report(f"position {position} of partition {partition} passes unhandled offset {unhandled}")
        for place in list(self._unstored):
            if place.partition == partition and place.offset <= position:
                del self._unstored[place]
