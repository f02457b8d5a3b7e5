"""What a replica holds as a standby: the no-ack messages from NATS, matched with its log.

A follower's buffer holds what the log lacks, so that it is not lost with the leader. A leader's holds new
messages while older ones are recovered. `core/replication/standby.py` has the rules, and `nats_intake.py`
owns the buffer and the subscriptions.

Invariant: while the replica listens, the buffer learns of every record that is appended or truncated.

Tests: tests/virtual/test_virtual_standby.py.
"""

from __future__ import annotations

import sys

import trio

from liftbridge.broker.partitions.replica.replica_log import ReplicaLog
from liftbridge.core.replication.standby import StandbyState
from liftbridge.log import LogError, ReceivedBatches
from liftbridge.native._wire import StandbyBuffer, StandbyMemory

# How many of the newest messages a new leader checks to find out whether the stream gets no-ack messages.
EXAMINED_MESSAGES = 100


class Standby:
    """The messages that one replica holds.

    Attributes:
        is_for_no_ack: whether the stream gets no-ack messages. If not, the buffer exists only to merge the
            messages of two leaders during a transfer.
        must_announce: whether this leader has stored a no-ack message since it last told the stream's
            replicas.
        alignment_generation: increases when this leader may have stored messages twice, or has skipped some.
        last_asked: on a leader, when each replica last asked for a checkpoint.
        complete_followers: on a leader, the standbys that are complete.
        listened_at: on a leader, when a replica was last known to be a complete standby.
        held_since: on a leader, a time before the arrival of all held messages, in ns since the epoch.
    """

    def __init__(self, replica: ReplicaLog, memory: StandbyMemory) -> None:
        self._replica = replica
        self.buffer = StandbyBuffer(memory)
        self.state = StandbyState(self.buffer)
        self.is_for_no_ack = False
        self.must_announce = False
        self.alignment_generation = 0
        self.last_asked: dict[str, float] = {}
        self.complete_followers: set[str] = set()
        self.listened_at = trio.current_time()
        self.held_since = 0
        self._covered_until: float | None = None
        self._position_at_hold = 0
        self._evicted_at_hold = 0

    def reset(self) -> None:
        """Forget all messages."""
        self.buffer.clear()
        self.alignment_generation = 0
        self.last_asked.clear()
        self.complete_followers.clear()
        self.mark_incomplete()

    def mark_incomplete(self) -> None:
        """Require a new alignment of the buffer, because it has missed messages."""
        self.state = StandbyState(self.buffer)

    def forget_duplicates(self) -> None:
        self.buffer.forget_duplicates(self._replica.log.deduplication, self._replica.high_watermark + 1)

    # -- on a follower

    def match(self, received: ReceivedBatches, count: int) -> bool:
        """Match the appended records of the leader's last `count` batches with the held messages.

        Returns False if records are missing from the batches, because those may belong to held messages.
        """
        numbers = range(received.number - count, received.number)
        offsets = received[numbers[-1]][1] - received[numbers[0]][0]
        has_gaps = offsets > sum(map(received.records, numbers))
        if has_gaps or (fingerprints := received.fingerprints(numbers[0])) is None:
            return False
        self.buffer.add_records(fingerprints, self._replica.log.next_offset)
        return True

    def commit(self) -> tuple[int, int] | None:
        """Drop the committed messages. Returns the period of any messages that the leader has missed."""
        missed = self.state.commit(self._replica.high_watermark + 1)
        self._covered_until = self.state.covered_until or self._covered_until
        return missed

    def take_covered_until(self) -> int | None:
        """Return and clear the time, in ns, up to which the old leader has provably stored everything."""
        until = self._covered_until
        self._covered_until = None
        if until is None:
            return None
        return self._replica.services.clock() - int((trio.current_time() - until) * 1e9)

    # -- on a leader

    def begin_holding(self, since_ns: int) -> None:
        self.held_since = since_ns
        self.listened_at = trio.current_time()  # the standbys need a moment to find a new leader
        self._position_at_hold = self.buffer.position
        self.forget_overflow()

    def forget_overflow(self) -> None:
        self._evicted_at_hold = self.buffer.evicted

    @property
    def has_overflowed(self) -> bool:
        """Whether messages were dropped for lack of memory since `begin_holding` or `forget_overflow`."""
        return self.buffer.evicted > self._evicted_at_hold

    def prepare_replay(self) -> None:
        """Adjust the buffer so that its unmatched messages are exactly those that have to be stored."""
        self.forget_duplicates()
        if self.buffer.has_doubts:
            self.alignment_generation += 1
            self.buffer.repeat_newest()

    def take_older(self, *, is_whole: bool) -> bytes:
        """Remove and return the messages that must be stored before those that the old leader has sent.

        The caller has just passed the old leader's messages to `SinkDirector.cancel_held`. If the old
        leader's buffer is complete (`is_whole`), anything among them that only we received was in its
        uncommitted tail. Replay that first too.
        """
        if not self.state.is_complete:
            return b""
        first = self.buffer.position_of(self._replica.log.next_offset)
        if first is None:
            first = self._position_at_hold
        elif is_whole:
            first = max(first, min(self._position_at_hold, self.buffer.newest_match()))
        return self.buffer.take(first, sys.maxsize)


def ends_with_no_ack(replica: ReplicaLog, messages: int = EXAMINED_MESSAGES) -> bool:
    """Return whether a log's newest `messages` include a no-ack one. Reads only the page cache."""
    log = replica.log
    if log.start_offset == log.next_offset:
        return False
    try:
        first = max(log.start_offset, log.next_offset - messages)
        payload, _ = log.reader.read_batches(first, 0, nowait=True)
        return bool(ReceivedBatches(payload, 0).fingerprints(0))
    except (OSError, LogError, ValueError):  # the next such message makes the followers listen
        return False
