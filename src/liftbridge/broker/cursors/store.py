"""Cursors: named positions that clients store in the stream `__cursors`.

Each cursor is a message. Its key identifies the cursor, and the key's CRC-32 selects the partition, as in
the clients. The newest message for a key holds its value. Compaction keeps only that one, so the size of the
log depends on the number of cursors. A position belongs to one stream, and not to later streams with the
same name (`stream_state/cursor_positions.py`).

To set cursors, the leader of their partition checks them, appends them in one write, and waits until they
are committed under the stream's sync policy. To fetch cursors, it verifies that it still leads the partition,
and then reads an in-memory index (`index.py`). Storing a position twice is harmless, so a write is
repeated if its outcome is unknown.

Invariants:
- A fetch returns the position of the last completed set or a later one, until the stream is deleted.
- No task runs between the checks of a position and its append.
- Locks exist only during the calls that use them, and the indexes have a size limit.

Tests: tests/system/server/test_server_cursors.py, tests/virtual/test_virtual_checkpoints.py.
"""

from __future__ import annotations

import logging
import time
import zlib
from collections import OrderedDict
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager
from math import inf
from pathlib import Path
from typing import TypeVar
from weakref import WeakValueDictionary, finalize

import trio

from liftbridge.broker.cursors.index import CursorIndex, CursorsDamagedError
from liftbridge.broker.forwarding.errors import not_leader
from liftbridge.broker.internal_streams.creation import InternalPartitionAccessor, NotPartitionLeaderError
from liftbridge.broker.metadata.controller import MetadataController
from liftbridge.broker.partitions.reading.availability import unavailable_error, wait_established
from liftbridge.broker.partitions.replica.leader_role import LeaderRole
from liftbridge.broker.partitions.replica.partition import PartitionReplica
from liftbridge.broker.publishing.own_messages import MessageNotStoredError, OwnMessagePublisher
from liftbridge.core.metadata.groups import ConsumerGroupRecord
from liftbridge.core.metadata.model import StreamRecord
from liftbridge.core.metadata.validation import CURSORS_STREAM, shown
from liftbridge.log import BatchBuilder, LogClosedError, LogError
from liftbridge.net.rpc import Metadata, RpcFailedError, Status, rpc_error
from liftbridge.net.rpc.errors import ErrorStatus
from liftbridge.proto import api_pb2
from liftbridge.proto.positions_pb2 import BatchedCursor, CursorBatch
from liftbridge.protocol.metadata_errors import MetadataError
from liftbridge.protocol.names import GROUP_CURSORS, STREAM_CREATED_HEADER
from liftbridge.protocol.reasons import Reason
from liftbridge.stream_state.cursor_positions import (
    CursorPosition,
    encode,
    is_current,
    is_obsolete,
    new_position,
)
from liftbridge.util.concurrency import visit_all
from liftbridge.util.containment import report_failure

# The timeout of a call without a deadline.
DEFAULT_TIMEOUT = 5.0
# How long a call waits for the controller. It must fail with UNAVAILABLE before its own timeout, so that the
# client tries another server.
REFRESH_TIMEOUT = 2.0
# How often a leader that stores nothing, as during a leadership transfer, is checked.
STORING_POLL_INTERVAL = 0.05
# A write is divided into log batches of this size, because replication sends whole batches.
BATCH_BYTES = 64 * 1024
# The maximum combined size of a stream name and a cursor id. Together they form the cursor's key, which is
# stored in every message and index entry.
MAX_KEY_BYTES = 4096
_MAX_REMEMBERED_SESSIONS = 20_000
NO_POSITION = -1
ENABLE_CURSORS_ADVICE = (
    "set cursors.stream.partitions to 1 or more in the configuration of a server, and restart it"
)

T = TypeVar("T")
Cursors = Mapping[bytes, BatchedCursor]
"""Cursors with the same id in one partition of `__cursors`, by their keys."""
_Record = tuple[bytes, CursorPosition, bytes]  # the key, the position and its encoding

