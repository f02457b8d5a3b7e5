"""The partitions that the client of a `Consume` call has paused.

Invariants:
- A pause belongs to the call, not to an assignment, so it also applies to a partition that is assigned later.
- No records of a partition follow its PAUSED response until the client resumes it.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager

from liftbridge.broker.groups.consume.feed import PartitionFeed
from liftbridge.broker.groups.consume.responses import ResponseQueue
from liftbridge.core.metadata.validation import shown
from liftbridge.proto.api_pb2 import ConsumeRequest, ConsumeResponse
from liftbridge.protocol.grants import matching_streams
from liftbridge.protocol.group_partitions import OwnedPartition
from liftbridge.protocol.metadata_errors import invalid
from liftbridge.protocol.names import MAX_NAME_LENGTH

MAX_PAUSED = 10_000


class Pauses:
    def __init__(self, responses: ResponseQueue, entries: Collection[str], patterns: Collection[str]) -> None:
        self._names = set(entries).difference(patterns)
        self._patterns = patterns
        self._responses = responses
        self._paused: set[tuple[str, int]] = set()
        self._feeds: dict[tuple[str, int], PartitionFeed] = {}

    @property
    def feeds(self) -> Mapping[tuple[str, int], PartitionFeed]:
        """The feeds that are running, paused or not."""
        return self._feeds

    @contextmanager
    def covering(self, owned: OwnedPartition, feed: PartitionFeed) -> Iterator[None]:
        """Pause and resume the feed of a partition while it runs."""
        self._feeds[owned.key] = feed
        if owned.key in self._paused:
            feed.pause()
        try:
            yield
        finally:
            del self._feeds[owned.key]

    def apply(self, request: ConsumeRequest) -> bool:
        """Apply a request's pauses and resumptions, and return whether it has given back any records."""
        has_given_back = bool(request.pause) and self._pause(request)
        for name in request.resume:
            key = name.stream, name.partition
            self._paused.discard(key)
            if key in self._feeds:
                self._feeds[key].resume()
        return has_given_back

    def _pause(self, request: ConsumeRequest) -> bool:
        keys = {(name.stream, name.partition) for name in request.pause[: MAX_PAUSED + 1]}
        self._paused |= keys
        if max(len(self._paused), len(request.pause)) > MAX_PAUSED:
            raise invalid(f"a member can pause at most {MAX_PAUSED} partitions; leave the group instead")
        others = {stream for stream, _ in keys} - self._names
        possible = (name for name in others if len(name) <= MAX_NAME_LENGTH and name not in self._patterns)
        if unread := others.difference(matching_streams(self._patterns, possible)):
            raise invalid(f"cannot pause {shown(min(unread))}; name a stream that this member reads")
        for key in keys & self._feeds.keys():
            self._feeds[key].pause()
        continues_after = self._responses.give_back(keys)
        for key in continues_after.keys() & self._feeds.keys():
            self._feeds[key].go_back(continues_after[key])
        for name in request.pause:
            self._responses.answer(
                ConsumeResponse(kind=ConsumeResponse.PAUSED, stream=name.stream, partition=name.partition)
            )
        return bool(continues_after)
