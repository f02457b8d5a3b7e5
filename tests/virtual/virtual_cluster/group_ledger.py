"""Records what the members of one consumer group handle, and finds violations of the group's guarantees.

Invariants:
- A message is handled once a handler has finished it. Handling it again is allowed.
- The ledger learns only what the members' programs see, and the positions that any client can fetch.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import contextmanager

from virtual_cluster.world import world

Place = tuple[int, int]  # the partition and the offset of a message


class GroupLedger:
    def __init__(self, partitions: int) -> None:
        self.findings: list[str] = []
        self.counts: Counter[str] = Counter()
        self.first_unhandled = [0] * partitions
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

    @contextmanager
    def handler(self, member: str, partitions: set[int]) -> Iterator[None]:
        for partition in sorted(partitions):
            self._check_owner(member, partition)
        self._in_handler[member] = partitions
        try:
            yield
        finally:
            del self._in_handler[member]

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
        for partition, offset in places:
            expected = self.first_unhandled[partition]
            if offset > expected:
                self.report(f"{member} skips from offset {expected} to {offset} in partition {partition}")
            self.counts["handled again" if offset < expected else "handled"] += 1
            self.first_unhandled[partition] = max(expected, offset + 1)

    def check_position(self, partition: int, position: int) -> None:
        unhandled = self.first_unhandled[partition]
        if position >= unhandled:
            self.report(f"position {position} of partition {partition} passes unhandled offset {unhandled}")
