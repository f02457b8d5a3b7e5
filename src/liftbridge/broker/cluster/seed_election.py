"""Decides which of several seeds creates the cluster. A seed is a new server that is allowed to create one.

The seeds know neither each other nor their number, and NATS may still be connecting them. Two rules decide:

- NATS reports whether a seed is the only subscriber to discovery requests (`net/nats/presence.py`). This is
  true for at most one seed per NATS server. Every other seed unsubscribes and retries later, lowest id first.
- A seed that is about to create a cluster announces that cluster's id as a claim, and the others wait. If two
  seeds claim at once, the one with the lower server id proceeds.

How long a seed holds its claim before creating the cluster depends on which servers it might have missed. A
seed that is alone on its NATS server does not wait. It waits if there are other subscribers, because they may
be servers that are still starting. It waits longer in a NATS cluster, where the other seeds may not be
reachable yet.

If a wildcard subscriber such as a monitoring tool is present, no seed is ever the only subscriber. After
`SILENCE_SECONDS` without a claim or a member, the seed with the lowest id claims the cluster anyway.

This module is pure: times and observations are arguments, so tests can simulate them.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from enum import Enum

SILENCE_SECONDS = 3.0
# How long a seed announces that it is about to create the cluster before it does so: CROWDED_SECONDS if the
# namespace has other subscribers, NATS_CLUSTER_SECONDS if NATS itself is clustered.
CROWDED_SECONDS = 1.5
NATS_CLUSTER_SECONDS = 4.0
# A seed that has to back off waits RETRY_SECONDS, plus RANK_SECONDS for each rival seed with a lower server
# id, counting at most MAX_RANK rivals.
RETRY_SECONDS = 0.1
RANK_SECONDS = 0.4
MAX_RANK = 5
CLAIM_CHECK_INTERVAL = 0.25  # how often a seed that is about to create the cluster checks for rivals
# After this time without an announcement, another seed counts as gone.
SEED_EXPIRY = 2.5


class _ClusterBootstrapReason(Enum):
    """The reason why a seed considers itself entitled to create the cluster."""

    SOLE = "it is the only one that listens"
    SILENCE = "nobody answers"


@dataclass(frozen=True)
class BootstrapElectionDecision:
    """The next action of a seed in the election.

    Attributes:
        creates: whether to create the cluster now.
        claims: whether to announce that it is about to create the cluster.
        listens: whether to stay subscribed to discovery requests.
        pause: how long to wait for announcements before the next step, in seconds.
        reason: what the seed is waiting for.
    """

    creates: bool
    claims: bool
    listens: bool
    pause: float
    reason: str


class SeedElectionStateMachine:
    """One seed's state in the election of the server that creates the cluster.

    Arguments:
        now: the time, in seconds.
        crowded: whether the namespace had other subscribers when the seed started.
        clustered: whether its NATS server belongs to a NATS cluster.
    """

    def __init__(self, own_id: str, now: float, *, crowded: bool, clustered: bool) -> None:
        self._own_id = own_id
        self._silent_since = now
        self._claimed: tuple[_ClusterBootstrapReason, float] | None = None
        self._wait = NATS_CLUSTER_SECONDS if clustered else CROWDED_SECONDS if crowded else 0.0

    def step(self, now: float, *, sole: bool | None, rivals: Mapping[str, bool]) -> BootstrapElectionDecision:
        """Return the seed's next action.

        Arguments:
            sole: whether this seed is the only subscriber to discovery requests; None if unknown.
            rivals: the other recently announced seeds, and whether each claims the cluster.
        """
        claimants = [server_id for server_id, claims in rivals.items() if claims]
        if claimants and (self._claimed is None or min(claimants) < self._own_id):
            self._silent_since = now
            return self._yield(rivals, f"{min(claimants)} creates the cluster")
        first = all(self._own_id < server_id for server_id in rivals)
        if sole:
            basis = _ClusterBootstrapReason.SOLE
        elif first and now >= self._silent_since + SILENCE_SECONDS:
            basis = _ClusterBootstrapReason.SILENCE
        else:
            return self._yield(rivals, "looking for an existing cluster")
        if self._claimed is None or self._claimed[0] is not basis:
            self._claimed = basis, now
        wait = self._wait if basis is _ClusterBootstrapReason.SOLE else max(self._wait, CROWDED_SECONDS)
        if now >= self._claimed[1] + wait:
            return BootstrapElectionDecision(True, True, True, 0.0, "")
        return BootstrapElectionDecision(
            False, True, True, CLAIM_CHECK_INTERVAL, "looking for an existing cluster before creating one"
        )

    def _yield(self, rivals: Mapping[str, bool], reason: str) -> BootstrapElectionDecision:
        """Give up on creating the cluster for now, and back off. The seed with the lowest id retries
        first."""
        self._claimed = None
        rank = min(sum(server_id < self._own_id for server_id in rivals), MAX_RANK)
        return BootstrapElectionDecision(False, False, False, RETRY_SECONDS + rank * RANK_SECONDS, reason)
