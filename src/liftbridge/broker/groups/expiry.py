"""Removes the members that have stopped sending heartbeats to this coordinator.

A member is silent after `groups.consumer.timeout`. If it owns partitions, it may still be working on them,
so it is removed only after its work timeout has passed too.

Heartbeat times are kept only in memory. After a restart, all members have the full timeout again, so a server
outage does not expire any member. One task sleeps until the first member falls silent, and starts a task for
its removal, which a heartbeat cancels.

Invariants:
- All members of groups that this server coordinates are watched, and no others.
- A member is removed only if it is still silent when the operation is created, and never after it has
  rejoined. From then on, its heartbeats are refused.

Tests: tests/broker/groups/test_consumer_groups.py.
"""

from __future__ import annotations

import logging
from collections import OrderedDict
from dataclasses import dataclass, field

import trio

from liftbridge.broker.groups.member_changes import MemberChangeQueue
from liftbridge.broker.groups.removals import RemovalHistory
from liftbridge.core.metadata.operations import LeaveGroupOperation
from liftbridge.core.metadata.state import ClusterState
from liftbridge.protocol.metadata_errors import MetadataError
from liftbridge.protocol.reasons import Reason
from liftbridge.util.containment import contained

# If a task oversleeps by this fraction of the timeout, the process was suspended, and unread heartbeats may
# be waiting in its sockets.
SUSPENSION_FRACTION = 0.25

logger = logging.getLogger("liftbridge.groups")

MemberKey = tuple[str, str]  # group id and consumer id


@dataclass
class _Removal:
    scope: trio.CancelScope = field(default_factory=trio.CancelScope)
    is_proposed: bool = False


class MemberExpiry:
    """Watches the heartbeats of members. `timeout` is in seconds."""

    def __init__(
        self, state: ClusterState, changes: MemberChangeQueue, history: RemovalHistory, timeout: float
    ) -> None:
        self._state = state
        self._changes = changes
        self._history = history
        self._timeout = timeout
        # A watched member is in exactly one of these two. The earliest deadline comes first.
        self._deadlines: OrderedDict[MemberKey, float] = OrderedDict()
        self._silent: dict[MemberKey, _Removal] = {}
        self._renewed = trio.Event()
        self._removal_fails = False

    def renew(self, key: MemberKey) -> None:
        """Give a member the full timeout, and watch it if it is new."""
        self.forget(key)
        self._deadlines[key] = trio.current_time() + self._timeout
        self._renewed.set()

    def forget(self, key: MemberKey) -> None:
        self._deadlines.pop(key, None)
        if (removal := self._silent.pop(key, None)) is not None:
            removal.scope.cancel()

    def forget_all(self) -> None:
        for key in [*self._deadlines, *self._silent]:
            self.forget(key)

    def is_expired(self, key: MemberKey) -> bool:
        """Return whether it is too late for a member's heartbeat."""
        return key in self._silent and self._silent[key].is_proposed

    async def run(self) -> None:
        """Remove silent members until cancelled."""
        async with trio.open_nursery() as tasks:
            while True:
                while not self._deadlines:
                    self._renewed = trio.Event()
                    await self._renewed.wait()
                key, deadline = next(iter(self._deadlines.items()))
                if trio.current_time() >= deadline:
                    del self._deadlines[key]
                    self._silent[key] = _Removal()
                    tasks.start_soon(self._expire, key, self._silent[key])
                elif suspension := await self._sleep_until(deadline):
                    text = "this server was suspended for %.1f s; all consumers have the full timeout again"
                    logger.warning(text, suspension)
                    for key in list(self._deadlines):
                        self.renew(key)

    async def _sleep_until(self, deadline: float) -> float:
        """Sleep, and return for how long the process was suspended beyond the deadline, or 0."""
        await trio.sleep_until(deadline)
        delay = trio.current_time() - deadline
        return delay if delay > SUSPENSION_FRACTION * self._timeout else 0.0

    async def _expire(self, key: MemberKey, removal: _Removal) -> None:
        """Remove a silent member. If that fails, the member gets another full timeout."""
        try:
            with contained("group", f"group {key[0]!r}"), removal.scope:
                await trio.lowlevel.checkpoint_if_cancelled()
                await self._remove(key, removal)
        finally:
            if self._silent.get(key) is removal:
                self.renew(key)

    async def _remove(self, key: MemberKey, removal: _Removal) -> None:
        group = self._state.groups[key[0]]
        member = group.members[key[1]]
        work_timeout = member.work_timeout_ms / 1000 if member.revoked or group.granted(member) else 0.0
        if work_timeout and await self._sleep_until(trio.current_time() + work_timeout):
            return
        leave = LeaveGroupOperation(*key, member.joined, expired=True)

        def build() -> LeaveGroupOperation:
            if removal.scope.cancel_called:
                raise MetadataError(Reason.ABORTED, "the member is no longer silent")
            removal.is_proposed = True
            self._history.expect_expiry(leave, self._timeout + work_timeout)
            return leave

        try:
            await self._changes.commit(*key, build)
        except MetadataError as error:
            if error.code is Reason.INTERNAL and not self._removal_fails:  # once, not for every member
                logger.error("silent consumers cannot be removed: %s", error)  # noqa: TRY400
                self._removal_fails = True

    def on_leave(self, key: MemberKey) -> None:
        self.forget(key)
        self._removal_fails = False
