"""What is not as it should be, made from one look: what, where, since when, and what to do.

Many partitions often have one cause, so they are one finding. A server that is away explains why partitions
lack its replica, and that becomes a part of its finding. The worst comes first.

What an operator has asked for, such as a drained server, is no fault. It has the level `note`, and says how
it ends.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass

from liftbridge.cli.clusters.upgrade import describe_upgrade
from liftbridge.cli.common.output import listed
from liftbridge.client import BrokerState, ClusterStatus, Metadata, PartitionStatus, Problem
from liftbridge.console.command_line import Command, switch
from liftbridge.console.snapshot import Snapshot

LEVELS = ("bad", "warn", "note")
_NAMED = 20
"""Partitions that a finding names; it counts all."""

# Problems with some messages of a partition that works, and those of mirrors.
_FLAWS = {
    "log_damaged": "damaged messages",
    "replicas_differ": "replicas with different messages",
    "ids_forgotten": "forgotten message ids",
    "mirror_unreachable": "a source that cannot be read",
    "mirror_refused": "no login at the source",
    "mirror_source_gone": "a source that was deleted",
    "mirror_diverged": "messages that the source has lost",
    "mirror_stopped": "stopped copying the source",
    "mirror_state_stale": "consumer state that is not copied",
}


@dataclass(frozen=True)
class Finding:
    """Something to know."""

    key: str
    """Stays the same while it lasts."""
    level: str
    title: str
    detail: str = ""
    advice: str = ""
    command: Command | None = None
    """One that helps."""
    since: float = 0.0
    """In seconds since the epoch; 0 when no server knows."""
    partitions: tuple[tuple[str, int], ...] = ()
    """Some of those that it is about."""
    server: str = ""
    queues: tuple[tuple[str, str], ...] = ()
    """Some of those that it is about, by stream and group."""


def findings_of(snapshot: Snapshot) -> tuple[Finding, ...]:
    """What one look says, the worst first."""
    status = snapshot.status
    found = list(_of_metadata(snapshot.metadata) if status is None else _of_status(status))
    return tuple(sorted(found, key=lambda finding: LEVELS.index(finding.level)))


def level_of(findings: Iterable[Finding]) -> str:
    """The worst level, `good` if nothing is wrong."""
    levels = {finding.level for finding in findings}
    return next((level for level in ("bad", "warn") if level in levels), "good")


def counted(count: int, word: str) -> str:
    """A number and its noun: `1 server`, `2 servers`."""
    return f"{count:,} {word}{'' if count == 1 else 's'}"


def subject(stream: str, partitions: Sequence[int], *, past: bool = False) -> str:
    """The beginning of a sentence on partitions, with its verb; on the whole stream if none are named."""
    one, several = ("was", "were") if past else ("is", "are")
    if not partitions:
        return f"Stream {stream} {one}"
    numbers = ", ".join(map(str, partitions[:5])) + (", …" if len(partitions) > 5 else "")
    word, verb = ("Partition", one) if len(partitions) == 1 else ("Partitions", several)
    return f"{word} {numbers} of {stream} {verb}"


# -- servers that report their health ------------------------------------------------------------------


def _of_status(status: ClusterStatus) -> Iterator[Finding]:
    if not status.controller:
        yield Finding(
            "no-controller",
            "bad",
            "No controller",
            "Nobody decides on metadata: no stream can be created or changed, no leader replaced.",
            "Start servers until more than half of those that vote are up.",
        )
    away = {broker.id for broker in status.brokers if broker.state is BrokerState.FENCED}
    explained = _explained_by(status, away)
    for server in sorted(away):
        effect = ""
        if explained:
            verb = "lacks" if explained == 1 else "lack"
            effect = f" {counted(explained, 'partition')} {verb} an in-sync replica until it is back."
        yield Finding(
            f"away:{server}",
            "bad" if status.offline or status.under_min_isr else "warn",
            f"{server} is away",
            f"The others do not hear of it, or it has not caught up yet.{effect}",
            "Start it again, or look into its log. If it is gone for good, remove it:",
            Command("cluster remove", (server,)),
            server=server,
        )
    yield from _problems_of_servers(status)
    yield from _partitions(status, explained=bool(explained))
    yield from _notices(status)
    yield from _quotas(status)
    yield from _under_way(status)
    yield from _of_upgrade(status)


def _explained_by(status: ClusterStatus, away: set[str]) -> int:
    """How many partitions lack replicas only because servers are away; 0 if some have another reason."""
    lacking = [each for each in status.troubled if _lacks(each)]
    if away and all(set(each.replicas) - set(each.isr) - set(each.adding) <= away for each in lacking):
        return status.under_replicated
    return 0


def _lacks(partition: PartitionStatus) -> bool:
    return bool(set(partition.replicas) - set(partition.isr) - set(partition.adding))


def _problems_of_servers(status: ClusterStatus) -> Iterator[Finding]:
    """What is wrong with servers as a whole; what several say is said once."""
    saying: dict[tuple[str, str], list[tuple[str, Problem]]] = {}
    for broker in status.brokers:
        for problem in broker.problems:
            saying.setdefault((problem.cause, problem.reason), []).append((broker.id, problem))
    for (cause, reason), said in saying.items():
        names = [name for name, _ in said]
        yield Finding(
            f"server:{cause}:{reason}",
            "warn" if all(problem.stores and problem.reads for _, problem in said) else "bad",
            f"{listed(names)}: {_sentence(reason)}",
            "",
            _sentence(said[0][1].advice),
            since=_earliest(problem for _, problem in said),
            server=names[0],
        )


def _partitions(status: ClusterStatus, *, explained: bool) -> Iterator[Finding]:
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
        yield _about(
            f"failing:{cause}", "bad", partitions, what, problem, _earliest(each for _, each in pairs)
        )
    if status.under_min_isr:
        short = [each for each in troubled if each.leader and len(each.isr) < each.min_isr]
        yield Finding(
            "under-min-isr",
            "bad",
            f"{counted(status.under_min_isr, 'partition')} cannot commit messages",
            "Fewer replicas are in sync than the streams demand. Publishers with the ack policy ALL wait.",
            "Bring back the servers that have the other replicas. This shows which:",
            Command("cluster status"),
            partitions=_named(short),
        )
    if status.under_replicated and not explained:
        lacking = [each for each in troubled if _lacks(each)]
        yield Finding(
            "under-replicated",
            "warn",
            f"{counted(status.under_replicated, 'partition')} with too few replicas in sync",
            "Messages are stored. Another failure may make partitions unavailable.",
            "This ends by itself when replicas have caught up. If it lasts, this shows whom to look at:",
            Command("cluster status"),
            partitions=_named(lacking),
        )
    for cause, what in _FLAWS.items():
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
            yield _about(f"flaw:{cause}", "warn", partitions, f"{verb} {what}", pairs[0][1], since)


def _without_leader(status: ClusterStatus) -> Finding:
    partitions = [each for each in status.troubled if not each.leader]
    waited = sorted({server for each in partitions for server in (*each.isr, *each.eligible)})
    detail = "They cannot store messages or be read."
    if waited:
        detail += f" All their messages are on {listed(waited[:5])}."
    stream = partitions[0].stream if partitions else "STREAM"
    return Finding(
        "offline",
        "bad",
        f"{counted(status.offline, 'partition')} without a leader",
        detail,
        f"Start {listed(waited[:5]) if waited else 'their servers'} again. Only if that is impossible, elect "
        "another leader. Acknowledged messages that it lacks are lost then:",
        Command("cluster elect", (stream,), switch("--unclean")),
        partitions=_named(partitions),
    )


def _about(
    key: str, level: str, partitions: Sequence[PartitionStatus], what: str, problem: Problem, since: float
) -> Finding:
    title = f"{counted(len(partitions), 'partition')} {what}"
    advice = _sentence(problem.advice) or "This ends by itself when the cause ends."
    named = _named(partitions)
    return Finding(key, level, title, _sentence(problem.reason), advice, since=since, partitions=named)


def _named(partitions: Iterable[PartitionStatus]) -> tuple[tuple[str, int], ...]:
    return tuple((each.stream, each.partition) for each in partitions)[:_NAMED]


def _earliest(problems: Iterable[Problem]) -> float:
    return min((problem.since for problem in problems if problem.since), default=0) / 1e9


def _sentence(text: str) -> str:
    """Words of a server as a sentence."""
    text = text.strip()
    return text if not text else text[0].upper() + text[1:] + ("" if text[-1] in ".!?" else ".")


def _notices(status: ClusterStatus) -> Iterator[Finding]:
    """Mistakes in files that stop nothing."""
    saying: dict[str, list[str]] = {}
    for broker in status.brokers:
        for notice in broker.notices:
            saying.setdefault(notice, []).append(broker.id)
    for notice, names in saying.items():
        advice = "Correct the file. The server reads it again."
        yield Finding(f"notice:{notice}", "note", f"{listed(names)}: {notice}", "", advice)


def _quotas(status: ClusterStatus) -> Iterator[Finding]:
    """Clients and streams above a quota."""
    for broker in status.brokers:
        for each in broker.quotas:
            key = f"quota:{broker.id}:{each.quota}:{each.client}:{each.stream}:{bool(each.from_nats)}"
            if each.from_nats:
                advice = "Let these programs publish less, or through gRPC."
            else:
                advice = f"Its calls wait, and nothing is lost. If it needs more, raise {each.quota}."
            yield Finding(key, "note", f"{broker.id}: {each}", "", advice, server=broker.id)


def _under_way(status: ClusterStatus) -> Iterator[Finding]:
    """What somebody has asked for and should not forget."""
    for broker in status.brokers:
        if broker.state is BrokerState.DRAINING:
            yield Finding(
                f"draining:{broker.id}",
                "note",
                f"{broker.id} is drained",
                f"It still leads {counted(broker.leaders, 'partition')}."
                if broker.leaders
                else "It leads nothing and can be stopped.",
                "Let it lead again when the work on it is done:",
                Command("cluster drain", (broker.id,), switch("--end")),
                server=broker.id,
            )
        elif broker.state is BrokerState.REMOVING:
            yield Finding(
                f"removing:{broker.id}",
                "warn" if broker.hindrance else "note",
                f"{broker.id} is being removed",
                _sentence(broker.hindrance) or f"{counted(broker.replicas, 'partition')} to move.",
                command=Command("cluster remove", (broker.id,), switch("--end")),
                server=broker.id,
            )
    if status.moving or status.rebalancing:
        detail = "" if not status.rebalancing else "More moves may begin until all is even."
        end = Command("cluster rebalance", (), switch("--end")) if status.rebalancing else None
        yield Finding("moving", "note", f"{counted(status.moving, 'partition')} moving", detail, command=end)


def _of_upgrade(status: ClusterStatus) -> Iterator[Finding]:
    upgrade = status.upgrade
    if upgrade is None:  # the answering server is too old to know
        levels = {each.feature_level for each in status.brokers if each.state is not BrokerState.FENCED}
        if len(levels) > 1:
            behind = [each.id for each in status.brokers if each.feature_level == status.feature_level]
            verb = "runs" if len(behind) == 1 else "run"
            detail = f"{listed(behind)} {verb} an older version than the others."
            yield Finding("upgrade", "note", "An upgrade is under way", detail)
    elif not upgrade.finished:
        detail = " ".join(describe_upgrade(upgrade)).replace("`", "")
        finish = None if upgrade.outdated else Command("cluster upgrade finish")
        yield Finding("upgrade", "note", "The upgrade is not finished", detail, command=finish)


# -- other servers -------------------------------------------------------------------------------------


def _of_metadata(metadata: Metadata) -> Iterator[Finding]:
    """What the API of the original server tells: leaders and in-sync replicas."""
    every = [(name, each) for name, info in metadata.streams.items() for each in info.partitions.values()]
    offline = [(name, each.id) for name, each in every if not each.leader and not each.paused]
    if offline:
        yield Finding(
            "offline",
            "bad",
            f"{counted(len(offline), 'partition')} without a leader",
            "They cannot store messages or be read.",
            "Start the servers that have their replicas.",
            partitions=tuple(offline[:_NAMED]),
        )
    lacking = [
        (name, each.id) for name, each in every if len(each.isr) < len(each.replicas) and not each.paused
    ]
    if lacking:
        yield Finding(
            "under-replicated",
            "warn",
            f"{counted(len(lacking), 'partition')} with too few replicas in sync",
            "Messages are stored. Another failure may make partitions unavailable.",
            "Look whether all servers run.",
            partitions=tuple(lacking[:_NAMED]),
        )
