"""Keeps a slow NATS subscriber from delaying the streams that it does not read.

While a subscriber's buffer in NATS is three quarters full, NATS slows down every connection that publishes to
it, to as little as 6.5 MB/s. Whatever is queued on such a connection waits too: the messages of other
streams, and the PINGs, traces and probes of the server itself.

So once a connection is stalled (`stalls.py`), the queue moves from the socket into this process, where each
stream has its own (`backlog.py`). The streams then send in *turns* of about 10 ms. A turn has a PING before
and after it, and the time between their PONGs shows whether NATS stalls that stream. Stalled streams send one
at a time, and all others at once, so these wait for about one turn. This needs no further connections.

Invariants:
- Each kind of traffic of a stream keeps its order. Streams can overtake each other.
- A PING overtakes whatever is waiting. To prove that NATS has a publish, it must follow `send_waiting` or
  `wait_written`.
- Nothing waits unless the pacer is active. When it stops, it sends everything.
- A stream's backlog may be as large as what all of them together leave free of `MAX_WAITING`, or of
  `MAX_HELD_BACK` once it is held back.

Tests: tests/virtual/test_virtual_slow_subscribers.py, tests/system/server/test_server_slow_subscribers.py.
"""

from __future__ import annotations

import logging
import math
import sys
from collections import deque
from collections.abc import Awaitable, Callable, Container
from operator import attrgetter
from typing import NamedTuple

import trio

from liftbridge.native._wire import NatsPacerBase
from liftbridge.net.nats.backlog import (
    MIN_TURN_BYTES,
    STALLED_RATE,
    SUSPECTED_SECONDS,
    TURN_SECONDS,
    Backlog,
    Speed,
    Traffic,
    Waiting,
)
from liftbridge.net.nats.link import LinkSet, NatsLink
from liftbridge.net.nats.stalls import StallDetector
from liftbridge.net.nats.subscriptions import PendingPing
from liftbridge.net.sockets import ReadCycle
from liftbridge.util.wakeup import Wakeup

MAX_WAITING = 128 << 20  # a fast stream has much in flight, and a refusal would slow it down
MAX_HELD_BACK = 32 << 20
CONGESTED_BYTES = 8 << 20
# With two turns in flight, one is on its way while NATS works on the other.
MAX_TURNS = 2
# Pacing ends this long after the last stalled turn that has left a backlog. It goes on while a stream is
# suspected, because each beginning delays all streams by what is queued on the connection at that time.
TRIAL_SECONDS = 1.0
LONG_STALL_SECONDS = 0.5


class _Turn(NamedTuple):
    backlog: Backlog
    speed: Speed
    size: int
    messages: int
    before: PendingPing
    after: PendingPing


