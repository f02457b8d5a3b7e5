"""Asks a leader whether its partition still reaches back to the start of a period."""

from __future__ import annotations

import logging
from datetime import datetime

from liftbridge.client._connections.routing import RpcRouter
from liftbridge.client.errors import PermissionDeniedError, RpcError
from liftbridge.client.values import Timestamp, nanoseconds_of
from liftbridge.proto import api_pb2
from liftbridge.protocol.coverage import (
    EARLIEST,
    LATEST,
    REMOVED,
    Period,
    UncoveredPeriod,
    describe_uncovered,
)

logger = logging.getLogger("liftbridge.client")


def period_between(older: object, newer: object) -> Period:
    """Return the period between two positions. A position that is not a time leaves its end open."""
    return Period(
        nanoseconds_of(older) if isinstance(older, (datetime, Timestamp)) else EARLIEST,
        nanoseconds_of(newer) if isinstance(newer, (datetime, Timestamp)) else LATEST,
    )


async def find_uncovered(
    router: RpcRouter, stream: str, partition: int, period: Period, timeout: float
) -> list[UncoveredPeriod]:
    """Return the part of a period that precedes the partition's oldest message. Raises RpcError.

    Servers before 0.8.0 do not know, so the result is then empty.
    """
    if not period.has_start:
        return []
    request = api_pb2.FetchPartitionMetadataRequest(stream=stream, partition=partition, withRemovedUntil=True)
    response = await router.call_leader(
        "FetchPartitionMetadata", request.SerializeToString(), stream, partition, timeout
    )
    removed_until = api_pb2.FetchPartitionMetadataResponse.FromString(response).removedUntil
    return period.uncovered(stream, partition, REMOVED, before=removed_until) if removed_until else []


async def warn_of_uncovered(
    router: RpcRouter, stream: str, partition: int, period: Period, timeout: float
) -> None:
    """Log the result of `find_uncovered`. A subscription does not depend on it, so no RpcError is raised."""
    try:
        uncovered = await find_uncovered(router, stream, partition, period, timeout)
    except PermissionDeniedError:
        return  # the permission to subscribe has always been enough
    except RpcError as error:
        text = "cannot check whether partition %d of stream %r reaches back to the start time: %s"
        logger.warning(text, partition, stream, error.message)
        return
    for text in describe_uncovered(uncovered):
        logger.warning("%s", text)
