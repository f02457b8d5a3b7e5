"""A member of a consumer group, as a state machine without I/O.

The server's `Consume` call (`broker/groups/consume/call.py`) drives it. In outline:

    member.on_joined(join(...))
    while True:
        request = member.next_heartbeat(now)
        for owned in member.on_assignment(send(request), sent, now):   # or member.on_heartbeat_failed(...)
            start a task that does this:
                last = member.open(owned, created, fetch_cursor(...))
                deliver the messages after `last` while member.has_lease(now), until owned.stop_reading()
                wait until the program has finished, and store the position if owned.needs_storing
                member.release(owned)

The coordinator's rules for a handover are in `core/metadata/groups.py`.

Invariants:
- A partition is reported as released, or granted again, only after `release`.
- Its lease ends before the coordinator can take a partition without its knowledge.
- It never resolves the group's start by itself, because "new" would by then be later.

Tests: tests/protocol/test_group_member.py, tests/virtual/test_virtual_handovers.py.
"""

from __future__ import annotations

import math
from collections.abc import Container, Iterable
from dataclasses import dataclass, field

from liftbridge.proto import api_pb2
from liftbridge.protocol.group_partitions import OwnedPartition, Position, Tenure, cursor_before
from liftbridge.protocol.names import FROM_OLDEST, GROUP_CURSORS

HEARTBEAT_FRACTION = 0.3  # the interval of heartbeats as a fraction of the time for which they are valid
RETRY_DELAY = 2.0
BATCH_BYTES = 256 * 1024
LEASE_FRACTION = 2 / 3  # the rest of the timeout lets the program finish what it has received


@dataclass(frozen=True)
class Assignment:
    """The coordinator's answer to a heartbeat. api.proto describes the fields."""

    epoch: int = 0
    granted: frozenset[tuple[str, int]] = frozenset()
    revoked: frozenset[tuple[str, int]] = frozenset()
    all_cooperative: bool = False
    incomplete: bool = False
    starts_stored: bool = False
    start_pending: bool = False


