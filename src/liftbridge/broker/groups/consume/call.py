"""The member of one `Consume` call: its heartbeats, a task for each partition, checkpoints and end.

The client may work on its records for `timeoutMs` after its last commit, and may not notice before then that
the call has ended. The member therefore leaves its group only if the client has no records or has exceeded
that time. Otherwise the coordinator keeps the partitions for that long, or until the client calls again.
A member with an id of its own also stays when the server stops, so that it resumes without a handover.

Invariant: a revoked partition is released only when the client has committed the revocation, and its position
is stored.
"""

from __future__ import annotations

import logging
import math
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from contextlib import nullcontext

import trio

from liftbridge.broker.groups.consume.cluster_calls import ClusterCalls, is_temporary
from liftbridge.broker.groups.consume.feed import PartitionFeed
from liftbridge.broker.groups.consume.leases import LeaseRenewer
from liftbridge.broker.groups.consume.pauses import Pauses
from liftbridge.broker.groups.consume.period import PeriodCheck
from liftbridge.broker.groups.consume.responses import HeldBatch, ResponseQueue
from liftbridge.broker.groups.consumer_groups import ConsumerGroupManager
from liftbridge.broker.periodic import Ticker
from liftbridge.broker.request_coalescing import CoalescedCall
from liftbridge.core.metadata.groups import check_join
from liftbridge.core.metadata.validation import shown
from liftbridge.net.rpc import RpcFailedError, StatusCode, rpc_error
from liftbridge.net.rpc.errors import reason_of
from liftbridge.proto import api_pb2
from liftbridge.proto.api_pb2 import ConsumeRequest, ConsumeResponse, PartitionName
from liftbridge.proto.positions_pb2 import MemberProgress
from liftbridge.protocol.filters import SubscriptionFilter
from liftbridge.protocol.group_member import RETRY_DELAY
from liftbridge.protocol.group_partitions import OwnedPartition, Tenure
from liftbridge.protocol.group_window import WorkWindow
from liftbridge.protocol.metadata_errors import MetadataError, invalid
from liftbridge.protocol.reasons import Reason
from liftbridge.util.backoff import ExponentialBackoff
from liftbridge.util.wakeup import Wakeup

DEFAULT_TIMEOUT = 60.0
# The coordinator need not limit a handover, because this server ends a call that makes no progress.
HANDOVER_TIMEOUT_MS = 0xFFFFFFFF
# A client with a huge timeout must not keep its partitions for days after it has crashed.
MAX_WORK_TIMEOUT = 900.0
CHECKPOINT_INTERVAL = 1.0
_MIN_HEARTBEAT_INTERVAL = 0.01
# How long positions are retried before that counts as a failure. It covers a failover of the cursors' leader.
_FAILOVER_TIMEOUT = 6.0
_FIRST_RETRY_DELAY = 0.02
_MAX_RETRY_DELAY = 0.5
# The timeout for storing the positions of a broken call. A shutdown may be delayed by this much.
CLEANUP_TIMEOUT = 2.0
# A status cannot follow half of a response, so a client that has stopped reading gets this long to continue.
_STATUS_TIMEOUT = 600.0
_MAX_UNREAD_ANSWERS = 20_000
# Servers learn of changed rights one after the other, so a denial of a pattern's stream is not final.
_DENIAL_RETRY_DELAY = 5.0

logger = logging.getLogger("liftbridge.groups")


def stopping_error() -> RpcFailedError:
    return rpc_error(Reason.UNAVAILABLE, "the server is stopping; call again with the same consumerId")


