"""Collects the inventories of a stream's partitions from their leaders, for `FetchInventory`.

Invariants:
- Only a leader that has confirmed its leadership answers, because it vouches for the end of the log.
- A paused partition stays paused.

Tests: tests/cli/transfer/test_complete_reads.py, tests/virtual/test_virtual_inventories.py.
"""

from __future__ import annotations

from collections.abc import Container
from contextlib import nullcontext, suppress

import trio

from liftbridge.broker.metadata.controller import MetadataController
from liftbridge.broker.partitions.reading.availability import confirm_leader
from liftbridge.broker.partitions.reading.inventory import inventory_of_leader
from liftbridge.broker.partitions.replica.replica_log import ReplicaLog
from liftbridge.broker.partitions.replicas import ReplicaManager
from liftbridge.broker.requests import PeerRequest, RequestRouter
from liftbridge.log import LogError
from liftbridge.net.rpc import RpcFailedError
from liftbridge.proto.cluster_pb2 import FetchInventoryRequest, FetchInventoryResponse
from liftbridge.util.concurrency import visit_all

INVENTORY = PeerRequest("partitions.inventory", FetchInventoryRequest, FetchInventoryResponse)
# A leader answers with what it has after this long, and is waited for a second longer.
_SURVEY_TIMEOUT = 3.0
_CATCH_UP_TIMEOUT = 1.0
_CONFIRM_TOGETHER_TIMEOUT = 1.0
_MAX_CONCURRENT_SURVEYS = 16


async def ask_for_inventories(
    requests: RequestRouter, name: str, numbers: set[int]
) -> FetchInventoryResponse:
    """Return the inventories of those partitions of a stream whose leaders answer."""
    responses = await requests.ask_leaders(
        name,
        numbers,
        INVENTORY,
        lambda led: FetchInventoryRequest(stream=name, partitions=led),
        _SURVEY_TIMEOUT + 1,
        retry=False,
    )
    response = FetchInventoryResponse()
    for answer in responses.answers:
        response.MergeFrom(answer)
    return response


class InventoryCollector:
    """The handler of `FetchInventory`, and of the request to each leader."""

    def __init__(
        self, controller: MetadataController, replicas: ReplicaManager, requests: RequestRouter
    ) -> None:
        self._controller = controller
        self._state = controller.state
        self._replicas = replicas
        self._requests = requests
        requests.serve(INVENTORY, self._of_own)

    async def fetch(self, request: FetchInventoryRequest) -> FetchInventoryResponse:
        """Return the inventories of the partitions whose leaders answer. Raises MetadataError."""
        name = request.stream
        known = self._state.streams.get(name)
        if known is None or max(request.partitions, default=0) >= len(known.partitions):
            doubt = "this server cannot tell whether the stream or partition exists"
            await self._controller.require_current(doubt, _CATCH_UP_TIMEOUT)
        numbers = {self._state.partition(name, number).id for number in request.partitions}
        numbers = numbers or set(range(len(self._state.stream(name).partitions)))
        return await ask_for_inventories(self._requests, name, numbers)

    async def _of_own(self, request: FetchInventoryRequest) -> FetchInventoryResponse:
        response = FetchInventoryResponse()

        async def survey(number: int) -> None:
            # The partition is left out, and reports the cause as a problem of its own.
            with suppress(RpcFailedError, OSError, LogError):
                await self._add(response, request.stream, number, confirmed)

        with trio.move_on_after(_SURVEY_TIMEOUT):
            confirmed = await self._confirm_together(request)
            await visit_all(survey, request.partitions, _MAX_CONCURRENT_SURVEYS)
        return response

    async def _confirm_together(self, request: FetchInventoryRequest) -> set[ReplicaLog]:
        """Confirm the leadership of all partitions that are open now, which takes only one round trip.

        Those that are slow are confirmed one by one later, so that they cannot hold up the others.
        """
        partitions = (self._replicas.partition(request.stream, number) for number in request.partitions)
        if logs := [each.replica_log for each in partitions if each is not None and each.serves_as_leader]:
            return set(await logs[0].services.confirmer.confirm(logs, _CONFIRM_TOGETHER_TIMEOUT))
        return set()

    async def _add(
        self, response: FetchInventoryResponse, name: str, number: int, confirmed: Container[ReplicaLog]
    ) -> None:
        if (partition := self._replicas.partition(name, number)) is None:
            return
        opens_log = partition.metadata.paused
        async with (
            self._replicas.runner.reading_paused(partition) if opens_log else nullcontext(partition) as leader
        ):
            if leader is None:
                return
            if leader.replica_log not in confirmed:
                await leader.wait_if_starting_as_leader()
                await confirm_leader(leader)
            if leader.serves_as_leader and not leader.cut_off:
                committed = leader.replica_log.high_watermark + 1
                inventory = await inventory_of_leader(leader)
                inventory.encode_into(response.partitions.add(committed=committed))
