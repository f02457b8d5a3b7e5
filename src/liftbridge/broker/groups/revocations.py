"""The coordinator's part of a handover: it ends overdue revocations.

Invariant: a member's time to release a partition starts when this server sees the revocation as the
coordinator, so a restart or a new coordinator never shortens it.

Tests: tests/virtual/test_virtual_handovers.py.
"""

from __future__ import annotations

import logging
import math
from functools import partial

import trio

from liftbridge.broker.groups.member_changes import MemberChangeQueue
from liftbridge.broker.groups.records import changed_groups
from liftbridge.broker.metadata.controller import MetadataController
from liftbridge.core.metadata.groups import GroupMemberRecord
from liftbridge.core.metadata.operations import Operation, ReleasePartitionsOperation
from liftbridge.core.metadata.state import Outcome
from liftbridge.protocol.metadata_errors import MetadataError
from liftbridge.util.containment import run_contained

_RETRY_DELAY = 1.0

logger = logging.getLogger("liftbridge.groups")


class RevocationSupervisor:
    """Tracks the revocations in the groups that this server coordinates, and enforces their deadlines."""

    def __init__(self, controller: MetadataController, changes: MemberChangeQueue) -> None:
        self._controller = controller
        self._changes = changes
        # By group, and then by consumer id and the epoch of the revocation.
        self._deadlines: dict[str, dict[tuple[str, int], float]] = {}
        self._sleeping = trio.CancelScope()

    def on_operation(self, index: int, operation: Operation, outcome: Outcome) -> None:
        """Handle an applied operation."""
        for group_id in changed_groups(self._controller.state, operation, outcome):
            self._update(group_id)

    def on_snapshot(self) -> None:
        """Handle a snapshot, which may have changed any group."""
        for group_id in [*self._deadlines, *self._controller.state.groups]:
            self._update(group_id)

    def _update(self, group_id: str) -> None:
        known = self._deadlines.pop(group_id, {})
        group = self._controller.state.groups.get(group_id)
        if group is None or group.coordinator != self._controller.broker or not group.unreleased:
            return
        now = trio.current_time()
        self._deadlines[group_id] = {
            (name, revocation.epoch): known.get(
                (name, revocation.epoch), now + member.handover_timeout_ms / 1000
            )
            for name, member in group.members.items()
            for revocation in member.revoked
        }
        self._sleeping.cancel()

    async def run(self) -> None:
        """Release the partitions whose owners have run out of time, until cancelled."""
        while True:
            pending = [
                (deadline, group_id, *key)
                for group_id, deadlines in self._deadlines.items()
                for key, deadline in deadlines.items()
            ]
            now = trio.current_time()
            if overdue := [revocation[1:] for revocation in pending if revocation[0] <= now]:
                async with trio.open_nursery() as tasks:
                    for group_id, consumer_id, epoch in overdue:
                        self._deadlines[group_id][consumer_id, epoch] = now + _RETRY_DELAY
                        member = self._controller.state.groups[group_id].members[consumer_id]
                        tasks.start_soon(
                            run_contained, "group", partial(self._release, group_id, member, epoch)
                        )
                continue
            with trio.CancelScope() as self._sleeping:
                await trio.sleep_until(min(pending)[0] if pending else math.inf)

    async def _release(self, group_id: str, member: GroupMemberRecord, epoch: int) -> None:
        consumer_id = member.consumer_id
        overdue = tuple(revocation for revocation in member.revoked if revocation.epoch == epoch)
        release = ReleasePartitionsOperation(group_id, consumer_id, overdue)
        try:
            await self._changes.commit(group_id, consumer_id, lambda: release, len(overdue))
        except MetadataError as error:
            logger.info("overdue partitions of group %s are not released yet: %s", group_id, error)
        else:
            text = (
                "consumer %s of group %s has not released its revoked partitions within %g s, and loses them"
            )
            logger.warning(text, consumer_id, group_id, member.handover_timeout_ms / 1000)
