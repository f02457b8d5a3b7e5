"""Slows down the calls that publish, to the quotas of their clients and streams.

A message waits before it is sent to NATS or stored, so quotas also hold for messages without acks. While
`PublishAsync` waits, the server takes no requests from it, and the window of its HTTP/2 stream stops the
client. Other calls on the connection go on. A unary call has delivered its message already, so the size of
those that wait is limited.

The size of a message is that of its request.

Invariants:
- A message counts for a stream only if the stream exists and the client may publish to it. Otherwise any
  client could use up the quota of any stream.
- A call that waits for a stream holds up no call to another stream.
- A message that is refused because of a quota was not published.

Tests: tests/server/test_server_quotas.py.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass

import trio

from liftbridge._wire import measure_request, measure_requests
from liftbridge.broker.config import Config
from liftbridge.broker.quotas.buckets import Quota
from liftbridge.grpc_messages import message_frame
from liftbridge.proto import api_pb2
from liftbridge.rpc import CallContext, Request, RpcFailedError, StatusCode, rpc_error

# Metadata of a PublishAsync call whose client wants to know when its messages wait.
DELAYS = "liftbridge-delays"
# How often that client is told.
NOTICE_SECONDS = 0.25
# A unary call waits for this part of its time at most, so that there is time for the ack or the refusal.
WAITING_PART = 0.8

Charge = tuple[Quota, str, int]
"""A quota, the client or stream, and the amount."""


@dataclass(frozen=True, slots=True)
class Slice:
    """Requests of a `PublishAsync` call that pass together. `first` is the correlation id of the first."""

    frames: memoryview
    charges: list[Charge]
    first: bytes


class PublishQuotas:
    """The three quotas for publishers.

    Arguments:
        client_of: returns the name under which a call counts.
        may_publish: whether a stream exists, and a call may publish to it.

    Attributes:
        refused: the number of unary calls that could not wait.
    """

    def __init__(
        self,
        config: Config,
        client_of: Callable[[CallContext], str],
        may_publish: Callable[[CallContext, str], bool],
    ) -> None:
        quotas = config.quotas
        self.client_bytes = Quota("quotas.client.publish.bytes", quotas.client_publish_bytes)
        self.client_messages = Quota("quotas.client.publish.messages", quotas.client_publish_messages)
        self.stream_bytes = Quota("quotas.stream.publish.bytes", quotas.stream_publish_bytes)
        self.refused = 0
        self._limits = config.limits
        self._client_of = client_of
        self._may_publish = may_publish
        self._held: Counter[str] = Counter()  # bytes of the unary calls that wait, by client
        self._all_held = 0

    def _charges(
        self, context: CallContext, size: int, count: int, streams: Iterable[tuple[str, int]]
    ) -> list[Charge]:
        client = self._client_of(context)
        charges = [(self.client_messages, client, count), (self.client_bytes, client, size)]
        charges += [(self.stream_bytes, stream, share) for stream, share in streams]
        return [charge for charge in charges if charge[0].rate]

    def _permitted(self, context: CallContext, sizes: Iterable[tuple[bytes, int]]) -> list[tuple[str, int]]:
        if not self.stream_bytes.rate:
            return []
        named = ((name.decode(), size) for name, size in sizes)
        return [(stream, size) for stream, size in named if self._may_publish(context, stream)]

    # -- unary calls

    def begin_at_once(self, context: CallContext, request: bytes, begin: Callable[[], bool]) -> bool:
        """Call `begin` for a serialized PublishRequest that does not have to wait. Returns False if it has
        to, or if `begin` declines. Nothing is counted then."""
        stream = measure_request(request)
        if stream is None:
            return False
        charges = self._charges(context, len(request), 1, self._permitted(context, [(stream, len(request))]))
        if any(quota.available(owner) < 0 for quota, owner, _ in charges) or not begin():
            return False
        for quota, owner, amount in charges:
            quota.charge(owner, amount)
        return True

    async def wait(self, context: CallContext, size: int, streams: Iterable[str], count: int = 1) -> None:
        """Wait until an admitted unary call may publish `count` messages to some streams.

        Raises RpcFailedError RESOURCE_EXHAUSTED if its deadline comes first, or too much waits.
        """
        now = trio.current_time()
        until = now + (context.deadline - now) * WAITING_PART
        client = self._client_of(context)
        for charge in self._charges(context, size, count, ((stream, size) for stream in streams)):
            quota, owner, amount = charge
            if quota.take_at_once(owner, amount):
                continue
            if (
                self._held[client] >= self._limits.inflight_connection_max_bytes
                or self._all_held >= self._limits.inflight_max_bytes
            ):
                raise self._refusal(charge, "too many messages wait already")
            self._hold(client, size)
            try:
                with trio.move_on_at(until) as waiting:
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
        # Clients know by the last words that nothing was stored.
        return rpc_error(StatusCode.RESOURCE_EXHAUSTED, f"{self.explain(charge)}, and {why}; publish again")

    def explain(self, charge: Charge) -> str:
        """Return why a call waits."""
        quota, owner, _ = charge
        kind = "stream" if quota is self.stream_bytes else "client"
        return f"{kind} {owner!r} is above its quota of {quota.rate} per second ({quota.key})"

    # -- PublishAsync

    def slices(self, context: CallContext, frames: bytes | bytearray | memoryview) -> Iterator[Slice]:
        """Cut a batch of requests into the pieces that wait together."""
        most_bytes = min(self.client_bytes.slice, self.stream_bytes.slice)
        rest = memoryview(frames)
        while rest:
            end, count, sizes, first = measure_requests(rest, most_bytes, self.client_messages.slice)
            if not count:  # no PublishRequest, for which the publisher ends the call
                yield Slice(rest, [], b"")
                return
            streams = self._permitted(context, sizes.items())
            yield Slice(rest[:end], self._charges(context, sum(sizes.values()), count, streams), first)
            rest = rest[end:]


class PacedCall:
    """Lets the requests of one `PublishAsync` call wait. A client that has asked for it is told why, so that
    it does not take the missing acks for lost ones."""

    def __init__(self, quotas: PublishQuotas, request: Request) -> None:
        self._quotas = quotas
        self._request = request
        asked = any(name == DELAYS for name, _ in request.context.metadata)
        self._notice_at = -math.inf if asked else math.inf

    def slices(self, frames: bytes | bytearray | memoryview) -> Iterator[Slice]:
        """Cut a batch of requests into pieces. Each needs `wait` before it is published."""
        return self._quotas.slices(self._request.context, frames)

    async def wait(self, piece: Slice) -> None:
        """Wait until a piece may be published."""
        for charge in piece.charges:
            quota, owner, amount = charge
            if not quota.take_at_once(owner, amount):
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self._tell, charge, piece.first)
                    await quota.take(owner, amount, self._request.context.peer)
                    nursery.cancel_scope.cancel()

    async def _tell(self, charge: Charge, first: bytes) -> None:
        while True:
            if self._notice_at <= trio.current_time():
                delay = api_pb2.PublishDelay(
                    reason=self._quotas.explain(charge), correlationId=first.decode()
                )
                notice = message_frame(api_pb2.PublishResponse(delay=delay).SerializeToString())
                self._request.outlet.send_at_once(notice)  # a client without room reads no notices either
                self._notice_at = trio.current_time() + NOTICE_SECONDS
            await trio.sleep_until(self._notice_at)
