"""Derives the findings of a cluster from its status. `liftbridge cluster status` and the console render them.

Partitions or servers that share a cause are merged into one finding.

Invariants:
- A cluster is healthy if no finding has a `summary`, and `--wait` ends when none has anything `pending`.
- A state that an operator requested, such as a drained server, has no summary.
- Neither has a stuck group or work that nobody does, because an application that fails or is not running
  must not hold up the maintenance of servers.
- `protocol/conditions.py` has the severity of each cause. An unknown cause is a fault of a server, a warning
  about a partition, and a note among the risks.
- A status lists only some of the troubled partitions, so its counts decide wherever it has them.
"""

from __future__ import annotations

import re
import time
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from liftbridge.admin.command_line import CommandLine, switch
from liftbridge.admin.deferred import lc
from liftbridge.admin.formatting import listed, plain
from liftbridge.admin.upgrade import describe_upgrade, describe_versions
from liftbridge.protocol.conditions import Scope, Severity, StatusCondition, conditions_of
from liftbridge.util.formatting import counted

if TYPE_CHECKING:
    from liftbridge.client import ClusterStatus, PartitionStatus, Problem, StuckGroup

    _Report = tuple[PartitionStatus, Problem]

_MAX_PARTITIONS_PER_LINE = 10
_NUMBER = re.compile(r"(?<![\w-])\d[\d.,]*")  # not the digits of a name, such as server-1

_OF_SERVERS = conditions_of(Scope.SERVER)
_OF_PARTITIONS = conditions_of(Scope.PARTITION)
_OF_WORK = conditions_of(Scope.WORK)
_OF_RISKS = conditions_of(Scope.PLACEMENT) | _OF_WORK


@dataclass(frozen=True)
class HealthFinding:
    """A problem or noteworthy state of the cluster."""

    key: str  # identifies the finding across polls
    level: str  # bad, warn or note
    title: str
    detail: str = ""
    advice: str = ""
    command: CommandLine | None = None  # helps to resolve the finding
    since: float = 0.0  # seconds since the epoch, or 0 if no server knows it
    partitions: tuple[tuple[str, int], ...] = ()
    server: str = ""
    queues: tuple[tuple[str, str], ...] = ()  # pairs of stream and group
    summary: str = ""  # why the cluster is unhealthy, in a phrase that findings of one kind share
    lines: tuple[str, ...] = ()  # what a terminal shows besides the summary and the table of partitions
    pending: int = 0  # how many servers, partitions or operations `--wait` waits for
    is_consequence: bool = False  # the detail of another finding already mentions this one


def findings_of(status: ClusterStatus) -> Iterator[HealthFinding]:
    """Yield the problems of a cluster, and then its risks and the operations in progress."""
    if not status.controller:
        yield HealthFinding(
            "no-controller",
            "bad",
            "No controller",
            "Without a controller, no stream can be created or changed, and no failed leader can be "
            "replaced.",
            "Start servers until a majority of the voting servers is running.",
            summary="there is no controller",
            pending=1,
        )
    reports = [(partition, problem) for partition in status.troubled for problem in partition.problems]
    yield from _down_servers(status)
    yield from _server_problems(status)
    if status.offline:
        yield _without_leader(status)
    yield from _failing_partitions(status.failing, reports)
    yield from _replicas_out_of_sync(status)
    yield from _flaws(reports)
    yield from _mirror_problems(reports)
    yield from _stuck_groups(status)
    yield from _notices(status)
    yield from _risks(status)
    yield from _operations_in_progress(status)
    yield from _upgrade(status)


def problems_of(status: ClusterStatus, *, past: bool = True) -> list[str]:
    """Return the summaries of all problems. Those that waiting cannot resolve count only with `past`."""
    problems = (each for each in findings_of(status) if each.summary and (past or each.pending))
    return list(dict.fromkeys(each.summary for each in problems))


def has_undone_work(status: ClusterStatus) -> bool:
    """Return whether the status names work that nobody does."""
    return any(risk.cause in _OF_WORK for risk in status.risks)


# -- servers -------------------------------------------------------------------------------------------


def _down_ids(status: ClusterStatus) -> list[str]:
    return [broker.id for broker in status.brokers if broker.state is lc.BrokerState.FENCED]


def _only_down_servers_lag(status: ClusterStatus) -> bool:
    down = set(_down_ids(status))
    return bool(down) and all(_out_of_sync(each) <= down for each in status.troubled)


