"""One set of NATS subscriptions for all replicas that a server has of a stream with `key_from_subject`.

All partitions of such a stream record the same subjects, so NATS would otherwise deliver each message once
for every replica. A `KeyRouterSink` gives it to the sink of its key's partition instead.

A leader on shared subscriptions has no queue group that its successor could join. The successor therefore
uses its standby buffer to merge what both have received (`standby_recovery.py`).

Invariant: a replica gets no message that NATS had sent before it joined, as with subscriptions of its own.

Tests: tests/virtual/test_virtual_standby.py.
"""

from __future__ import annotations

import secrets
import uuid
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress

from liftbridge.broker.partitions.intake.nats_subscriptions import NatsSubscriptions, SubjectSubscriptions
from liftbridge.broker.partitions.nats.plain_subjects import stream_prefix
from liftbridge.native._wire import KeyRouterSink, PartitionSink, ReplicaLogBase
from liftbridge.net.nats.connection import NatsConnection, NatsUnavailableError

# A leader on shared subscriptions sends this to its successor in place of a queue group. It cannot be
# mistaken for one, because a group's name has no spaces.
SHARED_GROUP = " "

Spawn = Callable[[Callable[[], Awaitable[None]]], None]


class _StreamSubscriptions:
    """The subscriptions to the subjects of one stream, and their members by partition."""

    def __init__(self, connection: NatsConnection, spawn: Spawn, replica: ReplicaLogBase) -> None:
        stream = replica.stream
        self.members: dict[int, _Member] = {}
        self._required_by: set[_Member] = set()
        self.router = KeyRouterSink(
            len(stream.partitions),
            stream.settings.key_from_subject or 0,
            stream_prefix(replica.settings.namespace, stream),
        )
        group = _new_group(stream.stream_id)
        self.subscriptions = SubjectSubscriptions(connection, spawn, group, self.router, is_balanced=False)
        self.subscriptions.set_subjects(stream.subjects)

    def set_required(self, member: _Member, *, is_required: bool) -> None:
        (self._required_by.add if is_required else self._required_by.discard)(member)
        self.subscriptions.set_optional(is_optional=not self._required_by)

    def tell_members(self) -> None:
        for member in list(self.members.values()):
            member.on_refusals_changed()


def _new_group(stream_id: uuid.UUID) -> str:
    return f"{stream_id}.{secrets.token_hex(8)}"


class SharedSubscriptions:
    """Creates the subscriptions of replicas, which are shared if `is_enabled` and their stream allows it."""

    def __init__(self, connection: NatsConnection, *, is_enabled: bool) -> None:
        self._connection = connection
        self._is_enabled = is_enabled
        self._streams: dict[uuid.UUID, _StreamSubscriptions] = {}

    def create(
        self, replica: ReplicaLogBase, spawn: Spawn, sink: PartitionSink, group: str, *, is_joined: bool
    ) -> NatsSubscriptions:
        """Return subscriptions that have not started. `is_joined` says that another server is in `group`."""
        stream = replica.stream
        if (
            stream.shares_subjects
            and len(stream.partitions) > 1
            and not (stream.group or is_joined)
            and self._is_enabled
        ):
            return _Member(self._streams, replica, self._connection, spawn, group, sink)
        return NatsSubscriptions(self._connection, spawn, group, sink, is_balanced=bool(stream.group))

    def is_taken(self, replica: ReplicaLogBase) -> bool:
        """Return whether this replica's ended leadership still collects the messages for the next leader."""
        shared = self._streams.get(replica.stream.stream_id)
        return shared is not None and replica.metadata.id in shared.members

    def leave_queue_groups(self) -> None:
        """Move to new queue groups, because NATS may count a dead connection as a member of these."""
        for stream_id, shared in self._streams.items():
            shared.subscriptions.set_group(_new_group(stream_id))


class _Member(NatsSubscriptions):
    """A replica's share of the subscriptions. The base class subscribes only to its private subject."""

    __slots__ = ("_is_routed", "_replica", "_shared", "_streams")

    can_join = False

    def __init__(
        self,
        streams: dict[uuid.UUID, _StreamSubscriptions],
        replica: ReplicaLogBase,
        connection: NatsConnection,
        spawn: Spawn,
        group: str,
        sink: PartitionSink,
    ) -> None:
        super().__init__(connection, spawn, group, sink, is_balanced=False)
        self._streams = streams
        self._replica = replica
        self._shared: _StreamSubscriptions | None = None
        self._is_routed = False

    @property
    def refused(self) -> dict[str, str]:
        return super().refused | ({} if self._shared is None else self._shared.subscriptions.refused)

    def on_refusals_changed(self) -> None:
        if self._on_change is not None:
            self._on_change()

    def _join(self) -> None:
        stream_id = self._replica.stream.stream_id
        number = self._replica.metadata.id
        is_new = stream_id not in self._streams
        if is_new:
            self._streams[stream_id] = _StreamSubscriptions(self._connection, self._spawn, self._replica)
        shared = self._shared = self._streams[stream_id]
        before = shared.members.get(number)
        shared.members[number] = self
        shared.set_required(self, is_required=not self._is_optional)
        if before is not None:
            before.release()
        if is_new:
            shared.subscriptions.start(shared.tell_members)
            self._route()
        else:
            self._spawn(self._route_new_messages)

    def _route(self) -> None:
        if self._shared is not None:
            self._shared.router.set_sink(self._replica.metadata.id, self.sink)
            self._is_routed = True

    async def _route_new_messages(self) -> None:
        with suppress(NatsUnavailableError):
            await self._connection.flush()
        self._route()

    def start(self, on_change: Callable[[], None]) -> None:
        super().start(on_change)
        if self._shared is None:
            self._join()

    async def begin(self, on_change: Callable[[], None]) -> None:
        await super().begin(on_change)
        if not self._is_routed:
            await self._route_new_messages()

    def set_subjects(self, subjects: Sequence[str]) -> None:
        public = self._replica.stream.subjects
        super().set_subjects(subjects[len(public) :])
        if self._shared is not None:
            self._shared.subscriptions.set_subjects(public)

    def set_optional(self, *, is_optional: bool) -> None:
        super().set_optional(is_optional=is_optional)
        if self._shared is not None:
            self._shared.set_required(self, is_required=not is_optional)

    def set_sink(self, sink: PartitionSink) -> None:
        super().set_sink(sink)
        if self._is_routed:
            self._route()

    async def wait_changed(self) -> None:
        await super().wait_changed()
        if self._shared is not None:
            await self._shared.subscriptions.wait_changed()

    def release(self) -> None:
        shared = self._shared
        self._shared = None
        number = self._replica.metadata.id
        if shared is None:
            return
        shared.router.set_sink(number, None)
        if shared.members.get(number) is self:
            del shared.members[number]
        shared.set_required(self, is_required=False)
        if not shared.members:
            shared.subscriptions.end()
            del self._streams[self._replica.stream.stream_id]

    def end(self) -> None:
        if not self._ended:
            self.release()
        super().end()

    async def finish(self) -> None:
        try:
            await super().finish()
            await self._connection.drain()
        finally:
            self.release()
