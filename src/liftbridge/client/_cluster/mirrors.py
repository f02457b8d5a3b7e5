"""The methods of `client.cluster` for mirrors, which are read-only copies of a stream in another cluster.

`StreamInfo.mirror` identifies a mirror, and `PartitionContents.mirror_lag` shows how far it is behind.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from datetime import timedelta
from typing import Any

from liftbridge.client._cluster.calls import ClusterMixinBase, dataclass_of
from liftbridge.client._cluster.streams import requested
from liftbridge.client._util.durations import milliseconds_of
from liftbridge.proto import cluster_pb2
from liftbridge.protocol.stream_settings import SETTINGS

# Seconds that the server may wait for the source cluster or for partition leaders before it reports why the
# promotion of a mirror failed.
_PROMOTION_TIMEOUT = 75.0


@dataclass(frozen=True, slots=True)
class CreatedMirror:
    """The result of `Cluster.create_mirror`."""

    source: str
    """The name of the source cluster."""
    partitions: int
    replication_factor: int
    subject: str
    """The NATS subject that the stream will record after a promotion."""
    warnings: tuple[str, ...] = ()
    """Descriptions of the parts of the source stream that the mirror cannot copy."""


@dataclass(frozen=True, slots=True)
class PromotedPartition:
    """The end of a partition at the time when its mirror was promoted."""

    partition: int
    last_offset: int
    """The last offset before the promotion, or -1 if the partition never had a message."""
    missing: int | None
    """How many offsets the mirror was behind its source when the source last responded, or None."""


@dataclass(frozen=True, slots=True)
class MirrorPromotionResult:
    """The result of promoting a mirror."""

    partitions: tuple[PromotedPartition, ...]
    consumer_state_time: int | None
    """The time, in ns since the epoch, up to which the source's cursors, groups and queues were
    copied. Messages acknowledged on the source after that time are redelivered. None if this state
    was never copied."""
    warnings: tuple[str, ...]
    """Descriptions of the parts of the source stream that were not copied."""


class ClusterMirrorMixin(ClusterMixinBase):
    """The mirror methods of `Cluster`."""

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
            name: The name of the mirror.
            source: The name or an address of a cluster that is listed in the servers' `mirrors.sources.file`.
            source_stream: The name of the stream in the source cluster. Defaults to `name`.
            subject: The NATS subject to record after a promotion. Defaults to the source's subject, or to
                `name` if the mirror has a different name than its source.
            replication_factor: Defaults to that of the source, limited to the number of servers.
            warn: Called for each part of the stream that cannot be copied, before anything is created.
            **settings: Settings as in `create_stream`. They permanently override those of the source.

        Raises:
            StreamExistsError: A stream of that name exists.
            NotFoundError: The source cluster has no such stream.
            RpcError: With FAILED_PRECONDITION, if the source is unknown, unreachable or rejects the login.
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
            if warn is not None:
                request.dry_run = True
                for text in (await self._call("CreateMirror", request, timeout)).warnings:
                    warn(text)
                request.dry_run = False
            response = await self._call("CreateMirror", request, timeout)
            return dataclass_of(CreatedMirror, response)
        finally:
            self._router.forget(name)

    async def promote_mirror(
        self, name: str, *, catch_up: timedelta | None = None, timeout: float | None = None
    ) -> tuple[PromotedPartition, ...]:
        """Promote a mirror like `promote`, but return only the end of each partition."""
        return (await self.promote(name, catch_up=catch_up, timeout=timeout)).partitions

    async def promote(
        self, name: str, *, catch_up: timedelta | None = None, timeout: float | None = None
    ) -> MirrorPromotionResult:
        """Turn a mirror, and the mirror of its dead letters, into ordinary streams.

        This is idempotent, and works even if the source is unreachable.

        Args:
            catch_up: The time allowed for catching up with the source before the promotion. If the mirror
                cannot catch up, the stream remains a mirror.
            timeout: Defaults to a time that is long enough for the server to report why a promotion fails.

        Raises:
            RpcError: With FAILED_PRECONDITION, if the stream is not a mirror or a partition
                cannot be promoted.
        """
        wait = 0 if catch_up is None else max(1, milliseconds_of("catch_up", catch_up))
        request = cluster_pb2.PromoteMirrorRequest(stream=name, catch_up_ms=wait)
        timeout = timeout or max(self._options.timeout, _PROMOTION_TIMEOUT) + wait / 1000
        try:
            response = await self._call("PromoteMirror", request, timeout)
        finally:
            self._router.forget(name)
        partitions = tuple(
            dataclass_of(PromotedPartition, each, missing=None if each.missing < 0 else each.missing)
            for each in response.partitions
        )
        return MirrorPromotionResult(
            partitions, response.consumer_state_time or None, tuple(response.warnings)
        )
