"""The methods of `client.cluster` that finish or hold a rolling upgrade (docs/operations/upgrading.md)."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime, timezone

from liftbridge.client._cluster.calls import ClusterMixinBase, dataclass_of
from liftbridge.proto import cluster_pb2


@dataclass(frozen=True, slots=True)
class UpgradeStatus:
    """The progress of the cluster's upgrade to the release of the responding server."""

    finished: bool
    """Whether all features of the release are enabled, as they are in a new cluster."""
    feature_level: int
    """The feature level in effect."""
    rollback_version: str
    """The oldest release to which the servers can be rolled back, or empty if there is none."""
    outdated: tuple[str, ...]
    """The servers that still run an older release."""
    held: bool
    finish_time: datetime | None
    """When the upgrade finishes automatically, provided that all servers are running, or None if never."""
    disabled: tuple[str, ...]
    """Descriptions of the guarantees and features that are disabled until the upgrade is finished."""


def upgrade_status_of(message: cluster_pb2.UpgradeStatus) -> UpgradeStatus:
    seconds = message.finish_time // 10**9
    finish_time = datetime.fromtimestamp(seconds, timezone.utc) if seconds else None
    return dataclass_of(UpgradeStatus, message, finish_time=finish_time)


class ClusterUpgradeMixin(ClusterMixinBase):
    """The upgrade methods of `Cluster`."""

    async def finish_upgrade(self, *, timeout: float | None = None) -> UpgradeStatus:
        """Enable the features of the new release, even after `hold_upgrade`. This rules out a rollback.

        Raises:
            RpcError: With FAILED_PRECONDITION, if a server still runs an older release.
        """
        request = cluster_pb2.FinishUpgradeRequest()
        return upgrade_status_of((await self._call("FinishUpgrade", request, timeout)).upgrade)

    async def hold_upgrade(self, *, timeout: float | None = None) -> UpgradeStatus:
        """Keep a rollback possible until `finish_upgrade`.

        Raises:
            RpcError: FAILED_PRECONDITION if the upgrade is finished.
        """
        request = cluster_pb2.HoldUpgradeRequest()
        return upgrade_status_of((await self._call("HoldUpgrade", request, timeout)).upgrade)
