"""Runs the election of the seed server that creates the cluster (`seed_election.py`) over NATS."""

from __future__ import annotations

import uuid

import trio

from liftbridge.broker.cluster.discovery import ServerDiscovery
from liftbridge.broker.cluster.seed_election import (
    SEED_EXPIRY,
    BootstrapElectionDecision,
    SeedElectionStateMachine,
)
from liftbridge.net.nats.presence import SubscriberPresenceProbe


class SeedElectionRunner:
    """Runs the seed election for this server over NATS.

    Call `begin` before subscribing to announcements, then `step` until a cluster is found or created.

    Attributes:
        claim: the id of the cluster that it is about to create, or None.
    """

    def __init__(self, own_id: str, presence: SubscriberPresenceProbe, discovery: ServerDiscovery) -> None:
        self.claim: uuid.UUID | None = None
        self._own_id = own_id
        self._presence = presence
        self._discovery = discovery
        self._election: SeedElectionStateMachine | None = None
        self._listens = False
        self._sole: bool | None = None
        self._resubscribe_at = 0.0  # when to subscribe to discovery requests again after backing off

    async def begin(self) -> None:
        """Check whether other servers are present, and start the election."""
        self._sole = await self._presence.subscribe()
        self._listens = True
        alone = self._sole and await self._discovery.announce_and_check_alone(self._presence)
        self._election = SeedElectionStateMachine(
            self._own_id,
            trio.current_time(),
            crowded=not alone,
            clustered=self._presence.is_clustered,
        )

    async def step(self) -> BootstrapElectionDecision:
        """Check for other seeds and return the next action."""
        assert self._election is not None, "begin() must be called first"
        now = trio.current_time()
        if self._listens or now >= self._resubscribe_at:
            self._sole = await self._presence.subscribe()
            now = trio.current_time()
        heard = self._discovery.heard_since(now - SEED_EXPIRY)
        rivals = {name: each.cluster_id is not None for name, each in heard.items() if each.seeds}
        step = self._election.step(now, sole=self._sole, rivals=rivals)
        if not step.listens and (self._listens or now >= self._resubscribe_at):
            await self._presence.unsubscribe()
            self._resubscribe_at = now + step.pause
        self._listens = step.listens
        self.claim = (self.claim or uuid.uuid4()) if step.claims else None
        return step