def _down_servers(status: ClusterStatus) -> Iterator[HealthFinding]:
    down = _down_ids(status)
    detail = "The other servers cannot reach it, or it has not caught up yet."
    if status.under_replicated and _only_down_servers_lag(status):
        detail += f" {_phrase(status.under_replicated, 'lacks', 'lack')} an in-sync replica until it is back."
    for server in sorted(down):
        yield HealthFinding(
            f"away:{server}",  # programs read this key in the JSON of the console
            "bad" if status.offline or status.under_min_isr else "warn",
            f"{server} is down",
            detail,
            "Restart it, or check its log. If it is gone for good, remove it:",
            CommandLine("cluster remove", (server,)),
            partitions=_partition_keys(each for each in status.troubled if server in _out_of_sync(each)),
            server=server,
            summary=f"{listed(down)} {'is' if len(down) == 1 else 'are'} down",
            pending=1,
        )


def _server_problems(status: ClusterStatus) -> Iterator[HealthFinding]:
    causes = {broker.id: {each.cause for each in broker.problems} for broker in status.brokers}
    silence, not_joined = StatusCondition.SILENT.label, StatusCondition.NOT_JOINED.label
    silent = [server for server, own in causes.items() if silence in own]
    affected = [server for server, own in causes.items() if own - {silence, not_joined}]
    by_text: dict[tuple[str, str], dict[str, Problem]] = defaultdict(dict)
    for broker in status.brokers:
        for problem in broker.problems:
            by_text[problem.cause, str(problem)][broker.id] = problem
    for (cause, text), by_server in by_text.items():
        servers = list(by_server)
        problems = list(by_server.values())
        if cause == silence:
            summary = f"{listed(silent)} {'does' if len(silent) == 1 else 'do'} not answer"
        elif cause == not_joined:
            summary = plain(problems[0].reason)
        else:
            summary = f"{listed(affected)} {'reports' if len(affected) == 1 else 'report'} problems"
        severity = _OF_SERVERS[cause].severity if cause in _OF_SERVERS else Severity.FAULT
        # A measurement differs in each poll, so the server identifies such a problem instead.
        wording, numbers = _NUMBER.subn("", text)
        yield HealthFinding(
            f"server:{cause}:{servers[0]}:{wording}" if numbers else f"server:{cause}:{text}",
            "warn" if all(map(_is_working, problems)) else "bad",
            f"{listed(servers)}: {_sentence(problems[0].reason)}",
            advice=_sentence(problems[0].advice),
            since=_earliest(problems),
            server=servers[0],
            summary=summary,
            lines=(f"{listed(servers)}: {plain(text)}.",),
            pending=len(servers) if severity is Severity.FAULT else 0,
        )


def _notices(status: ClusterStatus) -> Iterator[HealthFinding]:
    """Yield harmless mistakes in configuration files, and the clients and streams that exceed a quota."""
    by_text: dict[tuple[str, str], list[str]] = defaultdict(list)
    for broker in status.brokers:
        for notice in broker.notices:
            by_text[notice, ""].append(broker.id)
        for each in broker.quotas:
            if each.from_nats:
                advice = "Let these programs publish less, or through gRPC."
            else:
                advice = f"Its calls wait, and nothing is lost. If it needs more, raise {each.quota}."
            by_text[str(each), advice].append(broker.id)
    for (text, advice), servers in by_text.items():
        title = f"{listed(sorted(servers))}: {plain(text)}"
        yield HealthFinding(f"notice:{text}", "note", title, advice=advice, lines=(f"{title}.",))


# -- partitions ----------------------------------------------------------------------------------------


def states_of(partition: PartitionStatus) -> Iterator[str]:
    """Yield a short phrase for each problem of a partition, the most severe first."""
    if not partition.leader:
        waits = f" until {' or '.join(partition.eligible)} is back" if partition.eligible else ""
        yield StatusCondition.ELECTION_WAITS.text if _election_waits(partition) else f"no leader{waits}"
    elif len(partition.isr) < partition.min_isr:
        yield f"commits nothing, needs {partition.min_isr} in sync"
    elif _out_of_sync(partition):
        yield "lacks a replica in sync"
    if any(not problem.stores for problem in partition.problems if problem.broker == partition.leader):
        yield "stores nothing"
    if any(not problem.reads for problem in partition.problems if problem.broker == partition.leader):
        yield "cannot be read"
    flaws = (each for each in partition.problems if _is_working(each) and _is_flaw(partition, each))
    yield from dict.fromkeys(_text_of(each.cause) for each in flaws)
    if partition.moving:
        ends = {"from": partition.removing, "to": partition.adding}
        yield "moving " + " ".join(f"{word} {','.join(ids)}" for word, ids in ends.items() if ids)


