"""Hands the work of a stopping server to the others, after `stop_wait.py` has let the shutdown begin.

Invariants:
- No partition moves before the followers have what this server has acked, unless they stall or need longer
  than `HANDOVER_TIMEOUT`.
- The partitions move first and the role of the controller last, because moving a partition needs a
  controller.

Tests: tests/virtual/test_virtual_leadership_transfer.py.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Sequence

import trio

from liftbridge.broker.cluster.cluster import ClusterMember
from liftbridge.broker.cluster.members.membership_rules import controller_candidates
from liftbridge.core.metadata.health import HealthEvent
from liftbridge.core.metadata.model import StreamRecord

# How long it waits for followers that are still copying acked messages. Supervisors allow 60 s for a stop.
HANDOVER_TIMEOUT = 30.0
# How long a stopping server waits until others lead its partitions.
TRANSFER_TIMEOUT = 5.0

logger = logging.getLogger("liftbridge.cluster")


async def transfer_leaderships(
    cluster: ClusterMember,
    transfer_all: Callable[[], Awaitable[None]],
    wait_ready: Callable[[StreamRecord, Sequence[int]], Awaitable[object]],
) -> None:
    """Transfer this server's partition leaderships and controller role to other servers, if any.

    Returns when the transfer is complete or has timed out. The callback `transfer_all` transfers the
    partitions in batches, so that each is unavailable only briefly. Any that are left after TRANSFER_TIMEOUT
    are transferred all at once. The callback `wait_ready` waits until the new leaders accept messages.
    """
    controller = cluster.controller
    if not cluster.other_live_brokers() or cluster.removal.reason:
        return
    cluster.sessions.transition(HealthEvent.STOP)
    handover_deadline = trio.current_time() + HANDOVER_TIMEOUT
    with trio.move_on_at(handover_deadline):
        await cluster.sessions.hand_over_all()
    with trio.move_on_after(TRANSFER_TIMEOUT):
        await transfer_all()
    with trio.move_on_at(handover_deadline) as waiting:  # for partitions that it has been elected to since
        await cluster.sessions.hand_over_all()
    if waiting.cancelled_caught:
        logger.warning("this server stops before its followers have all messages that it has acked")
    remaining = [
        (stream.stream_id, partition.id)
        for stream in controller.state.streams.values()
        for partition in stream.partitions
        if partition.leader == controller.broker
    ]
    with trio.move_on_after(TRANSFER_TIMEOUT):
        cluster.sessions.transition(HealthEvent.LEAVE)
        await cluster.sessions.wait_left()
        async with trio.open_nursery() as nursery:
            for stream_id in dict.fromkeys(stream_id for stream_id, _ in remaining):
                stream = controller.state.stream_by_id(stream_id)
                if stream is not None:
                    ids = [number for each, number in remaining if each == stream_id]
                    nursery.start_soon(wait_ready, stream, ids)
    await controller.consensus.transfer_leadership(controller_candidates(controller.state.brokers.values()))
