"""The order in which the calls of a connection send, while its window or its socket cannot take everything.

Live responses must not wait behind backlogs, and there are two places where they could:

- Among the calls that wait for room. `SendQueue` serves them by weighted fair queueing: the call that would
  have sent the least after its next write goes first. A call that has been quiet has credit, and small
  responses count little, so acks and subscriptions at the end of their logs overtake those that replay.
- Behind bytes that are already written, whose order is fixed. `UnsentLimit` keeps these few, in the send
  buffer and in the kernel, by the rate at which the socket takes them.

Invariants:
- No call starves: every write moves the position at which later responses join the queue.
- While there is room and a call waits, some call has been woken, and will pass the room on.

Tests: tests/net/rpc/test_rpc_send_queue.py, tests/virtual/test_virtual_far_readers.py.
"""

from __future__ import annotations

import itertools
import math
from bisect import bisect_left, insort
from dataclasses import dataclass

import trio

from liftbridge.native._wire import STREAM_CHUNK, ConnectionFlowControl
from liftbridge.net.sockets import SocketConnection
from liftbridge.protocol import http2

from .limits import KIB, MIB

_QUIET_SECONDS = 0.05  # longer than a call with a backlog needs to read its next response
_QUIET_CREDIT = 1 * MIB  # lets a quiet call send one large message ahead of the busy ones
_SMALL_RESPONSE = 128 * KIB  # half of what a subscription with a backlog reads at a time
_SMALL_WEIGHT = 32

_MIN_UNSENT = 16 * KIB
_FIRST_UNSENT = 1 * MIB  # only a measured rate raises the limit above this
# More than the kernel buffers by default, so that the limit causes no extra wakeups on the fastest links.
_MAX_UNSENT = 8 * MIB
_UNSENT_SECONDS = 0.025  # enough that the socket does not run dry while a busy server does other work
_RATE_SECONDS = 0.1  # the period over which the socket's rate is averaged
_LIMITS_BEFORE_GROWTH = 4


class UnsentLimit:
    """Limits a connection's send buffer, and the kernel's, to what its socket takes in `_UNSENT_SECONDS`.

    The limit shrinks only while the socket is full, so a fast link is never written in small pieces.
    """

    def __init__(self, flow: ConnectionFlowControl, transport: SocketConnection) -> None:
        self._flow = flow
        self._transport = transport
        self._recent = 0.0  # a moving sum of the bytes that were sent within `_RATE_SECONDS`
        self._counted = 0
        self._counted_at = -math.inf
        self._sent_without_waiting = 0
        self._set(_FIRST_UNSENT)

    def adapt(self, now: float) -> None:
        """Adapt to what has been sent since the last call. The send buffer must just have been flushed."""
        flow = self._flow
        sent = flow.sent - self._counted
        self._recent = self._recent * math.exp((self._counted_at - now) / _RATE_SECONDS) + sent
        self._counted = flow.sent
        self._counted_at = now
        limit = flow.max_queued
        if self._transport.output.queued:
            self._sent_without_waiting = 0
            wanted = int(self._recent / _RATE_SECONDS * _UNSENT_SECONDS)
            wanted = max(_MIN_UNSENT, min(wanted, _MAX_UNSENT))
            if not limit / 2 < wanted < limit * 2:
                self._set(wanted)
        elif limit < _FIRST_UNSENT:
            # The rate says nothing here: on a busy server, the limit itself can be what holds it down.
            self._sent_without_waiting += sent
            if self._sent_without_waiting >= _LIMITS_BEFORE_GROWTH * limit:
                self._sent_without_waiting = 0
                self._set(min(2 * limit, _FIRST_UNSENT))

    def lift(self) -> None:
        """Remove the limit. `adapt` must not be called afterwards."""
        self._flow.max_queued = http2.MAX_WINDOW
        self._transport.limit_unsent(0)

    def _set(self, limit: int) -> None:
        self._flow.max_queued = limit
        self._transport.limit_unsent(limit)


@dataclass(slots=True)
class QueuedResponse:
    """The place in a `SendQueue` of the messages that a call is sending.

    Attributes:
        position: The weighted bytes that the call has sent, on a scale that all calls share.
    """

    position: float
    weight: int
    written_at: float = -math.inf


class SendQueue:
    """The calls of a connection that wait for room to send.

    Args:
        write_buffer: The size of the send buffer.
        limits_unsent: Whether the connection has an `UnsentLimit`.
    """

    def __init__(
        self,
        flow: ConnectionFlowControl,
        transport: SocketConnection,
        write_buffer: int,
        *,
        limits_unsent: bool,
    ) -> None:
        self._flow = flow
        self._output = transport.output
        self._write_buffer = write_buffer
        self._limit = UnsentLimit(flow, transport) if limits_unsent else None
        self._now = trio.lowlevel.current_clock().current_time
        self._front = 0.0  # the position of the calls that send without pause
        self._numbers = itertools.count()
        self.waiting: list[tuple[float, int, trio.Event]] = []
        """The calls in the order of their turns."""

    def use_whole_buffer(self, write_buffer: int) -> None:
        """End the `UnsentLimit`, for a connection whose only call limits what it sends by itself."""
        self._write_buffer = write_buffer
        if self._limit is not None:
            self._limit.lift()
            self._limit = None

    def place(self, size: int, previous: QueuedResponse | None) -> QueuedResponse:
        """Return the place of a response of `size` bytes, whose call has sent `previous` before."""
        weight = _SMALL_WEIGHT if size < _SMALL_RESPONSE else 1
        if previous is None or self._now() > previous.written_at + _QUIET_SECONDS:
            return QueuedResponse(self._front - _QUIET_CREDIT, weight)
        if size < _SMALL_RESPONSE:
            return QueuedResponse(previous.position, weight)
        return QueuedResponse(max(previous.position, self._front), weight)

    async def wait_for_turn(self, response: QueuedResponse, rest: int) -> None:
        """Wait for room to send some of the `rest` of a response. The caller must check for room again."""
        turn = trio.Event()
        end = self._start(response) + min(rest, STREAM_CHUNK) / response.weight
        entry = end, next(self._numbers), turn
        insort(self.waiting, entry)
        self._output.when_sent(self._on_sent)
        self.pass_on()
        try:
            await turn.wait()
        except BaseException:
            if turn.is_set():
                self.pass_on()
            else:
                del self.waiting[bisect_left(self.waiting, entry)]
            raise

    def on_written(self, response: QueuedResponse, size: int) -> None:
        """Move a response back by the `size` bytes that it has written and flushed, and pass the room on."""
        start = self._start(response)
        cost = size / response.weight
        response.position = start + cost
        response.written_at = now = self._now()
        self._front = max(start, self._front + cost / (len(self.waiting) + 1))
        if self._limit is not None:
            self._limit.adapt(now)
        self.pass_on()

    def pass_on(self) -> None:
        """Wake the first call if there is room. A call that leaves its turn unused must call this."""
        if self.waiting and self._flow.send_room() > 0:
            self.waiting.pop(0)[2].set()

    def wake_all(self) -> None:
        """Let every call check whether it has ended."""
        while self.waiting:
            self.waiting.pop()[2].set()

    def _start(self, response: QueuedResponse) -> float:
        return max(response.position, self._front - _QUIET_CREDIT)

    def _on_sent(self) -> None:
        # Wait until the buffer is half empty. Filling every small gap would produce ever smaller frames.
        if self._output.queued <= min(self._write_buffer, self._flow.max_queued) // 2:
            self.pass_on()
        if self.waiting:
            self._output.when_sent(self._on_sent)
