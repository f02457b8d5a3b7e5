"""Skips the copies that nobody would receive, without reading them.

A busy partition is traced (`net/nats/traces.py`). If only its own replicas listen, it is *unheard*: it sends
nothing, and each later trace moves its position. Once a trace finds a subscriber, the partition sends what
was committed since the previous one, and is traced again with backoff.

Half of what NATS does for a copy is to deliver it back to its leader, which drops it. The connection that
receives the partitions' messages has this *echo* turned off. It cannot take all copies, because NATS may
route them to another stream on this server. So a large backlog is traced too, and takes that connection if
the trace finds only ordinary subscribers.

Invariants:
- A copy is skipped, or sent without an echo, only because of a trace that was sent after its commit.
- Without a result, the copies are sent.
- Nothing is skipped while another stream records the subject, because that may be about to subscribe.

Tests: tests/system/server/test_server_interest.py, tests/virtual/test_virtual_interest.py.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import trio

from liftbridge.broker.partitions.copies.reader import CopyReader
from liftbridge.broker.partitions.copies.recorders import RecorderWatcher
from liftbridge.broker.partitions.copies.report import CopyReport
from liftbridge.net.nats.connection import NatsConnection
from liftbridge.net.nats.traces import SubjectTracer
from liftbridge.net.sockets import ReadCycle
from liftbridge.util.wakeup import Wakeup

# The pause between rounds of traces, which is also how long a new subscriber waits. It grows with the number
# of partitions, so that traces take only one or two percent of a processor.
MIN_INTERVAL = 0.1
INTERVAL_PER_PARTITION = 0.02
MAX_INTERVAL = 1.0
FIRST_TRACE_DELAY = 0.5
MAX_TRACE_DELAY = 8.0
MIN_ECHO_FREE_MESSAGES = 256  # the echoes of fewer cost less than a trace


class InterestWatcher:
    """Decides for all partitions of a server whether anybody listens. Its owner runs the task `run`.

    Arguments:
        wait_usable: waits until NATS responds, and its subscribers have had time to reconnect.
    """

    def __init__(
        self,
        tracer: SubjectTracer,
        connection: NatsConnection,
        recorders: RecorderWatcher,
        report: CopyReport,
        read_cycle: ReadCycle,
        wait_usable: Callable[[], Awaitable[None]],
    ) -> None:
        self._tracer = tracer
        self._connection = connection
        self._recorders = recorders
        self._report = report
        self._read_cycle = read_cycle
        self._wait_usable = wait_usable
        self._unheard = _Queue()
        self._doubtful = _Queue()
        self._large_backlogs = _Queue(has_pauses=False)
        self._polled = _Queue()  # those without copies, or without a lease

    def defer(self, reader: CopyReader, now: float) -> bool:
        """Queue a partition for a trace or a poll if needed. Returns whether it must wait to be woken."""
        if not (reader.is_copied and reader.has_lease):
            self._polled.add(reader)
            return True
        if reader.is_refused or not reader.is_busy(now) or self._recorders.of(reader):
            reader.unheard_interruptions = reader.echo_free_end = -1
        elif reader.unheard_interruptions >= 0:
            self._unheard.add(reader)
            return True
        elif 0 <= reader.echo_free_end <= reader.sent <= reader.end - MIN_ECHO_FREE_MESSAGES:
            self._large_backlogs.add(reader)
            return True
        elif now >= reader.next_trace:
            self._doubtful.add(reader)
        return False

    def forget(self, reader: CopyReader) -> None:
        for queue in (self._unheard, self._doubtful, self._large_backlogs, self._polled):
            queue.readers.pop(reader, None)

    def hurry(self) -> None:
        """End the pause before the next round."""
        self._unheard.pause.cancel()
        self._polled.pause.cancel()

    async def run(self) -> None:
        """Trace until cancelled. A subject whose reports never come must not delay the unheard ones."""
        async with trio.open_nursery() as tasks:
            for queue in (self._unheard, self._doubtful, self._large_backlogs):
                tasks.start_soon(queue.serve, self._trace)
            tasks.start_soon(self._polled.serve, self._poll)

    async def _poll(self, readers: list[CopyReader]) -> None:
        with self._read_cycle:
            for reader in readers:
                if not reader.is_copied:
                    reader.advance(reader.end)
                    reader.confirm(reader.end)
                reader.wake()

    async def _trace(self, readers: list[CopyReader]) -> None:
        """Skip what these partitions have committed so far, if nobody listens."""
        await self._wait_usable()
        interruptions = self._connection.interruptions
        questions = [(reader, reader.subject, reader.end) for reader in readers]
        receivers = await self._tracer.find_receivers({subject.encode(): None for _, subject, _ in questions})
        with self._read_cycle:
            for reader, subject, end in questions:
                if not reader.is_active:
                    continue
                groups = receivers[subject.encode()]
                is_current = interruptions == self._connection.interruptions and subject == reader.subject
                is_harmless = groups is not None and is_current and self._are_own(reader, groups - {""})
                reader.echo_free_end = max(end, reader.echo_free_end) if is_harmless else -1
                if is_harmless and "" not in (groups or ()):
                    self._skip(reader, end)
                else:
                    reader.unheard_interruptions = -1
                    reader.trace_delay = min(2 * reader.trace_delay or FIRST_TRACE_DELAY, MAX_TRACE_DELAY)
                    reader.next_trace = trio.current_time() + reader.trace_delay
                reader.wake()

    def _skip(self, reader: CopyReader, end: int) -> None:
        self._report.check_overtaken(reader)
        self._report.saved += max(end - reader.sent, 0)
        reader.unheard_interruptions = self._connection.interruptions
        reader.trace_delay = 0
        reader.advance(end)
        reader.confirm(end)

    def _are_own(self, reader: CopyReader, groups: set[str]) -> bool:
        """Return whether all these queue groups would discard the copies of a partition.

        A replica's group is `<stream>.<partition>.<random>`, and that of shared subscriptions is
        `<stream>.<random>`. All partitions of a stream discard its plain copies.
        """
        stream = reader.replica.stream
        own = str(stream.stream_id)
        if self._recorders.of(reader):
            return False
        if stream.settings.nats_plain:
            return all(group.startswith(f"{own}.") for group in groups)
        return all(
            group.rpartition(".")[0] in (own, f"{own}.{reader.replica.metadata.id}") for group in groups
        )


class _Queue:
    """Partitions that are handled together, with a pause between the rounds."""

    def __init__(self, *, has_pauses: bool = True) -> None:
        self._has_pauses = has_pauses
        self.readers: dict[CopyReader, None] = {}
        self.pause = trio.CancelScope()
        self._has_readers = Wakeup()

    def add(self, reader: CopyReader) -> None:
        self.readers[reader] = None
        self._has_readers.wake()

    async def serve(self, handle: Callable[[list[CopyReader]], Awaitable[None]]) -> None:
        while True:
            while not self.readers:
                await self._has_readers.wait()
            readers = list(self.readers)
            self.readers.clear()
            try:
                await handle(readers)
            except Exception:
                self.readers |= dict.fromkeys(readers)  # nothing else would wake them
                raise
            seconds = min(max(INTERVAL_PER_PARTITION * len(readers), MIN_INTERVAL), MAX_INTERVAL)
            with trio.CancelScope() as self.pause:
                await trio.sleep(seconds if self._has_pauses else 0)
