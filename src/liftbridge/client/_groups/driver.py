"""The group member of a `Consumer`: the calls and waits of its loop (`protocol/group_loop.py`).

Invariant: a partition is released, or read again, only after the program has finished with it.

Tests: tests/client/groups, tests/virtual/test_virtual_handovers.py.
"""

from __future__ import annotations

import logging
import math
import secrets
from collections.abc import Iterable
from datetime import datetime

import anyio

from liftbridge.client._connections.retries import is_temporary
from liftbridge.client._groups.inbox import Inbox
from liftbridge.client._groups.membership import GroupMembershipClient
from liftbridge.client._groups.reader import PartitionReader
from liftbridge.client._groups.settings import MemberSettings
from liftbridge.client._util.background import protected
from liftbridge.client._util.exit_status import fail_at_exit
from liftbridge.client._util.partition_order import in_order_of_reader
from liftbridge.client.errors import (
    ConsumerFencedError,
    ConsumerReplacedError,
    CursorsDisabledError,
    LiftbridgeError,
    NotFoundError,
    PartitionPausedError,
    PermissionDeniedError,
    Reason,
    RpcError,
    StatusCode,
    UnavailableError,
)
from liftbridge.client.options import DefaultSeconds
from liftbridge.client.values import StartPosition, Timestamp, nanoseconds_of
from liftbridge.proto import api_pb2
from liftbridge.protocol.group_loop import MemberLoop
from liftbridge.protocol.group_member import RETRY_DELAY, Member, Recovery
from liftbridge.protocol.group_partitions import OwnedPartition, Tenure

logger = logging.getLogger("liftbridge.client")


