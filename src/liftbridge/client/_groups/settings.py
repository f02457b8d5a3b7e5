"""The settings of a Python member of a consumer group."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime

from liftbridge.client._connections.routing import RpcRouter
from liftbridge.client._groups.ends import StreamEnds
from liftbridge.client._util.durations import check_seconds
from liftbridge.client._util.endings import OpenBlocks
from liftbridge.client.options import Options
from liftbridge.client.values import OnGap, StartPosition, Timestamp, nanoseconds_of
from liftbridge.proto import api_pb2
from liftbridge.protocol.filters import SubscriptionFilter


@dataclass(frozen=True, kw_only=True)
class MemberSettings:
    """The arguments of `Client.consumer`, and the means to reach the cluster."""

    router: RpcRouter
    options: Options
    open_blocks: OpenBlocks
    group: str
    consumer: str
    streams: Sequence[str]
    start: StartPosition
    filter: SubscriptionFilter | None
    checkpoint_interval: float
    handover_timeout: float
    on_gap: OnGap | None
    ends: Mapping[str, StreamEnds] | None
    """Where the member stops reading each stream. With None, it waits for new messages."""

    def __post_init__(self) -> None:
        if not self.streams:
            raise ValueError("a consumer needs the names of streams: pass streams=[...]")
        check_seconds("checkpoint_interval", self.checkpoint_interval)
        check_seconds("handover_timeout", self.handover_timeout)
        if not self.handover_timeout >= 1:
            raise ValueError(f"handover_timeout must be at least 1 second, not {self.handover_timeout!r}")

    def encode(self) -> api_pb2.ConsumeOpen:
        """Raises ValueError if a group cannot have the `start`."""
        settings = api_pb2.ConsumeOpen(
            groupId=self.group,
            consumerId=self.consumer,
            streams=self.streams,
            start=_encoded(self.start),
            timeoutMs=round(min(self.handover_timeout * 1000, 0xFFFFFFFF)),
        )
        if self.filter is not None:
            self.filter.fill(settings)
        return settings


def _encoded(start: StartPosition) -> api_pb2.GroupStart:
    if isinstance(start, int):
        return api_pb2.GroupStart(position=api_pb2.OFFSET, offset=start)
    if isinstance(start, (datetime, Timestamp)):
        return api_pb2.GroupStart(position=api_pb2.TIMESTAMP, timestamp=nanoseconds_of(start))
    words = {"new": api_pb2.NEW_ONLY, "earliest": api_pb2.EARLIEST, "latest": api_pb2.LATEST}
    if start not in words:
        raise ValueError(
            f'a group\'s start must be "new", "earliest", "latest", an offset or a time, not {start!r}'
        )
    return api_pb2.GroupStart(position=words[start])
