"""`liftbridge cluster status` and `brokers`: the servers of a cluster, and its problems.

The first line and the exit status show whether an operator has to act. Operations that an operator requested,
such as a drain or a reassignment, are shown but do not count as problems. Only partitions with problems are
listed, so the output for a healthy cluster of any size is three lines long.
"""

from __future__ import annotations

import argparse
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import asdict
from typing import TYPE_CHECKING

from liftbridge.admin.deferred import anyio, lc
from liftbridge.admin.disk_space import fills_soon, full_in_text, trend_text
from liftbridge.admin.errors import CommandError, ExitStatus
from liftbridge.admin.formatting import plain, size_text
from liftbridge.admin.health import findings_of, has_undone_work, problems_of, reasons, states_of
from liftbridge.admin.streams.contents import problem_document
from liftbridge.admin.upgrade import describe_versions, upgrade_document
from liftbridge.cli.common.output import CommandOutput
from liftbridge.cli.common.session import run
from liftbridge.util.formatting import counted
from liftbridge.util.progress import ProgressBar

if TYPE_CHECKING:
    from liftbridge.client import BrokerStatus, ClusterStatus, DiskSpace


POLL_INTERVAL = 0.5
"""Seconds between two checks of an operation in progress."""
# How often `--wait` looks for new reasons to print. A server that is running normally joins within this time.
_EXPLAIN_SECONDS = 15.0
# For how long `--wait` retries while no server responds, because they may be starting or restarting.
_START_SECONDS = 60.0


@contextmanager
def hint_at_brokers() -> Iterator[None]:
    """Add a hint on how to list server ids to a "server not found" error."""
    try:
        yield
    except lc.NotFoundError as error:
        if error.reason != lc.Reason.SERVER_NOT_FOUND:
            raise
        text = f"{error.message}; `liftbridge cluster brokers` lists the servers"
        raise CommandError(text, ExitStatus.NOT_FOUND) from error


# -- servers -------------------------------------------------------------------------------------------


async def brokers(options: argparse.Namespace, client: lc.Client, output: CommandOutput) -> None:
    found = sorted((await client.cluster.status()).brokers, key=lambda broker: broker.id)
    for broker in found:
        output.document(_broker_document(broker))
    rows = [
        (
            broker.id,
            ", ".join(broker.addresses) or "-",
            broker.rack or "-",
            _state_cell(broker, terminal=output.terminal),
            broker.replicas,
            broker.leaders,
            "decides" if broker.controller else "votes" if broker.votes else "follows",
            broker.feature_level,
            *_disk_cells(broker.disk, terminal=output.terminal),
        )
        for broker in found
    ]
    headings = ("SERVER", "ADDRESS", "ZONE", "STATE", "PARTITIONS", "LEADS", "METADATA", "LEVEL")
    output.table((*headings, "FREE", "TREND", "FULL"), rows)


def _state_cell(broker: BrokerStatus, *, terminal: bool) -> str:
    """Return the state of a server. Programs that read a pipe rely on an impaired one being `active`."""
    is_impaired = broker.state is lc.BrokerState.ACTIVE and broker.impairment
    return f"impaired ({broker.impairment})" if terminal and is_impaired else broker.state.value


def _disk_cells(disk: DiskSpace | None, *, terminal: bool) -> tuple[object, ...]:
    if disk is None:
        return "unknown", "unknown", "-"
    free = size_text(disk.free_bytes) if terminal else disk.free_bytes
    return free, trend_text(disk), full_in_text(disk) or "-"


def _broker_document(broker: BrokerStatus) -> dict[str, object]:
    return {
        "broker": broker.id,
        "addresses": list(broker.addresses),
        "rack": broker.rack,
        "machine": broker.machine or None,
        "state": broker.state.value,
        "impairment": broker.impairment or None,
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
        "disk": broker.disk and asdict(broker.disk),
    }


# -- status --------------------------------------------------------------------------------------------


def status_command(options: argparse.Namespace) -> int:
    """Print the status of the cluster, and return an exit status that reflects its health."""
    healthy = True

    async def poll(options: argparse.Namespace, client: lc.Client, output: CommandOutput) -> None:
        nonlocal healthy
        found = await (_wait_until_healthy(client, output) if options.wait else client.cluster.status())
        wrong = problems_of(found, past=not options.wait)
        healthy = not wrong
        _show(output, found, wrong)

    patience = _START_SECONDS if options.wait else 0.0
    failure = run(options, poll, short=True, patience=patience, suggest_status=False)
    return failure or (ExitStatus.OK if healthy else ExitStatus.UNHEALTHY)


