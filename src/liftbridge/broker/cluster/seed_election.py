"""Decides which of several new servers creates the cluster, when each of them may ("seeds").

The seeds know neither each other nor their number, and NATS may still be connecting them. Two facts decide:

- NATS tells a seed whether it is the only one that listens for requests to members (`net/nats/presence.py`).
  Of the seeds on one NATS server, at most one is told so. A seed that is not the only one stops listening and
  tries again later, the one with the lowest id first.
- A seed that is about to create a cluster announces the id of that cluster (`claim`), and the others wait. If
  two do so, the one with the lower server id goes on.

How long a claim lasts before the cluster is created depends on what may be hidden. A seed that is alone on
its NATS server does not wait. If others listen, one of them may be a server of a released version that
creates a cluster without a claim. In a NATS cluster, the other seeds may not be reachable yet.

Something else may listen to everything, such as a monitoring tool. Then no seed is ever the only one. After
`SILENCE_SECONDS` without a claim or a member, the one with the lowest id claims the cluster nevertheless.

Pure: times and observations are arguments, so tests simulate them.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from enum import Enum

SILENCE_SECONDS = 3.0
# How long a claim lasts before the cluster is created.
CROWDED_SECONDS = 1.5
NATS_CLUSTER_SECONDS = 4.0
# Pauses between two attempts to be the only listener.
RETRY_SECONDS = 0.1
RANK_SECONDS = 0.4
MOST_RANKS = 5  # further seeds wait as long
CLAIMED_SECONDS = 0.25  # between two checks of a claim
# After this time without an announcement, another seed counts as gone.
GONE_SECONDS = 2.5


class _Basis(Enum):
    """Why a seed may claim the cluster."""

    SOLE = "it is the only one that listens"
    SILENCE = "nobody answers"


@dataclass(frozen=True)
class Step:
    """What a seed does next.

    Attributes:
        creates: whether it creates the cluster now.
        claims: whether it announces that it is about to do so.
        listens: whether it keeps its subscription.
        pause: how long it waits for news, in seconds.
        reason: what it waits for.
    """

    creates: bool
    claims: bool
    listens: bool
    pause: float
    reason: str


class SeedElection:
    """The election, as one seed sees it.

    Arguments:
        now: the time, in seconds.
        crowded: whether anybody else in the namespace listened when it began.
        clustered: whether its NATS server belongs to a NATS cluster.
    """

    def __init__(self, own_id: str, now: float, *, crowded: bool, clustered: bool) -> None:
        self._own_id = own_id
        self._silent_since = now
        self._claimed: tuple[_Basis, float] | None = None
        self._wait = NATS_CLUSTER_SECONDS if clustered else CROWDED_SECONDS if crowded else 0.0

    def step(self, now: float, *, sole: bool | None, rivals: Mapping[str, bool]) -> Step:
        """Decide what to do.

        Arguments:
            sole: whether NATS says that nobody else listens. None if it does not say.
            rivals: the other seeds that were heard lately, and whether each claims the cluster.
        """
        claimants = [server_id for server_id, claims in rivals.items() if claims]
        if claimants and (self._claimed is None or min(claimants) < self._own_id):
            self._silent_since = now
            return self._yield(rivals, f"{min(claimants)} creates the cluster")
        first = all(self._own_id < server_id for server_id in rivals)
        if sole:
            basis = _Basis.SOLE
        elif first and now >= self._silent_since + SILENCE_SECONDS:
            basis = _Basis.SILENCE
        else:
            return self._yield(rivals, "looking for an existing cluster")
        if self._claimed is None or self._claimed[0] is not basis:
            self._claimed = basis, now
        wait = self._wait if basis is _Basis.SOLE else max(self._wait, CROWDED_SECONDS)
        if now >= self._claimed[1] + wait:
            return Step(True, True, True, 0.0, "")
        return Step(False, True, True, CLAIMED_SECONDS, "looking for an existing cluster before creating one")

    def _yield(self, rivals: Mapping[str, bool], reason: str) -> Step:
        """Let others try. The lowest id tries again first."""
        self._claimed = None
        rank = min(sum(server_id < self._own_id for server_id in rivals), MOST_RANKS)
        return Step(False, False, False, RETRY_SECONDS + rank * RANK_SECONDS, reason)
