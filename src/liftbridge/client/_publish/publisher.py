"""Publishes many messages over one call without waiting for each ack, with limits.

What a lost ack means is the same as for a single message (`publish_call`).

A server answers a refused message by its correlation id, and the call goes on. But it ends the whole call for
a request that is longer than its limit, and the messages in flight lose their acks. So a message that is
longer than every one that was acked before is published by a call of its own, while no other one is in
flight.

One call goes to any server. Numbered messages take a call to the leader of their partition instead, as long
as that works (`leader_calls.py`).

Invariants:
- Messages are sent in the order of `send`. After a fault, those without an ack are sent first, in the same
  order. With numbers (`numbering.py`), the messages of a partition are also stored once and in this order.
- A refusal concerns the refused message only.
- Every future ends: with its ack, with an answer that refuses the message, with the timeout of the ack, or
  after `Options.retry_timeout` while no server is reachable.
- At most `max_in_flight` messages and `max_bytes` bytes wait for acks. `send` waits while there are more.
"""

from __future__ import annotations

import logging
import math
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import Any

import anyio
import anyio.lowlevel

from liftbridge.client._connections.connection import Call, Connection
from liftbridge.client._connections.routing import Pauses, Router
from liftbridge.client._publish.call import (
    check_partition,
    is_too_large,
    is_unknown,
    lacks_nats,
    lost_ack,
    passes_soon,
    publish_one,
)
from liftbridge.client._publish.future import PublishFuture
from liftbridge.client._publish.key_warnings import KeyWarnings
from liftbridge.client._publish.leader_calls import LeaderCalls
from liftbridge.client._publish.numbering import FIELDS_SIZE, PartitionQueue, is_forgotten, lacks_earlier
from liftbridge.client._publish.partitioners import Partitioner
from liftbridge.client._publish.quota_delays import TELL_DELAYS, Delays
from liftbridge.client._publish.unacked import Unacked
from liftbridge.client._util.background import protected
from liftbridge.client._util.wakeups import Wakeup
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
    RpcError,
    StatusCode,
    TlsError,
    UnknownOutcomeError,
)
from liftbridge.client.options import Options
from liftbridge.client.values import Ack, AckPolicy, Outgoing, ack_of, wrong_type
from liftbridge.proto import api_pb2
from liftbridge.protocol.grpc_messages import PREFIX_SIZE, message_prefix

_BATCH_BYTES = 256 * 1024
_REFILLED_BYTES = 1 << 20  # protobuf keeps every value that a request has had while the request lives
_LONGEST_PAUSE = 1.0  # before refused messages are sent again
_TRUSTED_BYTES = 1 << 20  # servers take requests of 4 MiB unless they are configured otherwise
_MOST_NUMBERED = 50_000  # messages in flight; servers remember where the last 65,536 of a producer are
_NUMBERS_POLL_INTERVAL = 1.0
_SUSPICIOUS_BREAKS = 3  # calls; a proxy that cuts them loses nothing, but makes the publisher very slow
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
# Without NATS, without a leader, or with a full disk. The same message may be stored later.
_PASSING = (_Code.INTERNAL, _Code.UNKNOWN)
# The server refuses every call of this client.
_FINAL = (StatusCode.UNAUTHENTICATED, StatusCode.PERMISSION_DENIED, StatusCode.UNIMPLEMENTED)

logger = logging.getLogger("liftbridge.client")


