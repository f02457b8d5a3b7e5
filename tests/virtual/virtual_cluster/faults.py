"""The faults of the matrix: how each begins and ends, and how long it may stop the cluster.

Invariant: `outage` is the limit for a cluster of at least three servers that has no other fault.
"""

from __future__ import annotations

import shutil
from collections.abc import Callable
from dataclasses import dataclass

from virtual_cluster.cluster import Cluster
from virtual_cluster.disk import JOURNAL, LOGS

Action = Callable[[Cluster, str], None]


@dataclass(frozen=True)
class Fault:
    begin: Action
    end: Action
    outage: float  # seconds until the other servers ack again


def _lose_disk(cluster: Cluster, name: str) -> None:
    cluster.kill(name)
    shutil.rmtree(cluster.directories[name])


def _lose_power(cluster: Cluster, name: str) -> None:
    """Nothing closes the connections of a machine without power."""
    cluster.network.cut(name, *cluster.others(name), cluster.nats, "client")
    cluster.kill(name, power_lost=True)


def _restore_power(cluster: Cluster, name: str) -> None:
    cluster.network.heal(name)
    cluster.start(name)


def _restart(cluster: Cluster, name: str) -> None:
    if cluster.is_alive(name):
        cluster.kill(name)
    cluster.start(name)


def _repair_disk(cluster: Cluster, name: str) -> None:
    cluster.disks[name].repair()


def _repair_disk_and_restart(cluster: Cluster, name: str) -> None:
    """A failed sync of the metadata journal is final."""
    _repair_disk(cluster, name)
    _restart(cluster, name)


def _cut_outgoing(cluster: Cluster, name: str) -> None:
    for other in cluster.others(name):
        cluster.network.cut_one_way(name, other)


def _cut_incoming(cluster: Cluster, name: str) -> None:
    for other in cluster.others(name):
        cluster.network.cut_one_way(other, name)


def _cut_one_link(cluster: Cluster, name: str) -> None:
    following = cluster.names[(cluster.names.index(name) + 1) % len(cluster.names)]
    cluster.network.cut(name, following)


def _heal(cluster: Cluster, name: str) -> None:
    cluster.network.heal(name)


def _heal_nats(cluster: Cluster, name: str) -> None:
    cluster.network.heal(name, cluster.nats)


FAULTS = {
    "kill": Fault(Cluster.kill, _restart, 10),
    "stop": Fault(Cluster.stop, _restart, 10),
    "pause": Fault(Cluster.pause, Cluster.resume, 10),
    "power-loss": Fault(_lose_power, _restore_power, 10),
    "lost-disk": Fault(_lose_disk, _restart, 10),
    "cut-off": Fault(Cluster.cut_off, _heal, 10),
    "cut-from-servers": Fault(lambda cluster, name: cluster.cut_off(name, keep_nats=True), _heal, 10),
    "cut-outgoing": Fault(_cut_outgoing, _heal, 10),
    "cut-incoming": Fault(_cut_incoming, _heal, 10),
    "cut-one-link": Fault(_cut_one_link, _heal, 20),  # a follower may lag for 15 s
    "nats-refused": Fault(Cluster.lose_nats, _heal_nats, 12),
    "nats-silent": Fault(lambda cluster, name: cluster.lose_nats(name, "silent"), _heal_nats, 12),
    "syncs-hang": Fault(lambda cluster, name: cluster.disks[name].hang(), _repair_disk, 20),
    "log-syncs-hang": Fault(lambda cluster, name: cluster.disks[name].hang(only=LOGS), _repair_disk, 20),
    "journal-syncs-hang": Fault(
        lambda cluster, name: cluster.disks[name].hang(only=JOURNAL), _repair_disk, 20
    ),
    "syncs-fail": Fault(lambda cluster, name: cluster.disks[name].fail(), _repair_disk_and_restart, 20),
    "log-syncs-fail": Fault(lambda cluster, name: cluster.disks[name].fail(only=LOGS), _repair_disk, 20),
    "journal-syncs-fail": Fault(
        lambda cluster, name: cluster.disks[name].fail(only=JOURNAL), _repair_disk_and_restart, 20
    ),
}