class MemberDriver(MemberLoop[RpcError]):
    """A member between `join` and `leave`, which works while `run` does.

    Attributes:
        begun: Set after the first heartbeat, but for a start at the end of a log only once that is stored.
    """

    def __init__(self, settings: MemberSettings, inbox: Inbox) -> None:
        self._settings = settings
        self._inbox = inbox
        start = _encoded(settings.start)
        member = Member(
            settings.group, settings.consumer, secrets.token_urlsafe(12), start, settings.handover_timeout
        )
        # Behind a proxy, a longer wait would look like a frozen server.
        max_wait = settings.options.keepalive_timeout / 4
        super().__init__(member, settings.router.tasks.now, RpcError, max_wait)
        self.membership = GroupMembershipClient(
            settings.router, settings.options.timeout, self.member, settings.streams
        )
        self.reader = PartitionReader(settings, self.member, inbox)
        self.begun = anyio.Event()
        self._starts_at_end = start.position in (api_pb2.NEW_ONLY, api_pb2.LATEST)
        self._has_stopped = False
        self._leave_deadline = math.inf  # shared by the closing client and the exit of the block
        self._seen_steps = -1  # the last value of `Inbox.steps`
        self._blocked_deadline = math.inf

    @property
    def failure(self) -> LiftbridgeError | None:
        return self.reader.failure

    @property
    def has_lease(self) -> bool:
        return self.member.has_lease(self._now())

    @property
    def has_finished(self) -> bool:
        """Whether it has delivered its whole share of partitions up to `MemberSettings.ends`."""
        member = self.member
        if self._settings.ends is None or not self.has_lease or member.failed_heartbeats:
            return False
        return not member.assignment.incomplete and all(
            (owned := member.owned.get(key)) in self.reader.finished and not owned.revoked
            for key in member.assignment.granted
        )

    async def join(self) -> None:
        """Join the group. Raises RpcError."""
        try:
            await self.membership.join()
        except RpcError as error:
            if error.reason != Reason.INTERNAL:
                raise
            # That is how the loss of the controller is reported. The instance id makes a repetition safe.
            await self.membership.join()

    async def run(self) -> None:
        """Send heartbeats and read partitions, until cancelled, denied or replaced by another instance."""
        try:
            async with anyio.create_task_group() as tasks:
                if self._settings.checkpoint_interval > 0:
                    tasks.start_soon(protected(self._checkpoints))
                await self.reader.find_unread_streams()
                await self._run_heartbeats(lambda work: tasks.start_soon(protected(work)))
                tasks.cancel_scope.cancel()
        finally:
            self._has_stopped = True
            self.member.lease_end = -math.inf
            self.begun.set()
            self._inbox.on_change()

    async def leave(self, *, must_store: bool) -> None:
        """Store the final positions and leave the group, within `Options.timeout`.

        Errors are logged. With `must_store`, one that has left positions unstored is also raised, unless the
        group has given the partition to another member or the stream is gone.
        """
        if not self._is_member:
            return
        settings = self._settings
        text = (
            f"consumer {settings.consumer} could not store its last positions in "
            f"{settings.options.timeout:g} s, so group {settings.group} will repeat messages "
            "(see `liftbridge cluster status`)"
        )
        error: LiftbridgeError | None = None
        if any(owned.needs_storing for owned in self.member.owned.values()):
            error = UnavailableError.of(Reason.UNAVAILABLE, text, may_have_run=True)  # if the time runs out
        self._leave_deadline = min(self._leave_deadline, self._now() + settings.options.timeout)
        with anyio.CancelScope(deadline=self._leave_deadline):
            error = await self._store_final_positions()
            await self._leave_group()
        if must_store and error is not None and not (_is_fenced(error) or isinstance(error, NotFoundError)):
            if not settings.router.tasks.loop_has_ended:
                raise error
            # A loop that ends discards exceptions.
            fail_at_exit(f"the event loop ended before consumer {settings.consumer} had stored its positions")

    @property
    def _is_member(self) -> bool:
        return not (isinstance(self.failure, ConsumerFencedError) or self.membership.has_left)

    async def _store_final_positions(self) -> LiftbridgeError | None:
        """Store all positions. Log and return the first error."""
        try:
            await self.checkpoint()
        except LiftbridgeError as error:
            logger.warning("consumer %s: the last positions are not stored: %s", self.member.consumer, error)
            return error
        return None

    async def _leave_group(self, cause: str = "") -> None:
        """Leave the group. An error is only logged, because the member then expires."""
        member = self.member
        if not self._has_stopped:
            member.lose_all()  # the program may still request messages
        try:
            await self.membership.leave(cause)
        except LiftbridgeError as error:
            logger.warning("consumer %s: cannot leave group %s: %s", member.consumer, member.group, error)

    # Positions.

    async def checkpoint(self, committed: Iterable[OwnedPartition] = ()) -> None:
        """Store all positions concurrently, and then raise the first error.

        Lost partitions are skipped, which is an error for those that the program has just `committed`.
        """
        errors: list[LiftbridgeError] = [_loss_error(owned) for owned in committed if owned.lost]

        async def store(owned: OwnedPartition) -> None:
            try:
                await self.reader.store(owned)
            except LiftbridgeError as error:
                errors.append(error)

        async with anyio.create_task_group() as tasks:
            for owned in self.member.owned.values():
                if owned.needs_storing:
                    tasks.start_soon(protected(store), owned)
        if errors:
            raise errors[0]

    async def _checkpoints(self) -> None:
        while True:
            await anyio.sleep(self._settings.checkpoint_interval)
            try:
                await self.checkpoint()
            except RpcError as error:
                logger.warning(
                    "consumer %s: positions are not stored, trying again: %s", self._settings.consumer, error
                )

    # Membership.

    async def _before_heartbeat(self) -> None:
        self._inbox.rotate()
        await self._check_program()

    async def _send_heartbeat(
        self, request: api_pb2.FetchConsumerGroupAssignmentsRequest
    ) -> api_pb2.FetchConsumerGroupAssignmentsResponse:
        return await self.membership.heartbeat(request)

    def _on_assignment(
        self, response: api_pb2.FetchConsumerGroupAssignmentsResponse, sent: float
    ) -> list[OwnedPartition]:
        member = self.member
        held = [owned for owned in member.owned.values() if not owned.lost]
        granted = member.on_assignment(response, sent, self._now())
        if lost := [owned for owned in held if owned.lost]:
            logger.warning("consumer %s: %s", member.consumer, _loss_error(lost[0]).message)
        if not (member.assignment.start_pending and self._starts_at_end):
            self.begun.set()
        self._inbox.on_change()
        return in_order_of_reader(granted, member.instance)

    async def _recover(self, error: RpcError) -> float | None:
        try:
            if await self._diagnose(error):
                return 0.0
        except (ConsumerFencedError, PermissionDeniedError) as final:
            self.reader.failure = final
            return None
        if not self._starts_at_end:
            self.begun.set()
        return self.member.heartbeat_pause

    async def _diagnose(self, error: RpcError) -> bool:
        """Find out why a heartbeat has failed, and return whether to send the next one at once.

        Raises ConsumerFencedError or PermissionDeniedError if the member cannot continue.
        """
        if isinstance(error, ConsumerFencedError | PermissionDeniedError):
            raise error
        member = self.member
        recovery = None
        try:
            recovery = await self.membership.diagnose(error)
            if recovery is Recovery.JOIN_AGAIN:
                text = "consumer %s: group %s has removed this member, which joins again: %s"
                logger.warning(text, member.consumer, member.group, error.message)
                await self.join()
            elif recovery is Recovery.REPORT_COORDINATOR:
                await self.membership.report_coordinator()
        except RpcError as second:
            if recovery is Recovery.JOIN_AGAIN and isinstance(second, PermissionDeniedError):
                raise
            logger.info("consumer %s: group %s does not answer: %s", member.consumer, member.group, second)
            return False
        return recovery in (Recovery.RETRY_NOW, Recovery.JOIN_AGAIN)

    async def _check_program(self) -> None:
        """Report a handler that exceeds `blocked_timeout`. If the program has set that, leave meanwhile."""
        inbox = self._inbox
        member = self.member
        timeout = self._settings.options.blocked_timeout
        if inbox.steps != self._seen_steps or not inbox.awaits_program:
            self._seen_steps = inbox.steps if inbox.awaits_program else -1
            self._blocked_deadline = self._now() + timeout
        if self._now() < self._blocked_deadline:
            return
        self._blocked_deadline = math.inf
        cause = f"the handler has held {inbox.describe_held()} for more than {timeout:g} s (blocked_timeout)"
        if isinstance(timeout, DefaultSeconds):
            text = (
                "consumer %s: %s; if it hangs, restart it and give its work a timeout. A Python program can "
                "set Options.blocked_timeout to let other members of group %s take over"
            )
            logger.warning(text, member.consumer, cause, member.group)
            return
        text = "consumer %s: %s; leaving group %s until the program requests more"
        logger.error(text, member.consumer, cause, member.group)
        if self._is_member:
            await self._store_final_positions()
            await self._leave_group(cause)
        while inbox.steps == self._seen_steps:
            await inbox.progressed.wait()

    # Partitions.

    async def _read(self, owned: OwnedPartition) -> None:
        try:
            await self.reader.read(owned)
        except LiftbridgeError as error:
            if _is_fenced(error):
                if self.member.cooperative:  # a revocation ends this early
                    await anyio.sleep(RETRY_DELAY)
                return
            is_missing_or_paused = isinstance(error, NotFoundError | PartitionPausedError)
            if is_temporary(error) or (is_missing_or_paused and not isinstance(error, CursorsDisabledError)):
                cause = error.message if isinstance(error, RpcError) else error  # without its advice
                logger.warning("consumer %s: %s; trying again", self._settings.consumer, cause)
                await anyio.sleep(RETRY_DELAY)
                return
            self.reader.failure = self.failure or error
            self._inbox.on_change()
            await anyio.sleep_forever()  # the program may still handle what was delivered

    async def _hand_over(self, owned: OwnedPartition) -> None:
        if self.member.cooperative:
            await self._inbox.revoke(owned)
            while not owned.lost and not await self._store_last(owned):  # noqa: ASYNC110 (a retry)
                await anyio.sleep(RETRY_DELAY)
        else:
            # The next owner does not wait for a release, so a late position would overwrite a newer one.
            with anyio.move_on_after(self._settings.handover / 2):
                await self._inbox.revoke(owned)
            with anyio.move_on_after(self._settings.handover / 2):
                await self._store_last(owned)
            owned.revoke(Tenure.LOST)
            await self._inbox.revoke(owned)
        self.reader.finished.discard(owned)

    async def _store_last(self, owned: OwnedPartition) -> bool:
        """Store the position of a revoked partition. Return False if that should be retried."""
        try:
            await self.reader.store(owned)
        except RpcError as error:
            text = "consumer %s: cannot store the position of a revoked partition: %s"
            logger.warning(text, self._settings.consumer, error)
            return error.code in (StatusCode.ABORTED, StatusCode.PERMISSION_DENIED)
        return True


