"""The client's side of a `Consume` session: its partitions, their positions, and the requests that are due.

The server joins, reads the partitions and stores the positions (`broker/groups/consume/session.py`).
A session outlasts its calls (`call.py`), so the program does not notice a change of the server.

A server of 0.9.0 has no sessions. It takes a `commit` for all earlier responses, so the member sends one
whenever the program has handled everything, and loses its partitions with each call.

Invariant: a partition is released, or read again, only after the program has finished with it.

Tests: tests/client/groups, tests/virtual/test_virtual_handovers.py.
"""

from __future__ import annotations

import logging
import math
import secrets
import time
from collections import Counter, defaultdict, deque
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import islice

import anyio
import anyio.abc
from google.protobuf.message import DecodeError

from liftbridge.client import errors
from liftbridge.client._groups.inbox import Inbox
from liftbridge.client._groups.settings import MemberSettings
from liftbridge.client._subscribe.responses import ReceivedBatch
from liftbridge.client._subscribe.subscription import log_gap, log_removed_deletions
from liftbridge.client._util.background import protected
from liftbridge.client.errors import Reason, RpcError, StatusCode, UnavailableError, UnsupportedError
from liftbridge.client.values import Gap, Message
from liftbridge.proto import api_pb2
from liftbridge.proto.api_pb2 import ConsumeRequest, ConsumeResponse, PartitionRead
from liftbridge.protocol.coverage import LATEST, Cause, UncoveredPeriod, log_uncovered
from liftbridge.protocol.group_partitions import (
    RESPONSE_OVERHEAD,
    OwnedPartition,
    Position,
    Tenure,
)
from liftbridge.protocol.record_batches import RECORDS_TAG
from liftbridge.util.wakeup import Wakeup

logger = logging.getLogger("liftbridge.client")

Key = tuple[str, int]
MAX_PARTITIONS_WINDOW = 8 << 20

_MAX_REPORTED_BATCHES = 1000

_ERROR_TYPES: dict[str, type[RpcError]] = {
    Reason.STREAM_NOT_FOUND: errors.NotFoundError,
    Reason.MEMBER_REPLACED: errors.ConsumerFencedError,
    Reason.END_OF_READONLY: errors.PartitionReadonlyError,
    Reason.DELETIONS_MISSED: errors.DeletionsMissedError,
    Reason.CURSORS_DISABLED: errors.CursorsDisabledError,
}


@dataclass(eq=False, slots=True)
class _Partition(OwnedPartition):
    """`read` says where the server continues. It is empty until the member has answered the assignment."""

    read: PartitionRead = field(default_factory=PartitionRead)
    is_finished: bool = False
    is_revoked_in_call: bool = False
    max_position: int = LATEST  # lower if its log has lost messages

    @property
    def needs_storing(self) -> bool:
        return bool(self.read.stream) and self.position.is_newer and not self.lost


