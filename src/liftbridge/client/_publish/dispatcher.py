"""Sending of a publisher's messages, each on the call that suits it.

The main call goes to any server. Messages with sequence numbers use a call to their partition's leader
instead, as long as that works (`calls.py`). A partition switches to that call only when its earlier messages
are acked, which keeps them in order.

The server reports a rejected message by its correlation id and keeps the call open. A request above its size
limit, however, ends the whole call, and all messages in flight lose their acks. A large message that is
bigger than every message acknowledged so far is therefore sent in a separate call, while nothing else
is in flight.
"""

from __future__ import annotations

import math
from collections import defaultdict
from functools import partial
from itertools import repeat

import anyio
import anyio.lowlevel

from liftbridge.client._connections.routing import RpcRouter
from liftbridge.client._publish import per_message
from liftbridge.client._publish.calls import LeaderPublishCallPool, MainCallState, PublishCall
from liftbridge.client._publish.encoding import RequestEncoder
from liftbridge.client._publish.future import PublishFuture
from liftbridge.client._publish.outbox import Outbox, PublisherSettings
from liftbridge.client._publish.partitioners import PartitionChooser
from liftbridge.client._publish.producers import PartitionSendQueue
from liftbridge.client._publish.single import publish_one
from liftbridge.client._publish.timeouts import AckTimeouts
from liftbridge.client.errors import Reason, RpcError
from liftbridge.client.values import AckPolicy

_WRITE_BYTES = 256 * 1024  # other tasks run after this many bytes of messages
_BATCH_MESSAGES = 250  # few enough that client and server work on different batches at the same time
_SAFE_MESSAGE_BYTES = 1 << 20  # safely below the servers' default request limit of 4 MiB
_MAX_NUMBERED_IN_FLIGHT = 50_000  # servers remember the offsets of a producer's last 65,536 messages
_NUMBERS_POLL_INTERVAL = 1.0


