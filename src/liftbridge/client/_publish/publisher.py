"""The pipelined publisher, which sends many messages over one call without waiting for each ack.

A lost ack is handled as for a single message (`single.py`).

The server reports a rejected message by its correlation id and keeps the call open. A request above its size
limit, however, ends the whole call, and all messages in flight lose their acks. A large message that is
bigger than every message acknowledged so far is therefore sent in a separate call, while nothing else
is in flight.

The main call goes to any server. Messages with sequence numbers use a call to their partition's leader
instead, as long as that works (`leader_calls.py`).

Invariants:
- Messages are sent in the order of `send`. After a failure, unacknowledged ones are resent first, in the same
  order. With sequence numbers (`producers.py`), each partition also stores them once and in that order.
- A rejection affects only the rejected message.
- Every future gets a result: an ack, a rejection, an ack timeout, or an error after no server was
  reachable for `Options.retry_timeout`.
- At most `max_in_flight` messages and `max_bytes` bytes await acks. `send` waits at these limits.
"""

from __future__ import annotations

import logging
import math
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from functools import partial
from typing import Any

import anyio
import anyio.lowlevel

from liftbridge.client._connections.connection import GrpcClientCall, GrpcClientConnection
from liftbridge.client._connections.retries import RetryBudget
from liftbridge.client._connections.routing import RpcRouter
from liftbridge.client._publish.fire_and_forget import FireAndForgetTracker
from liftbridge.client._publish.future import PublishFuture
from liftbridge.client._publish.ignored_arguments import IgnoredArgumentWarner
from liftbridge.client._publish.leader_calls import LeaderPublishCallPool
from liftbridge.client._publish.partitioners import Partitioner, partition_for
from liftbridge.client._publish.producers import FIELDS_SIZE, PartitionSendQueue
from liftbridge.client._publish.quota_delays import REPORT_DELAYS, QuotaDelayTracker
from liftbridge.client._publish.single import (
    STALE_PARTITION_STATUSES,
    final_error,
    is_outcome_unknown,
    lost_ack,
    may_have_stored,
    publish_one,
    unknown_outcome,
)
from liftbridge.client._util.background import protected
from liftbridge.client._util.wakeups import ReusableEvent
from liftbridge.client.errors import (
    AckTimeoutError,
    ClientClosedError,
    IncorrectOffsetError,
    LiftbridgeError,
    MessageTooLargeError,
    NotFoundError,
    PartitionReadonlyError,
    PermissionDeniedError,
    PublishError,
    Reason,
    RpcError,
    StatusCode,
    TlsError,
    UnknownOutcomeError,
)
from liftbridge.client.options import Options
from liftbridge.client.values import Ack, AckPolicy, Outgoing, StreamInfo, ack_of, wrong_type
from liftbridge.proto import api_pb2
from liftbridge.protocol.grpc_messages import PREFIX_SIZE, message_prefix
from liftbridge.util.backoff import ExponentialBackoff

_BATCH_BYTES = 256 * 1024
_REQUEST_REUSE_BYTES = 1 << 20  # replace the reused request after this many bytes, to free its memory
_MAX_RESEND_DELAY = 1.0  # maximum seconds before rejected messages are resent
_SAFE_MESSAGE_BYTES = 1 << 20  # safely below the servers' default request limit of 4 MiB
_MAX_NUMBERED_IN_FLIGHT = 50_000  # servers remember the offsets of a producer's last 65,536 messages
_NUMBERS_POLL_INTERVAL = 1.0
_MAX_KEPT_FAILURES = 1000  # failed futures that `flush` may still have to report
_BROKEN_CALLS_BEFORE_WARNING = 3  # a proxy that keeps resetting calls makes publishing very slow
_Code = api_pb2.PublishAsyncError
_ASYNC_ERRORS: dict[int, tuple[type[RpcError], StatusCode]] = {
    _Code.BAD_REQUEST: (PublishError, StatusCode.INVALID_ARGUMENT),
    _Code.NOT_FOUND: (NotFoundError, StatusCode.NOT_FOUND),
    _Code.INTERNAL: (PublishError, StatusCode.INTERNAL),
    _Code.READONLY: (PartitionReadonlyError, StatusCode.FAILED_PRECONDITION),
    _Code.INCORRECT_OFFSET: (IncorrectOffsetError, StatusCode.UNKNOWN),
    _Code.ENCRYPTION_FAILED: (PublishError, StatusCode.INTERNAL),
    _Code.PERMISSION_DENIED: (PermissionDeniedError, StatusCode.PERMISSION_DENIED),
}
# Temporary failures, such as no NATS connection, no leader or a full disk. A retry may succeed.
_RETRYABLE_CODES = (_Code.INTERNAL, _Code.UNKNOWN)
# Statuses with which the server would reject any further call of this client.
_FATAL_STATUSES = (StatusCode.UNAUTHENTICATED, StatusCode.PERMISSION_DENIED, StatusCode.UNIMPLEMENTED)
# Rejections after which only a message with a sequence number can be resent safely.
_RESEND_IF_NUMBERED = (Reason.EARLIER_MESSAGES_MISSING, Reason.NATS_UNAVAILABLE, Reason.OUTCOME_UNKNOWN)

