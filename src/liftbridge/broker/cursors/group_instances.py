"""Finds the members of a group by their instance id, so that a commit need not search all of them.

Invariant: the record of a group is immutable, and its index lives exactly as long as the record.
"""

from __future__ import annotations

import weakref
from collections.abc import Sequence

from liftbridge.core.metadata.groups import ConsumerGroupRecord


class GroupInstanceIndex:
    def __init__(self) -> None:
        self._by_record: dict[int, dict[str, list[str]]] = {}

    def members(self, group: ConsumerGroupRecord, instance: str) -> Sequence[str]:
        """Return the consumer ids of the members that have joined with an instance id."""
        index = self._by_record.get(id(group))
        if index is None:
            index = self._by_record[id(group)] = {}
            weakref.finalize(group, self._by_record.pop, id(group))
            for name, member in group.members.items():
                index.setdefault(member.instance, []).append(name)
        return index.get(instance, ())
