"""Cluster bootstrap: decides whether a server with an empty data directory creates a cluster or joins one.

As in the original Liftbridge, `clustering.raft.bootstrap.seed` makes a server create the cluster, and
`clustering.raft.bootstrap.peers` names the servers that create it together. A server with neither key joins a
cluster. Unlike the original, a server first looks for an existing cluster through `discovery.py`, and joins
it whatever its configuration says. A server with a new disk can therefore be started with its usual command.
It becomes a new Raft node, so it cannot vote twice in a term.

Several servers may be seeds and start together. They elect the one that creates the cluster
(`seed_election.py`). With `clustering.raft.bootstrap.peers`, the server with the lowest id creates the
cluster once it has found all the others and none of them belongs to a cluster. A server waits without a
timeout and reports what it is waiting for.

Invariants:
- A server joins a cluster only after it has connected to a member that confirms the cluster id. An
  announcement alone is not enough.
- No server creates a cluster in a namespace where another cluster responds, even one with a different secret.
  Both would use the same NATS subjects and mix up their cursors and events.
"""

from __future__ import annotations

import uuid
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from typing import TypeAlias

import trio

from liftbridge.broker.cluster.discovery import DISCOVERY_INTERVAL, ServerAnnouncement, ServerDiscovery
from liftbridge.broker.cluster.seeding import SeedElectionRunner
from liftbridge.broker.datadir.identity import DataDirectory
from liftbridge.broker.metadata.initial_journal import BootstrapError, JoinClusterDecision, NewClusterDecision
from liftbridge.broker.services import ServerProblem
from liftbridge.core.metadata.model import StreamRecord
from liftbridge.core.metadata.recovery import recoveries_of, replaces
from liftbridge.core.metadata.validation import RESERVED_NAMES
from liftbridge.protocol.conditions import StatusCondition

# How long a new server looks for a cluster that it can join before it reports that the only cluster it has
# found uses a different secret.
SEARCH_TIMEOUT = 3.0
# A server's announcement is ignored once it is this old. The limit allows for a slow startup.
ANNOUNCEMENT_EXPIRY = 60.0
FOREIGN_CLUSTER_CHECK_INTERVAL = 10.0
# How long after the creation of its first stream a cluster still waits for its bootstrap peers.
FORMING_SECONDS = 600
_LOOKING = "looking for an existing cluster"


class MembershipRefusedError(BootstrapError):
    """The cluster does not accept this former member: it was removed or replaced, or is too old."""


@dataclass(frozen=True)
class WaitForClusterDecision:
    """The bootstrap decision to keep waiting, for the given `reason`."""

    reason: str


Decision: TypeAlias = NewClusterDecision | JoinClusterDecision | WaitForClusterDecision


@dataclass
class ClusterSearchStatus:
    """The status of the search for a cluster. `reason` is what the server is waiting for, if anything."""

    reason: str = ""


def decide(
    own_id: str,
    *,
    seed: bool,
    peers: Collection[str],
    announced: Mapping[str, ServerAnnouncement],
    strangers: Mapping[str, ServerAnnouncement],
    looked: bool,
    elected: bool = False,
) -> Decision:
    """Decide what a server without a cluster does, from the announcements that it has received.

    Arguments:
        seed, peers: the values of `clustering.raft.bootstrap.seed` and `clustering.raft.bootstrap.peers`.
        announced, strangers: the other servers that know this server's secret, and those that do not.
        looked: whether the server has waited long enough for the announcements of existing servers.
        elected: whether this seed is the one that creates the cluster if there is none.

    Raises BootstrapError.
    """
    clusters: dict[uuid.UUID, list[str]] = {}
    for server_id, announcement in announced.items():
        if announcement.cluster_id is not None:
            clusters.setdefault(announcement.cluster_id, []).append(server_id)
    # Former members of a recovered cluster may have announced themselves before they were stopped.
    clusters = {old: ids for old, ids in clusters.items() if not any(replaces(new, old) for new in clusters)}
    if len(clusters) > 1:
        listed = "; ".join(
            f"{cluster_id} with {', '.join(sorted(servers))}" for cluster_id, servers in clusters.items()
        )
        raise BootstrapError(
            f"there are several clusters in this namespace: {listed}. Stop the servers of all but one, or "
            "give each cluster its own clustering.namespace"
        )
    for cluster_id, servers in clusters.items():
        return JoinClusterDecision(cluster_id, tuple(sorted(servers)))
    other = next((each for each in strangers.values() if each.cluster_id is not None), None)
    if other is not None and looked:
        text = (
            f"server {other.server_id} at {other.host}:{other.port} runs cluster {other.cluster_id} in this "
            "namespace, with another clustering.secret than this server"
        )
        if seed or peers:
            raise BootstrapError(
                f"{text}. A second cluster would use the same NATS subjects: correct the secret to join that "
                "cluster, or give this server a clustering.namespace of its own"
            )
        return WaitForClusterDecision(text)
    if seed:
        return NewClusterDecision() if elected else WaitForClusterDecision(_LOOKING)
    if not peers:
        return WaitForClusterDecision(
            "no cluster was found; if all servers are new, start the first one of a new cluster with "
            "--raft-bootstrap-seed"
        )
    missing = sorted(set(peers) - {own_id} - announced.keys())
    if missing:
        return WaitForClusterDecision(
            f"{', '.join(missing)} of clustering.raft.bootstrap.peers have not started yet"
        )
    first = min({*peers, own_id})
    return (
        NewClusterDecision()
        if first == own_id
        else WaitForClusterDecision(f"{first} has to bootstrap the cluster")
    )


