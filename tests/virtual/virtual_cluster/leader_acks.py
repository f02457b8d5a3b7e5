"""Decides whether the loss of a message that was acked with the policy LEADER is excused.

This applies only to a stream that has opted out with the durability `standard`. No other stream may lose one.

Invariant: it is excused only if a server that led the stream at about that time has died or was cut off from
another server. A slow, full or stuck server, a planned stop and an operator's command excuse nothing.
"""

from __future__ import annotations

from collections.abc import Mapping

from virtual_cluster.cluster import Cluster
from virtual_cluster.steps import leaderships
from virtual_cluster.world import world

# A deposed leader acks until its lease ends, and a congested link can hold back a message for long.
SECONDS_BEFORE, SECONDS_AFTER = 5, 30


def unexcused_losses(cluster: Cluster, lost: Mapping[bytes, float]) -> list[str]:
    """Return a finding for each lost message whose leader was alive. `lost` has the times of their acks."""
    began = [(float(line.split()[0]), line.split()[1]) for line in leaderships(since=0)]
    findings = []
    for value, acked_at in lost.items():
        since, until = acked_at - SECONDS_BEFORE, acked_at + SECONDS_AFTER
        leaders = [name for at, name in began if at <= since][-1:]
        leaders += [name for at, name in began if since < at <= until]
        if not any(_was_gone(cluster, name, acked_at, until) for name in leaders):
            findings.append(
                f"{value[:20]!r} was acked with the policy LEADER at {acked_at:.3f} s and is lost, although "
                f"none of its leaders has died or was cut off: {', '.join(leaders)}"
            )
    return findings


def _was_gone(cluster: Cluster, name: str, since: float, until: float) -> bool:
    # An ack can reach its client a moment after the death of its leader.
    outages = [*cluster.deaths[name], *world.network.cut_periods(name, cluster.others(name))]
    return any(begin <= until and end >= since - 1 for begin, end in outages)
