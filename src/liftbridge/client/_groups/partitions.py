"""What a group member shares with the program for which it reads: settings, partitions and positions."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from typing import Protocol

import anyio

from liftbridge.client._connections.routing import RpcRouter
from liftbridge.client._groups.ends import StreamEnds
from liftbridge.client._subscribe.responses import Response
from liftbridge.client.options import Options
from liftbridge.client.values import Gap, StartPosition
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
    start: StartPosition | None
    filter: SubscriptionFilter | None
    checkpoint_interval: float
    handover_timeout: float
    handover: float = 0.5
    fetch_cursor: CursorFetcher
    set_cursor: CursorSetter
    ends: StreamEnds | None = None
    """Where a member of a single stream stops reading. With None, it waits for new messages."""


@dataclass(eq=False)
class Position:
    """A member's progress in one partition, which is kept even after the partition is revoked."""

    created: int
    """When the stream was created."""
    handled: int = -1
    """The last offset that this member handled, or -1 if there is none since the last `adopt`."""
    stored: int = -1
    """The cursor of the group, as far as this member knows."""

    @property
    def is_newer(self) -> bool:
        """Whether this member has progress that is not stored yet."""
        return self.handled not in (-1, self.stored)

    def adopt(self, cursor: int) -> int:
        """Continue from the group's stored cursor, unless this member has already handled later messages.

        Returns the offset after which reading continues, -1 if there is no position, or FROM_OLDEST.
        """
        if self.handled == self.stored or self.handled <= cursor:
            self.handled = -1
        self.stored = cursor
        return cursor if self.handled == -1 else self.handled


@dataclass(eq=False)
class OwnedPartition:
    """A partition from its assignment until its release."""

    stream: str
    partition: int
    scope: anyio.CancelScope = field(default_factory=anyio.CancelScope)
    position: Position = field(default_factory=lambda: Position(0))
    storing: anyio.Lock = field(default_factory=anyio.Lock)
    """Serializes cursor writes, so that an older position cannot overwrite a newer one."""
    revoked: bool = False
    """Whether the assignment has ended, so that no more of its messages may be delivered."""
    at_end: bool = False
    """Whether the partition is read-only and was read to its end."""
    is_finished: bool = False
    """Whether everything up to `MemberSettings.ends` was delivered."""
    has_own_start: bool = False
    """Whether the program has supplied the start position."""
    lost: bool = False
    """Whether another member may have it already, so that its position is no longer stored."""

    @property
    def key(self) -> tuple[str, int]:
        return self.stream, self.partition

    def revoke(self) -> None:
        self.revoked = True
        self.scope.cancel()


class MemberHandler(Protocol):
    """The receiver of a member's events, which sets `Position.handled` as the program makes progress.

    A revocation cancels `assign` and `deliver`.
    """

    async def assign(self, owned: OwnedPartition) -> int | None:
        """Return the first offset to read, or None for the group's position."""

    async def deliver(self, owned: OwnedPartition, responses: list[Response], end: int) -> None:
        """Take messages, and wait until there is room for more. A filter has skipped the rest up to `end`."""

    async def revoke(self, owned: OwnedPartition) -> None:
        """Wait until the program has finished with a partition. `assign` may not have been called."""

    def on_gap(self, gap: Gap) -> None: ...

    def on_change(self) -> None:
        """Note that the member's lease was renewed, or that it has finished a partition or failed."""
