"""`liftbridge cluster status` and `brokers`: the brokers, and the problems of the cluster.

The first line and the exit status say whether somebody has to act. What an operator has requested, such as a
drained broker or a reassignment, is shown and is no problem. Only problems are listed below, so a healthy
cluster takes three lines, whatever its size.
"""

from __future__ import annotations

import argparse
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import asdict
from typing import TYPE_CHECKING

from liftbridge.cli.clusters.upgrade import describe_upgrade, describe_versions, upgrade_document
from liftbridge.cli.common.deferred import anyio, lc
from liftbridge.cli.common.exits import CommandError, Exit
from liftbridge.cli.common.output import Output, counted, listed, plain
from liftbridge.cli.common.session import run
from liftbridge.cli.streams.contents import problem_document
from liftbridge.util.progress import ProgressBar

if TYPE_CHECKING:
    from liftbridge.client import BrokerStatus, ClusterStatus, PartitionStatus

# Problems with some messages of a partition that works.
_FLAWS = {
    "log_damaged": "damaged messages",
    "replicas_differ": "replicas that differ",
    "ids_forgotten": "forgotten message ids",
}

# Problems that are over, or last as long as the load or a wrong clock. Nobody can wait for their end.
_PAST = ("nats_gap", "ids_forgotten", "clock_skew")

LOOK_SECONDS = 0.5
"""Between two looks at something that is under way."""


@contextmanager
def hint_at_brokers() -> Iterator[None]:
    """Say where the ids of servers are when there is no such server."""
    try:
        yield
    except lc.NotFoundError as error:
        if error.reason != lc.Reason.SERVER_NOT_FOUND:
            raise
        text = f"{error.message}; `liftbridge cluster brokers` shows who there is"
        raise CommandError(text, Exit.NOT_FOUND) from error


# -- brokers -------------------------------------------------------------------------------------------


async def brokers(options: argparse.Namespace, client: lc.Client, output: Output) -> None:
    found = sorted((await client.cluster.status()).brokers, key=lambda broker: broker.id)
    for broker in found:
        output.document(_broker_document(broker))
    rows = [
        (
            broker.id,
            ", ".join(broker.addresses) or "-",
            broker.rack or "-",
            broker.state.value,
            broker.replicas,
            broker.leaders,
            "decides" if broker.controller else "votes" if broker.votes else "follows",
            broker.feature_level,
        )
        for broker in found
    ]
    headings = ("SERVER", "ADDRESS", "RACK", "STATE", "PARTITIONS", "LEADS", "METADATA", "LEVEL")
    output.table(headings, rows)


def _broker_document(broker: BrokerStatus) -> dict[str, object]:
    return {
        "broker": broker.id,
        "addresses": list(broker.addresses),
        "rack": broker.rack,
        "state": broker.state.value,
        "epoch": broker.epoch,
        "replicas": broker.replicas,
        "leaders": broker.leaders,
        "votes": broker.votes,
        "controller": broker.controller,
        "feature_level": broker.feature_level,
        "version": broker.version or None,
        "hindrance": broker.hindrance or None,
        "problems": [problem_document(problem) for problem in broker.problems],
        "notices": list(broker.notices),
        "quotas": [asdict(each) for each in broker.quotas],
        "stored_bytes": broker.stored_bytes,
        "checked_bytes": broker.checked_bytes,
    }


# -- status --------------------------------------------------------------------------------------------


def status_command(options: argparse.Namespace) -> int:
    """Print the status of the cluster. The exit status says whether all is well."""
    well = True

    async def look(options: argparse.Namespace, client: lc.Client, output: Output) -> None:
        nonlocal well
        found = await (_wait_until_well(client) if options.wait else client.cluster.status())
        wrong = problems_of(found, past=not options.wait)
        well = not wrong
        _show(output, found, wrong)

    return run(options, look, short=True) or (Exit.OK if well else Exit.NOT_WELL)


async def wait_until_done(label: str, look: Callable[[], Awaitable[int]]) -> None:
    """Look again and again until nothing is left to do, with a bar on a terminal.

    `look` tells how much there is left to do; what it raises ends the wait.
    """
    most = left = await look()
    with ProgressBar(most, label) as progress:
        while left:
            progress.update(most - left, most)
            await anyio.sleep(LOOK_SECONDS)
            left = await look()
            most = max(most, left)


