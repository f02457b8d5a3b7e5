"""The calls of `client.cluster` for mirrors: read-only streams that copy a stream of another cluster.

`StreamInfo.mirror` tells which streams are mirrors, and `PartitionContents.mirror_lag` how far they are.

Tests: tests/system/server/test_server_mirrors.py.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from datetime import timedelta
from typing import Any

from liftbridge.client._cluster.calls import OperatorCalls, value_of
from liftbridge.client._cluster.streams import requested
from liftbridge.client._util.durations import milliseconds_of
from liftbridge.proto import cluster_pb2
from liftbridge.protocol.stream_settings import SETTINGS

# The server may wait so long for the source or for leaders, before it can tell why it has failed.
_SERVER_SECONDS = 75.0


@dataclass(frozen=True, slots=True)
class CreatedMirror:
    """A new mirror."""

    source: str
    """The name of its source."""
    partitions: int
    replication_factor: int
    subject: str
    """The NATS subject that it records after a promotion."""
    warnings: tuple[str, ...] = ()
    """What it cannot copy."""


@dataclass(frozen=True, slots=True)
class PromotedPartition:
    """Where a partition ended when its mirror was promoted."""

    partition: int
    last_offset: int
    """New messages come right behind it. -1 if the partition never had a message."""
    missing: int | None
    """Offsets that the source had behind it when it answered last. None if that is not known."""


@dataclass(frozen=True, slots=True)
class Promotion:
    """The result of promoting a mirror."""

    partitions: tuple[PromotedPartition, ...]
    consumer_state_time: int | None
    """Cursors, groups and queues include everything that was confirmed in the source by this time, in ns
    since the epoch. Later work is repeated. None if they were never copied."""
    warnings: tuple[str, ...]
    """What was not copied."""


class MirrorCalls(OperatorCalls):
    """The calls of `client.cluster` for mirrors."""

    async def create_mirror(
        self,
        /,
        name: str,
        source: str,
        *,
        source_stream: str = "",
        subject: str = "",
        replication_factor: int = 0,
        timeout: float | None = None,
        warn: Callable[[str], None] | None = None,
        **settings: Any,
    ) -> CreatedMirror:
        """Create a read-only stream that copies a stream of another cluster, with the same offsets.

        Args:
            name: of the mirror.
            source: the name or an address of a cluster in the file `mirrors.sources.file` of the servers.
            source_stream: the name of the stream there, if it is another.
            subject: to record after a promotion. By default the mirror's name if that is new, else the same.
            replication_factor: 0 for that of the source, or as many as there are servers.
            warn: is called, before anything is created, for each part of the stream that cannot be copied.
            settings: as in `create_stream`. They replace those of the source, and do not follow it.

        Raises:
            StreamExistsError: a stream of that name exists.
            NotFoundError: the source has no such stream.
            RpcError: FAILED_PRECONDITION if the source is unknown, does not answer, or refuses the login.
        """
        if unknown := settings.keys() - SETTINGS.keys():
            raise TypeError(f"create_mirror() got an unexpected keyword argument {min(unknown)!r}")
        request = cluster_pb2.CreateMirrorRequest(
            stream=name,
            source=source,
            source_stream=source_stream,
            subject=subject,
            replication_factor=replication_factor,
            settings=cluster_pb2.StreamSettings(**requested(settings)),
        )
        try:
            request.dry_run = warn is not None
            response = await self._call("CreateMirror", request, timeout)
            if warn is not None:
                for text in response.warnings:
                    warn(text)
            if response.dry_run:  # older servers have created it at once
                request.dry_run = False
                response = await self._call("CreateMirror", request, timeout)
            return value_of(CreatedMirror, response)
        finally:
            self._router.forget(name)

    async def promote_mirror(
        self, name: str, *, catch_up: timedelta | None = None, timeout: float | None = None
    ) -> tuple[PromotedPartition, ...]:
        """As `promote`, but returns only where the partitions ended."""
        return (await self.promote(name, catch_up=catch_up, timeout=timeout)).partitions

    async def promote(
        self, name: str, *, catch_up: timedelta | None = None, timeout: float | None = None
    ) -> Promotion:
        """Turn a mirror, and the mirror of its dead letters, into ordinary streams. The source need not
        answer. This may be repeated.

        Args:
            name: of the mirror.
            catch_up: first copy everything that the source has now, within this time. If that fails, the
                stream stays a mirror.
            timeout: by default long enough for the server to tell why a promotion fails.

        Raises:
            RpcError: FAILED_PRECONDITION if the stream is no mirror, or a partition cannot be promoted.
        """
        wait = 0 if catch_up is None else max(1, milliseconds_of("catch_up", catch_up))
        request = cluster_pb2.PromoteMirrorRequest(stream=name, catch_up_ms=wait)
        timeout = timeout or max(self._options.timeout, _SERVER_SECONDS) + wait / 1000
        try:
            response = await self._call("PromoteMirror", request, timeout)
        finally:
            self._router.forget(name)
        partitions = tuple(
            value_of(PromotedPartition, each, missing=None if each.missing < 0 else each.missing)
            for each in response.partitions
        )
        return Promotion(partitions, response.consumer_state_time or None, tuple(response.warnings))
