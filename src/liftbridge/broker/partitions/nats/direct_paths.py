"""Decides which messages a leader stores directly, without the trip through NATS.

A message of a gRPC client goes to NATS, which delivers it to the leader of its partition. If that leader is
on the server that received the gRPC call, the round trip wakes two processes for nothing. So the leader
stores the message at once, as if NATS had delivered it, and NATS gets a copy afterwards (`nats_copies.py`).

The outcome must be the same as through NATS, so the direct path is used only if all of these conditions hold:

| condition | who checks it |
|---|---|
| no other stream records the subject, and the stream has no load-balance group | `is_only_recorder` |
| all servers recognize the mark that identifies a copy | `enable` |
| the leader receives from NATS, has its lease, and is not about to hand over | `LeaderRole.admits` |
| all messages that this server sent through NATS earlier have reached the leader | `DirectPublishState` |
| NATS has just shown that it delivers a message of this subject and size | `DirectPublishState` |

`DirectPublishState` is in `native/wire/direct.pxi`.

NATS may deliver the copy back to the leader. The copy carries a mark that identifies the partition, and
every current or future leader of that partition drops it. This holds even if the message was lost in a leader
change: the publisher may have resent it, so storing the copy could create a duplicate.

A stream without `nats-copies` sends no copies, so the last condition does not apply to it.

Invariant: the messages that one server accepts for a partition are stored in that order, on either path.

Tests: tests/system/server/test_server_direct.py, tests/system/clustering/test_direct_publishing.py.
"""

from __future__ import annotations

import secrets

from liftbridge.broker.partitions.nats.nats_copies import NatsRepublishQueue
from liftbridge.core.metadata.features import MARKS_LEVEL, STANDBY_LEVEL
from liftbridge.core.metadata.model import StreamRecord
from liftbridge.core.metadata.state import ClusterState
from liftbridge.core.metadata.subject_index import SubjectIndex
from liftbridge.native._wire import DirectPublishState, PartitionSink, PlainNatsRoute, RouteTable


class DirectPublishRegistry:
    """The registry of direct paths, on which this server stores publishes without a round trip
    through NATS."""

    def __init__(self, routes: RouteTable, copies: NatsRepublishQueue) -> None:
        self._routes = routes
        self._copies = copies
        self._index = SubjectIndex()
        self._only: dict[str, bool] = {}  # results of `is_only_recorder`

    def enable(self, state: ClusterState) -> None:
        """Let publishes bypass NATS, provided that every server can recognize and drop the copy that is then
        republished to NATS."""
        self._copies.enabled = state.feature_level >= MARKS_LEVEL
        self._copies.marks_unawaited = state.in_effect(STANDBY_LEVEL)

    def stream_changed(self, stream: StreamRecord) -> None:
        """Index a stream that is new or whose partitions or subjects have changed."""
        self._index.put_stream(stream)
        self._only.clear()

    def stream_deleted(self, name: str) -> None:
        self._index.remove(name)
        self._only.clear()

    def is_only_recorder(self, subject: str) -> bool:
        """Return whether at most one stream in the cluster records a subject.

        If several do, messages must go through NATS so that all of them store them in the same order.
        """
        only = self._only.get(subject)
        if only is None:
            only = self._only[subject] = len(self.recorders(subject)) <= 1
        return only

    def recorders(self, subject: str) -> list[str]:
        """Return the names of the streams that record a subject."""
        return sorted({name for name, _ in self._index.recorders(subject)})

    def plain_recorders(self, subject: str) -> list[tuple[PlainNatsRoute, int]]:
        """Return (route, partition id) for each partition that stores `subject` and has `nats-plain`
        enabled."""
        found = (
            (self._routes.get(name.encode()), each) for name, each in set(self._index.recorders(subject))
        )
        return [(route.plain, each) for route, each in found if route is not None and route.plain is not None]

    def add(self, stream: StreamRecord, partition_id: int, sink: PartitionSink) -> None:
        """Create the direct path for a new leader. The path is not used if the stream is in a load-balance
        group, because NATS must then choose which stream gets each message."""
        sink.path = DirectPublishState(self._copies, secrets.randbits(64) | 1)
        route = self._routes.get(stream.name.encode())
        if route is not None and not stream.group:
            route.sinks[partition_id] = sink

    def remove(self, stream: StreamRecord, partition_id: int, sink: PartitionSink) -> None:
        """Remove the direct publish path to a replica that is no longer the leader."""
        route = self._routes.get(stream.name.encode())
        if route is not None and route.sinks.get(partition_id) is sink:
            del route.sinks[partition_id]

    def close(self, subject: str) -> None:
        """Stop publishes to `subject` from bypassing NATS for now, because NATS has refused a message on it
        or one may still be in flight."""
        for name, partition_id in self._index.recorders(subject):
            route = self._routes.get(name.encode())
            sink = None if route is None else route.sinks.get(partition_id)
            if sink is not None:
                sink.path.close()