_logger = logging.getLogger("liftbridge.cursors")


class _GroupInstanceIndex:
    """Finds the members of a group by their instance id, so that a commit need not search all of them.

    The record of a group is immutable, and its index lives exactly as long as the record.
    """

    def __init__(self) -> None:
        self._by_record: dict[int, dict[str, list[str]]] = {}

    def members(self, group: ConsumerGroupRecord, instance: str) -> Sequence[str]:
        """Return the consumer ids of the members that have joined with an instance id."""
        index = self._by_record.get(id(group))
        if index is None:
            index = self._by_record[id(group)] = {}
            finalize(group, self._by_record.pop, id(group))
            for name, member in group.members.items():
                index.setdefault(member.instance, []).append(name)
        return index.get(instance, ())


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
        publisher: OwnMessagePublisher,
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
        self._locks = WeakValueDictionary[tuple[int, str], trio.Lock]()
        self._instances = _GroupInstanceIndex()
        self._newest_calls: OrderedDict[int, float] = OrderedDict()

    async def set(self, request: api_pb2.SetCursorRequest, metadata: Metadata, *, deadline: bool) -> None:
        """Store a position and wait until it is committed. Raises RpcFailedError.

        Arguments:
            request: its stream and partition need not exist, and its offset may be any int64.
            metadata: the call metadata, in which `STREAM_CREATED_HEADER` may identify the stream.
            deadline: whether the client has set a deadline, which then replaces the server's timeout.
        """
        created = next((str(value) for key, value in metadata if key == STREAM_CREATED_HEADER), "")
        batch = CursorBatch(cursor_id=request.cursorId, instance=request.instance, as_owner=request.asOwner)
        batch.cursors.add(
            stream=request.stream, partition=request.partition, offset=request.offset, stream_created=created
        )
        ((number, cursors),) = self.by_partition(batch).items()
        async with _bounded(deadline, "stored"):
            _raise_first(await self.set_all(batch, number, cursors))

    async def set_all(self, batch: CursorBatch, number: int, cursors: Cursors) -> dict[bytes, Status]:
        """Store those cursors of a batch that belong to a locally led partition, and return the refusals.

        Raises RpcFailedError if none can be stored.
        """
        refusals: dict[bytes, Status] = {}

        async def accepted() -> Cursors:
            nonlocal refusals
            if batch.call_opened:
                self._check_newest_call(batch)
            if refusals := self._refusals(batch, cursors):
                await self._refresh_metadata()
                refusals = self._refusals(batch, cursors)
            return {key: cursor for key, cursor in cursors.items() if key not in refusals}

        if "" in {cursor.stream_created for cursor in cursors.values()}:
            await self._leading(number)  # another server would refresh in vain
            await self._refresh_metadata()  # the position belongs to the stream that now has this name
        try:
            await self._write(number, batch.cursor_id, accepted)
        except MessageNotStoredError as error:
            # The original's clients expect INTERNAL. A member should retry, as the leader may be replaced.
            raise _not_stored(error, Reason.UNAVAILABLE if batch.as_owner else Reason.INTERNAL) from error
        return refusals

    async def _write(
        self, number: int, cursor_id: str, choose: Callable[[], Awaitable[Cursors]], *, copied: bool = False
    ) -> None:
        """Append the cursors that `choose` returns to a locally led partition, and wait for their commit.

        No other cursors with this id are appended while `choose` runs. Raises MessageNotStoredError and
        RpcFailedError.
        """
        lock = self._locks.setdefault((number, cursor_id), trio.Lock())
        while True:
            leader = await self._leading(number)
            role = leader.leader_role
            if leader.metadata.readonly:
                raise MessageNotStoredError(f"stream {CURSORS_STREAM} is read-only")
            async with lock:
                records = self._encode(cursor_id, await choose(), copied)
                if not records:
                    return
                offset = None if role is None else _append(leader, role, records)
            if role is None or offset is None:
                with trio.move_on_after(STORING_POLL_INTERVAL):
                    await leader.waiters.wait()
            elif await _is_committed(leader, role, offset + len(records)):
                if not leader.stream.guarantees.unclean_election:
                    break
                await self._refresh_metadata()  # a replica that was out of sync may have taken over
                if not role.ended:
                    break
        # This only saves a log read: the index catches up with the log before every fetch.
        if (index := self._indexes.get(number)) is not None and index.is_of(leader):
            index.stored(offset, [record[:2] for record in records])

    def _encode(self, cursor_id: str, cursors: Cursors, copied: bool) -> list[_Record]:
        now = time.time_ns()
        identities = {
            stream: new_position(self._state, stream, 0)._replace(copied=copied, stored_ns=now)[1:]
            for stream in {cursor.stream for cursor in cursors.values()}
            if not is_obsolete(self._state, stream, cursor_id)
        }
        records = []
        for key, cursor in cursors.items():
            if identity := identities.get(cursor.stream):
                position = CursorPosition(cursor.offset, *identity)
                records.append((key, position, encode(cursor.stream, cursor.partition, cursor_id, position)))
        return records

    async def fetch(self, stream: str, partition: int, cursor_id: str, *, deadline: bool) -> int:
        """Return the latest position, or -1. `deadline` and the errors are those of `set`."""
        key = cursor_key(stream, partition, cursor_id)
        async with _bounded(deadline, "read"):
            number = self._partition_of(key)
            position = (await self.fetch_all(number, {key: BatchedCursor(stream=stream)}))[key]
        if not isinstance(position, CursorPosition):
            raise RpcFailedError(position)
        return position.offset

    async def fetch_all(self, number: int, cursors: Cursors) -> dict[bytes, CursorPosition | Status]:
        """Return the latest position of each cursor, or why it is unknown. Raises as `read` does."""

        async def look_up(index: CursorIndex) -> dict[bytes, CursorPosition | Status]:
            results: dict[bytes, CursorPosition | Status] = {}
            for key, cursor in cursors.items():
                try:
                    position = await index.fetch(key)
                except CursorsDamagedError as error:
                    results[key] = _unreadable(error).status
                    continue
                if position is None or not is_current(self._state, cursor.stream, position):
                    position = CursorPosition(NO_POSITION)
                results[key] = position
            return results

        return await self.read(number, look_up)

    async def offsets_in(
        self, cursor_id: str, places: Iterable[tuple[str, int]]
    ) -> dict[tuple[str, int], int]:
        """Return the offset of a cursor, or NO_POSITION, where it can be read. Raises RpcFailedError.

        This server must lead the partitions of `__cursors` that store them.
        """
        batch = CursorBatch(cursor_id=cursor_id)
        for stream, partition in places:
            batch.cursors.add(stream=stream, partition=partition)
        return {
            (cursors[key].stream, cursors[key].partition): found.offset
            for number, cursors in self.by_partition(batch).items()
            for key, found in (await self.fetch_all(number, cursors)).items()
            if isinstance(found, CursorPosition)
        }

    async def put(self, stream: str, partition: int, cursor_id: str, offset: int) -> None:
        """Store a position, whichever server leads its partition of `__cursors`. Raises RpcFailedError.

        Nothing else may set the same cursor concurrently, because their order would be unknown.
        """
        key = cursor_key(stream, partition, cursor_id)
        number = self._partition_of(key)
        value = encode(stream, partition, cursor_id, new_position(self._state, stream, offset))
        request = api_pb2.PublishRequest(
            stream=CURSORS_STREAM, partition=number, key=key, value=value, ackPolicy=api_pb2.ALL
        )
        async with _bounded(False, "stored"):
            while True:
                try:
                    return await self._publisher.publish(request)
                except MetadataError as error:
                    text = f"partition {number} of stream {CURSORS_STREAM} does not receive messages"
                    raise rpc_error(Reason.UNAVAILABLE, f"{text}: {error.text}") from error
                except MessageNotStoredError as error:
                    if error.reason not in (Reason.OUTCOME_UNKNOWN, Reason.PUBLISH_AGAIN):
                        raise _not_stored(error) from error
                await trio.sleep(STORING_POLL_INTERVAL)

    async def put_all(self, cursor_id: str, positions: Mapping[tuple[str, int], int]) -> None:
        """Store a cursor's position for each given partition. Tries all, then raises the first error."""
        await visit_all(
            lambda where: self.put(*where, cursor_id, positions[where]), positions, keep_going=True
        )

    async def store_missing(
        self, cursor_id: str, positions: Mapping[tuple[str, int], int], *, copied: bool = False
    ) -> None:
        """Store `positions` for a cursor id, skipping partitions for which it already has a position.

        This server must lead the affected partitions of `__cursors`. With `copied`, the positions come from a
        mirror's source, and also replace positions that were copied earlier. Errors are as for `put_all`.
        """
        batch = CursorBatch(cursor_id=cursor_id)
        for (stream, partition), offset in positions.items():
            batch.cursors.add(stream=stream, partition=partition, offset=offset)
        parts = self.by_partition(batch)
        await visit_all(
            lambda number: self._store_missing(cursor_id, number, parts[number], copied),
            parts,
            keep_going=True,
        )

    async def _store_missing(self, cursor_id: str, number: int, cursors: Cursors, copied: bool) -> None:
        stored: dict[bytes, CursorPosition | Status] = {}

        async def missing() -> Cursors:
            leader = await self._leading(number)
            role = leader.leader_role
            # The index lacks the sets that wait for their commit.
            if role is None or not await _is_committed(leader, role, leader.log.next_offset):
                raise MessageNotStoredError(f"the leader of {leader} has changed")
            stored.update(await self.fetch_all(number, cursors))
            return {
                key: cursors[key]
                for key, position in stored.items()
                if isinstance(position, CursorPosition)
                and position.offset != cursors[key].offset
                and (position.offset == NO_POSITION or (copied and position.copied))
            }

        try:
            async with _bounded(False, "stored"):
                await self._write(number, cursor_id, missing, copied=copied)
        except MessageNotStoredError as error:
            raise _not_stored(error) from error
        _raise_first(stored)

    def _check_newest_call(self, batch: CursorBatch) -> None:
        """Raise UNAVAILABLE if the member has already stored positions through a later call.

        A server that was frozen may still send those of the call that the member has given up.
        """
        member = hash((batch.cursor_id, batch.instance))  # a client chooses the size of both
        if batch.call_opened < self._newest_calls.get(member, -inf):
            raise rpc_error(Reason.UNAVAILABLE, "the member stores its positions through a newer call")
        self._newest_calls[member] = batch.call_opened
        self._newest_calls.move_to_end(member)
        if len(self._newest_calls) > _MAX_REMEMBERED_SESSIONS:
            self._newest_calls.popitem(last=False)

    def _refusals(self, batch: CursorBatch, cursors: Cursors) -> dict[bytes, Status]:
        """Refuse the positions of deleted streams, of replaced members, and of partitions that have moved.

        A partition's next owner fetches its position, and that fetch refreshes this server's metadata. From
        then on the former owner is refused, so it cannot overwrite what the next one has read.
        """
        group_id = batch.cursor_id.removeprefix(GROUP_CURSORS)
        group = self._state.groups.get(group_id)
        names = () if group is None else self._instances.members(group, batch.instance)
        is_member = (
            not batch.instance or group_id == batch.cursor_id or self._may_store(group, batch.instance)
        )
        streams = self._state.streams
        refusals: dict[bytes, Status] = {}
        for key, cursor in cursors.items():
            stream = streams.get(cursor.stream)
            if cursor.stream_created and (stream is None or cursor.stream_created != str(stream.creation_ns)):
                text = f"the position belongs to a stream {shown(cursor.stream)} that was deleted"
                refusals[key] = ErrorStatus(Reason.STREAM_DELETED, text)
            elif batch.as_owner:
                if not any(group and group.owns(name, cursor.stream, cursor.partition) for name in names):
                    refusals[key] = _not_owner(group_id, cursor)
            elif not is_member:
                text = (
                    f"this consumer instance is no longer a member of group {shown(group_id)}; another "
                    "instance may have replaced it, or it was silent for too long"
                )
                refusals[key] = ErrorStatus(Reason.ABORTED, text)
        return refusals

    def _may_store(self, group: ConsumerGroupRecord | None, instance: str) -> bool:
        # Members that use other client libraries have no instance id.
        return group is None or any(
            self._instances.members(group, instance_id) for instance_id in (instance, "")
        )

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
            except (LogError, OSError) as error:
                raise _unreadable(error) from error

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

    def by_partition(self, batch: CursorBatch) -> dict[int, dict[bytes, BatchedCursor]]:
        """Divide cursors among the partitions of `__cursors`. Raises RpcFailedError."""
        cursors = {
            cursor_key(cursor.stream, cursor.partition, batch.cursor_id): cursor for cursor in batch.cursors
        }
        divided: dict[int, dict[bytes, BatchedCursor]] = {}
        for key, cursor in cursors.items():
            divided.setdefault(self._partition_of(key), {})[key] = cursor
        return divided

    def _partition_of(self, key: bytes) -> int:
        return zlib.crc32(key) % len(self._stream().partitions)

    def _stream(self) -> StreamRecord:
        cursors = self._state.streams.get(CURSORS_STREAM)
        if cursors is None:
            raise rpc_error(
                Reason.CURSORS_DISABLED,
                f"cursors are off, there is no stream {CURSORS_STREAM}; {ENABLE_CURSORS_ADVICE}",
            )
        return cursors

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


