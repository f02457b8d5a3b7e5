"""Throttles publish calls to the quotas of their clients and streams.

A message is delayed before it is sent to NATS or stored, so quotas also apply to messages without acks. While
a `PublishAsync` call is delayed, the server stops reading its requests, so HTTP/2 flow control blocks the
client. Other calls on the connection continue. A delayed unary call already holds its message in memory, so
the total size of such calls is limited.

Byte quotas count the size of the whole publish request.

Invariants:
- Quotas are the last step of the publish pipeline, so a message that an earlier step rejects is not charged.
  Otherwise any client could use up the quota of any stream.
- A call that is waiting for one stream's quota does not delay calls to other streams.
- A message that is refused because of a quota was not published.

Tests: tests/system/server/test_server_quotas.py, tests/virtual/test_virtual_quotas.py.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Collection

import trio

from liftbridge.broker.config import ServerConfig
from liftbridge.broker.quotas.buckets import TokenBucketQuota, max_wait
from liftbridge.native._wire import QuotaExceeded, QuotaMeter
from liftbridge.net.rpc import CallContext, RpcFailedError, RpcRequest, rpc_error
from liftbridge.proto import api_pb2
from liftbridge.protocol.grpc_messages import message_frame
from liftbridge.protocol.names import DELAYS_HEADER
from liftbridge.protocol.reasons import Reason

# The interval between such notifications.
NOTICE_INTERVAL = 0.25

Charge = tuple[TokenBucketQuota, str, int]
"""A charge against a quota: the quota, the client or stream that is charged, and the amount."""


def charge_of(wait: QuotaExceeded) -> Charge:
    """Return the charge for which the publish pipeline has stopped a call."""
    quota, owner, amount = wait.charge
    assert isinstance(quota, TokenBucketQuota), "`PublishQuotas.meter` has created the meter"
    return quota, owner, amount


class PublishQuotas:
    """The three quotas for publishers.

    Arguments:
        client_of: returns the client name to which a call is charged.

    Attributes:
        active: the quotas that are configured.
        refused: the number of unary calls that were rejected because they could not wait.
    """

    def __init__(self, config: ServerConfig, client_of: Callable[[CallContext], str]) -> None:
        quotas = config.quotas
        self.stream_bytes = TokenBucketQuota(
            "quotas.stream.publish.bytes", quotas.stream_publish_bytes, of_streams=True
        )
        of_clients = (
            TokenBucketQuota("quotas.client.publish.bytes", quotas.client_publish_bytes),
            TokenBucketQuota(
                "quotas.client.publish.messages", quotas.client_publish_messages, counts_messages=True
            ),
        )
        self.active = tuple(quota for quota in (*of_clients, self.stream_bytes) if quota.rate)
        self.refused = 0
        self._limits = config.limits
        self._client_of = client_of
        self._held: Counter[str] = Counter()  # bytes of the unary calls that wait, by client
        self._all_held = 0
        # A waiting request is in memory twice, and half of the budget stays free for other clients.
        self._max_held = config.limits.inflight_max_bytes // 4

    def meter(self, context: CallContext) -> QuotaMeter:
        """Return the step of the publish pipeline that charges the messages of a call."""
        return QuotaMeter(self.active, self._client_of(context), trio.current_time)

    async def wait(self, context: CallContext, size: int, streams: Collection[str], count: int = 1) -> None:
        """Wait until the quotas allow a unary call to publish `count` messages to `streams`.

        Raises RpcFailedError RESOURCE_EXHAUSTED if the call cannot wait, as in `take`.
        """
        for quota in self.active:
            for owner in streams if quota.of_streams else [self._client_of(context)]:
                await self.take(context, (quota, owner, count if quota.counts_messages else size), size)

    async def take(self, context: CallContext, charge: Charge, size: int) -> None:
        """Delay a unary call until one quota has capacity, and then charge that quota.

        `size` is the memory that the request occupies while it waits. Raises RpcFailedError
        RESOURCE_EXHAUSTED if the call's deadline comes first, or if the waiting requests already use too much
        memory.
        """
        quota, owner, amount = charge
        if quota.take_at_once(owner, amount):
            return
        client = self._client_of(context)
        if (
            self._held[client] >= self._limits.inflight_connection_max_bytes
            or self._all_held >= self._max_held
        ):
            raise self._refusal(charge, "too many messages are already waiting")
        self._hold(client, size)
        try:
            with trio.move_on_after(max_wait(context.deadline)) as waiting:
                await quota.take(owner, amount, context.peer)
        finally:
            self._hold(client, -size)
        if waiting.cancelled_caught:
            raise self._refusal(charge, "the message cannot wait beyond its deadline")

    def _hold(self, client: str, size: int) -> None:
        self._all_held += size
        self._held[client] += size
        if not self._held[client]:
            del self._held[client]

    def _refusal(self, charge: Charge, why: str) -> RpcFailedError:
        self.refused += 1
        text = f"{_explain(charge)}, and {why}; publish again"
        return rpc_error(Reason.PUBLISH_AGAIN, text, Reason.RESOURCE_EXHAUSTED)


def _explain(charge: Charge) -> str:
    """Return why a call waits."""
    quota, owner, _ = charge
    return quota.explain(owner)


class PublishThrottle:
    """The throttle for one `PublishAsync` call.

    On request, it notifies the client of delays, so that the client does not mistake late acks for lost ones.
    """

    def __init__(self, request: RpcRequest) -> None:
        self._request = request
        asked = any(name == DELAYS_HEADER for name, _ in request.context.metadata)
        self._notice_at = -math.inf if asked else math.inf

    async def take(self, charge: Charge, correlation_id: str) -> None:
        """Wait until the quota has capacity for one message, and then charge it.

        Meanwhile the client may be notified of the delay, with the message's `correlation_id`.
        """
        quota, owner, amount = charge
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._notify, charge, correlation_id)
            await quota.take(owner, amount, self._request.context.peer)
            nursery.cancel_scope.cancel()

    async def _notify(self, charge: Charge, correlation_id: str) -> None:
        while True:
            await trio.sleep_until(self._notice_at)
            delay = api_pb2.PublishDelay(reason=_explain(charge), correlationId=correlation_id)
            notice = message_frame(api_pb2.PublishResponse(delay=delay).SerializeToString())
            self._request.outlet.send_at_once(notice)  # dropped if the client is not reading
            self._notice_at = trio.current_time() + NOTICE_INTERVAL
