"""Registers the leaders that store messages directly, and knows which streams record a subject.

A leader gets the messages of gRPC clients through lanes, without a trip through NATS
(`native/wire/part_receiver.pxi`).

Tests: tests/system/server/test_server_direct.py, tests/system/clustering/test_direct_publishing.py.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator

from liftbridge.core.metadata.model import StreamRecord
from liftbridge.core.metadata.subject_index import SubjectIndex
from liftbridge.native._wire import (
    BatchCommitter,
    Part,
    PartAppender,
    PlainNatsRoute,
    ReadCycle,
    RouteTable,
    StreamRoute,
)

MAX_DELETED_STREAMS = 1000


class DirectPublishRegistry:
    """The leaders to which lanes can deliver, and an index of the subjects of all streams."""

    def __init__(self, routes: RouteTable, read_cycle: ReadCycle) -> None:
        self._read_cycle = read_cycle
        self._routes = routes
        self._index = SubjectIndex()
        self._streams: dict[str, StreamRecord] = {}  # as they were indexed
        self.deleted_ids: dict[str, bytes] = {}  # of the most recently deleted streams, by name

    def stream_changed(self, stream: StreamRecord) -> None:
        """Index a stream that is new or whose partitions or subjects have changed."""
        self._index.put_stream(stream)
        self._streams[stream.name] = stream

    def stream_deleted(self, name: str) -> None:
        self._index.remove(name)
        if (stream := self._streams.pop(name, None)) is not None:
            self.deleted_ids.pop(name, None)
            self.deleted_ids[name] = stream.stream_id.bytes
            if len(self.deleted_ids) > MAX_DELETED_STREAMS:
                del self.deleted_ids[next(iter(self.deleted_ids))]

    def _routes_of(self, subject: str) -> Iterator[tuple[StreamRoute, int]]:
        """Yield the route and the id of each partition that records a subject."""
        for name, partition_id in dict.fromkeys(self._index.recorders(subject)):
            if (route := self._routes.get(name.encode())) is not None:
                yield route, partition_id

    def recording_partitions(self, subject: str) -> Iterator[tuple[str, int]]:
        """Yield the stream and the id of each partition that records a subject, some of them repeatedly."""
        return self._index.recorders(subject)

    def recorders(self, subject: str) -> list[str]:
        """Return the names of the streams that record a subject."""
        return sorted(set(self._index.streams(subject)))

    def others_on(self, name: str, subjects: Iterable[str]) -> Iterator[str]:
        """Yield the other streams that record any of these subjects. A stream may be yielded repeatedly."""
        return (other for subject in subjects for other in self._index.streams(subject) if other != name)

    def neighbours(self, name: str) -> set[str]:
        """Return the streams whose subjects may overlap with those of stream `name` or of its partitions."""
        subjects = self._streams[name].subjects if name in self._streams else ()
        return set(self.others_on(name, (*subjects, *(f"{subject}.*" for subject in subjects))))

    def plain_recorders(self, subject: str) -> list[tuple[PlainNatsRoute, int]]:
        """Return (route, partition id) for each partition that stores `subject` and has `nats-plain`
        enabled."""
        return [
            (route.plain, number) for route, number in self._routes_of(subject) if route.plain is not None
        ]

    def add(
        self,
        stream: StreamRecord,
        partition_id: int,
        committer: BatchCommitter,
        confirm: Callable[[Callable[[bool], None]], None],
    ) -> PartAppender:
        """Register a new leader. `confirm` tells a callback whether it still leads."""
        appender = PartAppender(self._read_cycle, committer, confirm)
        route = self._routes.get(stream.name.encode())
        if route is not None and route.stream_id == stream.stream_id.bytes:
            route.appenders[partition_id] = appender
        return appender

    def remove(self, stream: StreamRecord, partition_id: int, appender: PartAppender) -> None:
        """Unregister a replica that is no longer the leader."""
        route = self._routes.get(stream.name.encode())
        if route is not None and route.appenders.get(partition_id) is appender:
            del route.appenders[partition_id]
        appender.close()

    def mark_in_nats(self, subject: str) -> None:
        """Keep later messages in lanes from overtaking one that was just published on a subject."""
        for route, partition_id in self._routes_of(subject):
            route.in_nats.add(partition_id)

    def unordered_parts(self, subject: str) -> list[Part]:
        """Return the parts in flight that a message on this subject could overtake, and so must wait for."""
        lanes = (route.lanes[partition_id] for route, partition_id in self._routes_of(subject))
        return [part for lane in lanes if lane is not None and (part := lane.last_unordered_part(None))]
