"""Writes the Grafana dashboard: `python deploy/monitoring/dashboard.py` writes grafana-dashboard.json.

People import that file into Grafana. Change it here, because a dashboard repeats itself a lot.

Tests: tests/system/deploy/test_deploy_monitoring.py.
"""

from __future__ import annotations

import json
from dataclasses import dataclass
from pathlib import Path
from typing import Any

FILE = Path(__file__).with_name("grafana-dashboard.json")
SOURCE = {"type": "prometheus", "uid": "${datasource}"}
OF = 'job=~"$job", instance=~"$instance"'
WIDTH = 24


@dataclass(frozen=True)
class Panel:
    """A panel with its queries: PromQL by the name of the series."""

    title: str
    text: str
    queries: dict[str, str]
    unit: str = "short"
    width: int = 8
    kind: str = "timeseries"
    alarm: float | None = None  # from here on a single number is red
    low: bool = False  # red below instead


def rate(metric: str, by: str = "instance") -> str:
    """Per second, summed."""
    return f"sum by ({by}) (rate({metric}{{{OF}}}[$__rate_interval]))"


def quantile(share: float, metric: str) -> str:
    """A quantile of a histogram of each server."""
    return f"histogram_quantile({share}, {rate(f'{metric}_bucket', 'instance, le')})"


def stat(title: str, text: str, query: str, **more: Any) -> Panel:
    """A single number."""
    return Panel(title, text, {"": query}, kind="stat", width=4, **more)


def cluster(trouble: str) -> str:
    """Partitions of the cluster with this trouble. All servers report the same number."""
    return f'max(liftbridge_cluster_partitions{{job=~"$job", trouble="{trouble}"}})'


def worst_groups(metric: str) -> dict[str, str]:
    query = f'topk(20, max by (group, stream) (liftbridge_group_{metric}{{job=~"$job"}}))'
    return {"{{group}}: {{stream}}": query}


LAG = 'max by (group, stream, partition) (liftbridge_group_lag{job=~"$job"})'

ROWS: dict[str, list[Panel]] = {
    "Overview": [
        stat(
            "Servers ready",
            "Servers that serve clients.",
            f"sum(liftbridge_ready{{{OF}}})",
            alarm=1,
            low=True,
        ),
        stat("Without a leader", "Partitions that nobody can use.", cluster("offline"), alarm=1),
        stat(
            "Not committing", "Partitions with too few replicas in sync.", cluster("under_min_isr"), alarm=1
        ),
        stat(
            "Lacking a replica",
            "Partitions with a replica out of sync.",
            cluster("under_replicated"),
            alarm=1,
        ),
        stat(
            "Damaged messages", "Not repaired yet.", f"sum(liftbridge_log_damaged_offsets{{{OF}}})", alarm=1
        ),
        stat("Least free disk", "Of all servers.", f"min(liftbridge_disk_free_bytes{{{OF}}})", unit="bytes"),
    ],
    "Messages": [
        Panel(
            "Messages received", "", {"{{instance}}": rate("liftbridge_messages_received_total")}, unit="cps"
        ),
        Panel("Bytes received", "", {"{{instance}}": rate("liftbridge_bytes_received_total")}, unit="Bps"),
        Panel(
            "Messages refused",
            "Publishers got a negative ack with the reason.",
            {"{{instance}}": rate("liftbridge_messages_refused_total")},
            unit="cps",
        ),
        Panel(
            "Busiest streams",
            "Only while a server has at most http.metrics.max.partitions partitions.",
            {"{{stream}}": f"topk(10, {rate('liftbridge_partition_messages_received_total', 'stream')})"},
            unit="cps",
            width=16,
        ),
        Panel("Subscriptions", "", {"{{instance}}": f"liftbridge_subscribers{{{OF}}}"}),
    ],
    "Latency": [
        Panel(
            "Time to the ack",
            "From the receipt of messages until their last ack.",
            {
                "{{instance}} 99%": quantile(0.99, "liftbridge_ack_seconds"),
                "{{instance}} 50%": quantile(0.5, "liftbridge_ack_seconds"),
            },
            unit="s",
        ),
        Panel(
            "Time of a sync",
            "The disk, 99% of the syncs.",
            {"{{instance}}": quantile(0.99, "liftbridge_sync_seconds")},
            unit="s",
        ),
        Panel(
            "Delay of the event loop",
            "99%. Above 50 ms, clients notice.",
            {"{{instance}}": quantile(0.99, "liftbridge_loop_delay_seconds")},
            unit="s",
        ),
    ],
    "Consumer groups": [
        Panel(
            "Lag",
            "Messages that a group has not handled yet.",
            {"{{group}}: {{stream}}": f"topk(20, sum by (group, stream) ({LAG}))"},
            width=16,
        ),
        Panel("Groups", "", {"groups": 'max(liftbridge_consumer_groups{job=~"$job"})'}),
        Panel(
            "Lag in seconds",
            "The age of the oldest unhandled message.",
            worst_groups("lag_seconds"),
            unit="s",
        ),
        Panel("Stuck", "A member commits nothing while messages wait.", worst_groups("stuck")),
        Panel("Lost messages", "Removed unread, in the worst partition.", worst_groups("lost_messages")),
    ],
    "Replication": [
        Panel(
            "Partitions in trouble",
            "Of the cluster.",
            {"{{trouble}}": 'max by (trouble) (liftbridge_cluster_partitions{job=~"$job"})'},
        ),
        Panel(
            "Problems",
            "Partitions that cannot store or be read, by cause.",
            {"{{instance}} {{cause}}": f"liftbridge_partitions_with_problem{{{OF}}} > 0"},
        ),
        Panel(
            "Messages to copy",
            "That replicas out of sync lack.",
            {"{{instance}}": f"liftbridge_replicas_missing_messages{{{OF}}}"},
        ),
    ],
    "Damage": [
        Panel(
            "Damage found",
            "Damaged ranges within an hour, by what has found them.",
            {"{{instance}} {{by}}": f"increase(liftbridge_log_damage_found_total{{{OF}}}[1h])"},
        ),
        Panel(
            "Messages repaired",
            "From other replicas, within an hour.",
            {"{{instance}}": f"increase(liftbridge_log_repaired_offsets_total{{{OF}}}[1h])"},
        ),
        Panel(
            "Checked",
            "Share of the stored bytes that was checked within streams.scrub.interval.",
            {
                "{{instance}}": f"liftbridge_scrub_checked_bytes{{{OF}}}"
                f" / (liftbridge_scrub_stored_bytes{{{OF}}} > 0)"
            },
            unit="percentunit",
        ),
    ],
    "Resources": [
        Panel(
            "Free disk", "", {"{{instance}}": f"liftbridge_disk_free_bytes{{{OF}}}"}, unit="bytes", width=6
        ),
        Panel("CPU", "In cores.", {"{{instance}}": rate("process_cpu_seconds_total")}, width=6),
        Panel(
            "Memory", "", {"{{instance}}": f"process_resident_memory_bytes{{{OF}}}"}, unit="bytes", width=6
        ),
        Panel(
            "Open files",
            "Share of the limit.",
            {"{{instance}}": f"process_open_fds{{{OF}}} / process_max_fds{{{OF}}}"},
            unit="percentunit",
            width=6,
        ),
        Panel("Connections of clients", "", {"{{instance}}": f"liftbridge_grpc_connections{{{OF}}}"}),
        Panel(
            "Waits for NATS",
            "Bytes that wait to be sent.",
            {"{{instance}} {{purpose}}": f"liftbridge_nats_pending_bytes{{{OF}}}"},
            unit="bytes",
        ),
        Panel(
            "Lost connections to NATS",
            "Within five minutes.",
            {"{{instance}} {{purpose}}": f"increase(liftbridge_nats_reconnects_total{{{OF}}}[5m])"},
        ),
    ],
}


