"""Drives the pure core of a queue, for the tests in tests/core/queues."""

from __future__ import annotations

import itertools

from liftbridge.core.queues.core import QueueStateMachine
from liftbridge.core.queues.delays import SECOND
from liftbridge.core.queues.state import ClockReading, QueueState
from liftbridge.core.queues.stored import decode
from liftbridge.proto import queue_pb2 as pb


class Leader:
    """A queue with a log, a clock and a store."""

    def __init__(self, end: int, parts: dict[str, bytes] | None = None, max_open: int = 100_000) -> None:
        self.now, self.parts = ClockReading(0, 0), dict(parts or {})
        self.dues: dict[int, int] = {}
        self.offsets_read = 0
        self.keys = ""  # a letter for each offset: "-" for a job without a key, " " for a removed message
        state = decode(self.parts, self.now) if parts else QueueState()
        self.queue = QueueStateMachine(state, max_open, end, self.now)
        self._sequences = itertools.count(1)

    def successor(self):
        """The next leader, with what this one has stored."""
        new = Leader(0)
        new.keys = self.keys
        new.now, new.parts, new.dues, new.offsets_read = (
            self.now,
            dict(self.parts),
            self.dues,
            self.offsets_read,
        )
        new.queue = QueueStateMachine(
            decode(self.parts, self.now), self.queue.max_open, self.queue.end, self.now
        )
        return new

    def open(self, worker, credit=10, **fields):
        call = self.queue.open(pb.Open(worker=worker, **fields), self.now)
        self.send(call, credit=credit)
        self.write()
        return call

    def send(self, call, **fields):
        self.queue.handle(call, pb.WorkRequest(sequence=next(self._sequences), **fields), self.now)

    def write(self):
        written = self.queue.begin_write()
        self.parts.update(written)
        self.queue.end_write()
        return written

    def deliver(self):
        delivered = {}
        while plan := self.queue.plan_next_read():
            offsets = [
                offset for offset in range(plan.first, plan.stop) if self.keys[offset : offset + 1] != " "
            ]
            keys = [ord(key) - ord("-") for key in self.keys[plan.first : plan.stop] if key != " "]
            dues = {offset: self.dues[offset] for offset in offsets if offset in self.dues}
            self.offsets_read += len(offsets)
            for share in self.queue.offer(plan, plan.stop, offsets, dues, self.now, keys):
                delivered.setdefault(share.call.worker.id, []).extend(share.offsets)
        return delivered

    def wait(self, seconds, *alive):
        for _ in range(round(seconds * 10)):
            self.now = ClockReading(*(each + SECOND // 10 for each in self.now))
            for call in alive:
                self.send(call)
            self.queue.tick(self.now)


def started(*offsets, delivery=1):
    return [pb.Started(offset=offset, delivery=delivery) for offset in offsets]
