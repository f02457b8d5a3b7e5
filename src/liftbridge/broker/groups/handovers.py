"""The coordinator's part of a handover: it tells members of changes, and ends overdue revocations.

Invariant: a member's time to release a partition starts when this server sees the revocation as the
coordinator, so a restart or a new coordinator never shortens it.

Tests: tests/virtual/test_virtual_handovers.py.
"""

from __future__ import annotations

import logging
import math

import trio

from liftbridge.broker.metadata.controller import MetadataController
from liftbridge.core.metadata.groups import ConsumerGroupRecord
from liftbridge.core.metadata.operations import (
    AddPartitionsOperation,
    CreateStreamOperation,
    DeleteStreamOperation,
    Operation,
    ReleasePartitionsOperation,
)
from liftbridge.core.metadata.state import Outcome
from liftbridge.protocol.metadata_errors import MetadataError

_RETRY_DELAY = 1.0

logger = logging.getLogger("liftbridge.groups")


class HandoverSupervisor:
    """Tracks the revocations in the groups that this server coordinates, and enforces their deadlines."""

    def __init__(self, controller: MetadataController) -> None:
        self._controller = controller
        self._changes: dict[str, trio.Event] = {}
        # By group, and then by consumer id and the epoch of the revocation.
        self._deadlines: dict[str, dict[tuple[str, int], float]] = {}
        self._sleeping = trio.CancelScope()

    async def wait_for_change(self, group_id: str, epoch: int) -> None:
        """Wait until a group has another epoch, or has ended."""
        while (group := self._controller.state.groups.get(group_id)) is not None and group.epoch == epoch:
            await self._changes.setdefault(group_id, trio.Event()).wait()

    def on_operation(self, index: int, operation: Operation, outcome: Outcome) -> None:
        """Handle an applied operation."""
        if isinstance(outcome, ConsumerGroupRecord):
            self._update(outcome.group_id)
        elif isinstance(operation, CreateStreamOperation | DeleteStreamOperation | AddPartitionsOperation):
            for group in self._controller.state.groups.values():
                if group.epoch == index:
                    self._update(group.group_id)

    def on_snapshot(self) -> None:
        """Handle a snapshot, which may have changed any group."""
        for group_id in [*self._changes, *self._deadlines, *self._controller.state.groups]:
            self._update(group_id)

    def _update(self, group_id: str) -> None:
        if (changed := self._changes.pop(group_id, None)) is not None:
            changed.set()
        known = self._deadlines.pop(group_id, {})
        group = self._controller.state.groups.get(group_id)
        if group is None or group.coordinator != self._controller.broker or not group.unreleased:
            return
        now = trio.current_time()
        self._deadlines[group_id] = {
            (name, each.epoch): known.get((name, each.epoch), now + member.handover_timeout_ms / 1000)
            for name, member in group.members.items()
            for each in member.revoked
        }
        self._sleeping.cancel()

    async def run(self) -> None:
        """Release the partitions whose owners have run out of time, until cancelled."""
        while True:
            pending = (
                (deadline, group_id, *key)
                for group_id, deadlines in self._deadlines.items()
                for key, deadline in deadlines.items()
            )
            first = min(pending, default=None)
            if first is not None and first[0] <= trio.current_time():
                await self._release(*first[1:])
                continue
            with trio.CancelScope() as self._sleeping:
                await trio.sleep_until(math.inf if first is None else first[0])

    async def _release(self, group_id: str, consumer_id: str, epoch: int) -> None:
        self._deadlines[group_id][consumer_id, epoch] = trio.current_time() + _RETRY_DELAY
        member = self._controller.state.groups[group_id].members[consumer_id]
        overdue = tuple(each for each in member.revoked if each.epoch == epoch)
        try:
            await self._controller.change(
                lambda _: ReleasePartitionsOperation(group_id, consumer_id, overdue)
            )
        except MetadataError as error:
            logger.info("overdue partitions of group %s are not released yet: %s", group_id, error)
        else:
            text = (
                "consumer %s of group %s has not released its revoked partitions within %g s, and loses them"
            )
            logger.warning(text, consumer_id, group_id, member.handover_timeout_ms / 1000)
