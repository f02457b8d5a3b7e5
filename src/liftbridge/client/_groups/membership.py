"""The RPCs with which a Python member joins its group, sends heartbeats, finds its coordinator and leaves."""

from __future__ import annotations

import math
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass

from liftbridge.client._connections.routing import RpcRouter
from liftbridge.client.errors import (
    AlreadyMemberError,
    ConsumerFencedError,
    NotFoundError,
    Reason,
    RpcError,
    StatusCode,
)
from liftbridge.proto import api_pb2
from liftbridge.protocol.group_member import Member, Recovery
from liftbridge.protocol.names import CURSORS_STREAM


@dataclass
class GroupMembershipClient:
    """Makes the calls of `member`, each with the given timeout."""

    router: RpcRouter
    timeout: float
    member: Member
    streams: Sequence[str]
    has_joined: bool = False
    has_left: bool = False
    answered_at: float = 0.0

    @property
    def silence(self) -> float:
        """Seconds since the last successful heartbeat. Unlike the event loop's clock, it suits any thread."""
        return time.monotonic() - self.answered_at

    async def join(self) -> None:
        """Join the group. The first join replaces any member with the same id, which may have crashed.

        Raises:
            AlreadyMemberError: The member already exists.
            NotFoundError: A stream does not exist.
            RpcError: The call failed.
        """
        member = self.member
        request = api_pb2.JoinConsumerGroupRequest(
            groupId=member.group,
            consumerId=member.consumer,
            streams=self.streams,
            instance=member.instance,
            replace=not self.has_joined,
            handoverTimeoutMs=math.ceil(min(member.handover_timeout * 1000, 0xFFFFFFFF)),
        )
        try:
            raw = await self.router.call("JoinConsumerGroup", request.SerializeToString(), self.timeout)
        except RpcError as error:
            if error.code is not StatusCode.FAILED_PRECONDITION:
                raise
            if error.reason == Reason.STREAM_NOT_FOUND:
                raise error.reworded(NotFoundError) from error
            if error.cut_off:  # an earlier attempt may have succeeded, with its response lost
                with suppress(RpcError):
                    await self.leave()
                await self.join()
                return
            raise error.reworded(AlreadyMemberError, may_have_run=error.may_have_run) from error
        self.has_joined = True
        self.has_left = False
        self.answered_at = time.monotonic()
        member.on_joined(api_pb2.JoinConsumerGroupResponse.FromString(raw), self.router.tasks.now())

    async def leave(self, cause: str = "") -> None:
        """Leave the group. Raises RpcError."""
        member = self.member
        self.has_left = True
        request = api_pb2.LeaveConsumerGroupRequest(
            groupId=member.group, consumerId=member.consumer, instance=member.instance, cause=cause
        )
        await self.router.call("LeaveConsumerGroup", request.SerializeToString(), self.timeout)

    async def heartbeat(
        self, request: api_pb2.FetchConsumerGroupAssignmentsRequest
    ) -> api_pb2.FetchConsumerGroupAssignmentsResponse:
        """Send a heartbeat to the coordinator.

        Raises:
            ConsumerFencedError: Another consumer with the same id has replaced this one.
            RpcError: The coordinator rejects the heartbeat or does not respond. Call `diagnose` next.
        """
        connection = await self.router.server(self.member.coordinator)
        try:
            raw = await connection.unary(
                "FetchConsumerGroupAssignments",
                request.SerializeToString(),
                self.timeout + request.waitMs / 1000,
                retries=None if request.waitMs else self.member.failed_heartbeats,
            )
        except RpcError as error:
            if error.code is StatusCode.ABORTED:
                raise error.reworded(ConsumerFencedError) from error
            raise
        self.has_left = False  # a leave may have failed, or a join whose response was lost succeeded
        self.answered_at = time.monotonic()
        return api_pb2.FetchConsumerGroupAssignmentsResponse.FromString(raw)

    async def diagnose(self, error: RpcError) -> Recovery:
        """Tell the member why a heartbeat has failed. Raises RpcError if no server responds."""
        member = self.member
        now = self.router.tasks.now
        try:
            # A request without stream names would list all streams, so name one.
            metadata = await self.router.metadata([CURSORS_STREAM], groups=[member.group])
        except RpcError:
            member.on_heartbeat_failed((member.coordinator, member.epoch), now(), is_refused=False)
            raise
        group = metadata.groups.get(member.group)
        is_refused = error.code in (StatusCode.FAILED_PRECONDITION, StatusCode.NOT_FOUND)
        return member.on_heartbeat_failed(
            None if group is None else (group.coordinator, group.epoch),
            now(),
            # While the coordinator changes, the servers disagree, and none of them speaks for the group.
            is_refused=is_refused and error.reason != Reason.NOT_COORDINATOR,
        )

    async def report_coordinator(self) -> None:
        """Report the coordinator as unresponsive. It is replaced once a majority of members report it."""
        member = self.member
        request = api_pb2.ReportConsumerGroupCoordinatorRequest(
            groupId=member.group,
            consumerId=member.consumer,
            coordinator=member.coordinator,
            epoch=member.epoch,
        )
        await self.router.call("ReportConsumerGroupCoordinator", request.SerializeToString(), self.timeout)
