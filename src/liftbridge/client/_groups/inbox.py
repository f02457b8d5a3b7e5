"""The messages and notices that a group member has received and its program has yet to take.

Invariants:
- Messages leave the inbox only in methods that do not wait, so a cancellation loses none.
- No message of a revoked partition is returned.
- A position advances only over messages that were returned, and over what a filter skipped behind them.
"""

from __future__ import annotations

import inspect
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Any

import anyio

from liftbridge.client._subscribe.responses import ReceivedBatch, decoded
from liftbridge.client.values import Message
from liftbridge.protocol.group_partitions import OwnedPartition, Tenure, cursor_before
from liftbridge.util.wakeup import Wakeup

_MAX_BYTES = 64 << 20  # a batch does not wait for more messages than fit into this
_GRANTED = Tenure.GRANTED  # looking it up would slow down the fast path

PartitionCallback = Callable[[str, int], Any]
"""A function or coroutine function that is called with a stream and a partition."""


@dataclass(eq=False)
class Notice:
    """A callback that the program's own task has to call."""

    callback: PartitionCallback
    owned: OwnedPartition
    is_assignment: bool
    has_begun: bool = False
    start: int | None = None
    done: anyio.Event = field(default_factory=anyio.Event)


@dataclass(slots=True)
class _Delivery:
    """Consecutive messages of one partition, which are decoded when the first one is taken."""

    owned: OwnedPartition
    batch: ReceivedBatch | None
    after: int
    end: int
    size: int
    left: int
    messages: list[Message] = field(default_factory=list)