logger = logging.getLogger("liftbridge.client")


class Publisher:
    """A pipelined publisher for one stream, created by `Client.publisher`."""

    def __init__(
        self,
        router: RpcRouter,
        stream: str,
        options: Options,
        *,
        policy: AckPolicy,
        partitioner: Partitioner | None,
        max_in_flight: int,
        max_bytes: int,
        ack_timeout: float,
        at_least_once: bool,
        retry_timeout: float = Options.retry_timeout,
        numbered: bool = False,
        key_warnings: IgnoredArgumentWarner | None = None,
    ) -> None:
        if max_in_flight < 1 or max_bytes < 1 or not ack_timeout > 0:
            raise ValueError("max_in_flight, max_bytes and ack_timeout must be positive")
        self._router = router
        self._stream = stream
        self._options = options
        self._policy = policy
        self._partitioner = partitioner
        self._warnings = key_warnings or IgnoredArgumentWarner(router)
        self._has_checked_offsets = False
        self._info: StreamInfo | None = None
        self._has_info = False  # cleared after each batch, so that a message costs no lookup
        self._has_fetched_info = False
        self._max_in_flight = max_in_flight
        self._max_bytes = max_bytes
        self._ack_timeout = ack_timeout
        self._retry_timeout = retry_timeout
        self._at_least_once = at_least_once
        self._request = self._make_request()
        self._reused_bytes = 0
        self._number = 0
        self._unsent: deque[PublishFuture] = deque()
        # By correlation id, in the order in which they were sent.
        self._in_flight: dict[str, PublishFuture] = {}
        self._bytes = 0
        self._work = anyio.Event()
        self._settled = ReusableEvent()  # woken when messages get their results
        self._refused: list[PublishFuture] = []  # messages in flight that must be resent
        self._refusal = ReusableEvent()
        self._last_refusal = ""  # why the server last rejected a message; cleared by the next ack
        self._safe_bytes = _SAFE_MESSAGE_BYTES
        self._largest_acked = 0
        self._responded_at = -math.inf  # when the main call last received a response
        self._delays = QuotaDelayTracker(stream, ack_timeout, retry_timeout)
        self._failed: list[PublishFuture] = []
        self._progress = False  # whether the current call has received a response
        self._stored = False  # whether the current call has received an ack
        self._renewing = False  # the current call must end because its token has expired
        self._fire_and_forget = FireAndForgetTracker(stream)
        self._numbered = numbered
        # When to recheck whether the cluster supports sequence numbers, which an upgrade may enable.
        self._next_numbers_check = math.inf if numbered or policy is AckPolicy.NONE else 0.0
        self._queues: dict[int, PartitionSendQueue] = {}  # by partition; used only with sequence numbers
        self._held = 0  # the number of messages waiting in stopped send queues
        self._moving: set[int] = set()  # partitions whose send queues are stopped for a change of server
        self._leaders = LeaderPublishCallPool(self._queues, self._receive, self._on_leader_call_ended)
        self._broken_calls = 0  # calls that ended with an error on a connection that may pass through a proxy
        self._closed = False
        self._open = False  # a call is open
        self._ending = False  # `flush` has requested a clean end of the call
        self._ended = anyio.Event()

    # The public API.

    async def send(
        self,
        value: bytes,
        *,
        key: bytes = b"",
        headers: Mapping[str, bytes] | None = None,
        partition: int | None = None,
        expected_offset: int = -1,
    ) -> PublishFuture:
        """Queue a message for sending. This waits only while `max_in_flight` or `max_bytes` is reached.

        Args:
            key: The message key, which partitioners and compaction use.
            headers: Headers to deliver to subscribers with the message.
            partition: The target partition, or None to let a keyed stream or the partitioner choose.
            expected_offset: The offset that the message must get, or -1 for any, as in `Client.publish`.

        Returns:
            A future for the ack.

        Raises:
            NotFoundError: The partitioner needs the number of partitions, and the stream does not exist.
            ClientClosedError: The publisher is closed.
        """
        if self._is_full():
            await self._wait_for_room()
        if partition is None:
            partition = (
                await self._choose_partition(key, value) if key or self._partitioner is not None else 0
            )
        if expected_offset != -1 and not self._has_checked_offsets:
            self._has_checked_offsets = True
            await self._warnings.check_expected_offset(self._stream)
        return self._enqueue(value, key, headers, partition, expected_offset)

    async def send_batch(self, messages: Iterable[bytes | Outgoing]) -> list[PublishFuture]:
        """Queue many messages for sending, waiting whenever `max_in_flight` or `max_bytes` is reached.

        Args:
            messages: Plain values, or `Outgoing` messages with keys and headers.

        Returns:
            The futures for the acks, in the same order.

        Raises:
            LiftbridgeError: As in `send`. The messages before the failing one are still sent.
        """
        futures: list[PublishFuture] = []
        for message in messages:
            if self._is_full():
                await self._wait_for_room()
            if isinstance(message, Outgoing):
                value, key, headers, partition = message
            else:
                value, key, headers, partition = message, b"", None, None
            if partition is None:
                partition = (
                    await self._choose_partition(key, value) if key or self._partitioner is not None else 0
                )
            futures.append(self._enqueue(value, key, headers, partition, -1))
        return futures

    async def flush(self) -> None:
        """Wait until every message is acknowledged or has failed.

        With `AckPolicy.NONE`, wait until the server has read all messages.

        Raises:
            LiftbridgeError: The first error of a message whose future was not awaited.
        """
        while True:
            while self.outstanding:
                await self._settled.wait()
            if self._policy is not AckPolicy.NONE or not self._open:
                break
            await self._end_call()
            # Messages that the server rejected may have been resent on a new call, which must then be flushed
            # too.
            if not self.outstanding and not self._fire_and_forget.unconfirmed:
                break
        failed, self._failed = self._failed, []
        for future in failed:
            if not future.seen and future.error is not None:
                future.seen = True
                raise future.error

    async def _end_call(self) -> None:
        """Close the sending side of the call, and wait until the server ends the call in response.

        Without acks, this is the only proof that the server has read everything. Closing the connection
        earlier would drop unsent data.
        """
        self._ended = anyio.Event()
        self._ending = True
        self._work.set()
        await self._delays.wait(self._ended.wait)
        self._ending = False

    @property
    def outstanding(self) -> int:
        """The number of messages that are neither acknowledged nor failed."""
        return len(self._in_flight) + len(self._unsent) + self._held

    @property
    def maybe_lost(self) -> int:
        """With `AckPolicy.NONE`, the number of messages that were rejected or sent on a call that broke."""
        return self._fire_and_forget.maybe_lost

    def _is_full(self) -> bool:
        return self.outstanding >= self._max_in_flight or self._bytes >= self._max_bytes

    async def _wait_for_room(self) -> None:
        while self._is_full() and not self._closed:
            await self._settled.wait()

    async def _choose_partition(self, key: bytes, value: bytes) -> int:
        if not self._has_info:
            await self._look_up_stream()
            self._has_info = True
        return partition_for(self._info, key, value, self._partitioner)

    async def _look_up_stream(self) -> None:
        if self._partitioner is not None:
            self._info = await self._router.stream(self._stream)
            return
        if not self._has_fetched_info:
            # The cache may not know yet that the stream is keyed. Messages that are refused for their
            # partition cannot be sent to another one, because later ones could have overtaken them.
            self._has_fetched_info = True
            with suppress(RpcError):  # the messages report it
                await self._router.metadata([self._stream])
        self._info = await self._router.streams.recent(self._stream) or self._info
        self._warnings.check_key(self._info)

    def _make_request(self) -> api_pb2.PublishRequest:
        return api_pb2.PublishRequest(
            stream=self._stream,
            ackPolicy=int(self._policy),  # type: ignore[arg-type]
        )

    def _enqueue(
        self, value: bytes, key: bytes, headers: Mapping[str, bytes] | None, partition: int, expected: int
    ) -> PublishFuture:
        if self._closed:
            raise ClientClosedError("the publisher is closed: use it inside its `async with` block")
        self._number += 1
        # Reusing the request object is three times as fast as creating one. It is replaced periodically,
        # because protobuf frees overwritten field values only together with the object.
        if self._reused_bytes > _REQUEST_REUSE_BYTES:
            self._request, self._reused_bytes = self._make_request(), 0
        request = self._request
        try:
            request.key = key
            request.value = value
            request.partition = partition
            request.expectedOffset = expected
            request.correlationId = correlation_id = str(self._number)
            if headers:
                request.headers.update(headers)
        except TypeError as error:
            self._request = self._make_request()  # the old request may hold some of the headers
            raise wrong_type(error, value, key, headers) from None
        raw = request.SerializeToString()
        if headers:
            request.headers.clear()
        prefix = message_prefix(len(raw) + FIELDS_SIZE if self._numbered else len(raw))
        future = PublishFuture(correlation_id, prefix + raw, partition)
        self._unsent.append(future)
        self._bytes += future.bytes
        self._reused_bytes += future.bytes
        if not self._work.is_set():
            self._work.set()
        return future

    # Background tasks.

    async def run(self) -> None:
        """Send queued messages until cancelled. `Client.publisher` runs this; applications do not."""
        try:
            await self._serve_calls()
        finally:
            self.close("the publisher has ended")

    async def _serve_calls(self) -> None:
        outage: RetryBudget | None = None
        while True:
            try:
                while not self.outstanding:
                    await self._wait_for_work()
                await self._serve_call()
            except TlsError as error:
                self._fail_all(error)
            except RpcError as error:
                self._open = False
                self._fire_and_forget.call_broke(error.message)
                if self._ending:
                    self._ended.set()
                    continue
                if error.code in _FATAL_STATUSES and not self._progress:
                    self._refuse_all(error)
                    continue
                if error.code is StatusCode.RESOURCE_EXHAUSTED:
                    # A message was too large. From now on, send separately any message that is larger than
                    # all acknowledged ones.
                    self._safe_bytes = 0
                if self._on_lost_call(error):
                    outage = None
                if outage is None:
                    outage = RetryBudget(self._options.retry_timeout, self._options.retry_pause)
                if not await outage.wait():
                    self._fail_all(error)
                    outage = None

    async def _wait_for_work(self) -> None:
        self._work = anyio.Event()
        if not self._unsent:
            await self._work.wait()

    async def _serve_call(self) -> None:
        """Serve one PublishAsync call until it ends, and raise the RpcError that ended it."""
        self._progress = False
        try:
            with anyio.fail_after(self._options.connect_timeout):
                connection = await self._router.any_connection()
                call = await connection.call("PublishAsync", metadata=REPORT_DELAYS)
        except TimeoutError as error:
            raise RpcError.of(Reason.UNAVAILABLE, "timed out opening a publish call to a server") from error
        self._requeue_in_flight()
        self._stored = self._renewing = False
        self._fire_and_forget.forget_all()
        lost: list[RpcError] = []
        self._open = True
        with call:
            async with anyio.create_task_group() as tasks:
                self._leaders.begin(tasks)
                for work in (self._send, self._receive, self._watch_timeouts, self._resend):
                    tasks.start_soon(protected(self._until_lost), work, call, lost, tasks.cancel_scope)
        if not self._ending:
            connection.on_failure()
        if connection.maybe_proxied and self._policy is not AckPolicy.NONE:
            self._broken_calls += 1
            if self._broken_calls == _BROKEN_CALLS_BEFORE_WARNING:
                logger.warning(
                    "publisher of stream %r: its calls keep breaking: %s", self._stream, lost[0].message
                )
        raise lost[0]

    async def _until_lost(
        self,
        work: Callable[[GrpcClientCall], Any],
        call: GrpcClientCall,
        lost: list[RpcError],
        scope: anyio.CancelScope,
    ) -> None:
        try:
            await work(call)
        except RpcError as error:
            lost.append(error)
            scope.cancel()

    async def _send(self, call: GrpcClientCall) -> None:
        unsent = self._unsent
        no_acks = self._policy is AckPolicy.NONE
        while True:
            if self._renewing and not no_acks:
                # Send nothing more with the expired token; `_end_for_renewal` ends the call once all sent
                # messages have a response.
                await anyio.sleep_forever()
            while self._renewing or not unsent:
                if self._ending or self._renewing:
                    await call.send(b"", last=True)
                    await self._delays.wait(anyio.sleep_forever)
                    raise RpcError.of(
                        Reason.UNAVAILABLE, "the server did not end the PublishAsync call in time"
                    )
                await self._wait_for_work()
            if not self._numbered and anyio.current_time() >= self._next_numbers_check:
                await self._begin_numbering()
                continue
            self._has_info = False
            max_size = max(self._safe_bytes, self._largest_acked)
            if unsent[0].bytes > max_size:
                await self._send_alone()
                continue
            if self._numbered:
                await self._send_numbered(call, max_size)
            else:
                await call.send(self._take_frames(max_size))
            await anyio.lowlevel.checkpoint()

    async def _begin_numbering(self) -> None:
        """Switch to sequence numbers if the cluster now supports them."""
        if not await self._router.takes_numbers():
            self._next_numbers_check = anyio.current_time() + _NUMBERS_POLL_INTERVAL
            return
        # Let the messages without sequence numbers finish first, because resending them could store
        # duplicates.
        while self._in_flight:
            await self._settled.wait()
        self._numbered = True
        self._refused = []
        for future in self._unsent:
            request = future.frame[PREFIX_SIZE:]
            future.frame = message_prefix(len(request) + FIELDS_SIZE) + request

    def _take_frames(self, largest: int) -> bytes:
        """Dequeue the next batch of unnumbered messages, mark them as sent, and return their bytes."""
        unsent = self._unsent
        no_acks = self._policy is AckPolicy.NONE
        remembering = no_acks and self._router.renews_token
        now = anyio.current_time()
        frames: list[bytes] = []
        size = 0
        while unsent and size < _BATCH_BYTES and unsent[0].bytes <= largest:
            future = unsent.popleft()
            frames.append(future.frame)
            size += future.bytes
            if no_acks:
                if remembering:
                    self._fire_and_forget.remember(future)
                self._bytes -= future.bytes
                future.settle(None)
            else:
                future.deadline = now + self._ack_timeout
                if future.give_up == math.inf:
                    future.give_up = now + self._retry_timeout
                self._in_flight[future.correlation_id] = future
        if no_acks:
            self._fire_and_forget.note_sent(len(frames))
            self._router.leaders.avoid(self._stream)
            self._settled.wake()
        return b"".join(frames)

    async def _send_numbered(self, call: GrpcClientCall, largest: int) -> None:
        """Send the next messages, each to the leader of its partition or on `call`."""
        while len(self._in_flight) >= _MAX_NUMBERED_IN_FLIGHT:
            await self._settled.wait()
        unsent = self._unsent
        now = anyio.current_time()
        batches: dict[GrpcClientConnection | None, list[bytes]] = {}
        routes: dict[int, tuple[PartitionSendQueue, list[bytes]]] = {}
        size = 0
        while unsent and size < _BATCH_BYTES and unsent[0].bytes <= largest:
            future = unsent.popleft()
            route = routes.get(future.partition)
            if route is None:
                queue = self._route(future)
                route = routes[future.partition] = queue, batches.setdefault(queue.leader, [])
            queue, frames = route
            if queue.stopped:
                queue.held.append(future)
                self._held += 1
                continue
            frames.append(future.frame)
            frames.append(queue.fields(future, now))
            size += future.bytes
            future.deadline = now + self._ack_timeout
            if future.give_up == math.inf:
                future.give_up = now + self._retry_timeout
            self._in_flight[future.correlation_id] = future
        for leader, frames in batches.items():
            if frames:
                data = b"".join(frames)
                await (call.send(data) if leader is None else self._leaders.send(leader, data))

    def _route(self, future: PublishFuture) -> PartitionSendQueue:
        """Return the send queue of a message's partition.

        If the partition's messages should now go to a different server, the queue is redirected. If it is
        still waiting for responses from the old server, it is stopped until they arrive.
        """
        queue = self._queue_of(future)
        leader = self._router.leaders.connection(self._stream, future.partition)
        if leader is not queue.leader and not queue.stopped:
            if queue.answered:
                queue.leader = leader
            else:
                queue.stopped = True
                self._moving.add(future.partition)
                self._refusal.wake()  # `_resend` restarts the queue if no acks arrive
        return queue

    def _on_leader_call_ended(self, leader: GrpcClientConnection) -> None:
        """Resend the unacknowledged messages through any server, after the call to a leader has ended."""
        partitions = [partition for partition, queue in self._queues.items() if queue.leader is leader]
        if not all(self._queues[partition].settled for partition in partitions):
            self._router.leader_failed(leader)
        for partition in partitions:
            self._queues[partition].leader = None
        self._restart(partitions)

    def _queue_of(self, future: PublishFuture) -> PartitionSendQueue:
        queue = self._queues.get(future.partition)
        if queue is None:
            queue = self._queues[future.partition] = PartitionSendQueue()
        return queue

    async def _send_alone(self) -> None:
        """Publish the next message in a separate call, because it may exceed the server's size limit."""
        while self._in_flight or self._held:
            await self._settled.wait()
        if not self._unsent:  # the publisher was closed
            return
        future = self._unsent.popleft()
        future.give_up = min(future.give_up, anyio.current_time() + self._retry_timeout)
        self._in_flight[future.correlation_id] = future
        left = max(future.give_up - anyio.current_time(), 0.001)
        future.deadline = math.inf
        fields = None
        if self._numbered:
            queue = self._queue_of(future)
            queue.leader = None  # otherwise `_on_leader_call_ended` could resend this message as well
            fields = partial(queue.fields, future)
        try:
            ack = await publish_one(
                self._router,
                future.frame[PREFIX_SIZE:],
                self._policy,
                future.partition,
                timeout=self._ack_timeout,
                retry_timeout=left if self._at_least_once or self._numbered else self._ack_timeout,
                pause=self._options.retry_pause,
                at_least_once=self._at_least_once,
                fields=fields,
                may_be_stored=future.number >= 0 or future.may_be_stored,
                stream=self._stream,
            )
        except RpcError as error:
            self._settle(future, None, error)
        else:
            self._largest_acked = max(self._largest_acked, future.bytes)
            self._settle(future, ack)
        self._settled.wake()

    async def _receive(self, call: GrpcClientCall) -> None:
        decode = api_pb2.PublishResponse.FromString
        while responses := await call.receive():
            for raw in responses:
                response = decode(raw)
                ack = response.ack
                future = self._in_flight.get(response.correlationId or ack.correlationId)
                if future is None:  # a late response, a quota delay notice, or a fire-and-forget rejection
                    if response.HasField("delay"):
                        self._delays.note(response.delay, self._in_flight)
                    elif self._policy is AckPolicy.NONE and response.HasField("asyncError"):
                        self._on_fire_and_forget_refusal(response.correlationId, response.asyncError)
                    continue
                if response.HasField("asyncError"):
                    self._on_refusal(call, future, response.asyncError)
                else:
                    self._stored = True
                    self._last_refusal = ""
                    if self._numbered:
                        self._queues[future.partition].settle(future)
                    del self._in_flight[future.correlation_id]
                    self._bytes -= future.bytes
                    if future.bytes > self._largest_acked:
                        self._largest_acked = future.bytes
                    future.settle(ack_of(ack, future.partition))
            if self._moving:
                self._restart([each for each in self._moving if self._queues[each].settled])
            self._settled.wake()
            self._progress = True
            if call not in self._leaders:
                self._responded_at = anyio.current_time()
                self._end_for_renewal(call)
            await anyio.lowlevel.checkpoint()
        self._fire_and_forget.confirm()
        if self._renewing:
            self._router.note_refusal(call.token)
        raise RpcError.of(Reason.UNAVAILABLE, "the server has ended PublishAsync", may_have_run=True)

    def _refusal_of(self, error: api_pb2.PublishAsyncError) -> RpcError:
        """Return the exception for a rejected message, and drop metadata that it shows to be stale."""
        kind, status = _ASYNC_ERRORS.get(error.code, (PublishError, StatusCode.UNKNOWN))
        if status in STALE_PARTITION_STATUSES:
            self._router.forget(self._stream)
            self._has_info = False
        return kind(status, error.message, reason=error.reasonCode)

    def _on_fire_and_forget_refusal(self, correlation_id: str, error: api_pb2.PublishAsyncError) -> None:
        refusal = self._refusal_of(error)
        resend = self._fire_and_forget.refused(correlation_id, refusal, renewing=self._renewing)
        if resend is not None:
            # This flag makes `_send` half-close the call, so that the server still reports the rejections of
            # all messages sent so far.
            self._renewing = True
            self._in_flight[correlation_id] = resend
            self._refused.append(resend)
            self._bytes += resend.bytes
            self._work.set()

    def _on_refusal(
        self, call: GrpcClientCall, future: PublishFuture, error: api_pb2.PublishAsyncError
    ) -> None:
        refusal = self._refusal_of(error)
        future.may_be_stored |= may_have_stored(refusal)
        if self._stored and isinstance(refusal, PermissionDeniedError) and self._router.renews_token:
            # Servers recheck the call's token for each message, so it may have expired during the call.
            if call in self._leaders:
                self._router.note_refusal(call.token)
                raise refusal  # ends this leader's call; its messages are resent through any server
            self._renewing = True
            future.deadline = math.inf
            self._refused.append(future)
            return
        if refusal.reason == Reason.MESSAGE_TOO_LARGE:
            refusal = refusal.reworded(MessageTooLargeError)
        elif self._numbered and refusal.reason in _RESEND_IF_NUMBERED:
            leader = self._queues[future.partition].leader
            if leader is not None and refusal.reason != Reason.EARLIER_MESSAGES_MISSING:
                self._router.leader_failed(leader)
            if anyio.current_time() < future.give_up:
                if refusal.reason != Reason.EARLIER_MESSAGES_MISSING:
                    self._last_refusal = refusal.message
                self._schedule_resend(future)
                return
            refusal = unknown_outcome(refusal)
        elif is_outcome_unknown(refusal) and not self._at_least_once:
            refusal = unknown_outcome(refusal)
        elif (
            error.code in _RETRYABLE_CODES
            and (self._at_least_once or refusal.reason == Reason.PUBLISH_AGAIN)
            and anyio.current_time() < future.give_up
        ):
            self._last_refusal = refusal.message
            self._schedule_resend(future)
            return
        self._settle(future, None, final_error(refusal, future.may_be_stored, numbered=self._numbered))

    def _end_for_renewal(self, call: GrpcClientCall) -> None:
        """End the call if its token has expired and all its messages have a response.

        The next call uses a fresh token and resends the rejected messages.
        """
        if not self._renewing:
            return
        if self._policy is AckPolicy.NONE:
            return  # without acks, a rejection may still arrive until the server ends the call
        unanswered = [each for each in self._in_flight.values() if not each.refused]
        if not set(unanswered) - set(self._refused):
            self._router.note_refusal(call.token)
            raise RpcError.of(Reason.UNAVAILABLE, "the token is not valid any more")

    async def _resend(self, call: GrpcClientCall) -> None:
        """Resend rejected messages, with exponential backoff while the server keeps rejecting them."""
        backoff = ExponentialBackoff(self._options.retry_pause, _MAX_RESEND_DELAY)
        pause = backoff.next_delay()
        while True:
            while not self._has_refused():
                backoff.reset()
                pause = backoff.next_delay()
                await self._refusal.wait()
            await anyio.sleep(pause)
            pause = backoff.next_delay()
            if self._numbered:
                self._restart([key for key, each in self._queues.items() if each.stopped and each.answered])
            else:
                # Skip messages whose ack has arrived in the meantime.
                resend = [each for each in self._refused if self._in_flight.pop(each.correlation_id, None)]
                self._refused = []
                self._unsent.extendleft(reversed(resend))
            self._work.set()
            self._settled.wake()  # `_send_alone` may be waiting until nothing is in flight
            await anyio.sleep(pause)  # give the server time to respond to the resent messages

    def _has_refused(self) -> bool:
        if self._numbered:
            return any(queue.stopped for queue in self._queues.values())
        return bool(self._refused)

    def _restart(self, partitions: list[int]) -> None:
        """Resume the queues of `partitions`, starting with their unacknowledged messages."""
        if not partitions:
            return
        unsettled: dict[int, list[PublishFuture]] = {partition: [] for partition in partitions}
        if not all(self._queues[partition].settled for partition in partitions):
            for future in [each for each in self._in_flight.values() if each.partition in unsettled]:
                future.may_be_stored |= not future.refused
                unsettled[future.partition].append(self._in_flight.pop(future.correlation_id))
        for partition, futures in unsettled.items():
            queue = self._queues[partition]
            self._held -= len(queue.held)
            self._unsent.extendleft(reversed(queue.restart(futures)))
        self._moving.difference_update(partitions)
        self._work.set()
        self._settled.wake()  # `_send_alone` may be waiting until nothing is in flight

    async def _watch_timeouts(self, call: GrpcClientCall) -> None:
        """Fail or resend messages whose acks time out."""
        while True:
            now = anyio.current_time()
            due = min((future.deadline for future in self._in_flight.values()), default=math.inf)
            if due > now:
                await anyio.sleep(min(due - now, self._ack_timeout / 4))
            else:
                self._on_overdue(now)
                self._settled.wake()
            # If the token has expired, the main call may now be ready to end: the last outstanding response
            # may have arrived on a call to a partition leader.
            self._end_for_renewal(call)

    def _on_overdue(self, now: float) -> None:
        """Handle the messages whose acks are overdue. Raises RpcError to end the main call."""
        text = f"no ack came in {self._ack_timeout:g} s"
        may_resend = self._at_least_once or self._numbered
        late: set[GrpcClientConnection | None] = set()
        for future in [future for future in self._in_flight.values() if future.deadline <= now]:
            leader = self._queues[future.partition].leader if self._numbered else None
            late.add(leader)
            future.may_be_stored = True
            if not may_resend or now >= future.give_up:
                error = AckTimeoutError.of(Reason.DEADLINE_EXCEEDED, text, may_have_run=True)
                self._settle(future, None, error)
            elif leader is None:
                self._schedule_resend(future)
        for leader in late:
            if leader is not None:
                self._router.leader_failed(leader)
                self._leaders.end(leader)
        if may_resend and None in late and now > self._responded_at + self._ack_timeout:
            raise RpcError.of(Reason.UNAVAILABLE, text, may_have_run=True)

    def _schedule_resend(self, future: PublishFuture) -> None:
        """Schedule a message for resending on the current call, which is still working."""
        future.deadline = math.inf
        if not self._numbered:
            self._refused.append(future)
        elif not future.refused:
            future.refused = True
            self._queues[future.partition].stopped = True
        self._refusal.wake()

    def _settle(self, future: PublishFuture, ack: Ack | None, error: LiftbridgeError | None = None) -> None:
        self._in_flight.pop(future.correlation_id, None)
        self._bytes -= future.bytes
        if future.number >= 0:
            self._queues[future.partition].settle(future)
        future.settle(ack, error)
        if error is not None:
            if len(self._failed) >= _MAX_KEPT_FAILURES:
                self._failed = [failed for failed in self._failed if not failed.seen][:_MAX_KEPT_FAILURES]
            if len(self._failed) < _MAX_KEPT_FAILURES:
                self._failed.append(future)

    def _requeue_in_flight(self) -> None:
        """Move all messages in flight back to the front of the send queue."""
        if self._numbered:
            self._restart(list(self._queues))
        else:
            for future in set(self._in_flight.values()).difference(self._refused):
                future.may_be_stored |= (
                    self._at_least_once
                )  # otherwise only calls that never ran are repeated
            self._unsent.extendleft(reversed(self._in_flight.values()))
        self._in_flight = {}
        self._refused = []

    def _on_lost_call(self, error: RpcError) -> bool:
        """Fail the messages in flight that cannot be resent safely. Return whether the call made progress."""
        if len(self._in_flight) == 1 and error.reason == Reason.MESSAGE_TOO_LARGE and not self._at_least_once:
            (future,) = self._in_flight.values()
            self._settle(future, None, error.reworded(MessageTooLargeError))
        elif self._numbered:
            pass  # all unacknowledged messages can be resent safely
        elif not error.may_have_run and not self._at_least_once:
            # The server never processed the call, so its messages count as never sent.
            for future in self._in_flight.values():
                future.give_up = math.inf
            self._requeue_in_flight()
        elif not self._at_least_once:
            refused = set(self._refused)  # rejected messages are known not to be stored
            for future in [each for each in self._in_flight.values() if each not in refused]:
                self._settle(future, None, lost_ack(error))
        self._settled.wake()
        progress, self._progress = self._progress, False
        return progress

    def _refuse_all(self, error: RpcError) -> None:
        """Fail all messages after the server has rejected the whole call without storing any of them."""
        if not self._at_least_once:
            for future in self._in_flight.values():
                future.give_up = math.inf
        self._requeue_in_flight()
        self._fail_all(error)

    def _fail_all(self, error: RpcError) -> None:
        for future in list(self._in_flight.values()):
            self._settle(future, None, lost_ack(error))
        for queue in self._queues.values():
            self._unsent.extend(queue.restart([]))
        self._held = 0
        self._moving.clear()
        for future in self._unsent:
            # A message that was requeued from a lost call may already be stored.
            maybe = (self._at_least_once or self._numbered) and future.give_up != math.inf
            self._settle(future, None, unknown_outcome(error) if maybe else error)
        self._unsent.clear()
        self._refused = []
        self._settled.wake()

    def close(self, reason: str) -> None:
        """Stop accepting messages and fail the outstanding ones. Leaving the block calls this."""
        self._closed = True
        self._fire_and_forget.call_broke(reason)
        if self._last_refusal:
            reason += f" while the server refused them ({self._last_refusal})"
        if self.outstanding:  # the block exited with an exception, so the futures may never be awaited
            logger.warning(
                "publisher of stream %r: %d messages have no ack and may be lost, because %s; call `flush` "
                "first to wait for them",
                self._stream,
                self.outstanding,
                reason,
            )
        self._fail_all(UnknownOutcomeError.of(Reason.CANCELLED, reason, may_have_run=True))
