"""Cursors: named positions that clients store in the stream `__cursors`.

Each cursor is a message. Its key identifies the cursor, and the key's CRC-32 selects the partition, as in
the clients. The newest message for a key holds its value. Compaction keeps only that one, so the size of the
log depends on the number of cursors. A position belongs to one stream, and not to later streams with the
same name (`cursor_positions.py`).

To set a cursor, the server publishes it and waits for an ack with the policy `ALL`, so on return the position
is committed under the stream's sync policy. To fetch a cursor, the server verifies that it still leads the
partition, and then reads an in-memory index (`cursor_index.py`).

Concurrent sets of the same cursor are serialized, so the last one to return is also the last one in the log.
Sets of different cursors share disk syncs like other messages. If NATS loses a message, or the partition was
not subscribed, the message is resent; storing the same position twice is harmless.

Invariants:
- A fetch returns the position of the last completed set or a later one, until the stream is deleted.
- Locks exist only during the calls that use them, and the indexes have a size limit.

Tests: tests/system/server/test_server_cursors.py.
"""

from __future__ import annotations

import logging
import zlib
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from functools import partial
from math import inf
from pathlib import Path
from typing import TypeVar

import trio

from liftbridge.broker.forwarding.errors import not_leader
from liftbridge.broker.internal_streams.creation import InternalPartitionAccessor, NotPartitionLeaderError
from liftbridge.broker.internal_streams.cursor_index import CursorIndex, CursorsDamagedError
from liftbridge.broker.internal_streams.cursor_positions import (
    CursorKey,
    CursorPosition,
    encode,
    is_current,
    is_obsolete,
    new_position,
)
from liftbridge.broker.internal_streams.group_instances import GroupInstanceIndex
from liftbridge.broker.internal_streams.publisher import (
    InternalStreamPublisher,
    MessageNotStoredError,
    OutcomeUnknownError,
)
from liftbridge.broker.metadata.controller import MetadataController
from liftbridge.broker.partitions.reading.availability import unavailable_error, wait_established
from liftbridge.broker.partitions.replica.partition import PartitionReplica
from liftbridge.core.metadata.groups import ConsumerGroupRecord
from liftbridge.core.metadata.model import StreamRecord
from liftbridge.core.metadata.validation import CURSORS_STREAM, shown
from liftbridge.log import LogClosedError, LogError
from liftbridge.net.rpc import Metadata, RpcFailedError, rpc_error
from liftbridge.proto import api_pb2
from liftbridge.protocol.names import GROUP_CURSORS, STREAM_CREATED_HEADER
from liftbridge.protocol.reasons import Reason
from liftbridge.util.containment import report_failure

# The timeout of a call without a deadline.
DEFAULT_TIMEOUT = 5.0
# How long a call waits for the controller. It must fail with UNAVAILABLE before its own timeout, so that the
# client tries another server.
REFRESH_TIMEOUT = 2.0
# How many positions are stored concurrently, so that they share disk syncs.
POSITIONS_AT_ONCE = 64
# How long to wait for an ack before resending a position.
ACK_TIMEOUT = 1.0
# The maximum combined size of a stream name and a cursor id. Together they form the cursor's key, which is
# stored in every message and index entry.
MAX_KEY_BYTES = 4096
NO_POSITION = -1
ENABLE_CURSORS_ADVICE = (
    "set cursors.stream.partitions to 1 or more in the configuration of a server, and restart it"
)

T = TypeVar("T")

_logger = logging.getLogger("liftbridge.cursors")


@dataclass
class _CursorLock:
    """The lock of one cursor, with the number of calls that hold it or wait for it."""

    lock: trio.Lock = field(default_factory=trio.Lock)
    calls: int = 0