async def _wait_until_well(client: lc.Client) -> ClusterStatus:
    """Wait until all is well and no operation is under way. Returns the status then."""
    found = await client.cluster.status()

    async def look() -> int:
        nonlocal found
        found = await client.cluster.status()
        return 0 if is_finished(found) else max(1, _count_problems(found))

    await wait_until_done("waiting until all is well", look)
    return found


def _count_problems(found: ClusterStatus) -> int:
    fenced = sum(broker.state is lc.BrokerState.FENCED for broker in found.brokers)
    sick = sum(_is_sick(broker, past=False) for broker in found.brokers)
    return found.offline + found.failing + found.under_replicated + found.moving + fenced + sick


def is_finished(found: ClusterStatus) -> bool:
    """Whether all is well, and no operation is under way."""
    removing = any(broker.state is lc.BrokerState.REMOVING for broker in found.brokers)
    return not (problems_of(found, past=False) or found.moving or found.rebalancing or removing)


def _is_sick(broker: BrokerStatus, *, past: bool) -> bool:
    """Whether a server reports problems. `past`: also those for whose end nobody can wait."""
    return any(past or problem.cause not in _PAST for problem in broker.problems)


def problems_of(found: ClusterStatus, *, past: bool = True) -> list[str]:
    """Return the problems of the cluster, each in a few words. Empty when all is well.

    `past`: also those for whose end nobody can wait, such as messages that may be missing.
    """
    words = []
    if not found.controller:
        words.append("there is no controller")
    if fenced := [broker.id for broker in found.brokers if broker.state is lc.BrokerState.FENCED]:
        verb = "takes" if len(fenced) == 1 else "take"
        words.append(f"{listed(fenced)} {verb} no part")
    if sick := [broker.id for broker in found.brokers if _is_sick(broker, past=past)]:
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
    for cause, what in _FLAWS.items():
        if cause in _PAST and not past:
            continue
        if count := sum(_has_flaw(partition, cause) for partition in found.troubled):
            words.append(f"{counted(count, 'partition')} {'has' if count == 1 else 'have'} {what}")
    # A restart of this cluster must not wait for another one.
    stuck = {each.stream for each in found.troubled if any(map(_is_of_mirror, each.problems))}
    if stuck and past:
        words.append(f"{counted(len(stuck), 'mirror')} {'does' if len(stuck) == 1 else 'do'} not copy")
    return words


def _is_of_mirror(problem: lc.Problem) -> bool:
    """Whether a problem says that a mirror does not copy."""
    return problem.cause.startswith("mirror_")


def _has_flaw(partition: PartitionStatus, cause: str) -> bool:
    """Whether a replica that can be read has a problem with some messages."""
    return any(problem.cause == cause and problem.reads for problem in partition.problems)


def _under_way(found: ClusterStatus) -> Iterator[str]:
    """Yield the operations that somebody has requested and that are not finished."""
    for broker in found.brokers:
        name = plain(broker.id)
        if broker.state is lc.BrokerState.DRAINING:
            yield f"{name} is drained; `liftbridge cluster drain {name} --end` lets it lead again."
        elif broker.state is lc.BrokerState.REMOVING:
            why = f": {plain(broker.hindrance)}" if broker.hindrance else ""
            yield f"{name} is being removed, {counted(broker.replicas, 'partition')} to move{why}."
    if found.moving:
        verb = "is" if found.moving == 1 else "are"
        yield f"{counted(found.moving, 'partition')} {verb} moving."
    if found.rebalancing:
        yield "Partitions are being spread evenly; `liftbridge cluster rebalance --end` begins no more moves."


def _versions(found: ClusterStatus) -> Iterator[str]:
    """Yield the versions of the servers, and the state of their upgrade."""
    if found.upgrade is None:  # the answering server is too old to know
        behind = [broker.id for broker in found.brokers if broker.feature_level == found.feature_level]
        if len(behind) < len(found.brokers):
            yield f"An upgrade is under way: {listed(behind)} run an older version than others."
    elif found.upgrade.finished:
        yield f"{describe_versions(found.brokers)}; all features are on, and a rollback is not possible."
    else:
        yield f"{describe_versions(found.brokers)}."
        yield from describe_upgrade(found.upgrade)


