"""Tells the member that starts a new group at a time which parts of the period since then may be missing.

Invariants:
- The report covers all partitions, also those of other members, and precedes the member's records.
- The inventory is taken after the first assignment, which fixes the start, so retention cannot overtake it.
- A partition that cannot be checked is reported as such.

Tests: tests/system/server/test_server_consume_period.py.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

import trio

from liftbridge.broker.cursors.store import NO_POSITION
from liftbridge.broker.groups.consume.cluster_calls import ClusterCalls
from liftbridge.broker.groups.consume.responses import ResponseQueue
from liftbridge.net.rpc import RpcFailedError
from liftbridge.proto import api_pb2
from liftbridge.proto.api_pb2 import ConsumeResponse
from liftbridge.protocol.coverage import Cause, Inventory, Period, ReplacedMessages, find_uncovered
from liftbridge.protocol.group_partitions import OwnedPartition
from liftbridge.util.concurrency import visit_all


class PeriodCheck:
    """The check of one call.

    Attributes:
        assigned: to be set when the member has its first assignment.
        reported: set when records may follow.
    """

    def __init__(self, cluster: ClusterCalls, responses: ResponseQueue) -> None:
        self.assigned = trio.Event()
        self.reported = trio.Event()
        self._cluster = cluster
        self._responses = responses
        self._start = cluster.member.start
        self._new_streams: list[str] = []

    async def find_new_streams(self, streams: Sequence[str]) -> None:
        """Note where the group is new. Call this before the first heartbeat, which stores the start."""

        async def look_up(stream: str) -> None:
            position = NO_POSITION  # if in doubt, check
            with suppress(RpcFailedError):
                position = await self._cluster.fetch_position(OwnedPartition(stream, 0))
            if position == NO_POSITION:
                self._new_streams.append(stream)

        if self._start.position == api_pb2.TIMESTAMP:
            await visit_all(look_up, streams)

    async def report(self) -> None:
        """Send a response for each uncovered period."""
        if self._new_streams:
            await self.assigned.wait()
            await visit_all(self._report_stream, self._new_streams)
        self.reported.set()

    async def _report_stream(self, name: str) -> None:
        if (stream := self._cluster.controller.state.streams.get(name)) is None:
            return
        numbers = range(len(stream.partitions))
        known = {}
        with suppress(RpcFailedError):
            known = {each.partition: each for each in await self._cluster.inventories(name, numbers)}
        for number in numbers:
            if number in known:
                inventory = Inventory.decode(name, known[number])
            else:
                inventory = Inventory(name, number, replaced=[ReplacedMessages(Cause.UNKNOWN)])
            for period in find_uncovered(inventory, Period(self._start.timestamp)):
                response = ConsumeResponse(kind=ConsumeResponse.UNCOVERED, stream=name, partition=number)
                response.uncoveredSince = period.since
                response.uncoveredUntil = period.until
                response.cause = period.cause
                self._responses.add(response)