def reasons(partition: PartitionStatus) -> Iterator[str]:
    """Yield the problems that the replicas of a partition report, starting with the leader's."""
    for problem in sorted(partition.problems, key=lambda problem: problem.broker != partition.leader):
        yield f"{problem.broker}: {problem}"


def _out_of_sync(partition: PartitionStatus) -> set[str]:
    return set(partition.replicas).difference(partition.isr, partition.adding)


def _election_waits(partition: PartitionStatus) -> list[Problem]:
    """Return why a partition has no leader although an eligible replica is running, if that is the case."""
    return [each for each in partition.problems if each.cause == StatusCondition.ELECTION_WAITS.label]


def _is_working(problem: Problem) -> bool:
    return problem.stores and problem.reads


def _is_failure(partition: PartitionStatus, problem: Problem) -> bool:
    return problem.broker == partition.leader and not _is_working(problem)


def _is_of_mirror(problem: Problem) -> bool:
    return problem.cause.startswith("mirror_")


def _is_flaw(partition: PartitionStatus, problem: Problem) -> bool:
    """Return whether a problem affects only some messages or a follower, and no other finding covers it."""
    if _is_of_mirror(problem) or problem.cause == StatusCondition.TOO_FEW_IN_SYNC.label:
        return False
    is_of_server = problem.cause in _OF_SERVERS and not problem.stores
    return problem.reads and not _is_failure(partition, problem) and not is_of_server


def _text_of(cause: str) -> str:
    return _OF_PARTITIONS[cause].text if cause in _OF_PARTITIONS else f"the problem {plain(cause)}"


def _without_leader(status: ClusterStatus) -> HealthFinding:
    partitions = [each for each in status.troubled if not each.leader]
    waited = sorted({server for each in partitions for server in (*each.isr, *each.eligible)})
    detail = "They cannot store messages or be read."
    if waits := [problem for each in partitions for problem in _election_waits(each)]:
        detail += f" {_sentence(waits[0].reason)}"
        waited = []  # some of the eligible replicas are running
    elif waited:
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
        partitions=_partition_keys(partitions),
        summary=_phrase(status.offline, "has", "have", "no leader"),
        pending=status.offline,
    )


def _failing_partitions(count: int, reports: Sequence[_Report]) -> Iterator[HealthFinding]:
    summary = _phrase(count, "does", "do", "not store messages or cannot be read")
    failures = _by_cause(each for each in reports if _is_failure(*each))
    for cause, group in failures.items():
        stores = all(each.stores for _, each in group)
        reads = all(each.reads for _, each in group)
        what = "cannot be read" if stores else "cannot store messages" if reads else "cannot store or be read"
        finding = _merged(f"failing:{cause}", "bad", group, what, what)
        yield replace(finding, summary=summary, pending=count)
    if count and not failures:
        yield HealthFinding("failing", "bad", summary, summary=summary, pending=count)


def _replicas_out_of_sync(status: ClusterStatus) -> Iterator[HealthFinding]:
    if count := status.under_min_isr:
        yield HealthFinding(
            "under-min-isr",
            "bad",
            f"{counted(count, 'partition')} cannot commit messages",
            "Fewer replicas are in sync than the streams require. Publishers with the ack policy ALL wait.",
            "Restart the servers that have the other replicas. This command lists them:",
            CommandLine("cluster status"),
            partitions=_partition_keys(
                each for each in status.troubled if each.leader and len(each.isr) < each.min_isr
            ),
            summary=_phrase(count, "commits nothing", "commit nothing"),
            pending=count,
        )
    if count := status.under_replicated:
        yield HealthFinding(
            "under-replicated",
            "warn",
            f"{counted(count, 'partition')} with too few replicas in sync",
            "Messages are stored. Another failure may make partitions unavailable.",
            "This resolves itself once the replicas catch up. If it persists, this command shows the "
            "affected servers:",
            CommandLine("cluster status"),
            partitions=_partition_keys(filter(_out_of_sync, status.troubled)),
            summary=_phrase(count, "lacks", "lack", "a replica in sync"),
            pending=count,
            is_consequence=_only_down_servers_lag(status),
        )