class ConsumeCall:
    """One call.

    Attributes:
        ended: set when the last positions are stored, or cannot be.
    """

    _queue_type = ResponseQueue

    def __init__(
        self,
        settings: api_pb2.ConsumeOpen,
        only: SubscriptionFilter,
        groups: ConsumerGroupManager,
        leases: LeaseRenewer,
        ticker: Ticker,
        cluster: ClusterCalls,
    ) -> None:
        self.member = cluster.member
        self.ended = trio.Event()
        self._settings = settings
        self._filter = only
        self._groups = groups
        self._leases = leases
        self._ticker = ticker
        self._cluster = cluster
        self._timeout = settings.timeoutMs / 1000 or DEFAULT_TIMEOUT
        window = self._new_window()
        self._responses = self._queue_type(cluster.request, self.member, window, settings.concurrency)
        wildcards = cluster.patterns.wildcards(settings.streams)
        self._pauses = Pauses(self._responses, settings.streams, wildcards)
        self._replaces = True
        self._handover_timeout_ms = HANDOVER_TIMEOUT_MS
        self._work_timeout = min(self._timeout, MAX_WORK_TIMEOUT)
        self._period = PeriodCheck(cluster, self._responses)
        # One write at a time, because an older position must not overwrite a newer one.
        self._storing = CoalescedCall(self._store_changed)
        self._failure: RpcFailedError | None = None
        self._drain_deadline = math.inf
        self._awaits_reconnect = False
        self._has_closed = False  # the client has closed its side, and handles no more records
        self._changed = Wakeup()
        self._waiting = trio.CancelScope()
        self._announced: set[OwnedPartition] = set()  # those whose revocation the client has to commit
        self._confirmations = 0  # the requests that wait for a STORED response
        self._to_confirm: set[OwnedPartition] = set()
        self._confirmation_wanted = Wakeup()
        self._patterns = list(settings.streams) if wildcards else []
        self._client = cluster.patterns.client_of(cluster.request.context) if self._patterns else ""

    def _new_window(self) -> WorkWindow:
        return WorkWindow(self._timeout, self._settings.maxUncommitted)

    def drain(self, timeout: float) -> None:
        """End the call because the server stops, after waiting up to `timeout` for the client's commits."""
        self._awaits_reconnect = self._failure is None and bool(self._settings.consumerId)
        self._fail(stopping_error(), timeout)

    def _fail(self, error: RpcFailedError, drain_timeout: float = math.inf) -> None:
        """Send no more records, and end the call when the others are committed or the timeout has passed."""
        self._failure = self._failure or error
        self._drain_deadline = min(self._drain_deadline, trio.current_time() + drain_timeout)
        self._responses.is_draining = True
        self._changed.set()

    async def run(self, first: ConsumeRequest, requests: AsyncIterator[ConsumeRequest]) -> None:
        """Act as a member until the client closes its side. Raises RpcFailedError and MetadataError."""
        async with trio.open_nursery() as sending:
            sending.start_soon(self._responses.send_all)
            try:
                self._on_request(first)
                streams = await self._first_streams()
                self._check_filter(streams)
                await self._period.find_new_streams(streams)
                await self._join(streams)
                await self._run_member(requests)
            finally:
                self.ended.set()
            self._responses.close()
            # Clients take the reset of a call for UNAVAILABLE anyway.
            is_outage = (
                self._failure is not None and self._failure.status.status_code is StatusCode.UNAVAILABLE
            )
            sending.cancel_scope.deadline = trio.current_time() + (0 if is_outage else _STATUS_TIMEOUT)
        if self._failure is not None:
            raise self._failure

    async def _first_streams(self) -> Sequence[str]:
        if not self._patterns:
            return self._settings.streams
        check_join(self.member.group, self.member.consumer, self._patterns)
        return await self._cluster.patterns.begin(self._client, self.member.group, self._patterns)

    def _check_filter(self, streams: Sequence[str]) -> None:
        """Count all partitions, so that a member is not refused later just because others have left."""
        if self._filter:
            existing = filter(None, map(self._cluster.controller.state.streams.get, streams))
            try:
                self._filter.check_partitions(sum(len(stream.partitions) for stream in existing))
            except ValueError as error:
                raise invalid(str(error)) from error

    async def _join(self, streams: Sequence[str]) -> None:
        member = self.member
        groups = self._groups
        try:
            group = await groups.join(
                member.group,
                member.consumer,
                streams,
                instance=member.instance,
                replace=self._replaces,
                handover_timeout_ms=self._handover_timeout_ms,
                work_timeout_ms=round(self._work_timeout * 1000),
                patterns=self._patterns,
                client=self._client,
            )
        except trio.Cancelled:
            await self._abandon()  # the join may still take effect
            raise
        except MetadataError as error:
            if error.code is Reason.INTERNAL:  # there is no controller, or the outcome is unknown
                raise rpc_error(Reason.UNAVAILABLE, f"{error.text}; call again") from error
            raise
        member.on_joined(groups.join_response(group, member.consumer))

    async def _run_member(self, requests: AsyncIterator[ConsumeRequest]) -> None:
        has_left = False
        try:
            async with trio.open_nursery() as tasks:
                tasks.start_soon(self._period.report)
                tasks.start_soon(self._keep_membership)
                tasks.start_soon(self._store_checkpoints)
                tasks.start_soon(self._confirm_commits)
                tasks.start_soon(self._watch, tasks.cancel_scope)
                self._cluster.request.inlet.inline_handler = self._responses.take_commits
                async for request in requests:
                    if request.HasField("open"):
                        raise invalid("only the first request of Consume has `open`")
                    self._on_request(request)
                    if self._failure is not None:
                        self._changed.set()
                self._has_closed = True
                tasks.cancel_scope.cancel()
            if self._has_closed and not self._is_replaced:
                self._failure = next(iter((await self._store_all()).values()), None)
                await self._leave()
                has_left = True
        finally:
            if not has_left:
                await self._abandon()

    def _on_request(self, request: ConsumeRequest) -> None:
        self._apply(request)
        if request.confirm:
            self._confirmations += 1
            self._to_confirm.update(owned for owned in self.member.owned.values() if owned.position.is_newer)
            self._confirmation_wanted.set()
        if self._confirmations + self._responses.unsent > _MAX_UNREAD_ANSWERS:
            raise invalid(f"more than {_MAX_UNREAD_ANSWERS} requests wait for answers; read the responses")

    def _apply(self, request: ConsumeRequest) -> None:
        self._responses.commit(request)
        if self._pauses.apply(request) and self._has_failed_with(Reason.END_OF_READONLY):
            self._failure = rpc_error(Reason.UNAVAILABLE, "a partition was paused before its end; call again")

    # Reports for operators.

    def sent_of(self, stream: str) -> Iterator[MemberProgress]:
        """Yield the last offset that the client was sent in each partition of a stream."""
        for key, feed in self._pauses.feeds.items():
            if key[0] == stream and feed._last >= 0:
                yield self._progress(key, feed._last)

    def held(self) -> Iterator[MemberProgress]:
        """Yield the oldest unfinished batch of each partition."""
        now = trio.current_time()
        for key, batch in self._held_batches().items():
            yield self._progress(key, batch.last, batch.first, now - batch.since)

    def _held_batches(self) -> Mapping[tuple[str, int], HeldBatch]:
        return self._responses.oldest_batches()

    def _progress(
        self, key: tuple[str, int], last: int, first: int = 0, seconds: float = 0
    ) -> MemberProgress:
        return MemberProgress(
            group=self.member.group,
            consumer=self.member.consumer,
            stream=key[0],
            partition=key[1],
            last=last,
            first=first,
            seconds=seconds,
        )

    # The end of the call.

    async def _watch(self, member_tasks: trio.CancelScope) -> None:
        """Have heartbeats sent to the client, and cancel the member when the call has to end."""
        with trio.move_on_after(self.member.lease_duration):
            await self._changed.wait()  # for the first assignment
        self._on_tick()
        self._ticker.add(self._on_tick)
        try:
            await self._wait_for_end()
        finally:
            self._ticker.remove(self._on_tick)
        member_tasks.cancel()

    def _on_tick(self) -> None:
        """Send an idle client a heartbeat, and have any other call checked."""
        has_lease = self.member.has_lease(trio.current_time())
        if self._failure is not None or self._responses.waiting_since is not None or not has_lease:
            self._changed.set()
        elif not self.member.assignment.start_pending:
            self._responses.add(ConsumeResponse(kind=ConsumeResponse.HEARTBEAT))

    async def _wait_for_end(self) -> None:
        responses = self._responses
        while True:
            now = trio.current_time()
            if self._is_overdue:
                self._failure = rpc_error(
                    Reason.DEADLINE_EXCEEDED,
                    f"nothing was committed for {self._timeout:g} s while the client had "
                    f"{responses.describe_oldest()}, so the member has left its group; commit every "
                    "response, or raise timeoutMs",
                )
                break
            if not self.member.has_lease(now):
                text = "this server cannot reach the group's coordinator; call again"
                self._fail(rpc_error(Reason.UNAVAILABLE, text), 0)
                break
            is_drained = not (responses.records or self._confirmations)
            if self._failure is not None and (is_drained or now >= self._drain_deadline):
                break
            since = responses.waiting_since or now
            if now >= since + responses.window.stall_timeout:
                responses.window.on_stall()
                responses.use_room()
            commit_deadline = since + min(self._timeout, responses.window.stall_timeout)
            with trio.move_on_at(min(commit_deadline, self._drain_deadline)):
                await self._changed.wait()

    @property
    def _is_overdue(self) -> bool:
        since = self._responses.waiting_since
        return since is not None and trio.current_time() >= since + self._timeout

    @property
    def _is_replaced(self) -> bool:
        return self._has_failed_with(Reason.MEMBER_REPLACED)

    def _has_failed_with(self, reason: Reason) -> bool:
        return self._failure is not None and reason_of(self._failure.status) == reason

    async def _abandon(self) -> None:
        """Store the commits of a call that ends early, and leave if that is safe."""
        if self._is_replaced:
            return
        member = self.member
        cause = "its call has broken" if self._failure is None else self._failure.status.status_message
        with trio.CancelScope(deadline=trio.current_time() + CLEANUP_TIMEOUT, shield=True):
            await self._store_all()
        if self._has_closed or self._is_overdue or not (self._responses.records or self._awaits_reconnect):
            with trio.CancelScope(deadline=trio.current_time() + CLEANUP_TIMEOUT, shield=True):
                await self._leave(cause)
        elif self._responses.records:
            logger.warning(
                "consumer %s of group %s has %d uncommitted records, and keeps its partitions until it calls "
                "again or expires: %s",
                shown(member.consumer),
                shown(member.group),
                self._responses.records,
                cause,
            )

    async def _leave(self, cause: str = "") -> None:
        member = self.member
        try:
            await self._groups.leave(member.group, member.consumer, member.instance, cause=cause)
        except MetadataError as error:
            if error.reason is Reason.MEMBER_REPLACED:
                return  # the client has called again
            text = "consumer %s cannot leave group %s: %s"
            logger.info(text, shown(member.consumer), shown(member.group), error)

    # Membership.

    async def _keep_membership(self) -> None:
        """Send heartbeats, and start a task for each granted partition."""
        async with trio.open_nursery() as partitions:
            while True:
                await self._before_heartbeat()
                sent = trio.current_time()
                request = self.member.next_heartbeat(sent)
                delay = 0.0
                try:
                    with self._until_release() if request.waitMs else nullcontext():
                        for owned in self._on_assignment(await self._cluster.heartbeat(request), sent):
                            reading = trio.CancelScope()
                            owned.stop_reading = reading.cancel
                            partitions.start_soon(self._own, owned, reading)
                except RpcFailedError as error:
                    delay = self._recover(error)
                await trio.sleep(_MIN_HEARTBEAT_INTERVAL)
                if delay and not self.member.has_released:
                    with self._until_release():
                        await trio.sleep(delay)

    def _until_release(self) -> trio.CancelScope:
        """Return a scope that the next release cancels, so that the coordinator learns of it at once."""
        self._waiting = trio.CancelScope()
        return self._waiting

    async def _before_heartbeat(self) -> None:
        # The server's common renewals are too rare for the short lease of a session.
        if self.member.handover_timeout >= self.member.consumer_timeout:
            with self._until_release():
                await self._leases.renew_while_settled(self.member)

    def _on_assignment(
        self, response: api_pb2.FetchConsumerGroupAssignmentsResponse, sent: float
    ) -> list[OwnedPartition]:
        now = trio.current_time()
        if not self.member.has_lease(now):  # sending has paused, and resumes with the new lease
            self._changed.set()
            self._responses.room.set()
        self._period.assigned.set()
        self.member.forget_deleted(self._cluster.controller.state.streams)
        return self.member.on_assignment(response, sent, now)

    def _recover(self, error: RpcFailedError) -> float:
        """Handle a failed heartbeat, and return the delay before the next one."""
        member = self.member
        if reason_of(error.status) in (Reason.NOT_A_MEMBER, Reason.GROUP_NOT_FOUND):
            # The client joins again, and so learns why it has lost its partitions.
            member.lose_all()
            self._fail(rpc_error(Reason.UNAVAILABLE, error.status.status_message), 0)
        elif not is_temporary(error):
            self._fail(error, 0)
        elif (group := self._cluster.controller.state.groups.get(member.group)) is not None:
            # It reports no coordinator, because the controller replaces a failed one.
            return member.on_heartbeat_failed(group.coordinator, group.epoch)
        return RETRY_DELAY

    # Partitions.

    def stop_denied(self) -> None:
        """Stop reading the streams of patterns that the client may no longer read."""
        for owned in self.member.owned.values():
            if self._is_denied(owned):
                owned.revoke()

    def _is_denied(self, owned: OwnedPartition) -> bool:
        may_read = self._cluster.patterns.may_read
        return bool(self._patterns) and not may_read(self._client, self.member.group, owned.stream)

    async def _wait_for_revocation(self, owned: OwnedPartition) -> None:
        """Give the coordinator time to take away a stream that the client may not read."""
        await trio.sleep(_DENIAL_RETRY_DELAY)
        text = "group %s cannot read %s/%d; check that all servers have the same policy for client %s"
        logger.warning(text, shown(self.member.group), *owned.key, shown(self._client))

    async def _own(self, owned: OwnedPartition, reading: trio.CancelScope) -> None:
        """Read a partition until it is revoked, and hand it over. If it stays assigned, it starts again."""
        with reading:
            if not owned.revoked:  # a session may resume with a revoked partition
                await self._read(owned)
        owned.revoke()
        await self._take_from_client(owned)
        backoff = ExponentialBackoff(_FIRST_RETRY_DELAY, _MAX_RETRY_DELAY)
        while owned.needs_storing and owned in await self._storing.ask():  # noqa: ASYNC110 (a retry)
            await trio.sleep(backoff.next_delay())
        self.member.release(owned)
        self._waiting.cancel()

    async def _read(self, owned: OwnedPartition) -> None:
        await self._period.reported.wait()
        if self._is_denied(owned):
            await self._wait_for_revocation(owned)
            return
        feed = self._feed_of(owned)
        try:
            with self._pauses.covering(owned, feed):
                await feed.run()
        except RpcFailedError as error:
            is_matched = owned.stream not in self._settings.streams
            if is_matched and error.status.status_code is StatusCode.PERMISSION_DENIED:
                await self._wait_for_revocation(owned)
                return
            self._on_read_error(error)
            await trio.sleep_forever()
        finally:
            if feed.is_announced:
                self._announced.add(owned)
        await trio.sleep(RETRY_DELAY)  # a revocation usually follows, and ends this early

    def _feed_of(self, owned: OwnedPartition) -> PartitionFeed:
        return PartitionFeed(owned, self._cluster, self._responses, self._settings.streams, self._filter)

    def _on_read_error(self, error: RpcFailedError) -> None:
        self._fail(error)

    async def _take_from_client(self, owned: OwnedPartition) -> None:
        if owned in self._announced:
            self._announced.remove(owned)
            await self._responses.announce(ConsumeResponse.REVOKED, owned)
            self._responses.forget(owned.position)

    # Positions.

    async def _store_checkpoints(self) -> None:
        """Store the positions that commits have advanced, at most once per `CHECKPOINT_INTERVAL`."""
        was_failing = False
        while True:
            if not was_failing:
                await self._responses.advanced.wait()
            error = next(iter((await self._store_all()).values()), None)
            if error is not None and not was_failing:
                text = "positions of group %s are not stored yet: %s"
                logger.warning(text, shown(self.member.group), error.status.status_message)
            was_failing = error is not None
            await trio.sleep(CHECKPOINT_INTERVAL)

    async def _confirm_commits(self) -> None:
        """Store the positions whenever the client asks for that, and answer it."""
        while True:
            await self._confirmation_wanted.wait()
            count, partitions, self._to_confirm = self._confirmations, self._to_confirm, set()
            for owned, error in (await self._store_all()).items():
                if not owned.lost:
                    self._fail(error, 0)
                    return
            lost = sorted(owned.key for owned in partitions if owned.lost and owned.position.is_newer)
            names = [PartitionName(stream=stream, partition=partition) for stream, partition in lost]
            for _ in range(count):
                self._responses.answer(ConsumeResponse(kind=ConsumeResponse.STORED, lost=names))
            self._confirmations -= count
            if self._failure is not None:
                self._changed.set()

    async def _store_all(self) -> dict[OwnedPartition, RpcFailedError]:
        """Store all positions, with retries during a failover, and return the errors."""
        backoff = ExponentialBackoff(_FIRST_RETRY_DELAY, _MAX_RETRY_DELAY)
        give_up_at = trio.current_time() + _FAILOVER_TIMEOUT
        errors = await self._storing.ask()
        while any(map(is_temporary, errors.values())) and trio.current_time() < give_up_at:
            await trio.sleep(backoff.next_delay())
            lost = {owned: error for owned, error in errors.items() if owned.lost and not is_temporary(error)}
            errors = lost | await self._storing.ask()
        return errors

    async def _store_changed(self) -> dict[OwnedPartition, RpcFailedError]:
        """Store the positions that have changed. Return the statuses that tell a client why some failed."""
        errors = {}
        for owned, error in (await self._cluster.store_positions()).items():
            reason = reason_of(error.status)
            if is_temporary(error):
                errors[owned] = rpc_error(Reason.UNAVAILABLE, f"{error.status.status_message}; call again")
                continue
            if reason in (Reason.STREAM_DELETED, Reason.ABORTED):
                owned.revoke(Tenure.LOST)
            else:
                self._fail(error, 0)
            if reason != Reason.STREAM_DELETED:
                errors[owned] = error
        return errors