def _encoded(start: StartPosition) -> api_pb2.GroupStart:
    """Convert a start position to its protobuf form."""
    if isinstance(start, int):
        return api_pb2.GroupStart(position=api_pb2.OFFSET, offset=start)
    if isinstance(start, (datetime, Timestamp)):
        return api_pb2.GroupStart(position=api_pb2.TIMESTAMP, timestamp=nanoseconds_of(start))
    words = {"new": api_pb2.NEW_ONLY, "earliest": api_pb2.EARLIEST, "latest": api_pb2.LATEST}
    if start not in words:
        raise ValueError(
            f'a group\'s start must be "new", "earliest", "latest", an offset or a time, not {start!r}'
        )
    return api_pb2.GroupStart(position=words[start])


def _loss_error(owned: OwnedPartition) -> RpcError:
    text = (
        f"this member no longer owns partition {owned.partition} of stream {owned.stream!r}, so the next "
        "owner repeats its uncommitted messages; commit sooner, or raise handover_timeout"
    )
    return RpcError.of(Reason.ABORTED, text)


def _is_fenced(error: LiftbridgeError) -> bool:
    """Return whether the server rejected a call because the group has changed."""
    codes = StatusCode.FAILED_PRECONDITION, StatusCode.ABORTED
    refused = isinstance(error, RpcError) and error.code in codes
    return isinstance(error, ConsumerReplacedError) or (
        refused and not isinstance(error, PartitionPausedError)
    )
