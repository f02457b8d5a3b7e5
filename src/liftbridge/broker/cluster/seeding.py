"""Takes part in the election of the seed that creates the cluster (`seed_election.py`), through NATS."""

from __future__ import annotations

import uuid

import trio

from liftbridge.broker.cluster.discovery import Discovery
from liftbridge.broker.cluster.seed_election import GONE_SECONDS, SeedElection, Step
from liftbridge.net.nats.presence import Presence


class Seeding:
    """A seed that looks for a cluster. Call `begin` before this server listens for announcements, and then
    `step` until a cluster is found or created.

    Attributes:
        claim: the id of the cluster that it is about to create, or None.
    """

    def __init__(self, own_id: str, presence: Presence, discovery: Discovery) -> None:
        self.claim: uuid.UUID | None = None
        self._own_id = own_id
        self._presence = presence
        self._discovery = discovery
        self._election: SeedElection | None = None
        self._listens = False
        self._sole: bool | None = None
        self._again = 0.0  # when to listen again

    async def begin(self) -> None:
        """Find out who is there already."""
        self._sole = await self._presence.hold()
        self._listens = True
        alone = self._sole and await self._discovery.nobody_hears(self._presence)
        self._election = SeedElection(
            self._own_id,
            trio.current_time(),
            crowded=not alone,
            clustered=self._presence.is_clustered,
        )

    async def step(self) -> Step:
        """Look again, and return what to do."""
        assert self._election is not None, "begin comes first"
        now = trio.current_time()
        if self._listens or now >= self._again:
            self._sole = await self._presence.hold()
            now = trio.current_time()
        heard = self._discovery.heard_since(now - GONE_SECONDS)
        rivals = {name: each.cluster_id is not None for name, each in heard.items() if each.seeds}
        step = self._election.step(now, sole=self._sole, rivals=rivals)
        if not step.listens and (self._listens or now >= self._again):
            await self._presence.release()
            self._again = now + step.pause
        self._listens = step.listens
        self.claim = (self.claim or uuid.uuid4()) if step.claims else None
        return step
