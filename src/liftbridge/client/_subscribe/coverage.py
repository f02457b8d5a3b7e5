"""Fetches the inventories of partitions from their leaders, and logs what a period lacks.

This needs only the permission to subscribe.

Invariant: a read does not fail because of this check. A partition that cannot be checked is reported as such.

Tests: tests/cli/transfer/test_complete_reads.py.
"""

from __future__ import annotations

import logging
from collections.abc import Collection
from dataclasses import replace
from datetime import datetime

from liftbridge.client._connections.routing import RpcRouter
from liftbridge.client.errors import RpcError
from liftbridge.client.values import Timestamp, nanoseconds_of
from liftbridge.proto import cluster_pb2
from liftbridge.protocol.coverage import (
    ALL_OFFSETS,
    EARLIEST,
    LATEST,
    Cause,
    Inventory,
    Period,
    ReplacedMessages,
    UncoveredPeriod,
    find_uncovered,
    log_uncovered,
)
from liftbridge.protocol.names import CLUSTER_SERVICE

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
    try:
        reported = await leader_inventories(router, stream, partitions, timeout)
    except RpcError as error:
        logger.info("cannot fetch the inventory of stream %r: %s", stream, error)
        reported = []
    found = {each.partition: Inventory.decode(stream, each) for each in reported}
    unknown = Inventory(stream, 0, replaced=[ReplacedMessages(Cause.UNKNOWN)])
    return [found.get(number) or replace(unknown, partition=number) for number in sorted(partitions)]


async def leader_inventories(
    router: RpcRouter, stream: str, partitions: Collection[int], timeout: float
) -> list[cluster_pb2.PartitionInventory]:
    """Return the inventories of the partitions whose leaders answer. Raises RpcError."""
    request = cluster_pb2.FetchInventoryRequest(stream=stream, partitions=partitions)
    response = await router.call(f"{CLUSTER_SERVICE}FetchInventory", request.SerializeToString(), timeout)
    # A server of 0.9.0 sends an entry with the end -1 if the leader has declined the request.
    return [
        each for each in cluster_pb2.FetchInventoryResponse.FromString(response).partitions if each.next >= 0
    ]
