"""Drops the NATS copies that nobody would receive.

A busy partition is traced (`net/nats/traces.py`). If only its own replicas listen, it holds further copies
(`native/wire/copier.pxi`), and after `HOLD_SECONDS` another trace decides whether they are dropped or sent.
Once they are sent, the partition stops holding, and is traced again with backoff.

Invariants:
- A copy is dropped only because of a trace that was sent after its message had arrived.
- Without a result, the copies are sent.

Tests: tests/system/server/test_server_interest.py, tests/virtual/test_virtual_interest.py.
"""

from __future__ import annotations

import uuid
from collections.abc import Sequence

import trio

from liftbridge.native._wire import InterestWatcherBase, PartitionCopier
from liftbridge.net.nats.traces import SubjectTracer
from liftbridge.net.sockets import ReadCycle
from liftbridge.util.wakeup import Wakeup

HOLD_SECONDS = 0.08
EXAMINATION_INTERVAL = 0.2  # lets the partitions of a stream, which become busy one by one, share a round
FIRST_TRACE_DELAY = 0.5
MAX_TRACE_DELAY = 8.0


class InterestWatcher(InterestWatcherBase):
    """Decides for all partitions of a server whether they hold copies. Its owner runs the task `run`.

    The base class (`native/wire/copier.pxi`) counts what they hold, and calls `on_busy` and `wake`.
    """

    def __init__(self, tracer: SubjectTracer, read_cycle: ReadCycle) -> None:
        self._tracer = tracer
        self._read_cycle = read_cycle
        self._busy: dict[PartitionCopier, None] = {}
        self._has_busy = Wakeup()
        self._has_held = Wakeup()

    def on_busy(self, copier: PartitionCopier) -> None:
        if trio.current_time() >= copier.next_trace:
            self._busy[copier] = None
            self._has_busy.set()

    def wake(self) -> None:
        self._has_held.set()

    async def run(self) -> None:
        """Trace until cancelled. A subject whose reports never come must not delay those that hold copies."""
        async with trio.open_nursery() as tasks:
            tasks.start_soon(self._examine_busy)
            tasks.start_soon(self._settle_held)

    async def _examine_busy(self) -> None:
        while True:
            await self._has_busy.wait()
            busy, self._busy = list(self._busy), {}
            for copier in await self._settle(busy):
                copier.may_hold = True
            await trio.sleep(EXAMINATION_INTERVAL)

    async def _settle_held(self) -> None:
        while True:
            while not self.holding:
                await self._has_held.wait()
            with trio.move_on_after(HOLD_SECONDS):
                while not self.is_urgent():
                    await self._has_held.wait()
            for copier in await self._settle(list(self.holding)):
                copier.trace_delay = 0

    async def _settle(self, copiers: Sequence[PartitionCopier]) -> list[PartitionCopier]:
        """Drop or send what these copiers hold now, and return those whose subjects have no receiver."""
        if not copiers:
            return []
        questions = [(copier, copier.copy_subject, copier.held_end) for copier in copiers]
        receivers = await self._tracer.find_receivers({subject: None for _, subject, _ in questions})
        unheard = []
        with self._read_cycle:
            for copier, subject, held_end in questions:
                if (groups := receivers[subject]) is not None and _are_own(groups, copier):
                    copier.drop_held(held_end)
                    unheard.append(copier)
                else:
                    copier.may_hold = False
                    copier.send_held()
                    copier.trace_delay = min(2 * copier.trace_delay or FIRST_TRACE_DELAY, MAX_TRACE_DELAY)
                    copier.next_trace = trio.current_time() + copier.trace_delay
        return unheard


def _are_own(groups: set[str], copier: PartitionCopier) -> bool:
    """Return whether all these queue groups would discard the copies of a partition.

    A replica's group is `<stream>.<partition>.<random>`, and that of shared subscriptions is
    `<stream>.<random>`. All partitions of a stream discard its plain copies.
    """
    stream = str(uuid.UUID(bytes=copier.route.stream_id))
    owners = stream, f"{stream}.{copier.partition}"
    if copier.route.plain is not None:
        return all(group.startswith(f"{stream}.") for group in groups)
    return all(group.rpartition(".")[0] in owners for group in groups)
