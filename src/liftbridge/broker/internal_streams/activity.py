"""Publishes the activity stream: an event for each metadata operation that may interest clients.

The controller reports each applied operation to `on_operation`, and `core/metadata/activity.py` converts it
to events. One task publishes the events one at a time and waits until each is stored. Events are therefore
in operation order, none is omitted, and one that cannot be stored delays the following ones. The in-memory
queue is bounded. Operations that overflow it or predate a restart are read from the journal, which keeps them
until their events are stored.

The leader of the stream's partition publishes the events. All servers apply all operations, so a new leader
can continue after the last event in the stream.

After a restart, publishing continues after the newest event in the stream, or after the index in the position
file if that is greater. The stream gives the exact position even if the server was killed before an ack. The
file is needed because retention may have emptied the stream. It is written whenever all events have been
published. If the id of an event does not give the position after it, the key of its message does.

Invariants:
- An event is published after its operation is durable. It is republished only if its ack did not arrive.
- With the ack policy `none`, no event is published twice, and it is unknown whether an event was stored.

Tests: tests/system/server/test_server_activity.py.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Sequence
from pathlib import Path

import trio
from google.protobuf.message import DecodeError

from liftbridge.broker.config import ActivityConfig
from liftbridge.broker.datadir.identity import METADATA_DIRECTORY
from liftbridge.broker.internal_streams.creation import InternalPartitionAccessor, NotPartitionLeaderError
from liftbridge.broker.metadata.controller import MetadataController
from liftbridge.broker.partitions.reading.decoding import messages_in
from liftbridge.broker.partitions.replica.partition import PartitionReplica
from liftbridge.broker.publishing.own_messages import MessageNotStoredError, OwnMessagePublisher
from liftbridge.core.metadata.activity import ActivityPosition, abridged, unpublished_events
from liftbridge.core.metadata.operations import Operation, OperationError
from liftbridge.core.metadata.validation import ACTIVITY_STREAM
from liftbridge.log import CorruptBatchError, LogError
from liftbridge.proto import api_pb2
from liftbridge.protocol.metadata_errors import MetadataError
from liftbridge.protocol.reasons import Reason
from liftbridge.util.backoff import ExponentialBackoff
from liftbridge.util.durable_files import replace_file
from liftbridge.util.wakeup import Wakeup

# The name of the position file, in the metadata directory.
POSITION_FILE = "activity"
# The maximum number of operations in the queue, and in one read of the journal.
MAX_WAITING = 256
FIRST_BACKOFF = 1
MAX_BACKOFF = 10
# How much of the end of the stream is searched for its newest event.
SEARCH_BYTES = 1 << 20

_POLICIES = {"none": api_pb2.NONE, "leader": api_pb2.LEADER, "all": api_pb2.ALL}

_logger = logging.getLogger("liftbridge.activity")


class ActivityPublisher:
    """The publisher of the activity stream. Subscribe `on_operation` to the controller, then call `run`."""

    def __init__(
        self,
        config: ActivityConfig,
        data_dir: Path,
        controller: MetadataController,
        partitions: InternalPartitionAccessor,
        publisher: OwnMessagePublisher,
    ) -> None:
        self._timeout = config.stream_publish_timeout / 1e9
        self._policy = _POLICIES[config.stream_publish_ack_policy]
        self._file = data_dir / METADATA_DIRECTORY / POSITION_FILE
        self._controller = controller
        self._partitions = partitions
        self._publisher = publisher
        self._waiting: deque[tuple[int, Operation]] = deque()
        self._wakeup = Wakeup()
        self._position = self._saved = ActivityPosition()

    def on_operation(self, index: int, operation: Operation, outcome: object) -> None:
        """Queue an applied metadata operation for publication."""
        if len(self._waiting) >= MAX_WAITING:
            self._waiting.clear()  # the dropped operations are read back from the journal later
        self._waiting.append((index, operation))
        self._wakeup.set()

    def on_snapshot(self) -> None:
        """Wake the publishing task after a snapshot has replaced the metadata."""
        self._wakeup.set()

    async def run(self) -> None:
        """Publish events whenever this server leads the stream, until cancelled."""
        while True:
            while not self._leads:
                await self._wakeup.wait()
            await self._lead()

    @property
    def _leads(self) -> bool:
        stream = self._controller.state.streams.get(ACTIVITY_STREAM)
        return stream is not None and stream.partitions[0].leader == self._controller.broker

    async def _lead(self) -> None:
        position = await self._find_position()
        if position is None:
            return
        self._position = self._saved = position
        _logger.info("the activity stream continues after operation %d", position.completed)
        while self._leads:
            self._controller.keep_operations_after(self._position.completed)
            operations = await self._next()
            for index, operation in operations:
                if index != self._position.completed + 1:
                    self._log_gap(index - 1)
                events = () if operation is None else unpublished_events(self._position, index, operation)
                for event, position in events:
                    if not await self._publish(index, event, b"" if position.is_plain else position.encode()):
                        return
                    self._position = position
                self._position = self._position.after(index)
            is_current = self._position.completed == self._controller.state.applied_index
            if is_current and self._saved != self._position:
                await self._save()

    async def _next(self) -> Sequence[tuple[int, Operation | None]]:
        """Wait for operations after the current position, and return the next ones."""
        while True:
            while self._waiting and self._waiting[0][0] <= self._position.completed:
                self._waiting.popleft()
            if self._waiting and self._waiting[0][0] == self._position.completed + 1:
                return [self._waiting.popleft()]
            applied = self._controller.state.applied_index
            if applied > self._position.completed:
                return await self._from_journal(min(applied, self._position.completed + MAX_WAITING))
            await self._wakeup.wait()

    async def _from_journal(self, last: int) -> Sequence[tuple[int, Operation | None]]:
        backoff = ExponentialBackoff(FIRST_BACKOFF, MAX_BACKOFF)
        while True:
            try:
                entries = await self._controller.operations_after(self._position.completed, last)
            except (OSError, OperationError) as error:
                _logger.error("the activity stream is stalled by an unreadable journal: %s", error)  # noqa: TRY400
            else:
                if not entries and last < (applied := self._controller.state.applied_index):
                    last = applied  # a recovery of the cluster skips billions of indices
                    continue
                if not entries:
                    self._log_gap(last)
                    self._position = self._position.after(last)
                return entries
            await trio.sleep(backoff.next_delay())

    def _log_gap(self, last: int) -> None:
        _logger.warning(
            "the activity stream lacks the operations %d to %d, which are no longer in the journal",
            self._position.completed + 1,
            last,
        )

    # -- publishing ------------------------------------------------------------------------------------

    async def _publish(self, index: int, event: api_pb2.ActivityStreamEvent, key: bytes) -> bool:
        """Publish an operation's event, retrying until it is stored.

        Returns False if this server stops leading the activity stream first.
        """
        backoff = ExponentialBackoff(FIRST_BACKOFF, MAX_BACKOFF)
        while True:
            try:
                with trio.move_on_after(self._timeout):
                    await self._publish_once(event, key)
                    return True
                reason = "no ack arrived"
            except (MetadataError, NotPartitionLeaderError, LookupError) as error:
                reason = str(error)
            except MessageNotStoredError as error:
                reason = str(error)
                if error.reason == Reason.MESSAGE_TOO_LARGE:
                    if (short := abridged(event)) == event:
                        _logger.error("the event of operation %d is left out: %s", index, error)  # noqa: TRY400
                        return True
                    text = "the event of operation %d is too large, and is published without its lists: %s"
                    _logger.warning(text, index, error)
                    event = short
                    continue
            if not self._leads:
                return False
            delay = backoff.next_delay()
            text = "the event of operation %d is not in the activity stream yet, trying again in %d s: %s"
            _logger.warning(text, index, delay, reason)
            await trio.sleep(delay)

    async def _publish_once(self, event: api_pb2.ActivityStreamEvent, key: bytes) -> None:
        await self._partitions.led_partition(ACTIVITY_STREAM, 0)
        value = event.SerializeToString()
        await self._publisher.publish(
            api_pb2.PublishRequest(stream=ACTIVITY_STREAM, key=key, value=value, ackPolicy=self._policy)
        )

    # -- the position ----------------------------------------------------------------------------------

    async def _find_position(self) -> ActivityPosition | None:
        """Return how far the events have been published.

        Returns None if this server stops leading the activity stream first.
        """
        stored = await trio.to_thread.run_sync(self._load)
        partition: PartitionReplica | None = None
        backoff = ExponentialBackoff(FIRST_BACKOFF, MAX_BACKOFF)
        while True:
            try:
                partition = await self._partitions.led_partition(ACTIVITY_STREAM, 0)
                newest = await trio.to_thread.run_sync(
                    _position_in_stream, partition, self._controller.state.applied_index
                )
                return max(stored, newest)
            except (NotPartitionLeaderError, LookupError, LogError, OSError) as error:
                if isinstance(error, CorruptBatchError) and partition is not None:
                    partition.report_damage(max(error.first_offset, 0), "reader")
                if not self._leads:
                    return None
                delay = backoff.next_delay()
                _logger.warning("the activity stream cannot be read, trying again in %d s: %s", delay, error)
            await trio.sleep(delay)

    def _load(self) -> ActivityPosition:
        try:
            position = ActivityPosition.decode(self._file.read_bytes())
        except FileNotFoundError:
            return ActivityPosition()
        except (OSError, ValueError) as error:
            _logger.warning("%s cannot be read, and is ignored: %s", self._file, error)
            return ActivityPosition()
        if not position.is_possible(self._controller.state.applied_index):
            _logger.warning("%s does not match the metadata, and is ignored", self._file)
            return ActivityPosition()
        return position

    async def _save(self) -> None:
        position = self._position
        try:
            await trio.to_thread.run_sync(replace_file, self._file, position.encode() + b"\n")
        except OSError as error:
            # A warning is enough: the position is normally recovered from the stream's newest event, and the
            # file is needed only if retention has emptied the stream.
            _logger.warning("%s cannot be written: %s", self._file, error)
        self._saved = position


def _position_in_stream(partition: PartitionReplica, applied: int) -> ActivityPosition:
    """Return the position after the newest event at the end of the stream. This blocks.

    Anybody who can publish to the subject can store other messages there. Invalid events, and events of
    operations that do not exist yet, are skipped.
    """
    log = partition.log
    offset = partition.replica_log.high_watermark
    searched = 0
    while offset >= log.start_offset and searched < SEARCH_BYTES:
        frames, offset = log.reader.read_frames_reverse(offset, 0, partition.prefix)
        searched += len(frames)
        for message in messages_in(frames):
            try:
                event = api_pb2.ActivityStreamEvent.FromString(message.value)
                position = ActivityPosition.decode(message.key or b"%d" % event.id)
            except (DecodeError, ValueError):
                continue
            if 0 < event.id == position.last_id and position.is_possible(applied):
                return position
    return ActivityPosition()
