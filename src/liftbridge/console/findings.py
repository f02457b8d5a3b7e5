"""Derives the cluster's problems from a snapshot, each with its location, start time and advice.

Partitions that share a cause are merged into one finding. Partitions that are under-replicated only because a
server is down are reported in that server's finding.

A state that an operator requested, such as a drained server, is not a fault. It has the level `note`, and its
finding explains how to end it.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass

from liftbridge.admin.formatting import listed
from liftbridge.admin.upgrade import describe_upgrade
from liftbridge.client import BrokerState, ClusterStatus, Metadata, PartitionStatus, Problem
from liftbridge.console.command_line import CommandLine, switch
from liftbridge.console.snapshot import ClusterSnapshot

LEVELS = ("bad", "warn", "note")
_MAX_NAMED_PARTITIONS = 20

# Display texts, by cause, for problems that affect only some messages of a working partition, and for
# mirroring problems.
_PARTITION_PROBLEMS = {
    "log_damaged": "damaged messages",
    "replicas_differ": "replicas with different messages",
    "ids_forgotten": "forgotten message ids",
    "mirror_unreachable": "a source that cannot be read",
    "mirror_refused": "no login at the source",
    "mirror_source_gone": "a source that was deleted",
    "mirror_diverged": "messages that the source has lost or deleted",
    "mirror_stopped": "stopped copying the source",
    "mirror_state_stale": "consumer state that is not copied",
}


@dataclass(frozen=True)
class HealthFinding:
    """A problem or noteworthy state of the cluster, as shown on the overview page."""

    key: str
    """Identifies the finding across polls."""
    level: str
    title: str
    detail: str = ""
    advice: str = ""
    command: CommandLine | None = None
    """A command that helps to resolve the finding."""
    since: float = 0.0
    """The start time in seconds since the epoch, or 0 if no server knows it."""
    partitions: tuple[tuple[str, int], ...] = ()
    """A sample of the affected partitions."""
    server: str = ""
    queues: tuple[tuple[str, str], ...] = ()
    """A sample of the affected queues, as pairs of stream and group."""


def findings_of(snapshot: ClusterSnapshot) -> tuple[HealthFinding, ...]:
    """Return the findings of a snapshot, the most severe first."""
    status = snapshot.status
    found = list(_of_metadata(snapshot.metadata) if status is None else _of_status(status))
    return tuple(sorted(found, key=lambda finding: LEVELS.index(finding.level)))


def level_of(findings: Iterable[HealthFinding]) -> str:
    """Return the most severe level among the findings, or `good` if none is a problem."""
    levels = {finding.level for finding in findings}
    return next((level for level in ("bad", "warn") if level in levels), "good")


def counted(count: int, word: str) -> str:
    """Format a count with thousands separators and its noun: `1 server`, `2 servers`."""
    return f"{count:,} {word}{'' if count == 1 else 's'}"


def sentence_start(stream: str, partitions: Sequence[int], *, past: bool = False) -> str:
    """Return the start of a sentence, such as `Partition 1 of orders is` or `Stream orders is`."""
    one, several = ("was", "were") if past else ("is", "are")
    if not partitions:
        return f"Stream {stream} {one}"
    numbers = ", ".join(map(str, partitions[:5])) + (", …" if len(partitions) > 5 else "")
    word, verb = ("Partition", one) if len(partitions) == 1 else ("Partitions", several)
    return f"{word} {numbers} of {stream} {verb}"


# -- servers that report their health ------------------------------------------------------------------


def _of_status(status: ClusterStatus) -> Iterator[HealthFinding]:
    if not status.controller:
        yield HealthFinding(
            "no-controller",
            "bad",
            "No controller",
            "Without a controller, no stream can be created or changed, and no failed leader can be "
            "replaced.",
            "Start servers until a majority of the voting servers is running.",
        )
    away = {broker.id for broker in status.brokers if broker.state is BrokerState.FENCED}
    explained = _explained_by(status, away)
    for server in sorted(away):
        effect = ""
        if explained:
            verb = "lacks" if explained == 1 else "lack"
            effect = f" {counted(explained, 'partition')} {verb} an in-sync replica until it is back."
        yield HealthFinding(
            f"away:{server}",
            "bad" if status.offline or status.under_min_isr else "warn",
            f"{server} is away",
            f"The other servers cannot reach it, or it has not caught up yet.{effect}",
            "Restart it, or check its log. If it is gone for good, remove it:",
            CommandLine("cluster remove", (server,)),
            server=server,
        )
    yield from _problems_of_servers(status)
    yield from _partitions(status, explained=bool(explained))
    yield from _risks(status)
    yield from _notices(status)
    yield from _quotas(status)
    yield from _operations_in_progress(status)
    yield from _of_upgrade(status)


def _explained_by(status: ClusterStatus, away: set[str]) -> int:
    """Return the number of under-replicated partitions if the `away` servers explain them all, else 0."""
    lacking = [each for each in status.troubled if _is_under_replicated(each)]
    if away and all(set(each.replicas) - set(each.isr) - set(each.adding) <= away for each in lacking):
        return status.under_replicated
    return 0


def _is_under_replicated(partition: PartitionStatus) -> bool:
    return bool(set(partition.replicas) - set(partition.isr) - set(partition.adding))


def _problems_of_servers(status: ClusterStatus) -> Iterator[HealthFinding]:
    """Yield server-wide problems, merging identical reports from several servers."""
    saying: dict[tuple[str, str], list[tuple[str, Problem]]] = {}
    for broker in status.brokers:
        for problem in broker.problems:
            saying.setdefault((problem.cause, problem.reason), []).append((broker.id, problem))
    for (cause, reason), said in saying.items():
        names = [name for name, _ in said]
        yield HealthFinding(
            f"server:{cause}:{reason}",
            "warn" if all(problem.stores and problem.reads for _, problem in said) else "bad",
            f"{listed(names)}: {_sentence(reason)}",
            "",
            _sentence(said[0][1].advice),
            since=_earliest(problem for _, problem in said),
            server=names[0],
        )


def _partitions(status: ClusterStatus, *, explained: bool) -> Iterator[HealthFinding]:
    troubled = status.troubled
    if status.offline:
        yield _without_leader(status)
    failing: dict[str, list[tuple[PartitionStatus, Problem]]] = {}
    for partition in troubled:
        for problem in partition.problems:
            if partition.leader == problem.broker and not (problem.stores and problem.reads):
                failing.setdefault(problem.cause, []).append((partition, problem))
    for cause, pairs in failing.items():
        stores, reads = (all(getattr(problem, name) for _, problem in pairs) for name in ("stores", "reads"))
        what = "cannot be read" if stores else "cannot store messages" if reads else "cannot store or be read"
        partitions = [partition for partition, _ in pairs]
        problem = pairs[0][1]
        yield _partition_finding(
            f"failing:{cause}", "bad", partitions, what, problem, _earliest(each for _, each in pairs)
        )
    if status.under_min_isr:
        short = [each for each in troubled if each.leader and len(each.isr) < each.min_isr]
        yield HealthFinding(
            "under-min-isr",
            "bad",
            f"{counted(status.under_min_isr, 'partition')} cannot commit messages",
            "Fewer replicas are in sync than the streams require. Publishers with the ack policy ALL wait.",
            "Restart the servers that have the other replicas. This command lists them:",
            CommandLine("cluster status"),
            partitions=_named(short),
        )
    if status.under_replicated and not explained:
        lacking = [each for each in troubled if _is_under_replicated(each)]
        yield HealthFinding(
            "under-replicated",
            "warn",
            f"{counted(status.under_replicated, 'partition')} with too few replicas in sync",
            "Messages are stored. Another failure may make partitions unavailable.",
            "This resolves itself once the replicas catch up. If it persists, this command shows the "
            "affected servers:",
            CommandLine("cluster status"),
            partitions=_named(lacking),
        )
    for cause, what in _PARTITION_PROBLEMS.items():
        pairs = [
            (partition, problem)
            for partition in troubled
            for problem in partition.problems
            if problem.cause == cause and problem.reads
        ]
        if pairs:
            partitions = list(dict.fromkeys(partition for partition, _ in pairs))
            verb = "has" if len(partitions) == 1 else "have"
            since = _earliest(problem for _, problem in pairs)
            yield _partition_finding(
                f"flaw:{cause}", "warn", partitions, f"{verb} {what}", pairs[0][1], since
            )


def _without_leader(status: ClusterStatus) -> HealthFinding:
    partitions = [each for each in status.troubled if not each.leader]
    waited = sorted({server for each in partitions for server in (*each.isr, *each.eligible)})
    detail = "They cannot store messages or be read."
    if waited:
        detail += f" All their messages are on {listed(waited[:5])}."
    stream = partitions[0].stream if partitions else "STREAM"
    return HealthFinding(
        "offline",
        "bad",
        f"{counted(status.offline, 'partition')} without a leader",
        detail,
        f"Start {listed(waited[:5]) if waited else 'their servers'} again. Only if that is impossible, elect "
        "another leader. Acked messages that the new leader lacks are then lost:",
        CommandLine("cluster elect", (stream,), switch("--unclean")),
        partitions=_named(partitions),
    )


def _partition_finding(
    key: str, level: str, partitions: Sequence[PartitionStatus], what: str, problem: Problem, since: float
) -> HealthFinding:
    title = f"{counted(len(partitions), 'partition')} {what}"
    advice = _sentence(problem.advice) or "This resolves itself once the cause is removed."
    named = _named(partitions)
    return HealthFinding(key, level, title, _sentence(problem.reason), advice, since=since, partitions=named)


def _named(partitions: Iterable[PartitionStatus]) -> tuple[tuple[str, int], ...]:
    return tuple((each.stream, each.partition) for each in partitions)[:_MAX_NAMED_PARTITIONS]


def _earliest(problems: Iterable[Problem]) -> float:
    return min((problem.since for problem in problems if problem.since), default=0) / 1e9


def _sentence(text: str) -> str:
    """Capitalise a server's message and end it with a full stop."""
    text = text.strip()
    return text if not text else text[0].upper() + text[1:] + ("" if text[-1] in ".!?" else ".")


