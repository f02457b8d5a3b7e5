"""The calls of `client.cluster` that end an upgrade of the servers (docs/operations/upgrading.md).

Tests: tests/cli/test_cli_upgrade.py.
"""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime, timezone

from liftbridge.client._cluster.calls import OperatorCalls, value_of
from liftbridge.proto import cluster_pb2


@dataclass(frozen=True, slots=True)
class UpgradeStatus:
    """How far the upgrade to the release of the answering server has come."""

    finished: bool
    """Whether all its features are in effect. A new cluster starts like that."""
    feature_level: int
    """The feature level in effect."""
    rollback_version: str
    """The oldest release to which servers can go back; empty if they cannot."""
    outdated: tuple[str, ...]
    """The servers that still run an older release."""
    held: bool
    finish_time: datetime | None
    """When it finishes by itself, if all servers are running then. None if it does not."""
    disabled: tuple[str, ...]
    """The guarantees and features that are off until it is finished, for people."""


def upgrade_status_of(message: cluster_pb2.UpgradeStatus) -> UpgradeStatus:
    """Return the value of a message."""
    seconds = message.finish_time // 10**9
    finish_time = datetime.fromtimestamp(seconds, timezone.utc) if seconds else None
    return value_of(UpgradeStatus, message, finish_time=finish_time)


class UpgradeCalls(OperatorCalls):
    """The calls about upgrades."""

    async def finish_upgrade(self, *, timeout: float | None = None) -> UpgradeStatus:
        """Put the features of the new release into effect, which rules out a rollback. This ends a hold.

        Raises:
            RpcError: FAILED_PRECONDITION if a server still runs an older release.
        """
        request = cluster_pb2.FinishUpgradeRequest()
        return upgrade_status_of((await self._call("FinishUpgrade", request, timeout)).upgrade)

    async def hold_upgrade(self, *, timeout: float | None = None) -> UpgradeStatus:
        """Keep a rollback possible until `finish_upgrade`. Requests for new features fail in the meantime.

        Raises:
            RpcError: FAILED_PRECONDITION if the upgrade is finished.
        """
        request = cluster_pb2.HoldUpgradeRequest()
        return upgrade_status_of((await self._call("HoldUpgrade", request, timeout)).upgrade)
