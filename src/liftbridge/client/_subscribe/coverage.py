"""Fetches the inventories of partitions from their leaders, and logs what a period lacks.

This needs only the permission to subscribe. Servers before release 0.9.0 have no `FetchInventory`, so their
oldest message is read instead, which shows what retention and purges have removed.

Invariant: a read does not fail because of this check. A partition that cannot be checked is reported as such.

Tests: tests/cli/transfer/test_complete_reads.py.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Collection
from dataclasses import replace
from datetime import datetime

import anyio

from liftbridge.client._connections.routing import RpcRouter
from liftbridge.client.errors import Reason, RpcError, UnsupportedError
from liftbridge.client.values import Timestamp, nanoseconds_of
from liftbridge.proto import api_pb2, cluster_pb2
from liftbridge.protocol.coverage import (
    ALL_OFFSETS,
    EARLIEST,
    LATEST,
    Cause,
    Inventory,
    MissingOffsets,
    Period,
    ReplacedMessages,
    TimeMark,
    UncoveredPeriod,
    find_uncovered,
    log_uncovered,
)
from liftbridge.protocol.grpc_messages import message_frame
from liftbridge.protocol.names import CLUSTER_SERVICE
from liftbridge.util.concurrency import visit_all

_MAX_CONCURRENT_PROBES = 32  # each receives up to a window of messages that it does not need

logger = logging.getLogger("liftbridge.client")


def period_between(older: object, newer: object) -> Period:
    """Return the period between two positions. A position that is not a time leaves its end open."""
    if older in ("new", "latest"):
        return Period()  # the read skips the stored messages, so it does not matter which ones are missing
    return Period(
        nanoseconds_of(older) if isinstance(older, (datetime, Timestamp)) else EARLIEST,
        nanoseconds_of(newer) if isinstance(newer, (datetime, Timestamp)) else LATEST,
    )


def offsets_between(older: object, newer: object) -> range:
    """Return the offsets between two positions. A position that is not an offset leaves its end open."""
    return range(older if isinstance(older, int) else 0, newer + 1 if isinstance(newer, int) else LATEST)


async def report_uncovered(
    router: RpcRouter,
    stream: str,
    partitions: Collection[int],
    period: Period,
    timeout: float,
    offsets: range = ALL_OFFSETS,
) -> list[UncoveredPeriod]:
    """Log and return the parts of a period that some partitions lack.

    Call this after the start of the read is fixed, so that retention cannot overtake the check.
    """
    inventories = await fetch_inventories(router, stream, partitions, period, timeout)
    uncovered = [each for inventory in inventories for each in find_uncovered(inventory, period, offsets)]
    log_uncovered(uncovered)
    return uncovered


async def fetch_inventories(
    router: RpcRouter, stream: str, partitions: Collection[int], period: Period, timeout: float
) -> list[Inventory]:
    """Return the inventories that a read of a period needs, which are none if it names no time."""
    if not period.is_bounded or not partitions:
        return []
    found: dict[int, Inventory] = {}

    async def probe(number: int) -> None:
        try:
            with anyio.move_on_after(timeout):
                found[number] = await _probe(router, stream, number)
        except RpcError as error:
            logger.info("cannot read the start of partition %d of stream %r: %s", number, stream, error)

    try:
        reported = await leader_inventories(router, stream, partitions, timeout)
    except RpcError as error:
        logger.info("cannot fetch the inventory of stream %r: %s", stream, error)
        reported = []
    found |= {each.partition: Inventory.decode(stream, each) for each in reported if each.next >= 0}
    of_older_servers = [each.partition for each in reported if each.next < 0]
    await visit_all(probe, of_older_servers, _MAX_CONCURRENT_PROBES)
    unknown = Inventory(stream, 0, replaced=[ReplacedMessages(Cause.UNKNOWN)])
    return [found.get(number) or replace(unknown, partition=number) for number in sorted(partitions)]


async def leader_inventories(
    router: RpcRouter, stream: str, partitions: Collection[int], timeout: float
) -> list[cluster_pb2.PartitionInventory]:
    """Call `FetchInventory`. `next` is -1 for partitions whose servers are too old. Raises RpcError."""
    request = cluster_pb2.FetchInventoryRequest(stream=stream, partitions=partitions)
    try:
        response = await router.call(f"{CLUSTER_SERVICE}FetchInventory", request.SerializeToString(), timeout)
    except UnsupportedError:
        return [cluster_pb2.PartitionInventory(partition=number, next=-1) for number in partitions]
    return list(cluster_pb2.FetchInventoryResponse.FromString(response).partitions)


async def _probe(router: RpcRouter, stream: str, partition: int) -> Inventory:
    """Find out from subscriptions what was removed from the start of a partition. Raises RpcError."""
    inventory = Inventory(stream, partition)
    request = api_pb2.SubscribeRequest(
        stream=stream,
        partition=partition,
        startPosition=api_pb2.EARLIEST,
        stopPosition=api_pb2.STOP_OFFSET,
        resume=True,
        keepPaused=True,
    )
    if await _first_responses(router, request, 1):
        return inventory  # a range that stops at offset 0 is not empty
    request.stopPosition = api_pb2.STOP_LATEST
    if responses := await _first_responses(router, request, 2):
        oldest = api_pb2.Message.FromString(responses[1])
        mark = TimeMark(oldest.offset, oldest.timestamp)
    else:
        mark = TimeMark(LATEST, time.time_ns())
    inventory.missing.append(MissingOffsets(Cause.REMOVED, range(mark.offset)))
    inventory.marks.append(mark)
    return inventory


async def _first_responses(router: RpcRouter, request: api_pb2.SubscribeRequest, count: int) -> list[bytes]:
    """Return at least `count` responses, of which the first is the handshake, or none for an empty range."""
    connection = await router.leader(request.stream, request.partition, lasting=True)
    responses: list[bytes] = []
    with await connection.call("Subscribe") as call:
        try:
            await call.send(message_frame(request.SerializeToString()), last=True)
            while len(responses) < count:
                if not (received := await call.receive()):
                    raise RpcError.of(Reason.UNAVAILABLE, "the server has ended the subscription")
                responses += received
        except RpcError as error:
            if error.reason not in (Reason.EMPTY_RANGE, Reason.STOP_REACHED):
                raise
            return []
    return responses
