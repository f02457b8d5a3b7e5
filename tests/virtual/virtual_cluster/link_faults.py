"""The ways in which the link between two servers can break."""

from __future__ import annotations

from virtual_cluster.cluster import Cluster

LINK_FAULTS = (
    "silent",
    "silent-from-first",
    "silent-from-second",
    "reset",
    "reset-from-first",
    "reset-from-second",
)


def break_link(cluster: Cluster, fault: str, first: str, second: str) -> None:
    """Drop what one server or both send to the other, or refuse the connections that they open."""
    kind, _, source = fault.partition("-from-")
    block = {"silent": cluster.network.cut_one_way, "reset": cluster.network.refuse}[kind]
    if source != "second":
        block(first, second)
    if source != "first":
        block(second, first)