class CursorStore:
    """The store of named cursors, which serves the partitions of `__cursors` that this server leads.

    Arguments:
        max_bytes: the memory limit for all indexes together.
        directory: where the indexes keep the cursors that exceed that limit.
    """

    def __init__(
        self,
        controller: MetadataController,
        partitions: InternalPartitionAccessor,
        publisher: InternalStreamPublisher,
        max_bytes: int,
        directory: Path,
    ) -> None:
        self._controller = controller
        self._state = controller.state
        self._partitions = partitions
        self._publisher = publisher
        self._max_bytes = max_bytes
        self._directory = directory
        self._indexes: dict[int, CursorIndex] = {}
        self._locks: dict[bytes, _CursorLock] = {}
        self._instances = GroupInstanceIndex()

    async def set(
        self,
        stream: str,
        partition: int,
        cursor_id: str,
        offset: int,
        *,
        deadline: bool,
        metadata: Metadata = (),
        instance: str = "",
        as_owner: bool = False,
    ) -> None:
        """Store a position and wait until it is committed. Raises RpcFailedError.

        Arguments:
            stream, partition: the partition to which the position refers. It need not exist.
            offset: the position, any int64.
            deadline: whether the client has set a deadline, which then replaces the server's timeout.
            metadata: the call metadata, in which `STREAM_CREATED_HEADER` may identify the stream.
            instance: for a group position, the member's instance id from `JoinConsumerGroup`.
            as_owner: whether that member must own the partition.
        """
        key = cursor_key(stream, partition, cursor_id)
        async with _bounded(deadline, "stored"), self._locked(key):
            cursors, number = self._find(key)
            await self._leading(number)
            await self._check_stream(stream, metadata)
            if as_owner:
                await self._check_owner(cursor_id.removeprefix(GROUP_CURSORS), instance, stream, partition)
            elif instance and cursor_id.startswith(GROUP_CURSORS):
                await self._check_member(cursor_id.removeprefix(GROUP_CURSORS), instance)
            if is_obsolete(self._state, stream, cursor_id):
                return
            try:
                await self._store_led(cursors, number, CursorKey(cursor_id, stream, partition), offset)
            except RpcFailedError as error:
                # Older clients expect INTERNAL. A member should retry, as the leader may soon be replaced.
                if as_owner and isinstance(error.__cause__, MessageNotStoredError):
                    raise rpc_error(Reason.UNAVAILABLE, error.status.status_message) from error
                raise

    async def _store_led(
        self, cursors: StreamRecord, number: int, cursor: CursorKey, offset: int, *, copied: bool = False
    ) -> None:
        """Store a position in a locally led partition. The caller must hold the cursor's lock."""
        cursor_id, stream, partition = cursor
        key = cursor_key(stream, partition, cursor_id)
        position = new_position(self._state, stream, offset)._replace(copied=copied)
        value = encode(stream, partition, cursor_id, position)
        ack = await self._store(cursors, number, key, value, self._leading)
        # This is only an optimization that saves a log read: the index catches up with the log before every
        # fetch.
        leader = self._partitions.find(CURSORS_STREAM, number)
        index = self._indexes.get(number)
        if leader is not None and index is not None and index.is_of(leader):
            index.stored(ack.offset, key, position._replace(stored_ns=ack.receptionTimestamp))

    async def fetch(self, stream: str, partition: int, cursor_id: str, *, deadline: bool) -> int:
        """Return the latest position, or -1. The arguments and errors are those of `set`."""
        key = cursor_key(stream, partition, cursor_id)
        async with _bounded(deadline, "read"):
            _, number = self._find(key)
            return (await self._fetch(number, key, stream)).offset

    async def _fetch(self, number: int, key: bytes, stream: str) -> CursorPosition:
        found = await self.read(number, lambda index: index.fetch(key))
        return (
            found
            if found is not None and is_current(self._state, stream, found)
            else CursorPosition(NO_POSITION)
        )

    async def put(self, stream: str, partition: int, cursor_id: str, offset: int) -> None:
        """Store a position, whichever server leads its partition of `__cursors`.

        Unlike `set`, this is not serialized, so nothing else may set the same cursor concurrently.
        """
        key = cursor_key(stream, partition, cursor_id)
        async with _bounded(False, "stored"):
            cursors, number = self._find(key)
            value = encode(stream, partition, cursor_id, new_position(self._state, stream, offset))
            await self._store(cursors, number, key, value, self._partitions.receiving)

    async def put_all(self, cursor_id: str, positions: Mapping[tuple[str, int], int]) -> None:
        """Store a cursor's position for each given partition. Tries all, then raises the first error."""
        await finish_all(partial(self.put, *where, cursor_id, at) for where, at in positions.items())

    async def store_missing(
        self, cursor_id: str, positions: Mapping[tuple[str, int], int], *, copied: bool = False
    ) -> None:
        """Store `positions` for a cursor id, skipping partitions for which it already has a position.

        This server must lead the affected partitions of `__cursors`. With `copied`, the positions come from a
        mirror's source, and also replace positions that were copied earlier. Errors are as for `put_all`.
        """
        await finish_all(
            partial(self._store_if_missing, CursorKey(cursor_id, *where), offset, copied)
            for where, offset in positions.items()
        )

    async def _store_if_missing(self, cursor: CursorKey, offset: int, copied: bool) -> None:
        key = cursor_key(cursor.stream, cursor.partition, cursor.cursor_id)
        async with _bounded(False, "stored"), self._locked(key):
            cursors, number = self._find(key)
            stored = await self._fetch(number, key, cursor.stream)
            if stored.offset != offset and (stored.offset == NO_POSITION or (copied and stored.copied)):
                await self._store_led(cursors, number, cursor, offset, copied=copied)

    async def _check_stream(self, name: str, metadata: Metadata) -> None:
        """Raise NOT_FOUND if the client's position refers to an earlier, deleted stream of the same name."""
        created = next((value for key, value in metadata if key == STREAM_CREATED_HEADER), None)
        if created is not None and created == self._created(name):
            return
        await self._refresh_metadata()
        if created is not None and created != self._created(name):
            text = f"the position belongs to a stream {shown(name)} that was deleted"
            raise rpc_error(Reason.STREAM_DELETED, text)

    async def _check_member(self, group_id: str, instance: str) -> None:
        """Raise ABORTED if a group member has been replaced by another instance with the same consumer id.

        The new instance fetches its position after joining, and that fetch refreshes this server's metadata.
        From then on the old instance is rejected, so it cannot overwrite what the new one has read.
        """
        if self._may_store(group_id, instance):
            return
        await self._refresh_metadata()
        if not self._may_store(group_id, instance):
            text = (
                f"this consumer instance is no longer a member of group {shown(group_id)}; another instance "
                "may have replaced it, or it was silent for too long"
            )
            raise rpc_error(Reason.ABORTED, text)

    async def _check_owner(self, group_id: str, instance: str, stream: str, partition: int) -> None:
        """Raise ABORTED unless a member owns a partition. As in `_check_member`, a fetch ends staleness."""

        def is_owner() -> bool:
            group = self._state.groups.get(group_id)
            return group is not None and any(
                group.owns(name, stream, partition) for name in self._instances.members(group, instance)
            )

        if not is_owner():
            await self._refresh_metadata()
        if not is_owner():
            text = (
                f"this member of group {shown(group_id)} no longer owns partition {partition} of stream "
                f"{shown(stream)}, so the next owner repeats its uncommitted messages; if handling them took "
                "too long, use smaller batches or a longer handover timeout"
            )
            raise rpc_error(Reason.ABORTED, text)

    def _may_store(self, group_id: str, instance: str) -> bool:
        group: ConsumerGroupRecord | None = self._state.groups.get(group_id)
        # Members that use other client libraries have no instance id.
        return group is None or any(self._instances.members(group, each) for each in (instance, ""))

    def _created(self, name: str) -> str | None:
        stream = self._state.streams.get(name)
        return None if stream is None else str(stream.creation_ns)

    async def _refresh_metadata(self) -> None:
        """Apply all metadata operations that were committed before the call."""
        doubt = "cannot confirm that this server still leads the cursor's partition"
        await self._controller.require_current(doubt, REFRESH_TIMEOUT)

    async def read(self, number: int, use: Callable[[CursorIndex], Awaitable[T]]) -> T:
        """Call `use` with the index of a locally led partition of `__cursors`. Raises RpcFailedError.

        The index reflects every position whose set has completed.
        """
        await self._refresh_metadata()
        while True:
            leader = await self._leading(number)
            if not leader.established:
                await wait_established(leader)
                continue
            try:
                return await use(self._index(leader))
            except LogClosedError:
                continue  # the partition was paused, or the server is stopping
            except (CursorsDamagedError, LogError, OSError) as error:
                raise rpc_error(Reason.INTERNAL, f"the cursor could not be read: {error}") from error

    async def warm(self) -> None:
        """Build the indexes of all partitions, so that the first fetch after a start is fast."""
        cursors = self._state.streams.get(CURSORS_STREAM)
        for metadata in cursors.partitions if cursors is not None else ():
            if metadata.paused:
                continue
            try:
                await self._index(
                    await self._partitions.led_partition(CURSORS_STREAM, metadata.id)
                ).catch_up()
            except (LookupError, NotPartitionLeaderError):
                continue
            except (LogError, OSError) as error:
                # The first fetch retries and returns the error to its client.
                _logger.warning("cursors in partition %d could not be read: %s", metadata.id, error)
            except Exception as error:
                report_failure("cursors", f"{CURSORS_STREAM}/{metadata.id}", error)

    def _find(self, key: bytes) -> tuple[StreamRecord, int]:
        """Return the stream `__cursors` and the partition that stores a key."""
        cursors = self._state.streams.get(CURSORS_STREAM)
        if cursors is None:
            raise rpc_error(
                Reason.CURSORS_DISABLED,
                f"cursors are off, there is no stream {CURSORS_STREAM}; {ENABLE_CURSORS_ADVICE}",
            )
        return cursors, zlib.crc32(key) % len(cursors.partitions)

    async def _leading(self, number: int) -> PartitionReplica:
        try:
            leader = await self._partitions.led_partition(CURSORS_STREAM, number)
        except LookupError as error:
            raise rpc_error(Reason.INTERNAL, str(error)) from error
        except NotPartitionLeaderError as error:
            raise not_leader(self._state.partition(CURSORS_STREAM, number).leader, str(error)) from error
        if leader.cut_off:
            raise unavailable_error(leader)
        return leader

    def _index(self, partition: PartitionReplica) -> CursorIndex:
        """Return the index for the current log of a partition that this server leads."""
        number = partition.metadata.id
        index = self._indexes.get(number)
        if index is None or not index.is_of(partition):
            share = self._max_bytes // len(partition.stream.partitions)
            index = self._indexes[number] = CursorIndex(partition, share, self._directory)
        return index

    async def _store(
        self,
        cursors: StreamRecord,
        number: int,
        key: bytes,
        value: bytes,
        wait_ready: Callable[[int], Awaitable[object]],
    ) -> api_pb2.Ack:
        """Publish a message to partition `number` of `__cursors` and return its ack.

        `wait_ready` is awaited before each attempt, and returns when the partition is ready for messages.
        """
        while True:
            await wait_ready(number)
            with trio.move_on_after(ACK_TIMEOUT):
                try:
                    ack = await self._publisher.publish(cursors, number, key=key, value=value)
                except OutcomeUnknownError:
                    continue  # storing a position twice is harmless
                except MessageNotStoredError as error:
                    current = self._state.streams.get(CURSORS_STREAM)
                    if current is not None and current.partitions[number].paused:
                        continue  # it was paused meanwhile, and `wait_ready` resumes it
                    await wait_ready(number)  # if the leader has changed, this sends the client there
                    text = f"the cursor could not be stored: {error}"
                    raise rpc_error(Reason.INTERNAL, text) from error
                assert ack is not None, "a message with the policy ALL has an ack"
                return ack

    @asynccontextmanager
    async def _locked(self, key: bytes) -> AsyncIterator[None]:
        entry = self._locks.setdefault(key, _CursorLock())
        entry.calls += 1
        try:
            async with entry.lock:
                yield
        finally:
            entry.calls -= 1
            if not entry.calls:
                del self._locks[key]