class Inbox:
    """The buffer between the tasks of a member and its program.

    Attributes:
        count: How many messages it has.
        on_request: Called when the program has taken or handled messages.
    """

    def __init__(
        self,
        *,
        automatic: bool,
        on_assign: PartitionCallback | None,
        on_revoke: PartitionCallback | None,
        on_lost: PartitionCallback | None,
    ) -> None:
        self.automatic = automatic
        self.on_request: Callable[[], None] = lambda: None
        self.count = 0
        self._received = 0
        self._requests_and_commits = 0
        self._program_waits = False
        self._changed = Wakeup()
        self._notices: dict[OwnedPartition, Notice] = {}
        # The offset up to which each partition is returned or skipped, but not handled.
        self._returned: dict[OwnedPartition, int] = {}
        self._on_assign = on_assign
        self._on_revoke = on_revoke
        self._on_lost = on_lost or on_revoke
        self._deliveries: deque[_Delivery] = deque()
        self._current: _Delivery | None = None  # the first delivery, while `advance` may continue in it
        self._size = 0
        self._capacity = 1
        self._has_revoked = False
        self._is_busy = False  # the program is working on what was returned
        self._announced: set[OwnedPartition] = set()
        # Those in `_returned` with more than skipped offsets, and the offset of their last message.
        self._unhandled: dict[OwnedPartition, int] = {}
        self._first_at_rotation: OwnedPartition | None = None
        self.progressed = Wakeup()

    # The member's side.

    async def assign(self, owned: OwnedPartition) -> int | None:
        """Return the first offset to read, or None for the group's position."""
        if self._on_assign is None:
            self._announced.add(owned)
            return None
        notice = self._notices[owned] = Notice(self._on_assign, owned, is_assignment=True)
        self._changed.wake()
        await notice.done.wait()
        return notice.start

    def deliver(
        self, owned: OwnedPartition, batch: ReceivedBatch | None, after: int, end: int, size: int
    ) -> None:
        """Take the messages after one offset and up to another. Without a batch, there are none."""
        count = 0 if batch is None else batch.count
        self._deliveries.append(_Delivery(owned, batch, after, end, size, count))
        self.count += count
        self._received += count
        self._size += size
        self._changed.wake()

    def drop(self, owned: OwnedPartition) -> int | None:
        """Remove the messages of a partition, and return the offset before them if there were any."""
        if (first := next((each for each in self._deliveries if each.owned is owned), None)) is None:
            return None
        self._remove(lambda each: each is owned)
        taken = len(first.messages) - first.left
        return first.messages[taken - 1].offset if taken > 0 else first.after

    def drop_all(self) -> None:
        self._remove(lambda _: True)

    def _remove(self, is_meant: Callable[[OwnedPartition], bool]) -> None:
        self._current = None
        self._deliveries = deque(delivery for delivery in self._deliveries if not is_meant(delivery.owned))
        self.count = sum(delivery.left for delivery in self._deliveries)
        self._size = sum(delivery.size for delivery in self._deliveries)

    @property
    def surplus(self) -> int:
        """The bytes that it holds, unless the program waits for more."""
        return self._size if self.is_full else 0

    @property
    def is_settled(self) -> bool:
        """Whether the program has handled everything."""
        return not (self._deliveries or self._returned or self._notices)

    def rotate(self) -> None:
        """Move a partition to the back if it was first at the last call too, so that the others advance."""
        if self._deliveries and (first := self._deliveries[0].owned) is self._first_at_rotation:
            self._current = None
            self._deliveries = deque(sorted(self._deliveries, key=lambda delivery: delivery.owned is first))
        self._first_at_rotation = self._deliveries[0].owned if self._deliveries else None

    @property
    def steps(self) -> int:
        """A number that increases whenever the program requests, takes or commits messages."""
        return self._requests_and_commits + self._received - self.count

    @property
    def awaits_program(self) -> bool:
        """Whether there is work for the program, which is busy elsewhere."""
        return not self._program_waits and bool(self._unhandled or self.count or self._notices)

    def held(self) -> Iterator[tuple[OwnedPartition, int, int]]:
        """Yield the first and the last offset of what was returned and not handled, for each partition."""
        for owned, last in self._unhandled.items():
            position = owned.position
            yield owned, max(position.stored if position.handled == -1 else position.handled, -1) + 1, last

    def describe_held(self) -> str:
        for owned, offset in self._returned.items():
            if owned in self._unhandled:
                partition = f"partition {owned.partition} of stream {owned.stream!r}"
                return f"messages up to offset {offset} of {partition}"
        return "its partitions"

    async def revoke(self, owned: OwnedPartition) -> None:
        """Wait until the program has finished with a partition. `assign` may not have been called."""
        self._has_revoked = True
        self._changed.wake()
        if (notice := self._notices.get(owned)) is not None:
            if notice.has_begun or not notice.is_assignment:
                await notice.done.wait()
            self._notices.pop(owned, None)
        if owned in self._announced:
            self._announced.remove(owned)
            if self._on_revoke is None:  # it may yet be lost
                while owned in self._unhandled and (self._is_busy or not self.automatic) and not owned.lost:
                    await self.progressed.wait()
            if (callback := self._on_lost if owned.lost else self._on_revoke) is not None:
                notice = self._notices[owned] = Notice(callback, owned, is_assignment=False)
                self._changed.wake()
                await notice.done.wait()
        await self._wait_until_unused(owned)

    async def _wait_until_unused(self, owned: OwnedPartition) -> None:
        # A program that commits by itself may have collected messages, and without a callback it is not told.
        may_collect = not self.automatic and self._on_revoke is None
        while owned in self._unhandled and (self._is_busy or (may_collect and not owned.lost)):
            await self.progressed.wait()
        if not (may_collect and owned in self._unhandled):  # otherwise the next checkpoint reports the loss
            self._forget(owned)

    def _forget(self, owned: OwnedPartition) -> None:
        self._unhandled.pop(owned, None)
        self._returned.pop(owned, None)

    def on_change(self) -> None:
        self.progressed.wake()
        self._changed.wake()

    # The program's side.

    @property
    def is_full(self) -> bool:
        return self.count >= self._capacity or self._size >= _MAX_BYTES

    async def wait_for_change(self) -> None:
        self._program_waits = True
        try:
            await self._changed.wait()
        finally:
            self._program_waits = False

    def commit(self) -> list[OwnedPartition]:
        """Count what was returned as handled, and return the partitions with such messages.

        During `on_revoke`, that is only its partition, because the program may not have written the others.
        """
        notice = next(iter(self._notices.values()), None)
        is_revoking = notice is not None and notice.has_begun and not notice.is_assignment
        committed = []
        self._current = None
        for owned in [notice.owned] if notice and is_revoking else list(self._returned):
            if owned in self._returned:
                owned.position.handled = self._returned.pop(owned)
            if owned in self._unhandled:
                del self._unhandled[owned]
                committed.append(owned)
        self._requests_and_commits += len(committed)
        self.progressed.wake()
        self.on_request()
        return committed

    def commit_up_to(self, owned: OwnedPartition, message: Message) -> bool:
        """Count a message and the earlier ones of its partition as handled, if they were returned."""
        position = owned.position
        if message.offset <= position.handled:
            return True
        if message.offset > self._returned.get(owned, -1):
            return message.offset <= position.stored
        position.handled = message.offset
        if message.offset >= self._unhandled.get(owned, -1):
            position.handled = self._returned[owned]
            self._current = None
            self._forget(owned)
        self._requests_and_commits += 1
        self.progressed.wake()
        return True

    def give_back(self, message: Message) -> list[OwnedPartition]:
        """Count a partition as handled up to just before a returned message, even if it is lost."""
        found = [owned for owned in self._returned if owned.key == (message.stream, message.partition)]
        self._current = None
        for owned in found:
            owned.position.handled = cursor_before(message.offset)
            self._forget(owned)
        self.progressed.wake()
        return found

    def next_notice(self) -> Notice | None:
        """Return the oldest notice, which stays until `complete`."""
        notice = next(iter(self._notices.values()), None)
        if notice is not None:
            if notice.owned.lost and not notice.is_assignment and self._on_lost is not None:
                notice.callback = self._on_lost
            notice.has_begun = True
        return notice

    def complete(self, notice: Notice, result: object) -> None:
        """Take the result of a notice's callback. Raises TypeError and ValueError."""
        if inspect.isawaitable(result):
            raise TypeError(
                "the synchronous client needs plain functions for on_assign and the other callbacks"
            )
        if notice.is_assignment:
            if result is not None and (not isinstance(result, int) or result < 0):
                raise ValueError(f"on_assign must return None or the first offset to read, not {result!r}")
            notice.start = result
            self._announced.add(notice.owned)
        else:
            self._forget(notice.owned)  # the program has dropped what it has not committed
        self._notices.pop(notice.owned, None)
        notice.done.set()

    def request(self, capacity: int) -> None:
        """Make room for this many messages. With automatic checkpoints, all earlier ones are now handled."""
        self._capacity = capacity
        self._requests_and_commits += 1
        if self._has_revoked:
            self._has_revoked = False
            self._remove(lambda owned: owned.revoked)
        self.take(0)  # passes the deliveries without messages
        self.progressed.wake()
        if self.automatic:
            self.commit()

    def take(self, most: int) -> list[Message]:
        """Remove and return up to `most` messages."""
        taken: list[Message] = []
        self._current = None
        while self._deliveries:
            delivery = self._deliveries[0]
            is_revoked = delivery.owned.tenure is not _GRANTED
            count = delivery.left if is_revoked else min(delivery.left, most - len(taken))
            if delivery.left and not count:
                break
            if not is_revoked:
                if delivery.batch is not None and not delivery.messages:
                    delivery.messages = decoded([delivery.batch])
                first = len(delivery.messages) - delivery.left
                taken += delivery.messages[first : first + count]
                last = delivery.end if count == delivery.left else taken[-1].offset
                self._returned[delivery.owned] = last
                if count:
                    self._unhandled[delivery.owned] = last
                    self._current = delivery if self.automatic and len(self._returned) == 1 else None
            delivery.left -= count
            self.count -= count
            if not delivery.left:
                self._size -= self._deliveries.popleft().size
        self._is_busy = bool(taken)
        self.on_request()
        return taken

    def advance(self) -> Message | None:
        """Finish one message and take the next, if both lie inside one delivery. This is the fast path."""
        if (delivery := self._current) is None or delivery.left < 2 or delivery.owned.tenure is not _GRANTED:
            return None
        owned = delivery.owned
        owned.position.handled = self._returned[owned]
        message = delivery.messages[-delivery.left]
        self._returned[owned] = self._unhandled[owned] = message.offset
        delivery.left -= 1
        self.count -= 1
        return message
