"""The wait before an orderly stop, until the other servers can do without this one.

Whoever restarts servers one by one should stop the next one only when the last one has caught up. With
`clustering.stop.wait`, a server sees to that itself: after SIGTERM it continues as before until all servers
take part and all replicas are in sync.

When all servers stop at once, nobody will catch up any more. So servers tell each other that they are to
stop, and a server does not wait when it is connected to no other one that stays.

Tests: tests/system/clustering/test_stop_wait.py.
"""

from __future__ import annotations

import logging

import trio

from liftbridge.broker.cluster.cluster import Cluster
from liftbridge.broker.metadata.controller import Controller
from liftbridge.broker.metadata.forwarding import LostError, NoAnswerError
from liftbridge.broker.time_slices import in_slices
from liftbridge.core.metadata.brokers import BrokerState
from liftbridge.core.metadata.features import replicates_paused
from liftbridge.core.metadata.partition_problems import PartitionProblem, count_problems

STOPS = "server.stops"
LOOK_SECONDS = 0.5
# How long another server may take to say whether it stops. Servers that take longer stay.
ANSWER_SECONDS = 1.0

logger = logging.getLogger("liftbridge.cluster")


class StopWait:
    """See the module."""

    def __init__(self, cluster: Cluster, controller: Controller) -> None:
        self._cluster = cluster
        self._broker = controller.broker
        self._state = controller.state
        self._stops = False

    async def answer(self, payload: bytes) -> bytes:
        """Answer another server that asks whether this one is to stop."""
        return b"1" if self._stops else b""

    async def wait(self, seconds: float) -> None:
        """Wait until this server can stop, for at most `seconds`. Other servers learn that it is to stop."""
        self._stops = True
        if not seconds:
            return
        told = ""
        with trio.move_on_after(seconds) as limit:
            while (
                not self._cluster.removal
                and (reason := await self._hindrance())
                and await self._somebody_stays()
            ):
                if reason != told:
                    logger.info("the stop waits for the other servers: %s", reason)
                    told = reason
                await trio.sleep(LOOK_SECONDS)
        if limit.cancelled_caught:
            logger.warning("stopping after %g seconds although %s", seconds, told)

    async def _hindrance(self) -> str:
        """What is not as it should be. Empty if this server can stop."""
        absent = [each.id for each in self._state.brokers.values() if each.state is BrokerState.FENCED]
        if absent:
            return f"{', '.join(sorted(absent))} {'takes' if len(absent) == 1 else 'take'} no part"
        paused = replicates_paused(self._state.brokers.values())
        count = 0
        async for stream in in_slices(list(self._state.streams.values())):
            problems = count_problems([stream], replicates_paused=paused)
            count += problems[PartitionProblem.UNDER_REPLICATED]
        return f"{count} partition{'s lack' if count > 1 else ' lacks'} a replica in sync" if count else ""

    async def _somebody_stays(self) -> bool:
        """Whether there is a connection to a server that is not to stop."""
        staying = False

        async def ask(broker: str) -> None:
            nonlocal staying
            stays = True
            with trio.move_on_after(ANSWER_SECONDS):
                try:
                    stays = not await self._cluster.ask_broker(broker, STOPS, b"")
                except LostError:
                    stays = False
                except NoAnswerError:
                    stays = self._cluster.is_linked(broker)  # its version does not know the question
            staying |= stays

        async with trio.open_nursery() as nursery:
            for broker in self._state.brokers:
                if broker != self._broker and self._cluster.is_linked(broker):
                    nursery.start_soon(ask, broker)
        return staying