def _flaws(reports: Sequence[_Report]) -> Iterator[HealthFinding]:
    for cause, group in _by_cause(each for each in reports if _is_flaw(*each)).items():
        # A follower that stores nothing counts as a replica out of sync instead.
        count = len(_partition_keys(partition for partition, problem in group if problem.stores))
        is_fault = cause in _OF_PARTITIONS and _OF_PARTITIONS[cause].severity is Severity.FAULT
        words = "has", "have", _text_of(cause)
        finding = _merged(f"flaw:{cause}", "warn", group, *words)
        yield replace(finding, summary=_phrase(count, *words), pending=count if is_fault else 0)


def _mirror_problems(reports: Sequence[_Report]) -> Iterator[HealthFinding]:
    groups = _by_cause(each for each in reports if _is_of_mirror(each[1]))
    lag = StatusCondition.MIRROR_BEHIND.label
    behind = sorted({plain(each.stream) for each, _ in groups.get(lag, ())})
    stuck = {each.stream for cause in groups.keys() - {lag} for each, _ in groups[cause]}
    for cause, group in groups.items():
        if cause != lag:
            summary = f"{counted(len(stuck), 'mirror')} {'does' if len(stuck) == 1 else 'do'} not copy"
        elif len(behind) == 1:
            summary = f"mirror {behind[0]} stays behind its source"
        else:
            summary = f"{len(behind)} mirrors stay behind their sources"
        finding = _merged(f"flaw:{cause}", "warn", group, "has", "have", _text_of(cause))
        yield replace(finding, summary=summary)


def _by_cause(reports: Iterable[_Report]) -> dict[str, list[_Report]]:
    groups: dict[str, list[_Report]] = {}
    for partition, problem in reports:
        groups.setdefault(problem.cause, []).append((partition, problem))
    return groups


def _merged(key: str, level: str, reports: Sequence[_Report], *words: str) -> HealthFinding:
    """Return one finding for reports with the same cause. Its title is the `_phrase` of `words`."""
    partitions = _partition_keys(each for each, _ in reports)
    problems = [each for _, each in reports]
    title = _phrase(len(partitions), *words)
    detail = _sentence(problems[0].reason)
    advice = _sentence(problems[0].advice) or "This resolves itself once the cause is removed."
    return HealthFinding(key, level, title, detail, advice, since=_earliest(problems), partitions=partitions)


def _phrase(count: int, singular: str, plural: str, *rest: str) -> str:
    """Return a phrase such as `2 partitions have no leader`, or nothing if `count` is 0."""
    return " ".join((counted(count, "partition"), singular if count == 1 else plural, *rest)) if count else ""


def _partition_keys(partitions: Iterable[PartitionStatus]) -> tuple[tuple[str, int], ...]:
    return tuple(dict.fromkeys((each.stream, each.partition) for each in partitions))


def _earliest(problems: Iterable[Problem]) -> float:
    return min((problem.since for problem in problems if problem.since), default=0) / 1e9


def _sentence(text: str) -> str:
    """Capitalise a server's message and end it with a full stop."""
    text = text.strip()
    return text if not text else text[0].upper() + text[1:] + ("" if text[-1] in ".!?" else ".")


# -- consumer groups -----------------------------------------------------------------------------------


def _stuck_groups(status: ClusterStatus) -> Iterator[HealthFinding]:
    by_group: dict[str, list[StuckGroup]] = defaultdict(list)
    for each in sorted(status.stuck_groups, key=lambda each: (-each.seconds, each.stream, each.partition)):
        by_group[each.group].append(each)
    for group, partitions in by_group.items():
        first, *others = partitions
        title = f"Group {plain(group)} is stuck"
        who = f"Member {plain(first.consumer)}" if first.consumer else "The group"
        detail = (
            f"{who} has committed nothing in partition {first.partition} of stream "
            f"{plain(first.stream)} for {counted(first.seconds // 60, 'minute')}, "
            f"while offset {first.offset} waits."
        )
        if not first.consumer:
            detail += " The member that had the partition has just left."
        if others:
            detail += f" The group is stuck in {counted(len(others), 'more partition')}."
        # Only the member knows which message it fails on, so a complete command could skip a good one.
        advice = (
            "Check that member's log, and restart it if it hangs. If the log names a bad message, "
            "`liftbridge group skip` passes over it. To see which messages the member holds:"
        )
        describe = CommandLine("group describe", (group,))
        yield HealthFinding(
            f"stuck-group:{group}",
            "warn",
            title,
            detail,
            advice,
            describe,
            since=time.time() - first.seconds,
            partitions=tuple((each.stream, each.partition) for each in partitions),
            lines=(f"{title}. {detail}", f"{advice} `{describe.line()}`"),
        )


