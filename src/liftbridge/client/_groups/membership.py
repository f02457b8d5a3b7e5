"""The RPCs of consumer group membership: join, leave, heartbeat and coordinator discovery.

A member's request for its assignment is also its heartbeat. Only the coordinator accepts it, and only for the
group's current epoch.
"""

from __future__ import annotations

import enum
import secrets
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field

from liftbridge.client._connections.routing import RpcRouter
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
    joined: bool = False
    epoch: int = 0
    consumer_timeout: float = 15.0
    """Seconds without a heartbeat after which the coordinator removes a member."""
    coordinator_timeout: float = 15.0
    """Seconds without a response after which members report the coordinator as failed."""
    failed_heartbeats: int = 0
    """The number of heartbeats that have failed since the last successful one."""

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
        self.coordinator, self.epoch = response.coordinator, response.epoch
        self.consumer_timeout = response.consumerTimeout / 1e9
        self.coordinator_timeout = response.coordinatorTimeout / 1e9

    async def leave(self) -> None:
        """Leave the group. Raises RpcError."""
        request = api_pb2.LeaveConsumerGroupRequest(
            groupId=self.group, consumerId=self.consumer, instance=self.instance
        )
        await self.router.call("LeaveConsumerGroup", request.SerializeToString(), self.timeout)

    async def heartbeat(self) -> set[tuple[str, int]]:
        """Send a heartbeat, and return the assigned partitions.

        Raises:
            ConsumerFencedError: Another consumer with the same id has replaced this one.
            RpcError: The coordinator rejects the heartbeat or does not respond. Call `standing` next.
        """
        request = api_pb2.FetchConsumerGroupAssignmentsRequest(
            groupId=self.group,
            consumerId=self.consumer,
            epoch=self.epoch,
            start=self.start,
            instance=self.instance,
        )
        connection = await self.router.server(self.coordinator)
        try:
            raw = await connection.unary(
                "FetchConsumerGroupAssignments",
                request.SerializeToString(),
                self.timeout,
                retries=self.failed_heartbeats,
            )
        except RpcError as error:
            self.failed_heartbeats += 1
            if error.code is StatusCode.ABORTED:
                raise error.reworded(ConsumerFencedError) from error
            raise
        self.failed_heartbeats = 0
        response = api_pb2.FetchConsumerGroupAssignmentsResponse.FromString(raw)
        return {(entry.stream, number) for entry in response.assignments for number in entry.partitions}

    async def standing(self, error: RpcError) -> GroupMemberStatus:
        """Determine why a heartbeat failed. Raises RpcError if no server responds."""
        # A request without stream names would list all streams, so name one.
        known = await self.router.metadata([CURSORS_STREAM], groups=[self.group])
        group = known.groups.get(self.group)
        if group is None:
            return GroupMemberStatus.GONE
        if (group.coordinator, group.epoch) != (self.coordinator, self.epoch):
            self.coordinator, self.epoch = group.coordinator, group.epoch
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