class Session:
    """A member of a group.

    Attributes:
        owned: The partitions that the server knows this member to have.
        unfinished: Also those that are lost, until the program has finished with them.
        granted: The partitions that the group has assigned to it, even if they are not announced yet.
        is_member: Whether the next call can resume the session instead of joining.
        is_plain: Whether the server has no sessions.
        failure: Why the member cannot continue. Once it is set, nothing more is delivered.
        fault: Why the last call or attempt to store has failed, unless positions were stored since.
        call_window: The window of the current call, which grows with the distance.
        answered_at: When the last lease arrived. Unlike the event loop's clock, this suits any thread.
        due: Set when there may be something to send.
    """

    tasks: anyio.abc.TaskGroup

    def __init__(self, settings: MemberSettings, inbox: Inbox) -> None:
        self.instance = secrets.token_urlsafe(12)
        self.owned: dict[Key, _Partition] = {}
        self.unfinished: set[_Partition] = set()
        self.granted: set[Key] = set()
        self.assignment = api_pb2.FetchConsumerGroupAssignmentsResponse()
        self.consumer_timeout = 15.0
        self.has_joined = self.has_begun = self.has_ended = False
        self.is_member = self.is_plain = self.must_reconnect = False
        self.failure: RpcError | None = None
        self.fault: RpcError | None = None
        self.missing = 0
        self.deletions_removed = False
        self.uncovered: list[UncoveredPeriod] = []
        self.call_window: int = settings.options.stream_window
        self.answered_at = 0.0
        self.due = Wakeup()
        self.changed = Wakeup()
        self._settings = settings
        self._open = settings.encode()
        self._inbox = inbox
        self._now = settings.router.tasks.now
        self._lease_end = -math.inf
        self._positions: dict[Key, Position] = {}  # kept after a loss, in case the partition returns
        self._turns: defaultdict[Key, anyio.Lock] = defaultdict(anyio.Lock)
        self._paused: set[Key] = set()
        self._unstored: dict[_Partition, int] = {}  # the positions that `store` waits for
        self._stores = self._confirmed_stores = 0
        # The state of the current call.
        self._request = ConsumeRequest()
        self._unconfirmed: deque[tuple[int, dict[_Partition, int]]] = deque()
        self._sent_stores = 0
        self._pausing: Counter[Key] = Counter()  # their records are outdated until PAUSED arrives
        self._credit = 0
        self._last_id = self._committed_id = 0
        inbox.on_request = self._check_due

    @property
    def window(self) -> int:
        """How many bytes may wait for the program. Each partition adds as much as a subscription has."""
        by_partitions = len(self.owned) * self._settings.options.stream_window
        return max(self.call_window, min(by_partitions, MAX_PARTITIONS_WINDOW))

    @property
    def has_lease(self) -> bool:
        return self._now() < self._lease_end

    @property
    def has_finished(self) -> bool:
        """Whether it has received its whole share of partitions up to `MemberSettings.ends`."""
        if self._settings.ends is None or not self.has_lease or self.assignment.incomplete:
            return False
        partitions = map(self.owned.get, self.granted)
        return all(owned and owned.is_finished and not owned.revoked for owned in partitions)

    async def wait_until(self, condition: Callable[[], bool]) -> None:
        """Wait until a condition holds, or the session has ended."""
        while not (condition() or self.has_ended):
            await self.changed.wait()

    def _on_change(self) -> None:
        self.changed.wake()
        self._inbox.on_change()

    # The program's requests.

    async def store(self, deadline: float | None = None) -> None:
        """Store the handled positions of the partitions that are not lost. Raises RpcError."""
        settings = self._settings
        if self.is_plain or not any(owned.needs_storing for owned in self.owned.values()):
            return
        with anyio.CancelScope(deadline=deadline or self._now() + settings.options.timeout):
            await settings.open_blocks.wait_until_positions_may_be_stored()
            changed = (owned for owned in self.owned.values() if owned.needs_storing)
            self._unstored |= {owned: owned.position.handled for owned in changed}
            number = self._stores = self._stores + 1
            self.due.set()
            await self.wait_until(lambda: self._confirmed_stores >= number)
            if self._confirmed_stores >= number:
                return
        if self.has_ended and self.failure is not None:
            raise self.failure
        text = (
            f"consumer {settings.consumer} could not store its positions in {settings.options.timeout:g} s, "
            f"so group {settings.group} may repeat messages: "
            f"{self.fault.message if self.fault else 'see `liftbridge cluster status`'}"
        )
        raise UnavailableError.of(Reason.UNAVAILABLE, text, may_have_run=True)

    def pause(self, key: Key, first_unhandled: Message | None = None) -> None:
        """Stop a partition after the messages that the program has taken, or before one of them."""
        if self.is_plain:
            error = UnsupportedError.of(Reason.UNIMPLEMENTED, "this server cannot pause a member's partition")
            if first_unhandled is not None:
                self.failure = error  # so that the messages are never committed
            raise error
        given_back = [] if first_unhandled is None else self._inbox.give_back(first_unhandled)
        self._paused.add(key)
        self._pausing[key] += 1
        self._request.pause.add(stream=key[0], partition=key[1])
        if (owned := self.owned.get(key)) is not None and owned.read.stream:
            after = self._inbox.drop(owned)
            if owned in given_back:
                after = owned.position.handled
            if after is not None:
                owned.read.after = after
                owned.is_finished = False
            self._request.reads.append(owned.read)
        if isinstance(self.failure, errors.PartitionReadonlyError):  # the server has stopped reading
            self.failure = None
            self.must_reconnect = True
        self.due.set()

    def resume(self, key: Key) -> None:
        if key in self._paused:
            self._paused.remove(key)
            self._request.resume.add(stream=key[0], partition=key[1])
            self.due.set()

    # Calls.

    def first_request(self) -> ConsumeRequest:
        """Return the request that begins a call."""
        for owned in [owned for owned in self.owned.values() if not owned.read.stream]:
            self._lose(owned)
        request = ConsumeRequest(open=self._open)
        self.add_clock(request)
        session = request.open.session
        session.instance = self.instance
        session.replace = not self.has_joined or self.is_plain
        session.resume = self.is_member
        session.epoch = self.assignment.epoch
        session.leaseEnd = self._lease_end
        for owned in self.owned.values():
            owned.read.stored = owned.position.stored
            owned.read.revoked = owned.revoked
            session.held.append(owned.read)
        for stream, partition in self._paused:
            request.pause.add(stream=stream, partition=partition)
        self._request = ConsumeRequest()
        self._unconfirmed.clear()
        self._sent_stores = self._confirmed_stores
        self._pausing = Counter(self._paused)
        self._last_id = self._committed_id = 0
        self._credit = request.credit = max(self.window - self._inbox.surplus, 0)
        self.must_reconnect = False
        return request

    def next_request(self) -> ConsumeRequest:
        if self.is_plain:
            return self._plain_commit()
        request, self._request = self._request, ConsumeRequest()
        # The server applies `resume` after `pause`, whatever their order was here.
        for name in [name for name in request.resume if (name.stream, name.partition) in self._paused]:
            request.resume.remove(name)
        request.credit = self._due_credit
        self._credit += request.credit
        if self._sent_stores < self._stores:
            self._sent_stores = self._stores
            positions = {owned: offset for owned, offset in self._unstored.items() if not owned.lost}
            self._unconfirmed.append((self._stores, positions))
            request.confirm = True
            for owned, offset in positions.items():
                next_offset = max(min(offset, owned.max_position) + 1, 0)
                request.positions.add(stream=owned.stream, partition=owned.partition, offset=next_offset)
        return request

    def add_clock(self, request: ConsumeRequest) -> None:
        """Ask for a new lease, and tell the server what the program is working on."""
        request.clock = self._now()
        for owned, first, last in islice(self._inbox.held(), _MAX_REPORTED_BATCHES):
            request.working.add(stream=owned.stream, partition=owned.partition, first=first, last=last)

    @property
    def _due_credit(self) -> int:
        window = self.window
        credit = window - self._inbox.surplus - self._credit
        return credit if credit * 4 >= window else 0

    def _check_due(self) -> None:
        if self._inbox.is_settled if self.is_plain else self._due_credit:
            self.due.set()

    def _plain_commit(self) -> ConsumeRequest:
        if self.failure or not self._inbox.is_settled or self._committed_id == self._last_id:
            return ConsumeRequest()
        # A commit also covers the records of a revoked partition, so they are handled first.
        for owned in self.owned.values():
            if owned.is_revoked_in_call:
                owned.revoke()
        if any(owned.revoked or not owned.read.stream for owned in self.unfinished):
            return ConsumeRequest()
        request, self._request = self._request, ConsumeRequest()
        request.commit = self._committed_id = self._last_id
        return request

    def on_disconnect(self, *, is_taken: bool) -> None:
        """`is_taken` means that another member has the id. Resuming then shows if it replaces this one."""
        self.is_member |= is_taken
        if self.is_plain:
            self.lose_all()
        if self._open.start.position not in (api_pb2.NEW_ONLY, api_pb2.LATEST) and self.has_joined:
            self.has_begun = True  # the start does not depend on when it is stored
        self._on_change()

    def lose_all(self) -> None:
        """Note that the member has left its group, or was removed."""
        self.is_member = False
        self._lease_end = -math.inf
        self.granted = set()
        for owned in list(self.owned.values()):
            self._lose(owned)
        self._unstored.clear()
        self._confirmed_stores = self._stores
        self._on_change()

    def end(self) -> None:
        self.has_ended = True
        self.is_member = False
        self._lease_end = -math.inf
        self._inbox.drop_all()
        self._on_change()

    # Responses.

    def on_response(self, raw: bytes) -> None:
        response, records_size = _header_of(raw)
        self._last_id = response.id or self._last_id
        key = response.stream, response.partition
        kind = response.kind
        owned = self.owned.get(key)
        if kind in (ConsumeResponse.RECORDS, ConsumeResponse.SKIPPED, ConsumeResponse.FINISHED):
            size = records_size + RESPONSE_OVERHEAD
            self._credit -= size
            if owned is not None and not (self._pausing[key] or self.failure):
                batch = ReceivedBatch(raw, *key) if records_size else None
                last = response.offset if batch is None else batch.ends[1].offset
                if batch is not None or last >= owned.read.after:
                    self._inbox.deliver(owned, batch, owned.read.after, last, size)
                    owned.read.after = last
                if kind == ConsumeResponse.FINISHED:
                    owned.is_finished = True
                    self._inbox.on_change()
        else:
            self._on_notice(response, owned)
            self._on_change()
        self._check_due()

    def _on_notice(self, response: ConsumeResponse, owned: _Partition | None) -> None:
        key = response.stream, response.partition
        self.has_joined = True
        self.is_plain = not response.version
        if self.is_plain:
            self._on_plain_notice(response)
        match response.kind:
            case ConsumeResponse.MEMBERSHIP:
                self._on_membership(response)
            case ConsumeResponse.ASSIGNED:
                owned = self.owned[key] = _Partition(*key)
                self.unfinished.add(owned)
                self.tasks.start_soon(protected(self._own), owned, response)
            case ConsumeResponse.REVOKED if owned is not None:
                if response.text:
                    logger.warning("consumer %s: %s", self._settings.consumer, response.text)
                    owned.max_position = response.offset
                    self._positions.pop(key, None)
                owned.is_revoked_in_call = True
                if not self.is_plain:
                    owned.revoke()
            case ConsumeResponse.LOST if owned is not None:
                logger.warning("consumer %s: %s", self._settings.consumer, loss_error(key).message)
                self._lose(owned)
            case ConsumeResponse.SUBSCRIBED if owned is not None:
                owned.read.readerState = response.readerState
                self.deletions_removed |= response.deletionsRemoved
                if response.deletionsRemoved and self._settings.ends is None:
                    log_removed_deletions(*key, owned.read.after + 1)
            case ConsumeResponse.GAP if owned is not None and not self._pausing[key]:
                gap = Gap(*key, response.gapFirst, response.gapNext)
                owned.read.after = gap.next - 1
                self.missing += gap.count
                log_gap(gap)
                if self._settings.on_gap is not None:
                    self._settings.on_gap(gap)
            case ConsumeResponse.UNCOVERED:
                cause = Cause.of(response.cause)
                times = response.uncoveredSince, response.uncoveredUntil
                self.uncovered.append(UncoveredPeriod(*key, *times, cause.value, cause.label))
            case ConsumeResponse.RETRYING if not response.stream:
                self.fault = UnavailableError.of(Reason.UNAVAILABLE, response.text)
            case ConsumeResponse.RETRYING:
                logger.warning("consumer %s: %s; trying again", self._settings.consumer, response.text)
            case ConsumeResponse.PAUSED:
                self._pausing[key] -= 1
            case ConsumeResponse.STORED:
                self._on_stored()
            case ConsumeResponse.FAILED:
                error = errors.from_status(StatusCode(response.code), response.text, reason=response.cause)
                if error.reason == Reason.END_OF_READONLY and self._pausing.total():
                    self.must_reconnect = True  # for the records that the pause has dropped
                    self.due.set()
                else:
                    self.failure = self.failure or refined(error)

    def _on_plain_notice(self, response: ConsumeResponse) -> None:
        if self.is_member:  # the server has ignored what the session holds
            self.lose_all()
        self._lease_end = math.inf
        self.has_begun = True
        if response.kind == ConsumeResponse.ASSIGNED:
            self.granted.add((response.stream, response.partition))
        elif response.kind == ConsumeResponse.REVOKED:
            self.granted.discard((response.stream, response.partition))
        if self._settings.ends is not None or self._paused:
            text = "this server can neither stop a member at the latest message nor pause it"
            self.failure = UnsupportedError.of(Reason.UNIMPLEMENTED, text)

    def _on_membership(self, response: ConsumeResponse) -> None:
        self.is_member = True
        self.consumer_timeout = response.consumerTimeout
        self.answered_at = time.monotonic()
        if response.leaseEnd:
            self._lease_end = response.leaseEnd
        if not response.HasField("assignment"):
            return
        assignment = self.assignment = response.assignment
        self.granted = {
            (each.stream, number) for each in assignment.assignments for number in each.partitions
        }
        starts_at_end = self._open.start.position in (api_pb2.NEW_ONLY, api_pb2.LATEST)
        if not (self.has_begun or (assignment.startPending and starts_at_end)):
            self.has_begun = True
            log_uncovered(self.uncovered)
        if assignment.startsStored and not assignment.incomplete:
            # The group may end before a later call. What lacks a position then is newer than its start.
            self._open.start.CopyFrom(api_pb2.GroupStart(position=api_pb2.EARLIEST))

    def _on_stored(self) -> None:
        self.fault = None
        number, positions = self._unconfirmed.popleft()
        self._confirmed_stores = max(self._confirmed_stores, number)
        for owned, offset in positions.items():
            if not owned.lost:
                owned.position.stored = offset
        unstored = self._unstored.items()
        self._unstored = {each: at for each, at in unstored if not (each.lost or at == each.position.stored)}

    # Partitions.

    def _lose(self, owned: _Partition) -> None:
        owned.revoke(Tenure.LOST)
        if self.owned.get(owned.key) is owned:
            del self.owned[owned.key]

    async def _own(self, owned: _Partition, assigned: ConsumeResponse) -> None:
        """Answer the assignment of a partition, and release it when it is revoked."""
        async with self._turns[owned.key]:
            with anyio.CancelScope() as reading:
                owned.stop_reading = reading.cancel
                if not owned.revoked:
                    await self._begin(owned, assigned)
                    await anyio.sleep_forever()
            await self._inbox.revoke(owned)
            while owned.needs_storing and not (self.is_plain or self.has_ended):
                try:
                    await self.store()
                except RpcError as error:
                    text = "consumer %s: cannot store the position of a revoked partition: %s"
                    logger.warning(text, self._settings.consumer, error)
                    if error.code is StatusCode.ABORTED:
                        break
            self.unfinished.remove(owned)
            if not owned.lost:
                del self.owned[owned.key]
                self._request.released.add(stream=owned.stream, partition=owned.partition)
            self.due.set()

    async def _begin(self, owned: _Partition, assigned: ConsumeResponse) -> None:
        settings = self._settings
        position = self._positions.get(owned.key)
        if position is None or position.created != assigned.created or self.is_plain:
            position = self._positions[owned.key] = Position(assigned.created)
        after = position.adopt(-1 if self.is_plain else assigned.offset)
        owned.position = position
        if (start := await self._inbox.assign(owned)) is not None:
            after = owned.start_at(start)
            if self.is_plain:
                self._request.starts.add(stream=owned.stream, partition=owned.partition, offset=start)
        read = PartitionRead(stream=owned.stream, partition=owned.partition, id=assigned.id, after=after)
        read.created = assigned.created
        read.ownStart = owned.has_own_start
        if settings.ends is not None and not self.is_plain:
            stop = settings.ends[owned.stream].of(owned.partition, assigned.created)
            read.stopPosition = api_pb2.STOP_LATEST if stop == "latest" else api_pb2.STOP_OFFSET
            read.stopOffset = 0 if stop == "latest" else stop
        owned.read = read
        self._request.reads.append(read)
        self.due.set()


def _header_of(raw: bytes) -> tuple[ConsumeResponse, int]:
    """Decode a response without its records, which come last, and return their size too."""
    end = raw.find(RECORDS_TAG)
    while end >= 0:
        with suppress(DecodeError):  # the byte belongs to another field
            return ConsumeResponse.FromString(raw[:end]), len(raw) - end
        end = raw.find(RECORDS_TAG, end + 1)
    return ConsumeResponse.FromString(raw), 0


def refined(error: RpcError) -> RpcError:
    """Return the exception with which a permanent error reaches the program."""
    if isinstance(error, UnsupportedError):
        text = "consumer groups need the call Consume, which the original Liftbridge server lacks"
        return error.reworded(UnsupportedError, text)
    return error.reworded(_ERROR_TYPES[error.reason]) if error.reason in _ERROR_TYPES else error


def loss_error(key: Key) -> RpcError:
    text = (
        f"this member no longer owns partition {key[1]} of stream {key[0]!r}. Unless the stream was "
        "deleted, the next owner repeats its uncommitted messages; commit sooner, or raise handover_timeout"
    )
    return RpcError.of(Reason.ABORTED, text)
