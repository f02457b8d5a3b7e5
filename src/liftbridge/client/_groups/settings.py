"""The settings of a Python member of a consumer group."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Protocol

from liftbridge.client._connections.routing import RpcRouter
from liftbridge.client._groups.ends import StreamEnds
from liftbridge.client.options import Options
from liftbridge.client.values import StartPosition
from liftbridge.protocol.filters import SubscriptionFilter

CursorFetcher = Callable[[str, str, int], Awaitable[int]]


class CursorSetter(Protocol):
    """The signature of `Client._set_position`."""

    async def __call__(
        self,
        cursor_id: str,
        stream: str,
        partition: int,
        offset: int,
        *,
        created: int | None,
        instance: str,
        as_owner: bool,
    ) -> None: ...


@dataclass(frozen=True, kw_only=True)
class MemberSettings:
    """The arguments of `Client.consumer`, and the means to reach the cluster."""

    router: RpcRouter
    options: Options
    group: str
    consumer: str
    streams: Sequence[str]
    start: StartPosition
    filter: SubscriptionFilter | None
    checkpoint_interval: float
    handover_timeout: float
    handover: float = 0.5
    fetch_cursor: CursorFetcher
    set_cursor: CursorSetter
    ends: Mapping[str, StreamEnds] | None = None
    """Where the member stops reading each stream. With None, it waits for new messages."""
