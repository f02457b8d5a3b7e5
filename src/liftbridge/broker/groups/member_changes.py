"""Commits the joins, leaves and releases of group members, together if they wait at the same time.

Invariants:
- One operation is in flight at a time, and groups take turns, so a burst of changes holds up neither other
  groups nor other metadata operations.
- A change is built from metadata that has everything committed before it was queued.
- The changes of one consumer are committed in order, in separate operations.
- A refused change fails alone. A change whose outcome is unknown is not repeated.

Tests: tests/broker/groups/test_consumer_groups.py, tests/virtual/test_virtual_group_joins.py.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field

import trio

from liftbridge.broker.metadata.controller import MetadataController
from liftbridge.core.metadata.groups import ConsumerGroupRecord
from liftbridge.core.metadata.operations import ChangeMembersOperation, MemberChange, Operation
from liftbridge.core.metadata.state import ClusterState
from liftbridge.protocol.metadata_errors import MetadataError
from liftbridge.protocol.reasons import Reason
from liftbridge.util.containment import contained

# The maximum number of changes that clients can queue.
MAX_WAITING = 2_048
# A batch is full when its changes name this many streams and partitions, which take up to 256 bytes each.
FULL_BATCH_SIZE = 2_000


@dataclass(eq=False)
class _QueuedChange:
    consumer_id: str
    build: Callable[[], MemberChange]
    size: int
    result: ConsumerGroupRecord | MetadataError | None = None
    finished: trio.Event = field(default_factory=trio.Event)


class MemberChangeQueue:
    """The changes of members that wait for the controller."""

    def __init__(self, controller: MetadataController) -> None:
        self._controller = controller
        self._queues: dict[str, dict[_QueuedChange, None]] = {}  # by group, in the order of their turns
        self._unfinished = 0
        self._queued = trio.Event()

    def check_room(self) -> None:
        """Refuse a client's change if the queue is full. The number of members bounds the server's own."""
        if self._unfinished > MAX_WAITING:
            text = f"{MAX_WAITING} consumers wait to join or leave their groups; try again in a moment"
            raise MetadataError(Reason.RESOURCE_EXHAUSTED, text)

    async def commit(
        self, group_id: str, consumer_id: str, build: Callable[[], MemberChange], size: int = 1
    ) -> ConsumerGroupRecord:
        """Commit a change, and return the group after it. Raises MetadataError, also that of `build`.

        `build` may be called several times. `size` counts the streams or partitions that the change names.
        A cancelled change may still take effect.
        """
        change = _QueuedChange(consumer_id, build, size)
        queue = self._queues.setdefault(group_id, {})
        queue[change] = None
        self._unfinished += 1
        self._queued.set()
        try:
            await change.finished.wait()
        finally:
            self._unfinished -= 1
            queue.pop(change, None)
            if not queue and self._queues.get(group_id) is queue:
                del self._queues[group_id]
        if isinstance(change.result, ConsumerGroupRecord):
            return change.result
        text = "the change of the group has failed unexpectedly; see the server's log, and try again"
        error = change.result or MetadataError(Reason.INTERNAL, text)
        raise MetadataError(error.reason, error.text, error.code)  # a copy, because a batch shares its error

    async def run(self) -> None:
        """Commit the queued changes until cancelled."""
        while True:
            while not self._queues:
                self._queued = trio.Event()
                await self._queued.wait()
            group_id = next(iter(self._queues))
            batch = self._take_batch(group_id)
            with contained("group", f"group {group_id!r}"):
                await self._commit_batch(group_id, batch)
            for change in batch:
                change.finished.set()

    def _take_batch(self, group_id: str) -> list[_QueuedChange]:
        queue = self._queues.pop(group_id)
        room = FULL_BATCH_SIZE
        batch: dict[str, _QueuedChange] = {}
        for change in queue:
            if batch.setdefault(change.consumer_id, change) is change:
                room -= change.size
            if room <= 0:
                break
        for change in batch.values():
            del queue[change]
        if queue:
            self._queues[group_id] = queue
        return list(batch.values())

    async def _commit_batch(self, group_id: str, batch: list[_QueuedChange]) -> None:
        """Commit the valid changes of a batch, and set the result of all."""
        refusals: dict[_QueuedChange, MetadataError] = {}

        def decide(state: ClusterState) -> Operation | None:
            refusals.clear()
            valid = []
            for change in batch:
                try:
                    state.check(operation := change.build())
                    valid.append(operation)
                except MetadataError as refusal:  # noqa: PERF203
                    refusals[change] = refusal
            if len(valid) > 1:
                return ChangeMembersOperation(group_id, tuple(valid))
            return valid[0] if valid else None

        try:
            group = await self._controller.change(decide)
        except MetadataError as error:
            if len(batch) == 1 or error.code is Reason.INTERNAL:
                for change in batch:
                    change.result = error
                return
            # The changes exceed a limit together, or one has lost a race with another server.
            middle = len(batch) // 2
            await self._commit_batch(group_id, batch[:middle])
            await self._commit_batch(group_id, batch[middle:])
        else:
            assert group is None or isinstance(group, ConsumerGroupRecord), group
            for change in batch:
                change.result = refusals.get(change, group)