# -- risks and operations ------------------------------------------------------------------------------


def _risks(status: ClusterStatus) -> Iterator[HealthFinding]:
    """Yield what would not survive the loss of a zone or machine, and the work that nobody does."""
    for risk in status.risks:
        severity = _OF_RISKS[risk.cause].severity if risk.cause in _OF_RISKS else Severity.NOTE
        is_problem = severity is not Severity.NOTE
        names = [f"{stream}/{partition}" for stream, partition in risk.partitions[:_MAX_PARTITIONS_PER_LINE]]
        names += ["others"] if len(risk.partitions) > len(names) else []
        named = f" ({listed(names)})" if names else ""
        label = "At risk"
        key = f"risk:{risk.cause}"
        if risk.cause in _OF_WORK:
            label, key = "Not done", f"unattended:{risk.cause}:{risk.reason}"
        yield HealthFinding(
            key,
            "warn" if is_problem else "note",
            _sentence(risk.reason).rstrip("."),
            advice=_sentence(risk.advice).replace("`", ""),
            partitions=risk.partitions,
            summary=risk.reason if is_problem else "",
            lines=(f"{label}: {plain(risk.reason)}{named}; {plain(risk.advice)}.",),
            pending=int(severity is Severity.FAULT),
        )


def _operations_in_progress(status: ClusterStatus) -> Iterator[HealthFinding]:
    for broker in status.brokers:
        name = plain(broker.id)
        if broker.state is lc.BrokerState.DRAINING:
            leads = counted(broker.leaders, "partition")
            yield HealthFinding(
                f"draining:{broker.id}",
                "note",
                f"{name} is drained",
                f"It still leads {leads}." if broker.leaders else "It leads nothing and can be stopped.",
                "End the drain when the maintenance is finished:",
                CommandLine("cluster drain", (broker.id,), switch("--end")),
                server=broker.id,
                lines=(f"{name} is drained; `liftbridge cluster drain {name} --end` lets it lead again.",),
            )
        elif broker.state is lc.BrokerState.REMOVING:
            left = f"{counted(broker.replicas, 'partition')} to move"
            why = f": {plain(broker.hindrance)}" if broker.hindrance else ""
            yield HealthFinding(
                f"removing:{broker.id}",
                "warn" if broker.hindrance else "note",
                f"{name} is being removed",
                _sentence(broker.hindrance or left),
                command=CommandLine("cluster remove", (broker.id,), switch("--end")),
                server=broker.id,
                lines=(f"{name} is being removed, {left}{why}.",),
                pending=1,
            )
    if status.moving or status.rebalancing:
        title = f"{counted(status.moving, 'partition')} moving"
        detail = ""
        end = None
        lines = [_phrase(status.moving, "is", "are", "moving.")] if status.moving else []
        if status.rebalancing:
            detail = "More moves may start until the cluster is balanced."
            end = CommandLine("cluster rebalance", (), switch("--end"))
            lines.append(f"A rebalance is in progress; `{end.line()}` stops it from starting more moves.")
        pending = max(1, status.moving)
        yield HealthFinding("moving", "note", title, detail, command=end, lines=tuple(lines), pending=pending)


def _upgrade(status: ClusterStatus) -> Iterator[HealthFinding]:
    upgrade = status.upgrade
    if upgrade is None:  # the responding server has not been upgraded yet, and so knows nothing about it
        behind = [each.id for each in status.brokers if each.feature_level == status.feature_level]
        if len(behind) < len(status.brokers):
            title = "An upgrade is under way"
            detail = f"{listed(behind)} {'runs' if len(behind) == 1 else 'run'} an older version than others."
            yield HealthFinding("upgrade", "note", title, detail, lines=(f"{title}: {detail}",))
    elif not upgrade.finished:
        title = "The upgrade is not finished"
        detail = " ".join(describe_upgrade(upgrade)).replace("`", "")
        finish = None if upgrade.outdated else CommandLine("cluster upgrade finish")
        lines = (f"{describe_versions(status.brokers)}.", *describe_upgrade(upgrade))
        yield HealthFinding("upgrade", "note", title, detail, command=finish, lines=lines)
