"""Builds the response of `Status`: the servers, the controller, and all problems.

The response combines the metadata, which this server has, with the reports of all servers
(`reports.py`). It lists at most `MAX_LISTED` partitions with problems, the worst first.

Tests: tests/cli/clusters/test_cli_health.py.
"""

from __future__ import annotations

import uuid
from collections import Counter
from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass, field

import trio

from liftbridge.broker.cluster.health.released_names import impairment_label, status_state
from liftbridge.broker.cluster.upgrade import UpgradeManager
from liftbridge.broker.metadata.controller import MetadataController
from liftbridge.broker.partition_health import metadata_problem
from liftbridge.broker.status.reports import HealthReportCollector
from liftbridge.broker.stream_info.problems import MAX_LISTED, partition_problem
from liftbridge.core.metadata.brokers import BrokerState, RegisteredBroker
from liftbridge.core.metadata.model import PartitionRecord, StreamRecord
from liftbridge.core.metadata.partition_problems import PartitionProblem, with_problems
from liftbridge.core.metadata.placement_risks import placement_risks
from liftbridge.core.metadata.removal import hindrance
from liftbridge.core.metadata.state import ClusterState
from liftbridge.proto import cluster_pb2
from liftbridge.protocol.conditions import StatusCondition
from liftbridge.protocol.feature_levels import first_release_with
from liftbridge.protocol.metadata_errors import MetadataError

# How long `Status` waits to catch up with the controller.
REFRESH_TIMEOUT = 1.0


@dataclass
class _TroubledPartition:
    """A partition with problems, as listed in the status. A lower `rank` is more severe."""

    rank: int
    stream: StreamRecord
    partition: PartitionRecord
    problems: list[cluster_pb2.Problem] = field(default_factory=list)


async def describe_cluster(
    controller: MetadataController,
    cluster_id: uuid.UUID | None,
    reports: HealthReportCollector,
    upgrade: UpgradeManager,
) -> cluster_pb2.StatusResponse:
    """Build the cluster status. Without a controller, it shows the last metadata that this server knew."""
    state = controller.state
    core = controller.consensus.core
    controller_node = None
    with suppress(MetadataError):
        await controller.refresh(REFRESH_TIMEOUT)
        controller_node = core.leader
    upgrade_status = cluster_pb2.UpgradeStatus()
    unattended: list[cluster_pb2.PlacementRisk] = []

    async def describe_upgrade() -> None:
        upgrade_status.CopyFrom(await upgrade.status())

    async def find_unattended() -> None:
        unattended.extend(await reports.unattended.of_all())

    # Run the queries concurrently, because each may have to wait for an unresponsive server.
    async with trio.open_nursery() as nursery:
        nursery.start_soon(describe_upgrade)
        nursery.start_soon(find_unattended)
        health, silent = await reports.of_all()
    brokers = [each for each in state.brokers.values() if each.state is not BrokerState.REMOVED]
    response = cluster_pb2.StatusResponse(
        cluster_id=str(cluster_id or ""),
        controller=next((broker.id for broker in brokers if broker.node_id == controller_node), ""),
        streams=len(state.streams),
        partitions=sum(len(stream.partitions) for stream in state.streams.values()),
        rebalancing=state.balancing,
        feature_level=min((broker.feature_level for broker in brokers), default=0),
        failing=sum(each.failing for each in health.values()),
        upgrade=upgrade_status,
        stores_access=not state.access.is_empty,
        stuck_groups=[stuck for each in health.values() for stuck in each.stuck_groups],
    )
    held: Counter[str] = Counter()
    led: Counter[str] = Counter()
    for stream in state.streams.values():
        for partition in stream.partitions:
            held.update(partition.replicas)
            led[partition.leader] += 1
    for broker in brokers:
        entry = response.brokers.add(
            id=broker.id,
            addresses=broker.addresses,
            rack=broker.zone,
            machine=broker.machine,
            state=status_state(broker.health, has_controller=controller_node is not None),
            impairment=impairment_label(broker.impairment) if broker.alive else "",
            epoch=broker.epoch,
            replicas=held[broker.id],
            leaders=led[broker.id],
            votes=broker.node_id in core.members.voters,
            controller=broker.node_id == controller_node,
            feature_level=broker.feature_level,
            version=_version_of(broker, health.get(broker.id)),
            hindrance=hindrance(broker.id, state.streams.values(), state.registry) if broker.removing else "",
        )
        if broker.id in health:
            entry.problems.extend(
                each for each in health[broker.id].problems if _is_relevant(each, state, silent)
            )
            if broker.removing and not entry.hindrance:
                kept = StatusCondition.COPY_KEPT.label
                entry.hindrance = next((each.reason for each in entry.problems if each.cause == kept), "")
            entry.stored_bytes = health[broker.id].stored_bytes
            entry.checked_bytes = health[broker.id].checked_bytes
            if health[broker.id].HasField("disk"):
                entry.disk.CopyFrom(health[broker.id].disk)
            entry.notices.extend(health[broker.id].notices)
            entry.quotas.extend(health[broker.id].quotas)
        elif broker.id in silent and broker.alive:
            entry.problems.add(
                cause=StatusCondition.SILENT.label,
                reason=f"no answer to {controller.broker}: {silent[broker.id]}",
                advice=f"start {broker.id}. If it runs, check the network between the two, and its log",
                broker=controller.broker,
            )
    _describe_problems(response, state, health, controller.broker)
    _describe_risks(response, state, brokers)
    response.risks.extend(unattended)
    return response


