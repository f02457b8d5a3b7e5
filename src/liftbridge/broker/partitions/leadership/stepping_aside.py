"""Transfers the leaderships of this server to better replicas while it is impaired.

All of them are handed over at once, so that no tail of acked messages keeps growing. Each is transferred as
soon as its successor has that tail, which a congested link can delay for some partitions and not for others.

Invariant: a partition without a better replica is not handed over, so its acks do not wait.

Tests: tests/virtual/test_virtual_impairments.py, tests/virtual/test_virtual_acked.py.
"""

from __future__ import annotations

import trio

from liftbridge.broker.cluster.failover import FailoverService
from liftbridge.broker.cluster.health.monitor import POLL_INTERVAL
from liftbridge.broker.partitions.leadership.leadership_transfer import LeadershipTransfer
from liftbridge.broker.replication.handover import Handover


async def step_aside(failover: FailoverService, transfer: LeadershipTransfer) -> None:
    """Transfer the leaderships that `failover` wants to give up, until cancelled."""
    with Handover() as handover:
        while True:
            changes = await failover.leaderships_to_give_up()
            handover.set_partitions(transfer.followers_of(changes))
            if not changes:
                await failover.is_impaired.wait()
                continue
            retry_at = trio.current_time() + POLL_INTERVAL
            with trio.move_on_at(retry_at):
                await transfer.wait_handed_over(changes)
            await transfer.transfer_from_impaired(changes)
            await trio.sleep_until(retry_at)