async def wait_until_done(label: str, poll: Callable[[], Awaitable[int]]) -> None:
    """Call `poll` until it returns 0, showing a progress bar. `poll` returns the amount of remaining work."""
    most = left = await poll()
    with ProgressBar(most, label) as progress:
        while left:
            progress.update(most - left, most)
            await anyio.sleep(POLL_INTERVAL)
            left = await poll()
            most = max(most, left)


async def _wait_until_healthy(client: lc.Client, output: CommandOutput) -> ClusterStatus:
    """Wait until the cluster is healthy and no operation is in progress, and return its status."""
    found = await client.cluster.status()
    explain_at = anyio.current_time() + _EXPLAIN_SECONDS
    explained = set()

    async def poll() -> int:
        nonlocal found, explain_at
        found = await client.cluster.status()
        # Perhaps only the operator can end the wait, as with a server that has failed to start.
        if anyio.current_time() >= explain_at:
            explain_at = anyio.current_time() + _EXPLAIN_SECONDS
            for reason in problems_of(found, past=False):
                if reason not in explained:
                    explained.add(reason)
                    output.note(f"still waiting, because {reason}")
        return sum(finding.pending for finding in findings_of(found))

    await wait_until_done("waiting until all is well", poll)
    return found


def _verdict_on_healthy(found: ClusterStatus) -> str:
    """Return the start of the first line for healthy servers, whose applications may still need attention."""
    concerns = []
    if stuck := len({each.group for each in found.stuck_groups}):
        concerns.append(f"{counted(stuck, 'group')} {'is' if stuck == 1 else 'are'} stuck")
    if has_undone_work(found):
        concerns.append("some work is not being done")
    return f"The servers are well, but {' and '.join(concerns)}" if concerns else "All is well"


def _show(output: CommandOutput, found: ClusterStatus, wrong: Sequence[str]) -> None:
    if output.as_json:
        output.document(_status_document(found, healthy=not wrong))
        return
    size = ", ".join(
        (
            counted(len(found.brokers), "server"),
            counted(found.streams, "stream"),
            counted(found.partitions, "partition"),
        )
    )
    verdict = _verdict_on_healthy(found)
    output.line(output.bold(f"Not all is well: {'; '.join(wrong)}." if wrong else f"{verdict}: {size}."))
    if found.controller:
        output.line(f"{plain(found.controller)} is the controller.")
    stored = sum(broker.stored_bytes for broker in found.brokers)
    checked = sum(broker.checked_bytes for broker in found.brokers)
    if checked < stored:
        output.line(f"The check of the stored messages is at {100 * checked // stored}%.")
    for broker in found.brokers:
        if (disk := broker.disk) is not None and fills_soon(disk):
            output.line(
                f"The disk of {plain(broker.id)} will be full {full_in_text(disk)}: "
                f"{size_text(disk.free_bytes)} free, {trend_text(disk)}. Add space or shorten the retention."
            )
    for finding in findings_of(found):
        for text in finding.lines:
            output.line(text)
    if found.upgrade is not None and found.upgrade.finished:
        versions = describe_versions(found.brokers)
        output.line(f"{versions}; all features are on.")
    if found.troubled:
        output.line("")
        rows = [
            (
                partition.stream,
                partition.partition,
                ", ".join(states_of(partition)),
                partition.leader or "-",
                ",".join(partition.replicas),
                ",".join(partition.isr) or "-",
                "; ".join(reasons(partition)) or "-",
            )
            for partition in found.troubled
        ]
        headings = ("STREAM", "PARTITION", "STATE", "LEADER", "REPLICAS", "IN SYNC", "PROBLEM")
        output.table(headings, rows)


def _status_document(found: ClusterStatus, *, healthy: bool) -> dict[str, object]:
    return {
        "well": healthy,
        "undone_work": has_undone_work(found),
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
        "risks": [asdict(risk) for risk in found.risks],
        "stuck_groups": [asdict(each) for each in found.stuck_groups],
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
