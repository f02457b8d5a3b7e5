"""Finds the servers that can take over from this one, and passes the role of the controller to them."""

from __future__ import annotations

from collections.abc import Collection

from liftbridge.broker.cluster.cluster import ClusterMember
from liftbridge.broker.cluster.health.monitor import HealthService
from liftbridge.broker.requests import NOTHING, TEXT, PeerRequest
from liftbridge.core.metadata.broker_operations import Impairment

# `FailoverService._prove_fitness` (`service.py`) answers why the server cannot take over, or "" if it can.
PROVE_FITNESS = PeerRequest("storage.problem", NOTHING, TEXT)
# The same for a server that has no NATS itself, and so loses nothing by a successor without it.
# Release 0.9.0 does not know this request, and cannot lead without NATS anyway.
PROVE_DISK = PeerRequest("storage.disk-problem", NOTHING, TEXT)
PROOF_TIMEOUT = 1.0


class OtherServers:
    """The other servers of the cluster, as candidates for this one's work."""

    def __init__(self, cluster: ClusterMember, monitor: HealthService) -> None:
        self._monitor = monitor
        self._cluster = cluster
        self._controller = cluster.controller

    def serving(self) -> list[str]:
        brokers = self._controller.state.brokers.values()
        return [broker.id for broker in brokers if broker.serves and broker.id != self._controller.broker]

    async def fit(self, *, needs_nats: bool = False) -> Collection[str]:
        """Return the other servers that may lead and prove that they are fit, impaired ones last.

        They need NATS if this server has it, or with `needs_nats`.
        """
        proof = PROVE_FITNESS if needs_nats or self._monitor.own_condition().has_nats else PROVE_DISK
        others = sorted(self.serving(), key=self._controller.state.registry.impairment)
        responses = await self._cluster.requests.ask_all(others, proof, None, PROOF_TIMEOUT)
        return [broker for broker, problem in responses.items() if problem == ""]

    async def replacements(self, impairment: Impairment) -> Collection[str]:
        """Return the servers that may take over from this one while it has that impairment.

        A slow network delays their proofs, and makes them unready if it is the controller's. The comparison
        has shown that they are fit otherwise.
        """
        if impairment is not Impairment.SLOW_NETWORK:
            return await self.fit(needs_nats=impairment is Impairment.NO_NATS)
        registry = self._controller.state.registry
        return [broker for broker in self.serving() if not registry.impairment(broker)]

    async def pass_on_controller(self, candidates: Collection[str]) -> None:
        brokers = self._controller.state.brokers
        nodes = [brokers[broker].node_id for broker in candidates if broker in brokers]
        await self._controller.consensus.transfer_leadership(nodes)