@dataclass(eq=False)
class Member:
    """One run of a consumer. Times are in seconds."""

    group: str
    consumer: str
    instance: str
    """A random id that distinguishes this member from others that use the same consumer id."""
    start: api_pb2.GroupStart
    """Where the group starts in streams that it has not read yet."""
    handover_timeout: float
    coordinator: str = ""
    epoch: int = 0
    """The newest known epoch of the group, which may be later than that of `assignment`."""
    consumer_timeout: float = 15.0
    assignment: Assignment = field(default_factory=Assignment)
    owned: dict[tuple[str, int], OwnedPartition] = field(default_factory=dict)
    """The partitions that it has not released."""
    failed_heartbeats: int = 0
    """The number of heartbeats that have failed since the last successful one."""
    lease_end: float = -math.inf
    has_released: bool = False
    """Whether a partition was released since the last heartbeat, so that the next one is due."""
    _informed_until: float = -math.inf  # no partition can move without its knowledge before then
    _positions: dict[tuple[str, int], Position] = field(default_factory=dict)

    @property
    def cursor_id(self) -> str:
        return GROUP_CURSORS + self.group

    @property
    def lease_duration(self) -> float:
        return LEASE_FRACTION * min(self.consumer_timeout, self.handover_timeout)

    def has_lease(self, now: float) -> bool:
        return now < self.lease_end

    # Membership.

    def on_joined(self, response: api_pb2.JoinConsumerGroupResponse) -> None:
        self.assignment = Assignment(response.epoch)  # a coordinator that is behind then catches up
        self.coordinator = response.coordinator
        self.epoch = response.epoch
        self.consumer_timeout = response.consumerTimeout / 1e9

    def resume(self, held: Iterable[OwnedPartition], epoch: int, lease_end: float) -> None:
        """Take over the partitions of an earlier call, whose last assignment had this epoch and lease."""
        self.owned = {owned.key: owned for owned in held}
        if self.owned:
            self.assignment = Assignment(epoch)
            self._informed_until = lease_end - self.lease_duration + self.handover_timeout

    def lose_all(self) -> None:
        """Note that the member has left its group, or was removed."""
        self.assignment = Assignment()
        self.lease_end = -math.inf
        self._revoke_unassigned()

    def next_heartbeat(self, now: float) -> api_pb2.FetchConsumerGroupAssignmentsRequest:
        """Return a heartbeat that releases partitions or waits for a change.

        The driver should cancel a waiting heartbeat when it calls `release`.
        """
        request = api_pb2.FetchConsumerGroupAssignmentsRequest(
            groupId=self.group,
            consumerId=self.consumer,
            epoch=self.assignment.epoch,
            start=self.start,
            instance=self.instance,
            released=encode_assignments(sorted(self.assignment.revoked - self.owned.keys())),
        )
        wait = self.lease_duration * HEARTBEAT_FRACTION
        is_urgent = self.has_released or request.released or now + 2 * wait > self.lease_end
        if not (is_urgent or self.failed_heartbeats):
            request.waitMs = int(wait * 1000)
        self.has_released = False
        return request

    def on_assignment(
        self, response: api_pb2.FetchConsumerGroupAssignmentsResponse, sent: float, now: float
    ) -> list[OwnedPartition]:
        """Apply the answer to a heartbeat, and return the partitions to start reading."""
        self.epoch = response.epoch
        if response.epoch != self.assignment.epoch and now >= self._informed_until:
            # A whole handover may have passed unseen, and the partition may have come back since.
            for owned in self.owned.values():
                owned.revoke(Tenure.LOST)
        self.assignment = Assignment(
            self.epoch,
            decode_assignments(response.assignments),
            decode_assignments(response.revoked),
            response.allCooperative,
            response.incomplete,
            response.startsStored,
            response.startPending,
        )
        self.failed_heartbeats = 0
        self.on_renewed(sent)
        self._revoke_unassigned()
        granted = {
            key: OwnedPartition(*key, has_start=response.startsStored)
            for key in sorted(self.assignment.granted - self.owned.keys())
        }
        self.owned.update(granted)
        return list(granted.values())

    def on_renewed(self, sent: float) -> None:
        """Extend the lease, because the coordinator has confirmed the assignment."""
        self._informed_until = sent + self.handover_timeout
        self.lease_end = sent + self.lease_duration

    def is_settled(self, now: float) -> bool:
        """Return whether it has its whole share and nothing to report, and its lease is not about to end."""
        assignment = self.assignment
        is_changing = assignment.revoked or assignment.incomplete or assignment.start_pending
        has_time = now + 2 * HEARTBEAT_FRACTION * self.lease_duration <= self.lease_end
        return has_time and not (is_changing or self.has_released or self.failed_heartbeats)

    def on_heartbeat_failed(self, coordinator: str, epoch: int) -> float:
        """Adopt the group's coordinator and epoch from the metadata, and return the delay before a retry."""
        self.failed_heartbeats += 1
        known = coordinator, max(epoch, self.epoch)  # the metadata may be older than the last assignment
        if known != (self.coordinator, self.epoch):
            self.coordinator, self.epoch = known
            return 0.0
        return min(self.consumer_timeout * HEARTBEAT_FRACTION, RETRY_DELAY, 0.25 * self.failed_heartbeats)

    def _revoke_unassigned(self) -> None:
        for key, owned in self.owned.items():
            if key not in self.assignment.granted:
                owned.revoke(Tenure.REVOKED if key in self.assignment.revoked else Tenure.LOST)

    # Partitions.

    @property
    def may_overlap(self) -> bool:
        """Whether the earlier owner of a granted partition may still be reading it.

        A member that is not cooperative stores its position only when the next owner's subscription has
        ended its own. The driver then has to subscribe, wait briefly, and `open` the partition again.
        """
        return self.epoch > 0 and not self.assignment.all_cooperative  # epoch 0 is that of the first member

    @property
    def has_read_all(self) -> bool:
        """Whether all partitions of its share are read-only, and were read to their end."""
        return not self.assignment.incomplete and all(owned.at_end for owned in self.owned.values())

    def open(self, owned: OwnedPartition, created: int, cursor: int) -> int | None:
        """Return the position after which to read, given the stream's creation time and the group's cursor.

        None means that the coordinator has yet to store the start, so the driver fetches the cursor again
        later.
        """
        position = self._positions.get(owned.key)
        if position is None or position.created != created:
            position = self._positions[owned.key] = Position(created)
        last = position.adopt(cursor)
        # Only now, so that a checkpoint does not store what is left from an earlier assignment.
        owned.position = position
        if last != -1:
            return last
        # A start that was stored is gone only if the stream was recreated since.
        if owned.has_start:
            return FROM_OLDEST
        owned.has_start = self.assignment.starts_stored
        return None

    def rewind(self, owned: OwnedPartition, next_offset: int) -> str:
        """Go back to the offset at which a truncated log continues, and return an explanation.

        That is an error if `owned.has_own_start`, as the program would take the next messages for duplicates.
        """
        # A new object, so that messages which were delivered earlier do not advance it.
        owned.position = Position(owned.position.created, handled=cursor_before(next_offset))
        self._positions[owned.key] = owned.position
        name = f"partition {owned.partition} of stream {owned.stream!r}"
        if owned.has_own_start:
            return (
                f"{name} continues at offset {next_offset}, before the position that this program keeps. The "
                "stream was recreated or has lost messages; correct that position, and join again"
            )
        return (
            f"{name} has lost messages, as after an unclean election; group {self.group} continues at offset "
            f"{next_offset}, before its stored position"
        )

    def forget_deleted(self, streams: Container[str]) -> None:
        """Drop the positions in all but these streams, which would pile up as a pattern's streams change."""
        self._positions = {key: position for key, position in self._positions.items() if key[0] in streams}

    def release(self, owned: OwnedPartition) -> None:
        """Give up a revoked partition. If it is still assigned, the next heartbeat grants it again."""
        assert owned.revoked, "a partition is revoked before it is released"
        del self.owned[owned.key]
        self.has_released = True


def encode_assignments(partitions: Iterable[tuple[str, int]]) -> list[api_pb2.PartitionAssignment]:
    by_stream: dict[str, list[int]] = {}
    for stream, partition in partitions:
        by_stream.setdefault(stream, []).append(partition)
    return [
        api_pb2.PartitionAssignment(stream=name, partitions=numbers) for name, numbers in by_stream.items()
    ]


def decode_assignments(entries: Iterable[api_pb2.PartitionAssignment]) -> frozenset[tuple[str, int]]:
    return frozenset((entry.stream, number) for entry in entries for number in entry.partitions)