def _risks(status: ClusterStatus) -> Iterator[HealthFinding]:
    """Yield what would not survive the loss of a zone or machine."""
    for risk in status.risks:
        yield HealthFinding(
            f"risk:{risk.cause}",
            "warn" if risk.cause == "zone_shared" else "note",
            _sentence(risk.reason).rstrip("."),
            advice=_sentence(risk.advice).replace("`", ""),
            partitions=risk.partitions[:_MAX_NAMED_PARTITIONS],
        )


def _notices(status: ClusterStatus) -> Iterator[HealthFinding]:
    """Yield the non-fatal problems that servers report, such as errors in their configuration files."""
    saying: dict[str, list[str]] = {}
    for broker in status.brokers:
        for notice in broker.notices:
            saying.setdefault(notice, []).append(broker.id)
    for notice, names in saying.items():
        yield HealthFinding(f"notice:{notice}", "note", f"{listed(names)}: {notice}")


def _quotas(status: ClusterStatus) -> Iterator[HealthFinding]:
    """Yield the clients and streams that exceed a quota."""
    for broker in status.brokers:
        for each in broker.quotas:
            key = f"quota:{broker.id}:{each.quota}:{each.client}:{each.stream}:{bool(each.from_nats)}"
            if each.from_nats:
                advice = "Let these programs publish less, or through gRPC."
            else:
                advice = f"Its calls wait, and nothing is lost. If it needs more, raise {each.quota}."
            yield HealthFinding(key, "note", f"{broker.id}: {each}", "", advice, server=broker.id)