def dashboard() -> dict[str, Any]:
    """The dashboard as Grafana imports it."""
    panels: list[dict[str, Any]] = []
    top = 0
    for title, row in ROWS.items():
        place = {"h": 1, "w": WIDTH, "x": 0, "y": top}
        panels.append({"type": "row", "title": title, "collapsed": False, "gridPos": place, "panels": []})
        top, left, height = top + 1, 0, 0
        for panel in row:
            if left + panel.width > WIDTH:
                top, left = top + height, 0
            height = 4 if panel.kind == "stat" else 8
            place = {"h": height, "w": panel.width, "x": left, "y": top}
            panels.append(_panel(panel, place))
            left += panel.width
        top += height
    for number, each in enumerate(panels, 1):
        each["id"] = number
    return {
        "title": "liftbridge",
        "uid": "liftbridge",
        "tags": ["liftbridge", "nats"],
        "schemaVersion": 39,
        "editable": True,
        "refresh": "30s",
        "time": {"from": "now-3h", "to": "now"},
        "timezone": "browser",
        "templating": {"list": _variables()},
        "panels": panels,
    }


def _panel(panel: Panel, place: dict[str, int]) -> dict[str, Any]:
    defaults: dict[str, Any] = {"unit": panel.unit, "min": 0}
    options: dict[str, Any] = {"tooltip": {"mode": "multi", "sort": "desc"}}
    if panel.kind == "stat":
        options = {"reduceOptions": {"calcs": ["lastNotNull"]}, "colorMode": "value", "graphMode": "area"}
        first, then = ("red", "green") if panel.low else ("green", "red")
        steps: list[dict[str, Any]] = [{"color": first, "value": None}]
        if panel.alarm is not None:
            steps.append({"color": then, "value": panel.alarm})
        defaults["thresholds"] = {"mode": "absolute", "steps": steps}
    targets = [
        {
            "datasource": SOURCE,
            "expr": query,
            "legendFormat": name or "__auto",
            "refId": chr(ord("A") + number),
        }
        for number, (name, query) in enumerate(panel.queries.items())
    ]
    return {
        "type": panel.kind,
        "title": panel.title,
        "description": panel.text,
        "datasource": SOURCE,
        "gridPos": place,
        "fieldConfig": {"defaults": defaults, "overrides": []},
        "options": options,
        "targets": targets,
    }


def _variables() -> list[dict[str, Any]]:
    source = {"name": "datasource", "label": "Data source", "type": "datasource", "query": "prometheus"}
    queries = {"job": "label_values(liftbridge_ready, job)"}
    queries["instance"] = 'label_values(liftbridge_ready{job=~"$job"}, instance)'
    chosen = {
        "type": "query",
        "datasource": SOURCE,
        "refresh": 2,
        "includeAll": True,
        "multi": True,
        "allValue": ".+",
    }
    everything = {"current": {"text": "All", "value": "$__all"}}
    variables = [
        {"name": name, "label": name.capitalize(), "query": query, **chosen, **everything}
        for name, query in queries.items()
    ]
    return [source, *variables]


def text() -> str:
    """The content of the file."""
    return json.dumps(dashboard(), indent=2) + "\n"


if __name__ == "__main__":
    FILE.write_text(text(), encoding="utf-8")