def _append(leader: PartitionReplica, role: LeaderRole, records: list[_Record]) -> int | None:
    """Append records, and return the offset of the first, or None if the leader stores nothing now."""
    subject = leader.stream.partition_subject(leader.metadata.id).encode()
    builder = BatchBuilder()
    try:
        for count, (key, position, value) in enumerate(records, 1):
            builder.add_record(key=key, value=value, timestamp=position.stored_ns, subject=subject)
            if (builder.size >= BATCH_BYTES or count == len(records)) and not role.append_own(builder):
                return None
    except (OSError, LogError) as error:
        role.refuse_failed_batch(error)
        raise MessageNotStoredError(f"{leader} cannot be written: {error}") from error
    return None if role.ended else leader.log.next_offset - len(records)


async def _is_committed(leader: PartitionReplica, role: LeaderRole, end: int) -> bool:
    """Wait for the commit of the offsets before `end`. Returns False if the leadership ends before."""
    while not (role.ended or leader.cut_off):
        if leader.replica_log.high_watermark + 1 >= end:
            return True
        await leader.waiters.wait()
    return False


def _raise_first(results: Mapping[bytes, CursorPosition | Status]) -> None:
    for result in results.values():
        if isinstance(result, Status):
            raise RpcFailedError(result)


def _not_stored(error: MessageNotStoredError, reason: Reason = Reason.INTERNAL) -> RpcFailedError:
    return rpc_error(reason, f"the cursor could not be stored: {error}")


def _unreadable(error: Exception) -> RpcFailedError:
    return rpc_error(Reason.INTERNAL, f"the cursor could not be read: {error}")


def _not_owner(group_id: str, cursor: BatchedCursor) -> Status:
    text = (
        f"this member of group {shown(group_id)} no longer owns partition {cursor.partition} of stream "
        f"{shown(cursor.stream)}, so the next owner repeats its uncommitted messages; if handling them took "
        "too long, use smaller batches or a longer handover timeout"
    )
    return ErrorStatus(Reason.ABORTED, text)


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
