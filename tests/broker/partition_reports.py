"""Checks that every report for operators shows the fault of a `partition_faults.Scene`.

Nothing here opens a file or a socket: one of the faults is that there are no more of them.
"""

from __future__ import annotations

import json
from typing import Any

import trio
from calls import TIMEOUT
from partition_faults import Scene

from liftbridge.admin import health as cluster_status
from liftbridge.admin.streams.contents import partitions_of, problem_of, state_of
from liftbridge.broker.obs.endpoint import MonitoringEndpoint
from liftbridge.broker.obs.metrics import collect
from liftbridge.broker.obs.stalls import LoopStallMonitor
from liftbridge.client import ClusterStatus, Options, PartitionInfo, StreamInfo
from liftbridge.client._cluster.cluster import Cluster
from liftbridge.client.values import EventTimestamps


class _Through:
    """Has the client's calls made over the open channel of a scene."""

    def __init__(self, scene: Scene) -> None:
        self._channel = scene.api.channel

    async def call(self, path: str, payload: bytes, timeout: float) -> bytes:
        call = self._channel.unary_unary(path)
        return await trio.to_thread.run_sync(lambda: call(payload, timeout=TIMEOUT))


async def reports(scene: Scene) -> dict[str, str]:
    """What each of the reports says of the partition."""
    cluster: Any = Cluster(_Through(scene), Options())  # type: ignore[arg-type]
    status = await cluster.status()
    partitions = partitions_of(_stream(scene), await cluster.contents([scene.stream]))
    return {
        "/readyz": "\n".join(
            json.loads(MonitoringEndpoint(scene.services).pages["/readyz"]()[2])["problems"]
        ),
        "cluster status": _status(status, scene.stream),
        "stream list, stream info, top": problem_of(partitions),
        "state": state_of(partitions),
        "metrics": _counted(scene),
    }


def _stream(scene: Scene) -> StreamInfo:
    model, never = scene.partition.metadata, EventTimestamps(0, 0)
    partition = PartitionInfo(
        0, model.leader, model.replicas, model.isr, -1, -1, model.paused, model.readonly, never, never, never
    )
    return StreamInfo(scene.stream, scene.stream, 0, {0: partition})


def _status(found: ClusterStatus, stream: str) -> str:
    assert cluster_status.problems_of(found), "all is well"
    return "\n".join(
        reason
        for partition in found.troubled
        if partition.stream == stream
        for reason in cluster_status.reasons(partition)
    )


def _counted(scene: Scene) -> str:
    """The causes that are counted."""
    families = {family.name: family for family in collect(scene.services, LoopStallMonitor())}
    samples = families["liftbridge_partitions_with_problem"].samples
    return ",".join(labels["cause"] for _, labels, value in samples if value)
