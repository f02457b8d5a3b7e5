"""Decides from a `ClusterStatus` whether a cluster is healthy, and summarises its problems."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from liftbridge.admin.deferred import lc
from liftbridge.admin.formatting import listed
from liftbridge.util.formatting import counted

if TYPE_CHECKING:
    from liftbridge.client import BrokerStatus, ClusterStatus, PartitionStatus


# Problems that affect only some messages of an otherwise working partition, by cause.
MESSAGE_PROBLEMS = {
    "log_damaged": "damaged messages",
    "replicas_differ": "replicas that differ",
    "ids_forgotten": "forgotten message ids",
    "nats_refused": "subjects that NATS refuses",
}

# `--wait` ignores these problems, because waiting does not resolve them. They report past events, or are
# caused by high load or a wrong clock.
_UNAWAITABLE_CAUSES = ("nats_gap", "ids_forgotten", "clock_skew")


def count_problems(found: ClusterStatus) -> int:
    fenced = sum(broker.state is lc.BrokerState.FENCED for broker in found.brokers)
    sick = sum(_has_problems(broker, past=False) for broker in found.brokers)
    return found.offline + found.failing + found.under_replicated + found.moving + fenced + sick


def is_finished(found: ClusterStatus) -> bool:
    """Return whether the cluster is healthy and no operation is in progress."""
    removing = any(broker.state is lc.BrokerState.REMOVING for broker in found.brokers)
    return not (problems_of(found, past=False) or found.moving or found.rebalancing or removing)


def _has_problems(broker: BrokerStatus, *, past: bool) -> bool:
    """Return whether a server reports problems. `_UNAWAITABLE_CAUSES` count only if `past` is true."""
    return any(past or problem.cause not in _UNAWAITABLE_CAUSES for problem in broker.problems)


def problems_of(found: ClusterStatus, *, past: bool = True) -> list[str]:
    """Return a short phrase for each problem of the cluster; the list is empty if it is healthy.

    If `past` is true, include problems that waiting cannot resolve, such as possibly missed messages.
    """
    words = []
    if not found.controller:
        words.append("there is no controller")
    if fenced := [broker.id for broker in found.brokers if broker.state is lc.BrokerState.FENCED]:
        verb = "takes" if len(fenced) == 1 else "take"
        words.append(f"{listed(fenced)} {verb} no part")
    if sick := [broker.id for broker in found.brokers if _has_problems(broker, past=past)]:
        words.append(f"{listed(sick)} {'reports' if len(sick) == 1 else 'report'} problems")
    for count, one, many in (
        (found.offline, "has no leader", "have no leader"),
        (
            found.failing,
            "does not store messages or cannot be read",
            "do not store messages or cannot be read",
        ),
        (found.under_min_isr, "commits nothing", "commit nothing"),
        (found.under_replicated, "lacks a replica in sync", "lack a replica in sync"),
    ):
        if count:
            words.append(f"{counted(count, 'partition')} {one if count == 1 else many}")
    for cause, what in MESSAGE_PROBLEMS.items():
        if cause in _UNAWAITABLE_CAUSES and not past:
            continue
        if count := sum(has_message_problem(partition, cause) for partition in found.troubled):
            words.append(f"{counted(count, 'partition')} {'has' if count == 1 else 'have'} {what}")
    # Mirror problems depend on another cluster, so `--wait` (as in a rolling restart) ignores them.
    stuck = {each.stream for each in found.troubled if any(map(_is_mirror_problem, each.problems))}
    if stuck and past:
        words.append(f"{counted(len(stuck), 'mirror')} {'does' if len(stuck) == 1 else 'do'} not copy")
    # The other risks follow from the number of replicas, zones or machines, which may be intended.
    if past:
        words += [risk.reason for risk in found.risks if risk.cause == "zone_shared"]
    return words


def _is_mirror_problem(problem: lc.Problem) -> bool:
    return problem.cause.startswith("mirror_")


def has_message_problem(partition: PartitionStatus, cause: str) -> bool:
    """Return whether a working replica of the partition reports a problem with this cause."""
    return any(each.cause == cause and each.reads and each.stores for each in partition.problems)


def reasons(partition: PartitionStatus) -> Iterator[str]:
    """Yield the problems that the replicas of a partition report, starting with the leader's."""
    for problem in sorted(partition.problems, key=lambda problem: problem.broker != partition.leader):
        yield f"{problem.broker}: {problem}"
