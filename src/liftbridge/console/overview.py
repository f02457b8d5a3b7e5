"""The overview page: the cluster's health, servers, traffic and busiest streams."""

from __future__ import annotations

import heapq
from collections.abc import Sequence

from liftbridge.admin.disk_space import fills_soon, full_in_text, trend_text
from liftbridge.admin.health import HealthFinding, has_undone_work
from liftbridge.client import BrokerState, BrokerStatus, DiskSpace
from liftbridge.console.findings import finding_document, level_of, with_notes
from liftbridge.console.poller import ClusterPoller
from liftbridge.console.responses import milliseconds
from liftbridge.console.snapshot import ClusterSnapshot
from liftbridge.console.streams import row_document
from liftbridge.protocol.conditions import StatusCondition

_BUSIEST_STREAMS = 6


def health_document(
    poller: ClusterPoller, connection: Sequence[str], notes: Sequence[HealthFinding] = ()
) -> dict[str, object]:
    """Return the health summary shown on every page. The level is `unknown` if the status is unavailable."""
    fault = poller.late
    snapshot = poller.snapshot
    findings = [finding_document(each, connection) for each in with_notes(poller.findings, notes)]
    level = level_of(poller.findings)
    status = None if snapshot is None else snapshot.status
    if level == "good" and status is None:
        level = "unknown"
    if fault is not None:
        lost = HealthFinding(
            "no-answer", fault.level, fault.title, fault.text, fault.advice, since=fault.since
        )
        findings.insert(0, finding_document(lost, connection))
        level = "bad" if level == "bad" else fault.level
    return {
        "level": level,
        "undone_work": status is not None and has_undone_work(status),
        "findings": findings,
        "time": None if snapshot is None else snapshot.time * 1000,
        "interval": poller.interval * 1000,
    }


def staleness(poller: ClusterPoller, snapshot: ClusterSnapshot) -> dict[str, object]:
    """Return the field that tells a page why and since when its snapshot has not been refreshed."""
    fault = poller.late
    if fault is None:
        return {}
    return {"stale": {"message": fault.title, "advice": fault.advice, "time": snapshot.time * 1000}}


def overview_document(
    poller: ClusterPoller,
    snapshot: ClusterSnapshot,
    connection: Sequence[str],
    notes: Sequence[HealthFinding] = (),
) -> dict[str, object]:
    """Return the overview. `notes` are additional findings that only this page shows."""
    servers = servers_of(snapshot)
    if poller.late is not None:
        servers = [server | {"state": "unknown"} for server in servers]  # the last snapshot is stale
    busiest = heapq.nlargest(
        _BUSIEST_STREAMS, snapshot.users_streams, key=lambda row: (row.rate_in, row.newest or 0)
    )
    return {
        **health_document(poller, connection, notes),
        **staleness(poller, snapshot),
        "partial": snapshot.partial,
        "missing": list(snapshot.missing),
        "totals": {"servers": len(servers), **_totals(snapshot)},
        "servers": servers,
        "traffic": poller.traffic.document(),
        "busiest": [row_document(row) for row in busiest],
    }


def _totals(snapshot: ClusterSnapshot) -> dict[str, object]:
    """Return totals over all non-internal streams, and for each the number of streams that it lacks."""
    if snapshot.partial:
        return dict.fromkeys(("streams", "partitions", "messages", "size", "in", "out"))
    rows = snapshot.users_streams
    sums: dict[str, object] = {}
    for name, values in (
        ("messages", [row.messages for row in rows]),
        ("size", [row.size for row in rows]),
        ("in", [row.known_rate_in for row in rows]),
        ("out", [row.rate_out for row in rows]),
    ):
        known = [value for value in values if value is not None]
        sums[name] = None if rows and not known else sum(known)
        sums[f"{name}_uncounted"] = len(values) - len(known)
    sums["outdated"] = sum(row.outdated for row in rows)
    sums["messages_exact"] = all(row.messages_exact for row in rows if row.messages is not None)
    return {"streams": len(rows), "partitions": sum(row.partitions for row in rows), **sums}


def servers_of(snapshot: ClusterSnapshot) -> list[dict[str, object]]:
    """Return the servers as JSON, starting with those that need attention."""
    status = snapshot.status
    if status is None:
        return [
            {
                "id": broker.id,
                "address": broker.address,
                "state": "active",
                "leaders": broker.leader_count,
                "replicas": broker.partition_count,
            }
            for broker in sorted(snapshot.metadata.brokers.values(), key=lambda broker: broker.id)
        ]
    ordered = sorted(
        status.brokers,
        key=lambda broker: (broker.state is BrokerState.ACTIVE and not _is_silent(broker), broker.id),
    )
    return [_server_document(broker) | {"disk": snapshot.disks.get(broker.id)} for broker in ordered]


def _is_silent(broker: BrokerStatus) -> bool:
    """Return whether a server has stopped responding but has not been marked as down yet."""
    causes = {each.cause for each in broker.problems}
    return broker.state is BrokerState.ACTIVE and StatusCondition.SILENT.label in causes


def _space_document(disk: DiskSpace) -> dict[str, object]:
    return {
        "free": disk.free_bytes,
        "total": disk.total_bytes,
        "trend": trend_text(disk),
        "full": full_in_text(disk),
        "urgent": fills_soon(disk) or disk.seconds_left == 0,
    }


def _server_document(broker: BrokerStatus) -> dict[str, object]:
    return {
        "id": broker.id,
        "address": ", ".join(broker.addresses),
        "rack": broker.rack or None,
        "machine": broker.machine or None,
        "state": "silent" if _is_silent(broker) else broker.state.value,
        "impairment": broker.impairment or None,
        "controller": broker.controller,
        "votes": broker.votes,
        "leaders": broker.leaders,
        "replicas": broker.replicas,
        "version": broker.version or None,
        "stored": broker.stored_bytes,
        "checked": broker.checked_bytes,
        "space": broker.disk and _space_document(broker.disk),
        "hindrance": broker.hindrance or None,
        "problems": [
            {
                "cause": problem.cause,
                "text": problem.reason,
                "advice": problem.advice,
                "since": milliseconds(problem.since),
            }
            for problem in broker.problems
        ],
    }
