"""Decides which messages a leader stores directly, without the trip through NATS.

A message of a gRPC client goes to NATS, which delivers it to the leader of its partition. If that leader is
the server that took the message, the trip wakes two processes in vain. So the leader stores the message at
once, as if NATS had delivered it, and NATS gets a copy afterwards (`copies.py`).

The result has to be that of the trip. So a message goes through NATS unless all of this holds:

| condition | who checks it |
|---|---|
| no other partition records the subject, and the stream has no load-balance group | `is_only_recorder` |
| all servers know the marks of copies | `enable` |
| the leader receives from NATS, has its lease, and is not about to hand over | `LeaderRole.admits` |
| all earlier messages of this server have arrived | `DirectPath` |
| NATS has just shown that it delivers a message of this subject and size | `DirectPath` |
| NATS has confirmed all but some MiB of the copies | `CopyQueue` |

`DirectPath` and `CopyQueue` are in `native/wire/direct.pxi`.

NATS delivers the copy to the leader, too. Its mark names the partition, and every leader of that partition
drops it, also a later one. If the log of a later leader lacks the message, it was lost with its leader, like
one that NATS had delivered there. Its publisher may have sent it again, so the copy must not be stored.

The option `echo: false` of NATS could save that delivery, if the copies left on the connection that has the
subscriptions. But only their return shows that NATS still permits and routes the subject, and on a second
connection they could overtake the messages that go through NATS.

Invariant: the messages that one server takes for a partition are stored in that order, whichever way they go.

Tests: tests/system/server/test_server_direct.py, tests/system/clustering/test_direct_publishing.py.
"""

from __future__ import annotations

import secrets

from liftbridge.broker.partitions.copies import Copies
from liftbridge.core.metadata.features import MARKS_LEVEL
from liftbridge.core.metadata.model import Stream
from liftbridge.core.metadata.state import ClusterState
from liftbridge.core.metadata.subject_index import SubjectIndex
from liftbridge.native._wire import DirectPath, PartitionSink, PlainRoute, RouteTable


class DirectPaths:
    """The direct paths of the partitions that this server leads."""

    def __init__(self, routes: RouteTable, copies: Copies) -> None:
        self._routes = routes
        self._copies = copies
        self._index = SubjectIndex()
        self._only: dict[str, bool] = {}  # results of `is_only_recorder`

    def enable(self, state: ClusterState) -> None:
        """Allow direct paths once no server can lead that would store a copy."""
        self._copies.enabled = state.feature_level >= MARKS_LEVEL

    def stream_changed(self, stream: Stream) -> None:
        """Note a stream of the cluster that is new, or has more partitions or other subjects."""
        self._index.put_stream(stream)
        self._only.clear()

    def stream_deleted(self, name: str) -> None:
        """Forget a stream."""
        self._index.remove(name)
        self._only.clear()

    def is_only_recorder(self, subject: str) -> bool:
        """Whether the partition with this subject is the only one in the cluster that gets its messages. If
        there are several, NATS has to give all of them the same order."""
        only = self._only.get(subject)
        if only is None:
            recorders = self._index.recorders(subject)
            first = next(recorders, None)
            only = self._only[subject] = all(each == first for each in recorders)
        return only

    def recorders(self, subject: str) -> list[str]:
        """Return the names of the streams that record a subject."""
        return sorted({name for name, _ in self._index.recorders(subject)})

    def plain_recorders(self, subject: str) -> list[tuple[PlainRoute, int]]:
        """Return the route and the id of each partition with `nats-plain` that records a subject."""
        found = (
            (self._routes.get(name.encode()), each) for name, each in set(self._index.recorders(subject))
        )
        return [(route.plain, each) for route, each in found if route is not None and route.plain is not None]

    def add(self, stream: Stream, partition_id: int, sink: PartitionSink) -> None:
        """Give the sink of a leader a path. In a load-balance group, NATS chooses who stores a message."""
        sink.path = DirectPath(self._copies, secrets.randbits(64) | 1)
        route = self._routes.get(stream.name.encode())
        if route is not None and not stream.group:
            route.sinks[partition_id] = sink

    def remove(self, stream: Stream, partition_id: int, sink: PartitionSink) -> None:
        """Remove the path of a leadership that has ended."""
        route = self._routes.get(stream.name.encode())
        if route is not None and route.sinks.get(partition_id) is sink:
            del route.sinks[partition_id]

    def close(self, subject: str) -> None:
        """Close the paths of the partitions that record a subject, because a message for it went to NATS, or
        NATS has refused one."""
        for name, partition_id in self._index.recorders(subject):
            route = self._routes.get(name.encode())
            sink = None if route is None else route.sinks.get(partition_id)
            if sink is not None:
                sink.path.close()
