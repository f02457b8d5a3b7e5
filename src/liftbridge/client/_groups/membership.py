"""The RPCs of consumer group membership: join, leave, heartbeat and coordinator discovery.

A member's request for its assignment is also its heartbeat. Only the coordinator accepts it. A cooperative
member also releases partitions with it, and lets it wait for a change. Others need the group's current epoch.
"""

from __future__ import annotations

import enum
import math
import secrets
import time
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field

from liftbridge.client._connections.routing import RpcRouter
from liftbridge.client._groups.assignments import decode_assignments, encode_assignments
from liftbridge.client.errors import (
    AlreadyMemberError,
    ConsumerFencedError,
    Reason,
    RpcError,
    StatusCode,
    StreamNotFoundError,
)
from liftbridge.proto import api_pb2
from liftbridge.protocol.names import CURSORS_STREAM


class GroupMemberStatus(enum.Enum):
    """A member's status according to the cluster metadata, after a failed heartbeat."""

    MOVED = enum.auto()
    """The group has a new epoch or coordinator, which the member has now adopted."""
    GONE = enum.auto()
    """The group no longer knows the member, which must rejoin."""
    SAME = enum.auto()
    """The group is unchanged, so the coordinator itself is not responding."""


@dataclass(frozen=True)
class Assignment:
    """The coordinator's answer to a heartbeat."""

    epoch: int = 0
    granted: frozenset[tuple[str, int]] = frozenset()
    revoked: frozenset[tuple[str, int]] = frozenset()
    all_cooperative: bool = False
    incomplete: bool = False


@dataclass
class GroupMembershipClient:
    """A consumer's own view of its group membership."""

    router: RpcRouter
    timeout: float
    """The timeout of each call."""
    group: str
    consumer: str
    streams: Sequence[str]
    coordinator: str = ""
    start: api_pb2.GroupStart | None = None
    """Where the group starts in streams that it has not read yet."""
    instance: str = field(default_factory=lambda: secrets.token_urlsafe(12))
    """A random id that distinguishes this member from others that use the same consumer id."""
    handover_timeout: float = 0.0
    joined: bool = False
    cooperative: bool = False
    """Whether the group waits until this member releases its revoked partitions."""
    assignment: Assignment = field(default_factory=Assignment)
    epoch: int = 0
    consumer_timeout: float = 15.0
    """Seconds without a heartbeat after which the coordinator removes a member."""
    coordinator_timeout: float = 15.0
    """Seconds without a response after which members report the coordinator as failed."""
    failed_heartbeats: int = 0
    """The number of heartbeats that have failed since the last successful one."""
    answered_at: float = 0.0

    @property
    def silence(self) -> float:
        """Seconds since the last successful heartbeat."""
        return time.monotonic() - self.answered_at

    async def join(self) -> None:
        """Join the group. The first join replaces any member with the same id, which may have crashed.

        Raises:
            AlreadyMemberError: The member already exists.
            NotFoundError: A stream does not exist.
            RpcError: The call failed.
        """
        request = api_pb2.JoinConsumerGroupRequest(
            groupId=self.group,
            consumerId=self.consumer,
            streams=self.streams,
            instance=self.instance,
            replace=not self.joined,
            handoverTimeoutMs=math.ceil(min(self.handover_timeout * 1000, 0xFFFFFFFF)),
        )
        try:
            raw = await self.router.call("JoinConsumerGroup", request.SerializeToString(), self.timeout)
        except RpcError as error:
            if error.code is not StatusCode.FAILED_PRECONDITION:
                raise
            if error.reason == Reason.STREAM_NOT_FOUND:
                raise error.reworded(StreamNotFoundError) from error
            if error.cut_off:  # an earlier attempt may have succeeded, with its response lost
                with suppress(RpcError):
                    await self.leave()
                await self.join()
                return
            raise error.reworded(AlreadyMemberError, may_have_run=error.may_have_run) from error
        response = api_pb2.JoinConsumerGroupResponse.FromString(raw)
        self.joined = True
        self.answered_at = time.monotonic()
        self.cooperative = response.cooperative
        self.assignment = Assignment(response.epoch)  # a coordinator that is behind then catches up
        self.coordinator = response.coordinator
        self.epoch = response.epoch
        self.consumer_timeout = response.consumerTimeout / 1e9
        self.coordinator_timeout = response.coordinatorTimeout / 1e9

    async def leave(self) -> None:
        """Leave the group. Raises RpcError."""
        request = api_pb2.LeaveConsumerGroupRequest(
            groupId=self.group, consumerId=self.consumer, instance=self.instance
        )
        await self.router.call("LeaveConsumerGroup", request.SerializeToString(), self.timeout)

    async def heartbeat(self, released: Iterable[tuple[str, int]] = (), wait: float = 0.0) -> None:
        """Send a heartbeat, which waits up to `wait` seconds for a change, and update `assignment`.

        Raises:
            ConsumerFencedError: Another consumer with the same id has replaced this one.
            RpcError: The coordinator rejects the heartbeat or does not respond. Call `standing` next.
        """
        request = api_pb2.FetchConsumerGroupAssignmentsRequest(
            groupId=self.group,
            consumerId=self.consumer,
            epoch=self.assignment.epoch if self.cooperative else self.epoch,
            released=encode_assignments(released),
            waitMs=int(wait * 1000),
            start=self.start,
            instance=self.instance,
        )
        connection = await self.router.server(self.coordinator)
        try:
            raw = await connection.unary(
                "FetchConsumerGroupAssignments",
                request.SerializeToString(),
                self.timeout + wait,
                retries=None if wait else self.failed_heartbeats,
            )
        except RpcError as error:
            self.failed_heartbeats += 1
            if error.code is StatusCode.ABORTED:
                raise error.reworded(ConsumerFencedError) from error
            raise
        self.failed_heartbeats = 0
        self.answered_at = time.monotonic()
        response = api_pb2.FetchConsumerGroupAssignmentsResponse.FromString(raw)
        if self.cooperative:
            self.epoch = response.epoch
        granted = decode_assignments(response.assignments)
        revoked = decode_assignments(response.revoked)
        self.assignment = Assignment(
            self.epoch, granted, revoked, response.allCooperative, response.incomplete
        )

    async def standing(self, error: RpcError) -> GroupMemberStatus:
        """Determine why a heartbeat failed. Raises RpcError if no server responds."""
        # A request without stream names would list all streams, so name one.
        known = await self.router.metadata([CURSORS_STREAM], groups=[self.group])
        group = known.groups.get(self.group)
        if group is None:
            return GroupMemberStatus.GONE
        if (group.coordinator, group.epoch) != (self.coordinator, self.epoch):
            self.coordinator = group.coordinator
            self.epoch = group.epoch
            return GroupMemberStatus.MOVED
        if error.code in (StatusCode.FAILED_PRECONDITION, StatusCode.NOT_FOUND):
            return GroupMemberStatus.GONE
        return GroupMemberStatus.SAME

    async def report_coordinator(self) -> None:
        """Report the coordinator as unresponsive. It is replaced once a majority of members report it."""
        request = api_pb2.ReportConsumerGroupCoordinatorRequest(
            groupId=self.group, consumerId=self.consumer, coordinator=self.coordinator, epoch=self.epoch
        )
        await self.router.call("ReportConsumerGroupCoordinator", request.SerializeToString(), self.timeout)