class NatsPacer(NatsPacerBase):
    """Paces the publishes of one connection while it is stalled. Its owner runs the task `run`.

    Writers pass their publishes to `add` if `is_active` is set. Otherwise they write them, and call
    `count_written`.

    Attributes:
        mark_interval: The least number of seconds between two marks (`stalls.py`).
    """

    def __init__(self, links: LinkSet, read_cycle: ReadCycle, log: logging.Logger) -> None:
        self.mark_interval = 0.0
        self._next_mark = -math.inf
        self._unmarked = 0
        self._links = links
        self._read_cycle = read_cycle
        self._log = log
        self._detector = StallDetector()
        self._backlogs: dict[tuple[Traffic, str], Backlog] = {}
        self._ready: dict[Backlog, None] = {}  # those that are not empty, in the order of their last turns
        self._size = 0
        self._turns: deque[_Turn] = deque()
        self._sending: set[Backlog] = set()  # those with bytes in flight
        self._slow_turns = 0
        self._unknown_bytes = 0
        self._least_used = 0.0  # the value of `used` with which the last slow turn began
        self._active_until = -math.inf
        self._has_turns = Wakeup()
        self._turns_are_due = Wakeup()
        self._has_sent = Wakeup()

    # -- for writers

    def mark(self, size: int) -> None:
        self._unmarked += size
        if (now := trio.current_time()) < self._next_mark:
            return
        if (link := self._links.current) is not None:
            self._detector.add_mark(link.ping(), self._unmarked)
        self._unmarked = 0
        self._next_mark = now + self.mark_interval

    def add(self, traffic: Traffic, stream: str, waiting: Waiting) -> None:
        """Queue publishes for the turn of their stream. The caller must limit them, as with `admits`."""
        backlog = self._backlog(traffic, stream)
        if not backlog.size:
            backlog.used = max(backlog.used, self._least_used)  # idle time earns no credit
            self._ready[backlog] = None
        backlog.add(waiting)
        self._size += waiting.size
        if not self._read_cycle.before_end(self._begin_turns):
            self._turns_are_due.set()

    def admits(self, traffic: Traffic, stream: str) -> bool:
        """Return whether a stream may queue more, and count a refusal otherwise."""
        backlog = self._backlog(traffic, stream)
        limit = MAX_HELD_BACK if backlog.is_held_back(trio.current_time()) else MAX_WAITING
        has_room = backlog.size < max(limit - self._size, MIN_TURN_BYTES)
        backlog.refused += not has_room
        return has_room

    def has_backlog(self, traffic: Traffic, stream: str) -> bool:
        """Return whether what a stream has waiting would fill its next turn."""
        backlog = self._backlogs.get((traffic, stream))
        return backlog is not None and backlog.size >= backlog.turn_size

    async def wait_backlog_sent(self, traffic: Traffic, stream: str) -> None:
        while self.has_backlog(traffic, stream):
            await self._has_sent.wait()

    async def wait_written(self, traffic: Traffic, streams: Container[str]) -> None:
        """Wait until what these streams have waiting now is on the connection, and cannot be overtaken."""
        newest = [each.newest for each in self._ready if each.traffic is traffic and each.stream in streams]
        for waiting in newest:
            while not waiting.is_finished:
                await self._has_sent.wait()

    @property
    def is_congested(self) -> bool:
        """Whether much is waiting that no slow subscriber is known to hold back."""
        return (
            self._size >= CONGESTED_BYTES
            and self._size - sum(backlog.size for backlog in self.held_back()) >= CONGESTED_BYTES
        )

    async def wait_uncongested(self) -> None:
        while self.is_congested:
            await self._has_sent.wait()

    def send_waiting(self, traffic: Traffic) -> None:
        """Send one kind of traffic without waiting for turns. Do not call this in a read cycle."""
        if backlogs := [backlog for backlog in self._ready if backlog.traffic is traffic]:
            with self._read_cycle:
                for backlog in backlogs:
                    self._send(backlog, sys.maxsize)

    def held_back(self) -> list[Backlog]:
        now = trio.current_time()
        return [backlog for backlog in self._backlogs.values() if backlog.is_held_back(now)]

    def _backlog(self, traffic: Traffic, stream: str) -> Backlog:
        if (backlog := self._backlogs.get((traffic, stream))) is None:
            backlog = self._backlogs[traffic, stream] = Backlog(traffic, stream)
        return backlog

    # -- beginning and ending

    async def run(self, responds: Callable[[], Awaitable[bool]]) -> None:
        """Pace whenever the connection is stalled. `responds` is as in `StallDetector.wait_stalled`."""
        while True:
            await self._detector.wait_stalled(responds)
            if (link := self._links.current) is not None:
                self._log.debug("NATS reads this connection slowly, so the streams take turns")
                self.is_active = True
                try:
                    async with trio.open_nursery() as tasks:
                        tasks.start_soon(self._begin_turns_when_due)
                        await self._pace(link)
                        tasks.cancel_scope.cancel()
                finally:
                    self.stop()

    async def _pace(self, link: NatsLink) -> None:
        await self._drain(link)
        next_cleanup = trio.current_time() + SUSPECTED_SECONDS
        while self.is_active and (now := trio.current_time()) < self._active_until:
            if now >= next_cleanup:
                self._forget_idle(since=now - SUSPECTED_SECONDS)
                next_cleanup = now + SUSPECTED_SECONDS
            with trio.move_on_at(self._active_until):
                await (self._turns[0].after.answered.wait() if self._turns else self._has_turns.wait())
            while self._turns and self._turns[0].after.answered.is_set():
                self._end_turn(self._turns.popleft())
            with self._read_cycle:
                self._begin_turns()

    async def _drain(self, link: NatsLink) -> None:
        """Wait until NATS has read what was queued before the first turns, and decide how long to go on."""
        began = trio.current_time()
        queued = self._detector.queued_bytes()
        await link.ping().answered.wait()
        now = trio.current_time()
        self._active_until = now + TRIAL_SECONDS
        if now - began >= max(LONG_STALL_SECONDS, queued / STALLED_RATE):
            # NATS may have disconnected the subscriber by now, so that no turn will show whose it was.
            self._active_until = now + SUSPECTED_SECONDS
            for backlog in self._ready:
                backlog.suspected_at = now

    def _forget_idle(self, *, since: float) -> None:
        self._backlogs = {
            key: backlog
            for key, backlog in self._backlogs.items()
            if backlog.size or backlog.in_flight or backlog.active_at >= since
        }

    def stop(self) -> None:
        """Stop pacing. The connection calls this when it is lost, because the next one has no queue."""
        self.is_active = False
        for traffic in Traffic:
            self.send_waiting(traffic)
        self._backlogs.clear()
        self._turns.clear()
        self._sending.clear()
        self._slow_turns = self._unknown_bytes = 0
        self._has_turns.wake()

    # -- turns

    async def _begin_turns_when_due(self) -> None:
        while True:
            await self._turns_are_due.wait()
            with self._read_cycle:
                self._begin_turns()

    def _begin_turns(self) -> None:
        if (link := self._links.current) is None:
            return
        slow = []
        for backlog in list(self._ready):
            if backlog.speed is Speed.SLOW:
                slow.append(backlog)
                continue
            while backlog.size and self._may_send(backlog, link.round_trip):
                self._begin_turn(link, backlog)
        # Other streams wait for all slow turns in flight, so a second one has to be worth a round trip.
        max_slow_turns = MAX_TURNS if link.round_trip > TURN_SECONDS / 4 else 1
        while slow and self._slow_turns < max_slow_turns:
            backlog = min(slow, key=attrgetter("used"))
            self._least_used = backlog.used
            self._begin_turn(link, backlog)
            if not backlog.size:
                slow.remove(backlog)

    def _may_send(self, backlog: Backlog, round_trip: float) -> bool:
        """Return whether a stream that is not slow may begin a turn."""
        if backlog.speed is Speed.FAST:
            return backlog.in_flight < MAX_TURNS * backlog.turn_size
        # Those of unknown speed may all be slow, and so share one turn. Small amounts may exceed it.
        shared = MIN_TURN_BYTES * max(round_trip / TURN_SECONDS, 1)
        is_small = backlog.in_flight + backlog.size <= shared / (len(self._sending) + 1)
        return is_small or self._unknown_bytes < shared

    def _begin_turn(self, link: NatsLink, backlog: Backlog) -> None:
        before = link.ping()
        size, messages = self._send(backlog, backlog.turn_size)
        turn = _Turn(backlog, backlog.speed, size, messages, before, link.ping())
        link.writer.flush()  # otherwise the rest of this read cycle would count as time of the turn
        self._turns.append(turn)
        self._count_in_flight(turn, 1)
        self._has_turns.wake()

    def _count_in_flight(self, turn: _Turn, sign: int) -> None:
        turn.backlog.in_flight += sign * turn.size
        if turn.backlog.in_flight:
            self._sending.add(turn.backlog)
        else:
            self._sending.discard(turn.backlog)
        if turn.speed is Speed.SLOW:
            self._slow_turns += sign
        elif turn.speed is Speed.UNKNOWN:
            self._unknown_bytes += sign * turn.size

    def _send(self, backlog: Backlog, limit: int) -> tuple[int, int]:
        self._size -= backlog.size
        sent = backlog.send(limit)
        self._size += backlog.size
        del self._ready[backlog]
        if backlog.size:
            self._ready[backlog] = None
        self._has_sent.wake()
        return sent

    def _end_turn(self, turn: _Turn) -> None:
        backlog = turn.backlog
        self._count_in_flight(turn, -1)
        if turn.after.lost or (link := self._links.current) is None:
            return
        now = trio.current_time()
        was_held_back = backlog.is_held_back(now)
        seconds = turn.after.answered_at - turn.before.answered_at
        if not backlog.record_turn(turn.size, turn.messages, seconds, round_trip=link.round_trip, now=now):
            return
        if backlog.is_held_back(now):
            self._active_until = now + SUSPECTED_SECONDS
            if not was_held_back:
                text = "NATS takes the %s of stream %r slowly, probably because a subscriber is behind"
                self._log.warning(text, backlog.traffic.value, backlog.stream)
        elif backlog.size:
            self._active_until = max(self._active_until, now + TRIAL_SECONDS)
