"""Consumer groups: members, positions and lag, and how the lag has developed while somebody watched."""

from __future__ import annotations

import time
from dataclasses import asdict

import anyio

from liftbridge.client import ConsumerGroup, ConsumerGroups
from liftbridge.console.answers import RefusedError
from liftbridge.console.history import ManySeries
from liftbridge.console.watch import Watch

FRESH_SECONDS = 2.0
"""All browsers get the same answer for so long."""


class Groups:
    """What was seen of the groups last."""

    def __init__(self, watch: Watch) -> None:
        self._watch = watch
        self._found: ConsumerGroups | None = None
        self._at = self._took = 0.0
        self._turn = anyio.Lock()
        self._lags = ManySeries(("lag",))

    async def latest(self, *, fresh: bool = False) -> ConsumerGroups:
        """The groups. Raises LiftbridgeError when the server does not tell them."""
        async with self._turn:
            age = time.monotonic() - self._at
            if self._found is None or fresh or age > max(FRESH_SECONDS, 10 * self._took):
                begun = time.monotonic()
                self._found = await self._watch.client.cluster.groups()
                self._at = time.monotonic()
                self._took = self._at - begun
                points: dict[object, dict[str, float | None]] = {
                    name: {"lag": float(group.lag)} for name, group in self._found.groups.items()
                }
                self._lags.add(time.time(), points)
            return self._found

    def forget(self) -> None:
        """Something was changed: ask again."""
        self._at = 0.0

    async def list_document(self, search: str, first: int, count: int) -> dict[str, object]:
        """A part of the list, the greatest lag first."""
        found = await self.latest()
        words = search.lower().split()
        rows = [
            group
            for group in found.groups.values()
            if all(word in "\n".join((group.id, *streams_of(group))).lower() for word in words)
        ]
        rows.sort(key=lambda group: (-group.lag, group.id))
        return {
            "found": len(rows),
            "all": len(found.groups),
            "first": first,
            "incomplete": found.incomplete or None,
            "rows": [_row(group) for group in rows[first : first + count]],
        }

    async def document(self, name: str, first: int, count: int) -> dict[str, object]:
        group = (await self.latest()).groups.get(name) or (await self.latest(fresh=True)).groups.get(name)
        if group is None:
            raise RefusedError(
                404, f"there is no group {name!r}", "A group exists while it has members or stored positions."
            )
        readers = {
            (stream, partition): member.id
            for member in group.members
            for stream, partitions in member.streams.items()
            for partition in partitions
        }
        return {
            "group": _row(group),
            "members": [asdict(member) for member in group.members],
            "found": len(group.positions),
            "first": first,
            "positions": [
                asdict(each) | {"member": readers.get((each.stream, each.partition))}
                for each in sorted(
                    group.positions, key=lambda each: (-(each.lag or 0), each.stream, each.partition)
                )[first : first + count]
            ],
            "lags": self._lags.document(name),
        }


def streams_of(group: ConsumerGroup) -> list[str]:
    """What the members want to read, or where the group has positions."""
    wanted = {stream for member in group.members for stream in member.streams}
    return sorted(wanted | {position.stream for position in group.positions})


def _row(group: ConsumerGroup) -> dict[str, object]:
    known = any(position.lag is not None for position in group.positions)
    return {
        "id": group.id,
        "members": len(group.members),
        "streams": streams_of(group),
        "partitions": len(group.positions),
        "coordinator": group.coordinator or None,
        "epoch": group.epoch,
        "lag": group.lag if known else None,
        "unknown": sum(position.lag is None for position in group.positions),
    }