def missing_peers(
    peers: Collection[str], registered: Collection[str], cluster_id: uuid.UUID | None
) -> Iterator[ServerProblem]:
    """Yield a problem for each bootstrap peer that has never joined.

    The first server serves clients before the others have joined, and a stream that is created meanwhile may
    get too few replicas. `registered` includes removed servers, which the configuration may still list.
    """
    if recoveries_of(cluster_id):
        return  # a recovery erases the records of all other servers, so it is unknown which ones had joined
    for peer in sorted(set(peers).difference(registered)):
        yield ServerProblem(
            StatusCondition.NOT_JOINED,
            f"{peer} of clustering.raft.bootstrap.peers has not joined the cluster",
            f"start {peer} or check its log. If it is not meant to join, remove it from that setting and "
            "restart each server that lists it",
            peer=peer,
        )


def is_in_use(streams: Iterable[StreamRecord], now_ns: int) -> bool:
    """Return whether a cluster is past its formation, after which a missing peer deserves only a notice.

    Otherwise an outdated list of peers would block every rolling restart, even the one that corrects it.
    """
    before = now_ns - FORMING_SECONDS * 10**9
    return any(stream.creation_ns < before and stream.name not in RESERVED_NAMES for stream in streams)


async def find_cluster(
    data: DataDirectory,
    discovery: ServerDiscovery,
    cluster_of: Callable[[str], Awaitable[uuid.UUID | str]],
    search: ClusterSearchStatus,
    *,
    seeding: SeedElectionRunner | None,
    peers: Collection[str],
) -> NewClusterDecision | JoinClusterDecision:
    """Wait until the server can create or join a cluster, and return which.

    `cluster_of` connects to a server and returns its cluster id, or an error message. `search` is updated
    with the reason for waiting. `seeding` is None unless this server is a seed. Raises BootstrapError.
    """
    began = trio.current_time()
    while True:
        step = None if seeding is None else await seeding.step()
        elected = step is not None and step.creates
        now = trio.current_time()
        decision = decide(
            data.server_id,
            seed=seeding is not None,
            peers=peers,
            announced=_without_claims(discovery.heard_since(now - ANNOUNCEMENT_EXPIRY)),
            strangers=discovery.strangers,
            looked=elected or now >= began + SEARCH_TIMEOUT,
            elected=elected,
        )
        if isinstance(decision, NewClusterDecision):
            return decision if seeding is None else NewClusterDecision(seeding.claim)
        if isinstance(decision, JoinClusterDecision):
            failures = []
            for server_id in decision.servers:
                cluster_id = await cluster_of(server_id)
                if cluster_id == decision.cluster_id:
                    return decision
                failures.append(
                    cluster_id if isinstance(cluster_id, str) else f"{server_id} is in another cluster"
                )
            decision = WaitForClusterDecision("; ".join(failures))
        search.reason = step.reason if step and decision.reason == _LOOKING else decision.reason
        await discovery.ask()
        with trio.move_on_after(DISCOVERY_INTERVAL if step is None else step.pause):
            await discovery.wait_for_announcement()


def _without_claims(announced: Mapping[str, ServerAnnouncement]) -> dict[str, ServerAnnouncement]:
    """Return the announcements, with the cluster id removed from those of seeds.

    A seed announces the id of a cluster that it intends to create, which cannot be joined yet.
    """
    return {
        server_id: replace(each, cluster_id=None) if each.seeds else each
        for server_id, each in announced.items()
    }
