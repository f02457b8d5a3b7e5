"""A member of a consumer group: it sends heartbeats, and takes each partition from assignment to release.

The Python `Consumer` and the server's `Consume` call both run this, each as a `MemberHandler`. The rules of
a handover are in `core/metadata/groups.py`.

Invariants:
- A partition is released, or read again, only after the handler has finished with it.
- A cooperative member's lease ends before the coordinator can take a partition without its knowledge. A
  handler passes on no messages without the lease.

Tests: tests/client/groups, tests/virtual/test_virtual_handovers.py.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Iterable
from datetime import datetime

import anyio
import anyio.abc

from liftbridge.client._connections.retries import TRANSIENT
from liftbridge.client._groups.membership import Assignment, GroupMembershipClient, GroupMemberStatus
from liftbridge.client._groups.partitions import MemberHandler, MemberSettings, OwnedPartition
from liftbridge.client._groups.reader import PartitionReader
from liftbridge.client._util.background import protected
from liftbridge.client.errors import (
    ConsumerFencedError,
    ConsumerReplacedError,
    CursorsDisabledError,
    LiftbridgeError,
    NotFoundError,
    PartitionPausedError,
    Reason,
    RpcError,
    StatusCode,
)
from liftbridge.client.values import StartPosition, Timestamp, nanoseconds_of
from liftbridge.proto import api_pb2

logger = logging.getLogger("liftbridge.client")

_POLL_FRACTION = 0.3  # the interval of heartbeats as a fraction of the lease
_LEASE_FRACTION = 2 / 3  # the rest of the timeout lets the program finish what it has received
_MIN_POLL_INTERVAL = 0.01
_RETRY_DELAY = 2.0


class Member:
    """A member between `join` and `leave`, which works while `run` does.

    Attributes:
        owned: The partitions that it has not released.
        polled: Set after the first heartbeat, by which the coordinator has stored the group's start.
    """

    def __init__(self, settings: MemberSettings, handler: MemberHandler) -> None:
        self._settings = settings
        self._handler = handler
        self.membership = GroupMembershipClient(
            settings.router,
            settings.options.timeout,
            settings.group,
            settings.consumer,
            settings.streams,
            start=_encoded("new" if settings.start is None else settings.start),
            handover_timeout=settings.handover_timeout,
        )
        self.owned: dict[tuple[str, int], OwnedPartition] = {}
        self.reader = PartitionReader(settings, self.membership, handler, self.owned)
        self.polled = anyio.Event()
        self._now = settings.router.tasks.now
        self._lease_end = -math.inf
        self._informed_until = -math.inf  # no partition can move without its knowledge before then
        self._poll_now = False  # a partition has ended since the last heartbeat was sent
        self._waiting = anyio.CancelScope()

    @property
    def failure(self) -> LiftbridgeError | None:
        return self.reader.failure

    @property
    def has_lease(self) -> bool:
        return self._now() < self._lease_end

    @property
    def has_finished(self) -> bool:
        """Whether it has delivered its whole share of partitions up to `MemberSettings.ends`."""
        membership = self.membership
        # After a failed heartbeat, the assignment may be the empty one of a member that is joining again.
        if self._settings.ends is None or not self.has_lease or membership.failed_heartbeats:
            return False
        return not membership.assignment.incomplete and all(
            (owned := self.owned.get(key)) is not None and owned.is_finished and not owned.revoked
            for key in membership.assignment.granted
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
        """Send heartbeats and read partitions, until cancelled or replaced by another instance."""
        try:
            async with anyio.create_task_group() as tasks:
                if self._settings.checkpoint_interval > 0:
                    tasks.start_soon(protected(self._checkpoints))
                if self._settings.start is None:
                    await self.reader.find_unread_streams()
                await self._poll(tasks)
                tasks.cancel_scope.cancel()
        finally:
            self._lease_end = -math.inf
            self.polled.set()
            self._handler.on_change()

    async def leave(self, *, keep_partitions: bool = False) -> LiftbridgeError | None:
        """Store the final positions, and leave unless `keep_partitions`. Return why they are not stored."""
        if isinstance(self.failure, ConsumerFencedError):
            return self.failure
        settings = self._settings
        failure = None
        try:
            await self.checkpoint()
        except LiftbridgeError as error:
            logger.warning("consumer %s: the last positions are not stored: %s", settings.consumer, error)
            failure = error
        try:
            if not keep_partitions:
                await self.membership.leave()
        except LiftbridgeError as error:
            logger.warning("consumer %s: cannot leave group %s: %s", settings.consumer, settings.group, error)
        return failure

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
            for owned in self.owned.values():
                if owned.position.is_newer and not owned.lost:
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

    async def _poll(self, tasks: anyio.abc.TaskGroup) -> None:
        membership = self.membership
        while True:
            try:
                await self._heartbeat(tasks)
            except ConsumerFencedError as error:
                self.reader.failure = error
                return
            except RpcError as error:
                is_changed = await self._on_heartbeat_error(error)
                pause = 0.0 if is_changed else min(_RETRY_DELAY, membership.consumer_timeout * _POLL_FRACTION)
            else:
                is_changed = False
                pause = 0.0 if membership.cooperative else membership.consumer_timeout * _POLL_FRACTION
            if not is_changed:
                self.polled.set()
            await anyio.sleep(_MIN_POLL_INTERVAL)
            if not self._poll_now:
                with anyio.CancelScope() as self._waiting:
                    await anyio.sleep(pause)

    async def _heartbeat(self, tasks: anyio.abc.TaskGroup) -> None:
        """Release finished partitions, or else wait for a change, and apply the answer. Raises RpcError."""
        membership = self.membership
        lease = _LEASE_FRACTION * min(membership.consumer_timeout, membership.handover_timeout)
        released = sorted(membership.assignment.revoked - self.owned.keys())
        # Behind a proxy, a longer wait would look like a frozen server.
        wait = min(lease * _POLL_FRACTION, self._settings.options.keepalive_timeout / 4)
        sent = self._now()
        epoch = membership.assignment.epoch
        is_urgent = self._poll_now or released or sent + 2 * wait > self._lease_end
        self._poll_now = False
        if is_urgent or membership.failed_heartbeats or not membership.cooperative:
            await membership.heartbeat(released)
        else:
            with anyio.CancelScope() as self._waiting:
                await membership.heartbeat(wait=wait)
            if self._waiting.cancelled_caught:
                return
        if (
            membership.cooperative
            and epoch != membership.assignment.epoch
            and self._now() >= self._informed_until
        ):
            # A whole handover may have passed unseen, and the partition may have come back since.
            for owned in self.owned.values():
                owned.lost = True
                owned.revoke()
        self._informed_until = sent + membership.handover_timeout
        self._lease_end = sent + lease if membership.cooperative else math.inf
        self._revoke_unassigned()
        self.reader.on_assignment(membership.assignment.granted)
        for key in sorted(membership.assignment.granted - self.owned.keys()):
            self.owned[key] = OwnedPartition(*key)
            tasks.start_soon(protected(self._own), self.owned[key])
        self._handler.on_change()

    def _revoke_unassigned(self) -> None:
        assignment = self.membership.assignment
        for key, owned in self.owned.items():
            if key not in assignment.granted:
                owned.lost |= self.membership.cooperative and key not in assignment.revoked
                owned.revoke()

    async def _on_heartbeat_error(self, error: RpcError) -> bool:
        """Refresh the group's state after a failed heartbeat, and return whether it had changed."""
        silence = self.membership.silence
        try:
            standing = await self.membership.standing(error)
            if standing is GroupMemberStatus.GONE:
                logger.warning(
                    "consumer %s: group %s has removed this member, whose last heartbeat was answered %.1f s "
                    "ago; joining it again",
                    self._settings.consumer,
                    self._settings.group,
                    silence,
                )
                self.membership.assignment = Assignment()
                self._revoke_unassigned()
                await self.join()
            elif standing is GroupMemberStatus.SAME and silence > self.membership.coordinator_timeout:
                await self.membership.report_coordinator()
        except RpcError as second:
            logger.info(
                "consumer %s: group %s does not answer: %s",
                self._settings.consumer,
                self._settings.group,
                second,
            )
            return False
        return standing is not GroupMemberStatus.SAME

    # Partitions.

    async def _own(self, owned: OwnedPartition) -> None:
        """Read a partition until it is revoked, and hand it over. If it stays assigned, it starts again."""
        with owned.scope:
            await self._read(owned)
        owned.revoke()
        if self.membership.cooperative:
            await self._handler.revoke(owned)
            while not owned.lost and not await self._store_last(owned):  # noqa: ASYNC110 (a retry)
                await anyio.sleep(_RETRY_DELAY)
        else:
            # The next owner does not wait for a release, so a late position would overwrite a newer one.
            with anyio.move_on_after(self._settings.handover / 2):
                await self._handler.revoke(owned)
            with anyio.move_on_after(self._settings.handover / 2):
                await self._store_last(owned)
            owned.lost = True
            await self._handler.revoke(owned)
        del self.owned[owned.key]
        self._poll_now = True
        self._waiting.cancel()

    async def _read(self, owned: OwnedPartition) -> None:
        try:
            await self.reader.read(owned)
        except LiftbridgeError as error:
            if _is_fenced(error):
                if self.membership.cooperative:  # a revocation ends this early
                    await anyio.sleep(_RETRY_DELAY)
                return
            if _is_temporary(error):  # the stream or its leader is gone
                cause = error.message if isinstance(error, RpcError) else error  # without its advice
                logger.warning("consumer %s: %s; trying again", self._settings.consumer, cause)
                await anyio.sleep(_RETRY_DELAY)
                return
            self.reader.failure = self.failure or error
            self._handler.on_change()
            await anyio.sleep_forever()  # the program may still handle what was delivered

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


def _is_temporary(error: LiftbridgeError) -> bool:
    """Return whether an error is temporary, so that reading should be retried."""
    if isinstance(error, CursorsDisabledError):
        return False
    return isinstance(error, (NotFoundError, PartitionPausedError)) or (
        isinstance(error, RpcError) and error.code in TRANSIENT
    )