def _operations_in_progress(status: ClusterStatus) -> Iterator[HealthFinding]:
    """Yield the drains, removals and moves that are in progress."""
    for broker in status.brokers:
        if broker.state is BrokerState.DRAINING:
            yield HealthFinding(
                f"draining:{broker.id}",
                "note",
                f"{broker.id} is drained",
                f"It still leads {counted(broker.leaders, 'partition')}."
                if broker.leaders
                else "It leads nothing and can be stopped.",
                "End the drain when the maintenance is finished:",
                CommandLine("cluster drain", (broker.id,), switch("--end")),
                server=broker.id,
            )
        elif broker.state is BrokerState.REMOVING:
            yield HealthFinding(
                f"removing:{broker.id}",
                "warn" if broker.hindrance else "note",
                f"{broker.id} is being removed",
                _sentence(broker.hindrance) or f"{counted(broker.replicas, 'partition')} to move.",
                command=CommandLine("cluster remove", (broker.id,), switch("--end")),
                server=broker.id,
            )
    if status.moving or status.rebalancing:
        detail = "" if not status.rebalancing else "More moves may start until the cluster is balanced."
        end = CommandLine("cluster rebalance", (), switch("--end")) if status.rebalancing else None
        yield HealthFinding(
            "moving", "note", f"{counted(status.moving, 'partition')} moving", detail, command=end
        )


def _of_upgrade(status: ClusterStatus) -> Iterator[HealthFinding]:
    upgrade = status.upgrade
    if upgrade is None:  # the responding server is too old to report upgrades
        levels = {each.feature_level for each in status.brokers if each.state is not BrokerState.FENCED}
        if len(levels) > 1:
            behind = [each.id for each in status.brokers if each.feature_level == status.feature_level]
            verb = "runs" if len(behind) == 1 else "run"
            detail = f"{listed(behind)} {verb} an older version than the others."
            yield HealthFinding("upgrade", "note", "An upgrade is under way", detail)
    elif not upgrade.finished:
        detail = " ".join(describe_upgrade(upgrade)).replace("`", "")
        finish = None if upgrade.outdated else CommandLine("cluster upgrade finish")
        yield HealthFinding("upgrade", "note", "The upgrade is not finished", detail, command=finish)


# -- other servers -------------------------------------------------------------------------------------


def _of_metadata(metadata: Metadata) -> Iterator[HealthFinding]:
    """Derive findings from leaders and ISRs alone, for servers without a status call (the Go original)."""
    every = [(name, each) for name, info in metadata.streams.items() for each in info.partitions.values()]
    offline = [(name, each.id) for name, each in every if not each.leader and not each.paused]
    if offline:
        yield HealthFinding(
            "offline",
            "bad",
            f"{counted(len(offline), 'partition')} without a leader",
            "They cannot store messages or be read.",
            "Start the servers that have their replicas.",
            partitions=tuple(offline[:_MAX_NAMED_PARTITIONS]),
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
            partitions=tuple(lacking[:_MAX_NAMED_PARTITIONS]),
        )