def _is_relevant(problem: cluster_pb2.Problem, state: ClusterState, silent: Collection[str]) -> bool:
    """Return whether a problem that a server reports belongs in the status."""
    if problem.cause == StatusCondition.NOT_JOINED.label:
        return problem.peer not in state.brokers  # the reporting server may have older metadata
    # If a server does not respond to us either, it is probably down. The "unreachable" reports about it would
    # suggest a misconfiguration.
    return problem.cause != StatusCondition.UNREACHABLE.label or problem.peer not in silent


def _describe_risks(
    response: cluster_pb2.StatusResponse, state: ClusterState, brokers: list[RegisteredBroker]
) -> None:
    voters = [each.id for each in response.brokers if each.votes]
    for risk in placement_risks(state.streams.values(), brokers, voters):
        advice = risk.advice or risk.cause.remedy
        entry = response.risks.add(cause=risk.cause.label, reason=risk.reason, advice=advice)
        for stream, partition in risk.partitions[:MAX_LISTED]:
            entry.partitions.add(stream=stream, partition=partition)


def _version_of(broker: RegisteredBroker, health: cluster_pb2.BrokerHealth | None) -> str:
    """Return the version that a server reports, or else the one that its feature level implies."""
    return first_release_with(broker.feature_level) if health is None else health.version


def _describe_problems(
    response: cluster_pb2.StatusResponse,
    state: ClusterState,
    health: Mapping[str, cluster_pb2.BrokerHealth],
    own: str,
) -> None:
    rows: dict[tuple[str, int], _TroubledPartition] = {}
    counts: Counter[PartitionProblem] = Counter()
    for problems, stream, partition in with_problems(state.streams.values()):
        counts.update(problems)
        rows[stream.name, partition.id] = _TroubledPartition(min(problems), stream, partition)
    response.offline = counts[PartitionProblem.OFFLINE]
    response.under_min_isr = counts[PartitionProblem.UNDER_MIN_ISR]
    response.under_replicated = counts[PartitionProblem.UNDER_REPLICATED]
    response.moving = counts[PartitionProblem.MOVING]
    for broker, report in health.items():
        for each in report.partitions:
            found = state.streams.get(each.stream)
            if found is None or each.partition >= len(found.partitions):
                continue  # deleted since the report
            partition = found.partitions[each.partition]
            fails = partition.leader == broker and not (each.problem.stores and each.problem.reads)
            rank = PartitionProblem.OFFLINE if fails else PartitionProblem.UNDER_REPLICATED
            row = rows.setdefault((each.stream, each.partition), _TroubledPartition(rank, found, partition))
            row.rank = min(row.rank, rank)
            row.problems.append(each.problem)
    for row in sorted(rows.values(), key=lambda row: row.rank)[:MAX_LISTED]:
        entry = _describe(row)
        problem = metadata_problem(row.stream, row.partition)
        causes = {each.cause for each in row.problems}
        if problem is not None and StatusCondition.ELECTION_WAITS.label not in causes:
            entry.problems.append(partition_problem(row.stream.name, row.partition.id, problem, own).problem)
        response.troubled.append(entry)


def _describe(row: _TroubledPartition) -> cluster_pb2.PartitionStatus:
    partition = row.partition
    return cluster_pb2.PartitionStatus(
        stream=row.stream.name,
        partition=partition.id,
        leader=partition.leader,
        replicas=partition.replicas,
        isr=partition.isr,
        eligible=partition.elr,
        adding=partition.adding,
        removing=partition.removing,
        min_isr=partition.required_isr(row.stream.guarantees),
        problems=row.problems,
    )
