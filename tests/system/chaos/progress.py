"""Checks that clients make progress, and the statistics of their outages.

This module reads no clock. All times are arguments in seconds, so they may be real or virtual.
"""

from __future__ import annotations

import bisect
import statistics
import threading
from collections import defaultdict
from collections.abc import Iterable, Mapping
from itertools import pairwise
from typing import Any

# The limits with default settings, while a majority of the servers is healthy.
CLIENT_SECONDS = 30.0  # until a client with default options works again
DISK_SECONDS = 20.0  # until acks resume after the syncs of a server hang or fail
NATS_SECONDS = 10.0  # until acks resume after a leader has lost NATS
CUT_OFF_SECONDS = 10.0  # until a server that is cut off ends its subscriptions

# The two clients whose outages stand for those of the cluster.
ACKS = "acks"
SUBSCRIBER = "subscriber"


class Progress:
    """The times at which each client has succeeded. Several threads may use it at once."""

    def __init__(self) -> None:
        self._successes: defaultdict[str, list[float]] = defaultdict(list)
        self._lock = threading.Lock()

    def succeeds(self, client: str, now: float) -> None:
        """Record that a client has got an ack, a new message or a response."""
        with self._lock:
            bisect.insort(self._successes[client], now)

    def all_succeeded_since(self, clients: Iterable[str], begin: float) -> bool:
        """Return whether each of the clients has succeeded at or after a time."""
        with self._lock:
            return all(self._successes[client] and self._successes[client][-1] >= begin for client in clients)

    def outages(self, clients: Iterable[str], begin: float, end: float) -> dict[str, float]:
        """Return each client's longest time without a success in a period.

        An outage that extends beyond the period counts only up to its bounds.
        """
        found = {}
        with self._lock:
            for client in clients:
                times = self._successes[client]
                inside = times[bisect.bisect_left(times, begin) : bisect.bisect_right(times, end)]
                found[client] = max(later - earlier for earlier, later in pairwise([begin, *inside, end]))
        return found


def check_outages(outages: Mapping[str, float], limits: Mapping[str, float], when: str) -> list[str]:
    """Return a finding for each client whose outage exceeds its limit."""
    return [
        f"{when}: {client} made no progress for {outages[client]:.1f} s, and the limit is {limit:g} s"
        for client, limit in limits.items()
        if outages[client] > limit
    ]


class RecoveryTimes:
    """The outages that each kind of fault has caused."""

    def __init__(self) -> None:
        self._outages: defaultdict[str, list[Mapping[str, float]]] = defaultdict(list)

    def add(self, fault: str, outages: Mapping[str, float]) -> None:
        """Record the outages of all clients during one fault."""
        self._outages[fault].append(outages)

    def summary(self) -> dict[str, dict[str, Any]]:
        """Return the count of each fault, and the median and longest outage of each client."""
        return {
            fault: {
                "count": len(runs),
                "seconds": {client: _spread([run[client] for run in runs]) for client in runs[0]},
            }
            for fault, runs in sorted(self._outages.items())
        }

    def table(self) -> str:
        """Return the summary as a Markdown table."""
        rows = [
            "| fault | count | acks: median | longest | deliveries: median | longest | slowest client |",
            "|---|---:|---:|---:|---:|---:|---|",
        ]
        for fault, found in self.summary().items():
            seconds = found["seconds"]
            slowest = max(seconds, key=lambda client, seconds=seconds: seconds[client]["longest"])
            times = [f"{each:.1f} s" for client in (ACKS, SUBSCRIBER) for each in seconds[client].values()]
            cells = [fault, str(found["count"]), *times, f"{slowest}, {seconds[slowest]['longest']:.1f} s"]
            rows.append(f"| {' | '.join(cells)} |")
        return "\n".join(rows)


def _spread(values: list[float]) -> dict[str, float]:
    return {"median": round(statistics.median(values), 1), "longest": round(max(values), 1)}