def _show(output: Output, found: ClusterStatus, wrong: Sequence[str]) -> None:
    if output.as_json:
        output.document(_status_document(found, well=not wrong))
        return
    size = ", ".join(
        (
            counted(len(found.brokers), "server"),
            counted(found.streams, "stream"),
            counted(found.partitions, "partition"),
        )
    )
    output.line(output.bold(f"Not all is well: {'; '.join(wrong)}." if wrong else f"All is well: {size}."))
    if found.controller:
        output.line(f"{plain(found.controller)} is the controller.")
    stored = sum(broker.stored_bytes for broker in found.brokers)
    checked = sum(broker.checked_bytes for broker in found.brokers)
    if checked < stored:
        output.line(f"The check of the stored messages is at {100 * checked // stored}%.")
    for text in _problems_of_servers(found):
        output.line(text)
    for text in (*_under_way(found), *_versions(found)):
        output.line(text)
    if found.troubled:
        output.line("")
        rows = [
            (
                partition.stream,
                partition.partition,
                ", ".join(_states(partition)),
                partition.leader or "-",
                ",".join(partition.replicas),
                ",".join(partition.isr) or "-",
                "; ".join(reasons(partition)) or "-",
            )
            for partition in found.troubled
        ]
        headings = ("STREAM", "PARTITION", "STATE", "LEADER", "REPLICAS", "IN SYNC", "PROBLEM")
        output.table(headings, rows)


def _problems_of_servers(found: ClusterStatus) -> Iterator[str]:
    """What is wrong with servers as a whole; what several say is said once."""
    saying: dict[str, list[str]] = {}
    for broker in found.brokers:
        for problem in broker.problems:
            saying.setdefault(str(problem), []).append(broker.id)
        for notice in (*broker.notices, *map(str, broker.quotas)):
            saying.setdefault(notice, []).append(broker.id)
    for text, servers in saying.items():
        yield f"{listed(servers)}: {plain(text)}."


def reasons(partition: PartitionStatus) -> Iterator[str]:
    """Why it is so, as the servers say, the leader first."""
    for problem in sorted(partition.problems, key=lambda problem: problem.broker != partition.leader):
        yield f"{problem.broker}: {problem}"


def _states(partition: PartitionStatus) -> Iterator[str]:
    """What is wrong with a partition, the worst first."""
    if not partition.leader:
        waits = f" until {' or '.join(partition.eligible)} is back" if partition.eligible else ""
        yield f"no leader{waits}"
    elif len(partition.isr) < partition.min_isr:
        yield f"commits nothing, needs {partition.min_isr} in sync"
    elif set(partition.replicas) - set(partition.isr) - set(partition.adding):
        yield "lacks a replica in sync"
    if any(not problem.stores for problem in partition.problems if problem.broker == partition.leader):
        yield "stores nothing"
    if any(not problem.reads for problem in partition.problems if problem.broker == partition.leader):
        yield "cannot be read"
    for cause, what in _FLAWS.items():
        if _has_flaw(partition, cause):
            yield what
    if partition.moving:
        yield f"moving {_change(partition)}"


def _change(partition: PartitionStatus) -> str:
    words = []
    if partition.removing:
        words.append(f"from {','.join(partition.removing)}")
    if partition.adding:
        words.append(f"to {','.join(partition.adding)}")
    return " ".join(words)


def _status_document(found: ClusterStatus, *, well: bool) -> dict[str, object]:
    return {
        "well": well,
        "cluster": found.cluster_id,
        "controller": found.controller or None,
        "brokers": [_broker_document(broker) for broker in found.brokers],
        "streams": found.streams,
        "partitions": found.partitions,
        "offline": found.offline,
        "failing": found.failing,
        "under_min_isr": found.under_min_isr,
        "under_replicated": found.under_replicated,
        "moving": found.moving,
        "rebalancing": found.rebalancing,
        "feature_level": found.feature_level,
        "upgrade": None if found.upgrade is None else upgrade_document(found.upgrade),
        "troubled": [
            {
                "stream": partition.stream,
                "partition": partition.partition,
                "leader": partition.leader or None,
                "replicas": list(partition.replicas),
                "isr": list(partition.isr),
                "eligible": list(partition.eligible),
                "adding": list(partition.adding),
                "removing": list(partition.removing),
                "min_isr": partition.min_isr,
                "problems": [problem_document(problem) for problem in partition.problems],
            }
            for partition in found.troubled
        ],
    }
