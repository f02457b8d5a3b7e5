"""Selects, orders and renders the findings of `admin/health.py` for the console."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence

from liftbridge.admin.health import HealthFinding, findings_of
from liftbridge.client import Metadata
from liftbridge.console.snapshot import ClusterSnapshot
from liftbridge.console.wording import counted
from liftbridge.protocol.conditions import StatusCondition
from liftbridge.protocol.names import RESERVED_NAMES

LEVELS = ("bad", "warn", "note")
_MAX_NAMED_PARTITIONS = 20
# The keys of the overview's own notes on queues (`queues.py`), and the causes in the status that they repeat.
_REPEATED_CAUSES = {"no-workers": StatusCondition.NO_WORKER, "dead-jobs": StatusCondition.JOBS_DYING}


def shown_findings(snapshot: ClusterSnapshot) -> tuple[HealthFinding, ...]:
    """Return the findings of a snapshot without their consequences, the most severe first."""
    found = _of_metadata(snapshot.metadata) if snapshot.status is None else findings_of(snapshot.status)
    causes = (finding for finding in found if not finding.is_consequence)
    return tuple(sorted(causes, key=lambda finding: LEVELS.index(finding.level)))


def with_notes(findings: Iterable[HealthFinding], notes: Sequence[HealthFinding]) -> list[HealthFinding]:
    """Add notes on queues. They have numbers and links, and so replace the findings that they repeat."""
    keys = {note.key for note in notes}
    repeated = tuple(f"unattended:{cause.label}:" for key, cause in _REPEATED_CAUSES.items() if key in keys)
    return [*(finding for finding in findings if not finding.key.startswith(repeated)), *notes]


def level_of(findings: Iterable[HealthFinding]) -> str:
    """Return the most severe level among the findings, or `good` if none is a problem."""
    levels = {finding.level for finding in findings}
    return next((level for level in ("bad", "warn") if level in levels), "good")


def finding_document(finding: HealthFinding, connection: Sequence[str]) -> dict[str, object]:
    partitions = finding.partitions[:_MAX_NAMED_PARTITIONS]
    return {
        "key": finding.key,
        "level": finding.level,
        "title": finding.title,
        "detail": finding.detail,
        "advice": finding.advice,
        "command": None if finding.command is None else finding.command.line(connection),
        "since": finding.since * 1000,
        "partitions": [{"stream": stream, "partition": number} for stream, number in partitions],
        "streams": _stream_documents(finding.partitions),
        "server": finding.server or None,
        "queues": [{"stream": stream, "group": group} for stream, group in finding.queues],
    }


def _stream_documents(partitions: Iterable[tuple[str, int]]) -> list[dict[str, object]]:
    """Group partitions by stream, so that one large stream hides no other. Internal streams come last."""
    numbers: dict[str, list[int]] = defaultdict(list)
    for stream, number in partitions:
        numbers[stream].append(number)
    names = sorted(numbers, key=lambda name: (name in RESERVED_NAMES, name))[:_MAX_NAMED_PARTITIONS]
    return [{"name": name, "partitions": numbers[name]} for name in names]


def _of_metadata(metadata: Metadata) -> Iterator[HealthFinding]:
    """Derive findings from leaders and ISRs alone, for the original server, which has no status call."""
    every = [(name, each) for name, info in metadata.streams.items() for each in info.partitions.values()]
    offline = [(name, each.id) for name, each in every if not each.leader and not each.paused]
    if offline:
        yield HealthFinding(
            "offline",
            "bad",
            f"{counted(len(offline), 'partition')} without a leader",
            "They cannot store messages or be read.",
            "Start the servers that have their replicas.",
            partitions=tuple(offline),
        )
    lacking = [
        (name, each.id) for name, each in every if len(each.isr) < len(each.replicas) and not each.paused
    ]
    if lacking:
        yield HealthFinding(
            "under-replicated",
            "warn",
            f"{counted(len(lacking), 'partition')} with too few replicas in sync",
            "Messages are stored. Another failure may make partitions unavailable.",
            "Check that all servers are running.",
            partitions=tuple(lacking),
        )
