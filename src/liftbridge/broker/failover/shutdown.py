"""Hands the work of a stopping server to the others, after `cluster/stop_wait.py` has let it stop.

Invariants:
- No partition moves before the followers have what this server has acked, unless they stall or need longer
  than `HANDOVER_TIMEOUT`.
- The partitions move first and the role of the controller last, because moving a partition needs a
  controller.

Tests: tests/virtual/test_virtual_leadership_transfer.py.
"""

from __future__ import annotations

import logging

import trio

from liftbridge.broker.cluster.members.membership_rules import controller_candidates
from liftbridge.broker.cluster.service import ClusterService
from liftbridge.broker.partitions.leadership.service import LeadershipService
from liftbridge.broker.partitions.service import PartitionService
from liftbridge.broker.replication.service import ReplicationService
from liftbridge.broker.services import ServiceRegistry
from liftbridge.core.metadata.health import HealthEvent

# How long it waits for followers that are still copying acked messages. Supervisors allow 60 s for a stop.
HANDOVER_TIMEOUT = 30.0
# How much of that it waits for copies for NATS that a successor of release 0.9.0 would not send.
COPIES_TIMEOUT = 15.0
# How long a stopping server waits until others lead its partitions.
TRANSFER_TIMEOUT = 5.0

logger = logging.getLogger("liftbridge.cluster")


async def transfer_leaderships(services: ServiceRegistry) -> None:
    """Transfer this server's partition leaderships and controller role to other servers, if any.

    Returns when the transfer is complete or has timed out. The partitions are transferred in
    batches, so that each is unavailable only briefly. Any that are left after TRANSFER_TIMEOUT are
    transferred all at once.
    """
    cluster = services[ClusterService].cluster
    controller = cluster.controller
    replicator = services[ReplicationService].replicator
    if not cluster.other_live_brokers() or cluster.removal.reason:
        return
    cluster.health.transition(HealthEvent.STOP)
    handover_deadline = trio.current_time() + HANDOVER_TIMEOUT
    with trio.move_on_at(handover_deadline):
        await replicator.hand_over_all()
        await services[PartitionService].copier.drain_before_rollback(COPIES_TIMEOUT)
    with trio.move_on_after(TRANSFER_TIMEOUT):
        await services[LeadershipService].transfer.transfer_all()
    with trio.move_on_at(handover_deadline) as waiting:  # for partitions that it has been elected to since
        await replicator.hand_over_all()
    if waiting.cancelled_caught:
        logger.warning("this server stops before its followers have all messages that it has acked")
    remaining = [
        (stream.stream_id, partition.id)
        for stream in controller.state.streams.values()
        for partition in stream.partitions
        if partition.leader == controller.broker
    ]
    with trio.move_on_after(TRANSFER_TIMEOUT):
        await cluster.heartbeats.leave()
        async with trio.open_nursery() as nursery:
            for stream_id in dict.fromkeys(stream_id for stream_id, _ in remaining):
                stream = controller.state.stream_by_id(stream_id)
                if stream is not None:
                    ids = [number for each, number in remaining if each == stream_id]
                    nursery.start_soon(services[PartitionService].readiness.wait, stream, ids)
    await controller.consensus.transfer_leadership(controller_candidates(controller.state.brokers.values()))