async def finish_all(calls: Iterable[Callable[[], Awaitable[None]]]) -> None:
    """Run calls with limited concurrency, and raise the first RpcFailedError after all have finished."""
    limiter = trio.CapacityLimiter(POSITIONS_AT_ONCE)
    errors: list[RpcFailedError] = []

    async def finish(call: Callable[[], Awaitable[None]]) -> None:
        async with limiter:
            try:
                await call()
            except RpcFailedError as error:
                errors.append(error)

    async with trio.open_nursery() as nursery:
        for call in calls:
            nursery.start_soon(finish, call)
    if errors:
        raise errors[0]


def partition_of_cursor(stream: str, partition: int, cursor_id: str, count: int) -> int:
    """Return which of the `count` partitions of `__cursors` stores a cursor."""
    return zlib.crc32(cursor_key(stream, partition, cursor_id)) % count


def cursor_key(stream: str, partition: int, cursor_id: str) -> bytes:
    """Return the key of a cursor, as clients compute it. Raises RpcFailedError INVALID_ARGUMENT."""
    if not stream or not cursor_id:
        raise rpc_error(Reason.INVALID_ARGUMENT, "a cursor needs a stream and a cursorId")
    if "," in stream:
        # No stream can have such a name, and the key could collide with that of another cursor.
        raise rpc_error(Reason.INVALID_ARGUMENT, f"the stream {shown(stream)} has a comma in its name")
    key = f"{cursor_id},{stream},{partition}".encode()
    if len(key) > MAX_KEY_BYTES:
        raise rpc_error(
            Reason.INVALID_ARGUMENT,
            f"stream and cursorId take {len(key)} bytes together; at most {MAX_KEY_BYTES} are allowed",
        )
    return key


@asynccontextmanager
async def _bounded(deadline: bool, done: str) -> AsyncIterator[None]:
    """Apply the server's timeout if the caller has set no deadline."""
    with trio.move_on_after(inf if deadline else DEFAULT_TIMEOUT) as scope:
        yield
    if scope.cancelled_caught:
        text = f"the cursor could not be {done} within {DEFAULT_TIMEOUT:g} seconds"
        raise rpc_error(Reason.INTERNAL, text)
