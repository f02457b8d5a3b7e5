"""One set of NATS subscriptions for all replicas that a server has of a stream with `key_from_subject`.

All partitions of such a stream record the same subjects, so NATS would otherwise deliver each message once
for every replica. A `KeyRouterSink` gives it to the sink of its key's partition instead.

A leader on shared subscriptions has no queue group that its successor could join. The successor therefore
uses its standby to merge what both have received (`standby_recovery.py`).

Invariants:
- A replica gets no message that NATS had sent before the replica joined, as with subscriptions of its own.
- Subscriptions that may still exist on a broken link get no new members.

Tests: tests/virtual/test_virtual_standby.py.
"""

from __future__ import annotations

import secrets
import uuid
from collections.abc import Callable, Sequence, Set
from contextlib import suppress

from liftbridge.broker.partitions.nats.nats_subscriptions import NatsSubscriptions, SubjectSubscriptions
from liftbridge.broker.partitions.nats.plain_subjects import stream_prefix
from liftbridge.broker.partitions.replica.replica_log import ReplicaLog
from liftbridge.native._wire import KeyRouterSink, PartitionSink, SubscriptionSink
from liftbridge.net.nats.connection import NatsUnavailableError

# What such a leader tells its successor in place of a queue group. No group can have this name.
SHARED_GROUP = " "


class _StreamSubscriptions:
    """The subscriptions to the subjects of one stream, and their members by partition."""

    def __init__(self, replica: ReplicaLog) -> None:
        stream, services = replica.stream, replica.services
        self.members: dict[int, _Member] = {}
        self.router = KeyRouterSink(
            len(stream.partitions),
            stream.settings.key_from_subject or 0,
            stream_prefix(replica.settings.namespace, stream),
        )
        group = f"{stream.stream_id}.{secrets.token_hex(8)}"
        self.subscriptions = SubjectSubscriptions(
            services.ingest.connection, services.spawn, group, self.router, is_balanced=False
        )
        self.subscriptions.set_subjects(stream.subjects)
        self.subscriptions.start(self._tell_members)

    def _tell_members(self) -> None:
        for member in list(self.members.values()):
            member.note_refusals()


class SharedSubscriptions:
    """Creates the subscriptions of replicas, which are shared if `is_enabled` and their stream allows it."""

    def __init__(self, is_enabled: Callable[[], bool]) -> None:
        self._is_enabled = is_enabled
        self._current: dict[uuid.UUID, _StreamSubscriptions] = {}
        self._all: set[_StreamSubscriptions] = set()

    def create(self, replica: ReplicaLog, sink: PartitionSink, group: str) -> NatsSubscriptions:
        """Do the same as `ReplicaLog.reception`. No other server may be in `group`."""
        stream = replica.stream
        if (
            not stream.shares_subjects
            or len(stream.partitions) == 1
            or stream.group
            or not self._is_enabled()
        ):
            return replica.reception(sink, group)
        member = _Member(self, replica, group, sink)
        replica.adjust(member)
        return member

    def is_taken(self, replica: ReplicaLog) -> bool:
        """Return whether a partition's messages still go to a former leader, for its successor."""
        shared = self._current.get(replica.stream.stream_id)
        return shared is not None and replica.metadata.id in shared.members

    def retire(self) -> None:
        """Give replicas new subscriptions from now on, because a link to NATS is broken."""
        self._current.clear()

    def routers_of(self, sinks: Set[SubscriptionSink]) -> set[SubscriptionSink]:
        """Return the routers that deliver only to these sinks."""
        return {
            each.router for each in self._all if {member.sink for member in each.members.values()} <= sinks
        }

    def open(self, replica: ReplicaLog) -> _StreamSubscriptions:
        if (shared := self._current.get(replica.stream.stream_id)) is None:
            shared = self._current[replica.stream.stream_id] = _StreamSubscriptions(replica)
            self._all.add(shared)
        return shared

    def close(self, replica: ReplicaLog, shared: _StreamSubscriptions) -> None:
        shared.subscriptions.end()
        self._all.remove(shared)
        if self._current.get(replica.stream.stream_id) is shared:
            del self._current[replica.stream.stream_id]


class _Member(NatsSubscriptions):
    """A replica's share of the subscriptions. The base class has only that to its private subject, if any."""

    __slots__ = ("_is_routed", "_registry", "_replica", "_shared")

    def __init__(
        self, registry: SharedSubscriptions, replica: ReplicaLog, group: str, sink: PartitionSink
    ) -> None:
        services = replica.services
        super().__init__(services.ingest.connection, services.spawn, group, sink, is_balanced=False)
        self._registry = registry
        self._replica = replica
        self._shared: _StreamSubscriptions | None = None
        self._is_routed = False

    @property
    def refused(self) -> dict[str, str]:
        return super().refused | ({} if self._shared is None else self._shared.subscriptions.refused)

    @property
    def joinable_group(self) -> str:
        return SHARED_GROUP

    def note_refusals(self) -> None:
        if self._on_change is not None:
            self._on_change()

    def _join(self) -> _StreamSubscriptions:
        shared = self._shared = self._registry.open(self._replica)
        before, shared.members[self._replica.metadata.id] = (
            shared.members.get(self._replica.metadata.id),
            self,
        )
        if before is not None:
            before.release()
        return shared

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
            if len(self._join().members) == 1:
                self._route()
            else:
                self._spawn(self._route_new_messages)

    async def begin(self, on_change: Callable[[], None]) -> None:
        await super().begin(on_change)
        if not self._is_routed:
            await self._route_new_messages()

    def set_subjects(self, subjects: Sequence[str]) -> None:
        public = self._replica.stream.subjects
        super().set_subjects(subjects[len(public) :])
        if self._shared is not None:
            self._shared.subscriptions.set_subjects(public)

    def set_group(self, group: str) -> None:
        super().set_group(group)
        if self._shared is not None and self._shared is not self._registry.open(self._replica):
            self.release()
            self._join()
            self._route()

    def set_sink(self, sink: PartitionSink) -> None:
        super().set_sink(sink)
        if self._is_routed:
            self._route()

    async def wait_changed(self) -> None:
        await super().wait_changed()
        if self._shared is not None:
            await self._shared.subscriptions.wait_changed()

    def release(self) -> None:
        shared, self._shared, number = self._shared, None, self._replica.metadata.id
        if shared is None:
            return
        shared.router.set_sink(number, None)
        if shared.members.get(number) is self:
            del shared.members[number]
        if not shared.members:
            self._registry.close(self._replica, shared)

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