class Publisher:
    """Many messages in flight to one stream; made by `Client.publisher`."""

    def __init__(
        self,
        router: Router,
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
        key_warnings: KeyWarnings | None = None,
    ) -> None:
        if max_in_flight < 1 or max_bytes < 1 or not ack_timeout > 0:
            raise ValueError("max_in_flight, max_bytes and ack_timeout must be positive")
        self._router = router
        self._stream = stream
        self._options = options
        self._policy = policy
        self._partitioner = partitioner
        self._key_warnings = key_warnings or KeyWarnings(router, options)
        self._partitions = 0
        self._max_in_flight = max_in_flight
        self._max_bytes = max_bytes
        self._ack_timeout = ack_timeout
        self._retry_timeout = retry_timeout
        self._at_least_once = at_least_once
        self._request = self._make_request()
        self._refilled = 0
        self._number = 0
        self._unsent: deque[PublishFuture] = deque()
        # By correlation id, in the order in which they were sent.
        self._in_flight: dict[str, PublishFuture] = {}
        self._bytes = 0
        self._work = anyio.Event()
        self._settled = Wakeup()  # some messages are settled
        self._refused: list[PublishFuture] = []  # of those in flight, the ones to be sent again
        self._refusal = Wakeup()
        self._last_refusal = ""  # why messages were sent again since the last ack
        self._trusted = _TRUSTED_BYTES
        self._largest_acked = 0
        self._answered = -math.inf  # when the call to any server has brought an answer last
        self._delays = Delays(stream, ack_timeout, retry_timeout)
        self._failed: list[PublishFuture] = []
        self._progress = False  # whether the call at hand has brought an answer
        self._stored = False  # whether it has brought an ack
        self._renewing = False  # it is to end, as its token is not valid any more
        self._unacked = Unacked(stream)
        self._numbered = numbered
        # When to ask again whether the cluster takes numbers, as it does once its upgrade is finished.
        self._next_numbers_check = math.inf if numbered or policy is AckPolicy.NONE else 0.0
        self._queues: dict[int, PartitionQueue] = {}  # with numbers: by partition
        self._held = 0  # messages in the queues
        self._moving: set[int] = set()  # partitions whose queues have stopped to change servers
        self._leaders = LeaderCalls(self._queues, self._receive, self._leave)
        self._broken_calls = 0  # behind a proxy
        self._closed = False
        self._open = False  # a call is open
        self._ending = False  # it is to be ended in order
        self._ended = anyio.Event()

    # The caller's side.

    async def send(
        self,
        value: bytes,
        *,
        key: bytes = b"",
        headers: Mapping[str, bytes] | None = None,
        partition: int | None = None,
        expected_offset: int = -1,
    ) -> PublishFuture:
        """Send a message; waits only while too many are on their way.

        Args:
            key: the key; the same key goes to the same partition with the partitioner `by_key`.
            headers: the publisher's own headers.
            partition: where it goes, None for what the partitioner says.
            expected_offset: the offset it must get, -1 for any.

        Returns:
            A future for the ack.

        Raises:
            NotFoundError: the partitioner needs the number of partitions, and there is no such stream.
            ClientClosedError: the publisher is closed.
        """
        if self._is_full():
            await self._wait_for_room()
        if partition is None:
            partition = await self._choose(key, value) if key or self._partitioner is not None else 0
        return self._enqueue(value, key, headers, partition, expected_offset)

    async def send_batch(self, messages: Iterable[bytes | Outgoing]) -> list[PublishFuture]:
        """Send many messages; waits while too many are on their way.

        Args:
            messages: values, or messages with keys and headers.

        Returns:
            Their futures, in the same order.

        Raises:
            LiftbridgeError: as `send` does; the messages before that one are sent.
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
                partition = await self._choose(key, value) if key or self._partitioner is not None else 0
            futures.append(self._enqueue(value, key, headers, partition, -1))
        return futures

    async def flush(self) -> None:
        """Wait until everything that was sent is settled; without acks, until the server has taken it.

        Raises:
            LiftbridgeError: the first error of a message whose future nobody has awaited.
        """
        while True:
            while self.outstanding:
                await self._settled.wait()
            if self._policy is not AckPolicy.NONE or not self._open:
                break
            await self._end_call()
            # Messages that the server has refused are sent again, and may already be on the next call.
            if not self.outstanding and not self._unacked.unconfirmed:
                break
        failed, self._failed = self._failed, []
        for future in failed:
            if not future.seen and future.error is not None:
                future.seen = True
                raise future.error

    async def _end_call(self) -> None:
        """Have the server say that it has read everything: it answers the end of our messages with its own.

        Without acks nothing else tells, and a connection that is closed drops what it has not sent.
        """
        self._ended = anyio.Event()
        self._ending = True
        self._work.set()
        await self._delays.wait(self._ended.wait)
        self._ending = False

    @property
    def outstanding(self) -> int:
        """Messages that are not settled yet."""
        return len(self._in_flight) + len(self._unsent) + self._held

    @property
    def maybe_lost(self) -> int:
        """With `AckPolicy.NONE`: how many messages were refused, or sent on a call that broke."""
        return self._unacked.maybe_lost

    def _is_full(self) -> bool:
        return self.outstanding >= self._max_in_flight or self._bytes >= self._max_bytes

    async def _wait_for_room(self) -> None:
        while self._is_full():
            if self._closed:
                break
            await self._settled.wait()

    async def _choose(self, key: bytes, value: bytes) -> int:
        if self._partitioner is None:
            self._key_warnings.note(self._stream)
            return 0
        if not self._partitions:
            self._partitions = len((await self._router.stream(self._stream)).partitions)
        chosen = self._partitioner(self._stream, key, value, self._partitions)
        return check_partition(chosen, self._partitions)

    def _make_request(self) -> api_pb2.PublishRequest:
        return api_pb2.PublishRequest(
            stream=self._stream,
            ackPolicy=int(self._policy),  # type: ignore[arg-type]
        )

    def _enqueue(
        self, value: bytes, key: bytes, headers: Mapping[str, bytes] | None, partition: int, expected: int
    ) -> PublishFuture:
        if self._closed:
            raise ClientClosedError("the publisher is closed: use it inside of its `async with` block")
        self._number += 1
        # One request is filled again and again, which costs a third of making one. It keeps what it had.
        if self._refilled > _REFILLED_BYTES:
            self._request, self._refilled = self._make_request(), 0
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
            self._request = self._make_request()  # this one may have some of the headers
            raise wrong_type(error, value, key, headers) from None
        raw = request.SerializeToString()
        if headers:
            request.headers.clear()
        prefix = message_prefix(len(raw) + FIELDS_SIZE if self._numbered else len(raw))
        future = PublishFuture(correlation_id, prefix + raw, partition)
        self._unsent.append(future)
        self._bytes += future.bytes
        self._refilled += future.bytes
        if not self._work.is_set():
            self._work.set()
        return future

    # The publisher's own tasks.

    async def run(self) -> None:
        """Keep a call open while there is something to send; runs until it is cancelled."""
        try:
            await self._serve_calls()
        finally:
            self.close("the publisher has ended")

    async def _serve_calls(self) -> None:
        outage: Pauses | None = None
        while True:
            try:
                while not self.outstanding:
                    await self._wait_for_work()
                await self._serve_call()
            except TlsError as error:
                self._fail_all(error)
            except RpcError as error:
                self._open = False
                self._unacked.call_broke(error.message)
                if self._ending:
                    self._ended.set()
                    continue
                if error.code in _FINAL and not self._progress:
                    self._refuse_all(error)
                    continue
                if error.code is StatusCode.RESOURCE_EXHAUSTED:
                    # A message was too long for the server. The next time, each that may be goes alone.
                    self._trusted = 0
                if self._on_lost_call(error):
                    outage = None
                if outage is None:
                    outage = Pauses(self._options.retry_timeout, self._options.retry_pause)
                self._router.prefer_another()
                if not await outage.wait():
                    self._fail_all(error)
                    outage = None

    async def _wait_for_work(self) -> None:
        self._work = anyio.Event()
        if not self._unsent:
            await self._work.wait()

    async def _serve_call(self) -> None:
        """One call of PublishAsync, until it is lost; always ends with an RpcError."""
        self._progress = False
        try:
            with anyio.fail_after(self._options.connect_timeout):
                connection = await self._router.any_connection()
                call = await connection.call("PublishAsync", metadata=TELL_DELAYS)
        except TimeoutError as error:
            raise RpcError(StatusCode.UNAVAILABLE, "no server takes the messages") from error
        self._take_back()
        self._stored = self._renewing = False
        self._unacked.forget_all()
        lost: list[RpcError] = []
        self._open = True
        with call:
            async with anyio.create_task_group() as tasks:
                self._leaders.begin(tasks)
                for work in (self._send, self._receive, partial(self._watch, connection), self._repeat):
                    tasks.start_soon(protected(self._until_lost), work, call, lost, tasks.cancel_scope)
        if connection.maybe_proxied and self._policy is not AckPolicy.NONE:
            self._broken_calls += 1
            if self._broken_calls == _SUSPICIOUS_BREAKS:
                logger.warning(
                    "publisher of stream %r: its calls keep breaking: %s", self._stream, lost[0].message
                )
        raise lost[0]

    async def _until_lost(
        self, work: Callable[[Call], Any], call: Call, lost: list[RpcError], scope: anyio.CancelScope
    ) -> None:
        try:
            await work(call)
        except RpcError as error:
            lost.append(error)
            scope.cancel()

    async def _send(self, call: Call) -> None:
        unsent = self._unsent
        silent = self._policy is AckPolicy.NONE
        while True:
            if self._renewing and not silent:
                await anyio.sleep_forever()  # the call ends when all messages are answered
            while self._renewing or not unsent:
                if self._ending or self._renewing:
                    await call.send(b"", last=True)
                    await self._delays.wait(anyio.sleep_forever)
                    raise RpcError(StatusCode.UNAVAILABLE, "the server does not end PublishAsync")
                await self._wait_for_work()
            if not self._numbered and anyio.current_time() >= self._next_numbers_check:
                await self._begin_numbering()
                continue
            taken = max(self._trusted, self._largest_acked)
            if unsent[0].bytes > taken:
                await self._send_alone()
                continue
            if self._numbered:
                await self._send_numbered(call, taken)
            else:
                await call.send(self._take_frames(taken))
            await anyio.lowlevel.checkpoint()

    async def _begin_numbering(self) -> None:
        """Number the messages from now on if the cluster has begun to take numbers."""
        if not await self._router.takes_numbers():
            self._next_numbers_check = anyio.current_time() + _NUMBERS_POLL_INTERVAL
            return
        # Messages without a number must not be sent again as numbered ones are.
        while self._in_flight:
            await self._settled.wait()
        self._numbered = True
        self._refused = []
        for future in self._unsent:
            request = future.frame[PREFIX_SIZE:]
            future.frame = message_prefix(len(request) + FIELDS_SIZE) + request

    def _take_frames(self, largest: int) -> bytes:
        """Return the next messages without numbers, which count as sent."""
        unsent = self._unsent
        silent = self._policy is AckPolicy.NONE
        remembering = silent and self._router.renews_token
        now = anyio.current_time()
        frames: list[bytes] = []
        size = 0
        while unsent and size < _BATCH_BYTES and unsent[0].bytes <= largest:
            future = unsent.popleft()
            frames.append(future.frame)
            size += future.bytes
            if silent:
                if remembering:
                    self._unacked.remember(future)
                self._bytes -= future.bytes
                future.settle(None)
            else:
                future.deadline = now + self._ack_timeout
                if future.give_up == math.inf:
                    future.give_up = now + self._retry_timeout
                self._in_flight[future.correlation_id] = future
        if silent:
            self._unacked.note_sent(len(frames))
            self._router.leaders.avoid(self._stream)
            self._settled.wake()
        return b"".join(frames)

    async def _send_numbered(self, call: Call, largest: int) -> None:
        """Send the next messages, each to the leader of its partition or on `call`."""
        while len(self._in_flight) >= _MOST_NUMBERED:
            await self._settled.wait()
        unsent = self._unsent
        now = anyio.current_time()
        batches: dict[Connection | None, list[bytes]] = {}
        ways: dict[int, tuple[PartitionQueue, list[bytes]]] = {}
        size = 0
        while unsent and size < _BATCH_BYTES and unsent[0].bytes <= largest:
            future = unsent.popleft()
            way = ways.get(future.partition)
            if way is None:
                queue = self._steer(future)
                way = ways[future.partition] = queue, batches.setdefault(queue.leader, [])
            queue, frames = way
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

    def _steer(self, future: PublishFuture) -> PartitionQueue:
        """Return the queue of a message. It changes to the best server, or stops until it can."""
        queue = self._queue_of(future)
        leader = self._router.leaders.connection(self._stream, future.partition)
        if leader is not queue.leader and not queue.stopped:
            if queue.answered:
                queue.leader = leader
            else:
                queue.stopped = True
                self._moving.add(future.partition)
                self._refusal.wake()  # `_repeat` continues it if its messages get no acks
        return queue

    def _leave(self, leader: Connection) -> None:
        """The call to a leader is over. What has no ack from it goes through any server."""
        partitions = [partition for partition, queue in self._queues.items() if queue.leader is leader]
        if not all(self._queues[partition].settled for partition in partitions):
            self._router.leader_failed(leader)
        for partition in partitions:
            self._queues[partition].leader = None
        self._restart(partitions)

    def _queue_of(self, future: PublishFuture) -> PartitionQueue:
        queue = self._queues.get(future.partition)
        if queue is None:
            queue = self._queues[future.partition] = PartitionQueue()
        return queue

    async def _send_alone(self) -> None:
        """Publish the next message, which may be too long for the server, by a call of its own."""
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
            queue.leader = None  # the end of a call to a leader does not concern this message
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
                sent=future.number >= 0,
                stream=self._stream,
            )
        except RpcError as error:
            self._settle(future, None, error)
        else:
            self._largest_acked = max(self._largest_acked, future.bytes)
            self._settle(future, ack)
        self._settled.wake()

    async def _receive(self, call: Call) -> None:
        decode = api_pb2.PublishResponse.FromString
        while answers := await call.receive():
            for raw in answers:
                response = decode(raw)
                ack = response.ack
                future = self._in_flight.get(response.correlationId or ack.correlationId)
                if future is None:  # it came too late, or nobody waits for it
                    if response.HasField("delay"):
                        self._delays.note(response.delay, self._in_flight)
                    elif self._policy is AckPolicy.NONE and response.HasField("asyncError"):
                        self._on_unacked_refusal(response.correlationId, response.asyncError)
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
                self._answered = anyio.current_time()
                self._end_for_renewal(call)
            await anyio.lowlevel.checkpoint()
        self._unacked.confirm()
        if self._renewing:
            self._router.note_refusal(call.token)
        raise RpcError(StatusCode.UNAVAILABLE, "the server has ended PublishAsync", may_have_run=True)

    def _on_unacked_refusal(self, correlation_id: str, error: api_pb2.PublishAsyncError) -> None:
        kind, status = _ASYNC_ERRORS.get(error.code, (PublishError, StatusCode.UNKNOWN))
        refusal = kind(status, error.message, reason=error.reasonCode)
        again = self._unacked.refused(correlation_id, refusal, renewing=self._renewing)
        if again is not None:
            # `_send` ends the call in order, so that the server answers everything that was sent.
            self._renewing = True
            self._in_flight[correlation_id] = again
            self._refused.append(again)
            self._bytes += again.bytes
            self._work.set()

    def _on_refusal(self, call: Call, future: PublishFuture, error: api_pb2.PublishAsyncError) -> None:
        kind, status = _ASYNC_ERRORS.get(error.code, (PublishError, StatusCode.UNKNOWN))
        refusal = kind(status, error.message, reason=error.reasonCode)
        if self._stored and isinstance(refusal, PermissionDeniedError) and self._router.renews_token:
            # Servers look at the token of the call again for each message, and it may have expired.
            if call in self._leaders:
                self._router.note_refusal(call.token)
                raise refusal  # ends this call, and its messages go through any server
            self._renewing = True
            future.deadline = math.inf
            self._refused.append(future)
            return
        if is_too_large(refusal):
            refusal = MessageTooLargeError(status, error.message, reason=refusal.reason)
        elif self._numbered and (
            lacks_earlier(refusal)
            or lacks_nats(refusal)
            or (is_unknown(refusal) and not is_forgotten(refusal))
        ):
            leader = self._queues[future.partition].leader
            if leader is not None and not lacks_earlier(refusal):
                self._router.leader_failed(leader)
            if anyio.current_time() < future.give_up:
                if not lacks_earlier(refusal):
                    self._last_refusal = refusal.message
                self._send_again(future)
                return
            refusal = UnknownOutcomeError(status, error.message, may_have_run=True, reason=refusal.reason)
        elif is_unknown(refusal) and not self._at_least_once:
            refusal = UnknownOutcomeError(status, error.message, may_have_run=True, reason=refusal.reason)
        elif (
            error.code in _PASSING
            and (self._at_least_once or passes_soon(refusal))
            and anyio.current_time() < future.give_up
        ):
            self._last_refusal = refusal.message
            self._send_again(future)
            return
        self._settle(future, None, refusal)

    def _end_for_renewal(self, call: Call) -> None:
        """End the call if its token has expired and all of its messages are answered.

        The next call gets a new token, and the refused messages.
        """
        if not self._renewing:
            return
        if self._policy is AckPolicy.NONE:
            return  # nobody knows whether all are answered before the server ends the call
        unanswered = [each for each in self._in_flight.values() if not each.refused]
        if not set(unanswered) - set(self._refused):
            self._router.note_refusal(call.token)
            raise RpcError(StatusCode.UNAVAILABLE, "the token is not valid any more")

    async def _repeat(self, call: Call) -> None:
        """Send refused messages again, with longer and longer pauses while the server refuses them."""
        pause = self._options.retry_pause
        while True:
            while not self._has_refused():
                pause = self._options.retry_pause
                await self._refusal.wait()
            await anyio.sleep(pause)
            pause = min(2 * pause, _LONGEST_PAUSE)
            if self._numbered:
                self._restart([key for key, each in self._queues.items() if each.stopped and each.answered])
            else:
                # An ack may have come all the same.
                again = [each for each in self._refused if self._in_flight.pop(each.correlation_id, None)]
                self._refused = []
                self._unsent.extendleft(reversed(again))
            self._work.set()
            self._settled.wake()  # `_send_alone` may wait until nothing is in flight
            await anyio.sleep(pause)  # for the answers

    def _has_refused(self) -> bool:
        if self._numbered:
            return any(queue.stopped for queue in self._queues.values())
        return bool(self._refused)

    def _restart(self, partitions: list[int]) -> None:
        """Let queues continue, with their messages that have no ack."""
        if not partitions:
            return
        unsettled: dict[int, list[PublishFuture]] = {partition: [] for partition in partitions}
        if not all(self._queues[partition].settled for partition in partitions):
            for future in [each for each in self._in_flight.values() if each.partition in unsettled]:
                unsettled[future.partition].append(self._in_flight.pop(future.correlation_id))
        for partition, futures in unsettled.items():
            queue = self._queues[partition]
            self._held -= len(queue.held)
            self._unsent.extendleft(reversed(queue.restart(futures)))
        self._moving.difference_update(partitions)
        self._work.set()
        self._settled.wake()  # `_send_alone` may wait until nothing is in flight

    async def _watch(self, connection: Connection, call: Call) -> None:
        """Give up messages whose ack does not come, or send them again."""
        while True:
            now = anyio.current_time()
            due = min((future.deadline for future in self._in_flight.values()), default=math.inf)
            if due > now:
                await anyio.sleep(min(due - now, self._ack_timeout / 4))
            else:
                self._on_overdue(connection, now)
                self._settled.wake()
            self._end_for_renewal(call)  # the last answer may have come from a leader

    def _on_overdue(self, connection: Connection, now: float) -> None:
        """Handle the messages whose acks are overdue. Raises RpcError to end the call on `connection`."""
        text = f"no ack came in {self._ack_timeout:g} s"
        repeats = self._at_least_once or self._numbered
        late: set[Connection | None] = set()
        stalled = False
        for future in [future for future in self._in_flight.values() if future.deadline <= now]:
            leader = self._queues[future.partition].leader if self._numbered else None
            late.add(leader)
            if not repeats or now >= future.give_up:
                error = AckTimeoutError(StatusCode.DEADLINE_EXCEEDED, text, may_have_run=True)
                self._settle(future, None, error)
            elif leader is None:
                stalled = now > self._answered + self._ack_timeout
                self._send_again(future)
        for leader in late:
            if leader is not None:
                self._router.leader_failed(leader)
                self._leaders.end(leader)
            elif repeats and connection.is_silent_since(now - self._ack_timeout):
                connection.retire()
                stalled = True
        if stalled:
            raise RpcError(StatusCode.UNAVAILABLE, text, may_have_run=True)

    def _send_again(self, future: PublishFuture) -> None:
        """The server goes on answering, only not with an ack for this message."""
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
            if len(self._failed) >= 1000:
                self._failed = [failed for failed in self._failed if not failed.seen][:1000]
            if len(self._failed) < 1000:
                self._failed.append(future)

    def _take_back(self) -> None:
        """What has no answer is sent again, before all else."""
        if self._numbered:
            self._restart(list(self._queues))
        else:
            self._unsent.extendleft(reversed(self._in_flight.values()))
        self._in_flight = {}
        self._refused = []

    def _on_lost_call(self, error: RpcError) -> bool:
        """Settle what was sent and may not be sent again; True if the call had got something done."""
        if len(self._in_flight) == 1 and is_too_large(error) and not self._at_least_once:
            (future,) = self._in_flight.values()
            self._settle(future, None, MessageTooLargeError(error.code, error.message))
        elif self._numbered:
            pass  # all messages without an ack are sent again
        elif not error.may_have_run and not self._at_least_once:
            # Nobody has looked at the call, and it was the first: it is as if nothing had been sent.
            for future in self._in_flight.values():
                future.give_up = math.inf
            self._take_back()
        elif not self._at_least_once:
            refused = set(self._refused)  # they were not stored
            for future in [each for each in self._in_flight.values() if each not in refused]:
                self._settle(future, None, lost_ack(error))
        self._settled.wake()
        progress, self._progress = self._progress, False
        return progress

    def _refuse_all(self, error: RpcError) -> None:
        """The server has refused the call, so it has stored nothing of it."""
        if not self._at_least_once:
            for future in self._in_flight.values():
                future.give_up = math.inf
        self._take_back()
        self._fail_all(error)

    def _fail_all(self, error: RpcError) -> None:
        for future in list(self._in_flight.values()):
            self._settle(future, None, lost_ack(error))
        for queue in self._queues.values():
            self._unsent.extend(queue.restart([]))
        self._held = 0
        self._moving.clear()
        for future in self._unsent:
            # What came back from a lost call may have been stored.
            maybe = (self._at_least_once or self._numbered) and future.give_up != math.inf
            unknown = UnknownOutcomeError(error.code, error.message, may_have_run=True)
            self._settle(future, None, unknown if maybe else error)
        self._unsent.clear()
        self._refused = []
        self._settled.wake()

    def close(self, reason: str) -> None:
        """Take no more messages; what is not settled fails."""
        self._closed = True
        self._unacked.call_broke(reason)
        if self._last_refusal:
            reason += f" while the server refused them ({self._last_refusal})"
        if self.outstanding:  # the program has left the block by an exception, and may await no future
            logger.warning(
                "publisher of stream %r: %d messages have no ack and may be lost, because %s; call `flush` "
                "first to wait for them",
                self._stream,
                self.outstanding,
                reason,
            )
        self._fail_all(UnknownOutcomeError(StatusCode.CANCELLED, reason, may_have_run=True))
