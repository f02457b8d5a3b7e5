"""Counts reports that the coordinator of a consumer group does not respond.

A member that has not reached its coordinator for a while reports it. When more than half of the members have
done so, another coordinator is chosen. The controller keeps the reports only in memory. Losing them in a
controller change is harmless, because members repeat their reports.

Invariants:
- Each member counts once, and only while it is a member.
- Reports about one coordinator never count against the next: a coordinator change clears them.
- Reports are dropped if none has arrived within the timeout, so that occasional ones do not add up.
- There are never more reports than members. A group's reports are dropped when its last member leaves.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from liftbridge.core.metadata.groups import ConsumerGroupRecord


@dataclass
class _CoordinatorFailureVotes:
    """The members that reported the coordinator of a group, and the time of the last report."""

    coordinator: str
    last: float
    reporters: set[str] = field(default_factory=set)


class CoordinatorFailureTracker:
    """Counts the members' reports of unresponsive group coordinators. Reports expire after `timeout`."""

    def __init__(self, timeout: float) -> None:
        self._timeout = timeout
        self._collected: dict[str, _CoordinatorFailureVotes] = {}

    def add(self, group: ConsumerGroupRecord, consumer_id: str, now: float) -> bool:
        """Record a member's report about its coordinator. Return whether a majority has reported it."""
        collected = self._collected.get(group.group_id)
        if (
            collected is None
            or collected.coordinator != group.coordinator
            or now - collected.last > self._timeout
        ):
            collected = self._collected[group.group_id] = _CoordinatorFailureVotes(group.coordinator, now)
        collected.last = now
        collected.reporters.add(consumer_id)
        collected.reporters.intersection_update(group.members)
        return 2 * len(collected.reporters) > len(group.members)

    def forget(self, group_id: str) -> None:
        """Drop a group's reports after its coordinator has changed or its last member has left."""
        self._collected.pop(group_id, None)

    def clear(self) -> None:
        """Drop all reports, because the controller has changed."""
        self._collected.clear()