class Dispatcher:
    """Takes the unsent messages from a publisher's outbox, and sends them."""

    def __init__(
        self,
        router: RpcRouter,
        settings: PublisherSettings,
        outbox: Outbox,
        main: MainCallState,
        partitions: PartitionChooser,
        timeouts: AckTimeouts,
        leaders: LeaderPublishCallPool,
        encoder: RequestEncoder,
    ) -> None:
        self._router = router
        self._settings = settings
        self._outbox = outbox
        self._main = main
        self._partitions = partitions
        self._timeouts = timeouts
        self._leaders = leaders
        self._encoder = encoder
        self._safe_bytes = _SAFE_MESSAGE_BYTES
        # When to recheck whether the cluster supports sequence numbers, which an upgrade may enable.
        self._next_numbers_check = math.inf if outbox.numbered or settings.policy is AckPolicy.NONE else 0.0

    def isolate_large_messages(self) -> None:
        """From now on, send separately any message that is larger than all acknowledged ones."""
        self._safe_bytes = 0

    async def send(self, call: PublishCall) -> None:
        """Send messages for as long as the main call lasts, and raise RpcError when it ends."""
        unsent = self._outbox.unsent
        no_acks = self._settings.policy is AckPolicy.NONE
        while True:
            if self._main.is_renewing and not no_acks:
                # Send nothing more with the expired token; `end_for_renewal` ends the call once all sent
                # messages have a response.
                await anyio.sleep_forever()
            while self._main.is_renewing or not unsent:
                if self._main.is_ending or self._main.is_renewing:
                    await call.rpc.send(b"", last=True)
                    await self._timeouts.wait(anyio.sleep_forever)
                    raise RpcError.of(Reason.UNAVAILABLE, "the server did not end the publish call in time")
                await self._outbox.wait_for_work()
            if not self._outbox.numbered and anyio.current_time() >= self._next_numbers_check:
                await self._begin_numbering()
                continue
            self._partitions.expire()
            max_size = max(self._safe_bytes, self._outbox.largest_acked)
            if unsent[0].bytes > max_size:
                await self._send_alone()
                continue
            if self._outbox.numbered:
                await self._send_numbered(call, max_size)
            else:
                await self._send_unnumbered(call, max_size)
            if unsent:
                await anyio.lowlevel.checkpoint()

    async def _begin_numbering(self) -> None:
        """Switch to sequence numbers if the cluster now supports them."""
        if not await self._router.takes_numbers():
            self._next_numbers_check = anyio.current_time() + _NUMBERS_POLL_INTERVAL
            return
        # Let the messages without sequence numbers finish first, because resending them could store
        # duplicates.
        while self._outbox.in_flight:
            await self._outbox.settled.wait()
        self._outbox.numbered = True
        self._outbox.refused = []

    def _take(self, largest: int) -> list[PublishFuture]:
        """Dequeue the messages for one write, up to the first one with more than `largest` bytes."""
        return per_message.take_unsent(self._outbox.unsent, _WRITE_BYTES, largest)

    async def _send_unnumbered(self, main: PublishCall, largest: int) -> None:
        """Send the next messages singly on the main call."""
        futures = self._take(largest)
        data = b"".join(self._encoder.singly(futures, repeat(b"")))
        upload = self._timeouts.start(futures, self._router.tasks.now())
        if self._settings.policy is AckPolicy.NONE:
            self._settle_without_acks(futures)
        else:
            self._outbox.put_in_flight(futures)
        await main.rpc.send(data, upload=upload)

    def _settle_without_acks(self, futures: list[PublishFuture]) -> None:
        outbox = self._outbox
        remembering = self._router.renews_token
        for future in futures:
            if remembering:
                outbox.fire_and_forget.remember(future)
            outbox.bytes -= future.bytes
            per_message.settle(future, None, None, 0)
        outbox.outstanding -= len(futures)
        outbox.fire_and_forget.count_unconfirmed(len(futures))
        self._router.leaders.avoid(self._settings.stream)
        outbox.settled.wake()

    async def _send_numbered(self, main: PublishCall, largest: int) -> None:
        """Send the next messages, each to the leader of its partition or on the main call."""
        outbox = self._outbox
        while len(outbox.in_flight) >= _MAX_NUMBERED_IN_FLIGHT:
            await outbox.settled.wait()
        now = self._router.tasks.now()
        # Under a quota, the first ack of a batch would have to wait for its last message.
        batch_size = 1 if self._timeouts.is_throttled(now) else _BATCH_MESSAGES
        # Encode everything before the first wait, during which a message could get its result.
        requests: dict[PublishCall, list[bytes]] = defaultdict(list)
        sent: list[PublishFuture] = []
        for taken in per_message.by_partition(self._take(largest)):
            queue = self._route(taken[0])
            futures = queue.hold_behind_gap(taken, now)
            if queue.stopped:
                queue.held += futures
                outbox.held += len(futures)
            elif futures:
                call = main if queue.leader is None else self._leaders.call_to(queue.leader)
                requests[call] += call.encode(queue, futures, now, batch_size)
                sent += futures
        if not sent:
            return
        outbox.put_in_flight(sent)
        upload = self._timeouts.start(sent, now)
        for call, parts in requests.items():
            data = b"".join(parts)
            await (
                main.rpc.send(data, upload=upload) if call is main else self._leaders.send(call, data, upload)
            )

    def _route(self, future: PublishFuture) -> PartitionSendQueue:
        """Return the send queue of a message's partition.

        If the partition's messages should now go to a different server, the queue is redirected. If it is
        still waiting for responses from the old server, it is stopped until they arrive.
        """
        queue = self._outbox.queue_of(future)
        leader = self._router.leaders.connection(self._settings.stream, future.partition)
        if leader is not queue.leader and not queue.stopped:
            if queue.answered:
                queue.leader = leader
            else:
                queue.stopped = True
                self._outbox.moving.add(future.partition)
                self._outbox.refusal.wake()  # the pipeline restarts the queue if no acks arrive
        return queue

    async def _send_alone(self) -> None:
        """Publish the next message in a separate call, because it may exceed the server's size limit."""
        if self._outbox.in_flight or self._outbox.held:
            await self._outbox.settled.wait()
            return  # another message may be the next one now
        future = self._outbox.unsent.popleft()
        future.give_up = min(future.give_up, anyio.current_time() + self._settings.retry_timeout)
        self._outbox.in_flight[future.correlation_id] = future
        left = max(future.give_up - anyio.current_time(), 0.001)
        future.deadline = math.inf
        may_resend = self._settings.at_least_once or self._outbox.numbered
        fields = None
        if self._outbox.numbered:
            queue = self._outbox.queue_of(future)
            queue.leader = None  # otherwise the end of the leader's call could resend this message as well
            fields = partial(queue.fields, future)
        try:
            ack = await publish_one(
                self._router,
                self._encoder.request(future),
                self._settings.policy,
                future.partition,
                timeout=self._settings.ack_timeout,
                retry_timeout=left if may_resend else self._settings.ack_timeout,
                pause=self._settings.options.retry_pause,
                at_least_once=self._settings.at_least_once,
                fields=fields,
                may_be_stored=future.number >= 0 or future.may_be_stored,
                stream=self._settings.stream,
                excludes_upload=True,
            )
        except RpcError as error:
            self._outbox.settle(future, None, error)
        else:
            self._outbox.largest_acked = max(self._outbox.largest_acked, future.bytes)
            self._outbox.settle(future, ack)
        self._outbox.settled.wake()
