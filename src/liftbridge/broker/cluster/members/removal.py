"""Notices that this server no longer belongs to its cluster, and has to stop.

An operator may have removed it, its data directory may be outdated or belong to a replaced cluster
(`former_members.py`), or the controller may refuse its registration for good.

Invariant: a server that an operator has removed keeps running while it is a Raft voter.

Tests: tests/virtual/test_virtual_broker_removal.py, tests/virtual/test_virtual_recovery.py.
"""

from __future__ import annotations

import logging
from collections.abc import Callable

import trio

from liftbridge.broker.cluster.bootstrap import MembershipRefusedError
from liftbridge.broker.cluster.members.membership import MEMBERSHIP_POLL_INTERVAL
from liftbridge.broker.cluster.members.rejoining import RejoinState
from liftbridge.broker.cluster.registration import BrokerRegistrationTask
from liftbridge.broker.cluster.safeguards.former_members import FormerMemberGuard
from liftbridge.broker.datadir.identity import DataDirectory
from liftbridge.broker.metadata.controller import MetadataController
from liftbridge.broker.metadata.initial_journal import BootstrapError
from liftbridge.broker.periodic import next_check
from liftbridge.core.metadata.brokers import BrokerState

# After its registration is refused, a server waits this long to learn whether it was removed.
REMOVAL_NOTICE_SECONDS = 5.0

logger = logging.getLogger("liftbridge.cluster")


class RemovalWatcher:
    """Detects the end of this server's membership, and records it in the data directory."""

    def __init__(
        self, data: DataDirectory, former_members: FormerMemberGuard, rejoining: RejoinState
    ) -> None:
        self._data = data
        self._former_members = former_members
        self._revisions = former_members.revisions
        self._rejoining = rejoining
        self._controller: MetadataController | None = None
        self._registration: BrokerRegistrationTask | None = None

    def watch(self, controller: MetadataController, registration: BrokerRegistrationTask) -> None:
        """Begin to watch. Until then, `reason` is empty."""
        self._controller = controller
        self._registration = registration

    @property
    def reason(self) -> str:
        """Why this server no longer belongs to its cluster, and the remedy. Empty while it does."""
        controller = self._controller
        registration = self._registration
        if controller is None or registration is None:
            return ""
        if self._revisions.newer:
            return self._outdated_reason()
        if _is_removed(controller):
            return (
                "this server was removed from its cluster, and its replicas have moved; to use it again, "
                "give clustering.rejoin a new value, or start the server with an empty data directory"
            )
        return registration.refusal_reason

    def _outdated_reason(self) -> str:
        return self._former_members.dismissal or (
            f"another server knows a newer revision of {self._data.path}, so this directory is an outdated "
            "copy. Restart this server, and it will copy the current data from the other servers"
        )

    async def refuse_when_outdated(self) -> None:
        """Raise MembershipRefusedError once the data directory turns out to be outdated. Needs no `watch`."""
        await _poll_until(lambda: bool(self._revisions.newer))
        await self._former_members.remember_dismissal()
        raise MembershipRefusedError(self._outdated_reason())

    async def wait(self) -> str:
        """Wait until this server no longer belongs to its cluster. Returns the reason."""
        controller = self._controller
        assert controller is not None, "watch() must be called first"
        await _poll_until(lambda: bool(self.reason))
        with trio.move_on_after(REMOVAL_NOTICE_SECONDS):
            await _poll_until(lambda: bool(self._revisions.newer) or _is_removed(controller))
        await self._former_members.remember_dismissal()
        if _is_removed(controller):
            await _store(self._rejoining.mark_removed)
        return self.reason

    async def refuse_when_removed(self) -> None:
        """Wait like `wait`, and then raise the error that ends the start of this server."""
        reason = await self.wait()
        if self._rejoining.removed and self._rejoining.allowed:
            raise BootstrapError(
                "this server was removed from its cluster while it was down; start it again to join as a "
                "new member"
            )
        raise MembershipRefusedError(reason)

    async def record_membership(self) -> None:
        """Store that the cluster has accepted this server (`rejoining.py`)."""
        await _store(self._rejoining.mark_member)


def _is_removed(controller: MetadataController) -> bool:
    core = controller.consensus.core
    record = controller.state.brokers.get(controller.broker)
    # Compare the node ids too: a server that has rejoined under its old server id replays the log, and
    # must not mistake the removal of its previous Raft node for its own.
    removed = record is not None and record.state is BrokerState.REMOVED and record.node_id == core.node_id
    # While this server is still a voter, the others may need it for a majority.
    return core.removed or (removed and core.node_id not in core.members.voters)


async def _store(write: Callable[[], None]) -> None:
    try:
        await trio.to_thread.run_sync(write)
    except OSError as error:
        logger.warning("the membership of this server cannot be stored: %s", error)


async def _poll_until(condition: Callable[[], bool]) -> None:
    while True:
        if condition():
            return
        await trio.sleep_until(next_check(MEMBERSHIP_POLL_INTERVAL))
