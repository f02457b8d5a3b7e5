"""The consumer group pages: members, positions, lag, and the lag's history while a page is open."""

from __future__ import annotations

import time
from dataclasses import asdict

from liftbridge.client import ConsumerGroup, ConsumerGroups
from liftbridge.console.cache import CachedValue
from liftbridge.console.history import KeyedTimeSeries
from liftbridge.console.poller import ClusterPoller
from liftbridge.console.responses import ApiError
from liftbridge.console.search import SearchText


class ConsumerGroupCache:
    """A short-lived cache of the cluster's consumer groups, with the history of their lag."""

    def __init__(self, poller: ClusterPoller) -> None:
        self._poller = poller
        self._groups = CachedValue(self._fetch)
        self._lags = KeyedTimeSeries(("lag",))

    async def _fetch(self) -> ConsumerGroups:
        found = await self._poller.client.cluster.groups()
        lags = {name: None if _unknown_ends(each) else each.lag for name, each in found.groups.items()}
        self._lags.add(time.time(), {name: {"lag": lag} for name, lag in lags.items()})
        return found

    def invalidate(self) -> None:
        """Mark the cache as stale after a change."""
        self._groups.invalidate()

    async def list_document(self, search: str, first: int, count: int) -> dict[str, object]:
        """Return a page of the group list, sorted by descending lag."""
        found = await self._groups.get()
        text = SearchText(search)
        rows = [group for group in found.groups.values() if text.words_occur_in(group.id, *streams_of(group))]
        rows.sort(key=lambda group: (-group.lag, group.id))
        return {
            "found": len(rows),
            "all": len(found.groups),
            "first": first,
            "incomplete": found.incomplete or None,
            "rows": [_row(group) for group in rows[first : first + count]],
        }

    async def document(self, name: str, first: int, count: int) -> dict[str, object]:
        group = (await self._groups.get()).groups.get(name)
        group = group or (await self._groups.get(fresh=True)).groups.get(name)
        if group is None:
            raise ApiError(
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
                asdict(each)
                | {
                    "member": readers.get((each.stream, each.partition)),
                    "commit_time": _milliseconds(each.commit_time),
                }
                for each in sorted(
                    group.positions, key=lambda each: (-(each.lag or 0), each.stream, each.partition)
                )[first : first + count]
            ],
            "lags": self._lags.document(name),
        }


def streams_of(group: ConsumerGroup) -> list[str]:
    """Return the streams that the members subscribe to or in which the group has positions."""
    subscribed = {stream for member in group.members for stream in member.streams}
    return sorted(subscribed | {position.stream for position in group.positions})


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
        "lag_seconds": group.lag_seconds,
        "commit_time": _milliseconds(group.commit_time),
        "lost": group.lost,
        "unknown": _unknown_ends(group),
    }


def _unknown_ends(group: ConsumerGroup) -> int:
    """Count the partitions that the group's lag lacks, because their leaders do not answer."""
    return sum(position.end is None for position in group.positions)


def _milliseconds(time_ns: int | None) -> int | None:
    return None if time_ns is None else time_ns // 1_000_000
