"""The routes of this server's publishers, which say where the messages of each stream go.

A route also marks the partitions for which publishers must wait: those that are paused, are starting, have no
leader, or are changing it. `pausing.py` does the waiting. Waits for a leader always have a deadline.
"""

from __future__ import annotations

import uuid
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field

import trio

from liftbridge.broker.config.partition_settings import PartitionSettings
from liftbridge.broker.metadata.controller import MetadataController
from liftbridge.broker.partitions.local_stream import LocalStream
from liftbridge.broker.partitions.nats.plain_subjects import plain_route
from liftbridge.broker.partitions.nats.publisher import NatsPublisher
from liftbridge.broker.partitions.replica.partition import PartitionReplica, ReplicaState
from liftbridge.core.metadata.model import PartitionKey, PartitionRecord, StreamRecord
from liftbridge.core.metadata.validation import RESERVED_NAMES
from liftbridge.native._wire import StreamRoute

# How long publishers are blocked if the new leader of a partition does not respond.
BLOCK_TIMEOUT = 5.0
# How long publishers wait for a partition that has just lost its leader. After that, publishes fail
# immediately. This is shorter than the clients' ack timeout.
LEADERLESS_TIMEOUT = 2.5


@dataclass
class _PublishBarrier:
    """A block on publishing to one partition, which lasts until `over` is set or the deadline
    `until` passes."""

    until: float
    over: trio.Event = field(default_factory=trio.Event)


class PublishRoutes:
    """Keeps the route table up to date with the metadata and the local replicas.

    Arguments:
        leads: returns whether this server may lead a partition with this metadata.
    """

    def __init__(
        self,
        controller: MetadataController,
        publisher: NatsPublisher,
        local: Mapping[uuid.UUID, LocalStream],
        leads: Callable[[PartitionRecord], bool],
    ) -> None:
        self.table = publisher.routes
        self._paths = publisher.paths
        self._state = controller.state
        self._local = local
        self._leads = leads
        self._blocked: dict[PartitionKey, _PublishBarrier] = {}
        # Partitions that have lost their leader, with the deadline for publishers to wait for a new one. An
        # entry is removed when a publisher finds that there is a leader again.
        self._leaderless: dict[PartitionKey, float] = {}

    def on_stream_changed(self, stream: StreamRecord, settings: PartitionSettings) -> None:
        """Replace the route of a stream if it is outdated. Afterwards, `mark` each created partition."""
        local = self._local[stream.stream_id]
        route = self.table.get(local.name)
        subjects = stream.partition_subjects(0)
        is_plain = bool(stream.settings.nats_plain) and stream.mirror is None
        is_copied = stream.settings.nats_copies is not False
        if (
            route is None
            or route.stream_id != stream.stream_id.bytes
            or route.partitions != len(stream.partitions)
            or route.check_offsets != settings.streams.concurrency_control
            or route.keyed != stream.settings.is_keyed
            or local.subjects != subjects
            or (route.plain is not None) != is_plain
            or route.is_copied != is_copied
        ):
            local.subjects = subjects
            self._paths.stream_changed(stream)
            # Publish calls that cached the old route will look up the new one.
            route = StreamRoute(
                local.name,
                stream.subject.encode(),
                len(stream.partitions),
                settings.streams.concurrency_control,
                internal=stream.name in RESERVED_NAMES,
                plain=plain_route(settings.namespace, stream) if is_plain else None,
                is_copied=is_copied,
                keyed=stream.settings.is_keyed,
                key_subjects=[each.encode() for each in stream.subjects] if stream.shares_subjects else (),
                stream_id=stream.stream_id.bytes,
                group=stream.group,
                has_grown=bool(stream.earlier_counts),
            )
            self.table.put(route)
            for metadata in stream.partitions[local.created :]:
                route.mark(metadata.id, readonly=metadata.readonly, waiting=True)

    def on_stream_deleted(self, stream_id: uuid.UUID) -> None:
        local = self._local[stream_id]
        for key in [key for key in self._leaderless if key[0] == stream_id]:
            del self._leaderless[key]
        self.table.remove(local.name)
        self._paths.stream_deleted(local.name.decode())

    def on_replica_changed(self, partition: PartitionReplica) -> None:
        """Call `mark` for a replica, unless it has been replaced or its stream deleted."""
        stream = self._state.stream_by_id(partition.stream.stream_id)
        if stream is not None and self._local[stream.stream_id].has(partition):
            self.mark(partition.stream, partition.metadata)

    def mark(self, stream: StreamRecord, metadata: PartitionRecord) -> None:
        """Mark in its route whether a partition accepts messages."""
        route = self.table.get(stream.name.encode())
        if route is None:
            return
        local = self._local[stream.stream_id]
        partition = local.partitions.get(metadata.id)
        key = stream.stream_id, metadata.id
        if not metadata.leader:
            self._leaderless.setdefault(key, trio.current_time() + LEADERLESS_TIMEOUT)
            if (held := self._blocked.pop(key, None)) is not None:
                held.over.set()  # from here on, publishers wait for a leader
        waiting = metadata.paused or local.resume_all or key in self._blocked or key in self._leaderless
        if partition is not None and self._leads(metadata):
            # If NATS refuses the subscription, send publishers to `PartitionPauseManager.ready`, which
            # returns an error.
            waiting = waiting or partition.state is ReplicaState.PAUSED or partition.subscription_refused
            waiting = waiting or not partition.ready.is_set()
        route.mark(metadata.id, readonly=metadata.readonly, waiting=waiting)

    def block_clients(self, keys: Iterable[PartitionKey]) -> None:
        """Block this server's publishers to partitions whose leadership is being transferred."""
        until = trio.current_time() + BLOCK_TIMEOUT
        for key in keys:
            self._blocked[key] = _PublishBarrier(until)
            self._refresh(key)

    def unblock_clients(self, keys: Iterable[PartitionKey]) -> None:
        """Unblock the publishers that `block_clients` has blocked."""
        for key in keys:
            held = self._blocked.pop(key, None)
            if held is not None:
                held.over.set()
                self._refresh(key)

    async def wait_unblocked(self, key: PartitionKey) -> None:
        """Wait until publishers to a partition may continue, or until BLOCK_TIMEOUT has passed."""
        while (held := self._blocked.get(key)) is not None:
            with trio.move_on_at(held.until):
                await held.over.wait()
            if not held.over.is_set():
                self.unblock_clients([key])

    def leaderless_until(self, key: PartitionKey) -> float | None:
        """Return the deadline for publishers to wait for a leader, or None if the partition is
        known to have one."""
        return self._leaderless.get(key)

    def found_leader(self, key: PartitionKey) -> None:
        """Record that a leaderless partition has a leader again."""
        if self._leaderless.pop(key, None) is not None:
            self._refresh(key)

    def _refresh(self, key: PartitionKey) -> None:
        stream = self._state.stream_by_id(key[0])
        if stream is not None and key[1] < len(stream.partitions) and key[0] in self._local:
            self.mark(stream, stream.partitions[key[1]])
