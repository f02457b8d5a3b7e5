"""The method of `client.cluster` that asks whether a client may do something (docs/operations/roles.md)."""

from __future__ import annotations

from dataclasses import dataclass

from liftbridge.client._cluster.calls import ClusterMixinBase, dataclass_of
from liftbridge.proto import cluster_pb2


@dataclass(frozen=True, slots=True)
class AccessDecision:
    """Whether a server would allow one call."""

    rpc: str
    allowed: bool
    reason: str
    """The grant or the line of the policy file that decides, or the grant that is missing."""


class ClusterAccessCheckMixin(ClusterMixinBase):
    """The method of `Cluster` that explains authorization."""

    async def check_access(
        self,
        client: str,
        action: str,
        stream: str = "",
        *,
        group: str = "",
        subject: str = "",
        timeout: float | None = None,
    ) -> tuple[AccessDecision, ...]:
        """Return whether a client may make some calls, and why. Only administrators may ask about others.

        Args:
            action: A role, which stands for the main calls of its job, or the name of an RPC.
        """
        request = cluster_pb2.CheckAccessRequest(
            client=client, action=action, stream=stream, group=group, subject=subject
        )
        response = await self._call("CheckAccess", request, timeout)
        return tuple(dataclass_of(AccessDecision, each) for each in response.decisions)
