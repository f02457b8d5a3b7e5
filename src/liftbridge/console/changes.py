"""Detects changes between two polls of the cluster, such as lost servers and new leaders.

The activity stream records only what clients requested, not what the cluster did by itself. The console
therefore detects the cluster's own changes, and keeps them in memory while it runs. Each one has the time of
the poll that detected it.
"""

from __future__ import annotations

import time
from collections import Counter, deque
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field

from liftbridge.admin.health import HealthFinding
from liftbridge.client import BrokerState, BrokerStatus, ClusterStatus
from liftbridge.console.snapshot import ClusterSnapshot
from liftbridge.console.wording import counted

MAX_CHANGES = 1000

_STATES = {
    BrokerState.FENCED: ("server-lost", "is down", "bad"),
    BrokerState.ACTIVE: ("server-active", "is up again", "good"),
    BrokerState.DRAINING: ("server-draining", "is drained", "note"),
    BrokerState.REMOVING: ("server-removing", "is being removed", "note"),
}


@dataclass(frozen=True)
class ClusterChangeEvent:
    """A change in the cluster that the console has observed."""

    kind: str
    text: str
    level: str = "note"
    server: str = ""
    stream: str = ""
    time: float = field(default_factory=time.time)


class ClusterChangeLog:
    """The most recent observed changes, oldest first."""

    def __init__(self) -> None:
        self.all: deque[ClusterChangeEvent] = deque(maxlen=MAX_CHANGES)

    def add(self, change: ClusterChangeEvent) -> None:
        self.all.append(change)

    def compare(self, before: ClusterSnapshot, now: ClusterSnapshot) -> None:
        """Record the changes of servers and leaders between two snapshots."""
        if before.status is not None and now.status is not None:
            self.all.extend(_of_servers(before.status, now.status))
        else:
            self.all.extend(_of_addresses(before, now))
        self.all.extend(_of_leaders(before, now))

    def compare_findings(self, before: Sequence[HealthFinding], now: Sequence[HealthFinding]) -> None:
        """Record problems that began or ended, except for lost servers, which `compare` already records."""
        old = {each.key: each for each in before if each.level != "note" and not each.key.startswith("away:")}
        new = {each.key: each for each in now if each.level != "note" and not each.key.startswith("away:")}
        for key in new.keys() - old.keys():
            self.add(ClusterChangeEvent("problem-began", new[key].title, new[key].level, new[key].server))
        for key in old.keys() - new.keys():
            self.add(
                ClusterChangeEvent("problem-ended", f"Resolved: {old[key].title}", "good", old[key].server)
            )


def _of_servers(before: ClusterStatus, now: ClusterStatus) -> Iterator[ClusterChangeEvent]:
    old = {broker.id: broker for broker in before.brokers}
    new = {broker.id: broker for broker in now.brokers}
    for name in new.keys() - old.keys():
        yield ClusterChangeEvent("server-joined", f"{name} has joined the cluster", "good", name)
    for name in old.keys() - new.keys():
        yield ClusterChangeEvent("server-removed", f"{name} was removed from the cluster", "note", name)
    for name in sorted(new.keys() & old.keys()):
        yield from _of_server(old[name], new[name])
    if now.controller and now.controller != before.controller:
        yield ClusterChangeEvent(
            "controller-changed", f"{now.controller} is the controller", "note", now.controller
        )


def _of_server(before: BrokerStatus, now: BrokerStatus) -> Iterator[ClusterChangeEvent]:
    if now.state is not before.state and now.state in _STATES:
        kind, text, level = _STATES[now.state]
        yield ClusterChangeEvent(kind, f"{now.id} {text}", level, now.id)
    elif now.epoch != before.epoch:
        yield ClusterChangeEvent("server-restarted", f"{now.id} was restarted", "note", now.id)


def _of_addresses(before: ClusterSnapshot, now: ClusterSnapshot) -> Iterator[ClusterChangeEvent]:
    """Yield server changes from the metadata alone, which is all that the original server provides."""
    old = before.metadata.brokers.keys()
    new = now.metadata.brokers.keys()
    for name in new - old:
        yield ClusterChangeEvent("server-joined", f"{name} is there", "good", name)
    for name in old - new:
        yield ClusterChangeEvent("server-lost", f"{name} is down", "bad", name)


def _of_leaders(before: ClusterSnapshot, now: ClusterSnapshot) -> Iterator[ClusterChangeEvent]:
    """Yield leader changes, one for each pair of old and new leader."""
    changed: Counter[tuple[str, str]] = Counter()
    example: dict[tuple[str, str], tuple[str, int]] = {}
    for name, info in now.metadata.streams.items():
        then = before.metadata.streams.get(name)
        if then is None or then.creation_timestamp != info.creation_timestamp:
            continue
        for number, partition in info.partitions.items():
            old = then.partitions.get(number)
            if old is not None and old.leader != partition.leader and not (old.paused or partition.paused):
                pair = old.leader, partition.leader
                changed[pair] += 1
                example[pair] = name, number
    for (old_leader, leader), count in changed.items():
        stream, number = example[old_leader, leader]
        what = f"Partition {number} of {stream}" if count == 1 else counted(count, "partition")
        verb = "is" if count == 1 else "are"
        instead = f" instead of {old_leader}" if old_leader else " again"
        if leader:
            text = f"{what} {verb} led by {leader}{instead}"
        else:
            text = f"{what} {'has' if count == 1 else 'have'} no leader any more"
        one = stream if count == 1 else ""
        yield ClusterChangeEvent(
            "leader-changed", text, "note" if leader else "bad", leader or old_leader, one
        )
