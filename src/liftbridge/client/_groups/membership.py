"""The calls of a consumer group: join, leave, heartbeat, and finding the coordinator.

A request for the assignments is the heartbeat of a member. Only the coordinator answers it, and only for the
current epoch of the group.
"""

from __future__ import annotations

import enum
import secrets
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field

from liftbridge.client._connections.routing import CURSORS, Router
from liftbridge.client.errors import AlreadyMemberError, ConsumerFencedError, RpcError, StatusCode
from liftbridge.proto import api_pb2


class Standing(enum.Enum):
    """What the cluster says of a member after a failed heartbeat."""

    MOVED = enum.auto()
    """The group has another epoch or coordinator, which the member uses from here on."""
    GONE = enum.auto()
    """The group does not know the member: it has to join again."""
    SAME = enum.auto()
    """Nothing has changed, so the coordinator itself does not answer."""


@dataclass
class Membership:
    """A member of a group, as it sees itself."""

    router: Router
    timeout: float
    """For each call."""
    group: str
    consumer: str
    streams: Sequence[str]
    coordinator: str = ""
    start: api_pb2.GroupStart | None = None
    """Where the group begins in streams that it has not read."""
    instance: str = field(default_factory=lambda: secrets.token_urlsafe(12))
    """Tells this run of the member from others."""
    joined: bool = False
    epoch: int = 0
    consumer_timeout: float = 15.0
    """A member without a heartbeat for so long is removed."""
    coordinator_timeout: float = 15.0
    """Members report a coordinator that does not answer for so long."""

    async def join(self) -> None:
        """Become a member. The first time, this replaces a member with the same id, which may have died.

        Raises:
            AlreadyMemberError: there is such a member already, or no such stream.
            RpcError: the server cannot do it.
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
            if error.cut_off:  # an earlier attempt may have joined, and its answer was lost
                with suppress(RpcError):
                    await self.leave()
                await self.join()
                return
            raise AlreadyMemberError(error.code, error.message, may_have_run=error.may_have_run) from error
        response = api_pb2.JoinConsumerGroupResponse.FromString(raw)
        self.joined = True
        self.coordinator, self.epoch = response.coordinator, response.epoch
        self.consumer_timeout = response.consumerTimeout / 1e9
        self.coordinator_timeout = response.coordinatorTimeout / 1e9

    async def leave(self) -> None:
        """Give up the partitions. Raises RpcError."""
        request = api_pb2.LeaveConsumerGroupRequest(
            groupId=self.group, consumerId=self.consumer, instance=self.instance
        )
        await self.router.call("LeaveConsumerGroup", request.SerializeToString(), self.timeout)

    async def heartbeat(self) -> set[tuple[str, int]]:
        """Show that the member is alive, and return its partitions.

        Raises:
            ConsumerFencedError: another run of this member has taken its place.
            RpcError: the coordinator refuses it or does not answer; `standing` tells what to do.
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
                "FetchConsumerGroupAssignments", request.SerializeToString(), self.timeout
            )
        except RpcError as error:
            if error.code is StatusCode.ABORTED:
                raise ConsumerFencedError(error.code, error.message) from error
            raise
        response = api_pb2.FetchConsumerGroupAssignmentsResponse.FromString(raw)
        return {(entry.stream, number) for entry in response.assignments for number in entry.partitions}

    async def standing(self, error: RpcError) -> Standing:
        """Find out why a heartbeat has failed. Raises RpcError when no server answers."""
        # One stream beside the group, as none would mean all of them. This one has few partitions.
        known = await self.router.metadata([CURSORS], groups=[self.group])
        group = known.groups.get(self.group)
        if group is None:
            return Standing.GONE
        if (group.coordinator, group.epoch) != (self.coordinator, self.epoch):
            self.coordinator, self.epoch = group.coordinator, group.epoch
            return Standing.MOVED
        if error.code in (StatusCode.FAILED_PRECONDITION, StatusCode.NOT_FOUND):
            return Standing.GONE
        return Standing.SAME

    async def report_coordinator(self) -> None:
        """Report that the coordinator does not answer; most members together replace it. Raises RpcError."""
        request = api_pb2.ReportConsumerGroupCoordinatorRequest(
            groupId=self.group, consumerId=self.consumer, coordinator=self.coordinator, epoch=self.epoch
        )
        await self.router.call("ReportConsumerGroupCoordinator", request.SerializeToString(), self.timeout)
