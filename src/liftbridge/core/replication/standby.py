"""Decides when a replica that listens on NATS holds all that its log lacks, and what it may forget.

A listener adds the messages that it hears, and the records of its log, to a buffer that matches them
(`native/wire/standby.pxi`). It regularly *samples* the position of that buffer, after it has read all that
NATS has sent, and then asks the leader for a *checkpoint*: the end of its log after it has done the same.
Once that offset is committed, the leader has dealt with the messages before the sample, except for those that
NATS delivers later to one server than to the other.

A listener begins in the middle of the traffic, so records of messages that it never heard may cancel equal
later ones, which would lose them. Two checkpoints *align* it. It has heard the messages of all records after
the first, and matches again with only those. The second tells which of the remaining messages are stored.
Servers and NATS may lag for longer than usual, so the listener waits for the messages on their way after the
first, and the leader does before the second.

| what stays unmatched | is forgotten after | and means |
|---|---|---|
| a doubtful message | `USUAL_SKEW`; at once with the leader's NATS server | its record was ignored |
| another message | `MAX_SKEW` | the leader has missed it, which is a gap |
| a record | `MAX_SKEW` | this listener has missed a message, and aligns again |

Invariants:
- An unmatched message is forgotten only because of a committed checkpoint, so none while the leader is away.
- Nothing is released during an alignment.
- No clocks of different servers are compared.

Tests: tests/native/test_wire_standby.py.
"""

from __future__ import annotations

import math
from collections import deque
from typing import NamedTuple, Protocol

# The seconds until all NATS servers know a subscription, and by which two subscribers usually differ.
USUAL_SKEW = 0.1
# A message that has not arrived this many seconds after it has reached another subscriber never will.
MAX_SKEW = 5.0


class MatchingBuffer(Protocol):
    """The part of `StandbyBuffer` that these rules use."""

    position: int
    evicted: int

    def align(self, first_position: int, first_end: int, position: int, end: int) -> None: ...
    def release(self, committed: int) -> None: ...
    def forget_doubtful(self, position: int) -> None: ...
    def forget_messages(self, position: int) -> tuple[int, int] | None: ...
    def forget_records(self, position: int) -> int: ...


class _Sample(NamedTuple):
    time: float
    position: int


class _Checkpoint(NamedTuple):
    asked: float
    heard: float
    end: int
    probably_stored: _Sample
    surely_stored: _Sample


_NO_SAMPLE = _Sample(-math.inf, 0)


class ListenerState:
    """What a listener knows about its buffer. It lasts as long as the subscriptions are uninterrupted.

    Attributes:
        covered_until: when the newest committed checkpoint was requested, or None. The leader has stored what
            it had received until then.
    """

    def __init__(self, buffer: MatchingBuffer) -> None:
        self._buffer = buffer
        self._evicted = buffer.evicted
        self._samples: deque[_Sample] = deque()
        self._is_complete = False
        self._aligned_at = math.inf  # infinite during an alignment
        self._first: _Checkpoint | None = None  # of the alignment
        self._uncommitted: _Checkpoint | None = None
        self._epoch = 0
        self._generation = 0
        self.covered_until: float | None = None

    @property
    def is_complete(self) -> bool:
        """Whether the buffer has every message that the log lacks."""
        return self._is_complete and self._buffer.evicted == self._evicted

    @property
    def is_aligning(self) -> bool:
        return self._aligned_at == math.inf

    @property
    def has_first_checkpoint(self) -> bool:
        return self._first is not None

    def is_first_checkpoint(self, asked: float) -> bool:
        """Return whether the answer to a question from the time `asked` would begin an alignment."""
        has_sample = self._sample_at(asked - USUAL_SKEW) is not _NO_SAMPLE
        return self.is_aligning and self._first is None and has_sample

    def _align_again(self) -> None:
        self._aligned_at = math.inf
        self._first = None
        self._uncommitted = None
        self._samples.clear()

    def _sample_at(self, time: float) -> _Sample:
        return next((each for each in reversed(self._samples) if each.time <= time), _NO_SAMPLE)

    def sample(self, began: float, now: float) -> None:
        """Note that the listener has read all that NATS had sent to it at the time `began`."""
        unheard = self._buffer.forget_records(self._sample_at(began - MAX_SKEW).position)
        if (unheard and self._is_complete) or self._buffer.evicted != self._evicted:
            self._is_complete = False
            self._evicted = self._buffer.evicted
            self._align_again()
        self._samples.append(_Sample(now, self._buffer.position))
        while len(self._samples) > 1 and self._samples[1].time <= began - MAX_SKEW:
            self._samples.popleft()

    def follow(self, epoch: int) -> None:
        """Note the current leader epoch. The offsets in checkpoints of another one mean nothing in it."""
        if epoch != self._epoch:
            self._epoch = epoch
            self._generation = 0
            self._first = self._uncommitted = None

    def checkpoint(
        self, asked: float, heard: float, end: int, *, same_nats: bool, generation: int = 0
    ) -> None:
        """Note the answer of the current leader to a question from the time `asked`.

        Arguments:
            heard: for a first checkpoint, a time by which the listener had heard the messages below `end`.
            same_nats: whether both receive from the same NATS server.
            generation: changes when the leader may have stored messages twice. Their records have then
                cancelled other messages.
        """
        if generation != self._generation:
            self._generation = generation
            self._align_again()
        if self._uncommitted is not None or self._sample_at(asked - USUAL_SKEW) is _NO_SAMPLE:
            return
        probably_stored = self._sample_at(asked if same_nats else asked - USUAL_SKEW)
        checkpoint = _Checkpoint(asked, heard, end, probably_stored, self._sample_at(asked - MAX_SKEW))
        if self.is_first_checkpoint(asked):
            self._first = checkpoint
        elif self._first is None or probably_stored.time > self._first.heard:
            self._uncommitted = checkpoint

    def commit(self, committed: int) -> tuple[int, int] | None:
        """Note that the current leader has committed the offsets below `committed`.

        Returns the period in which this listener has heard messages that the leader has missed, if any.
        """
        checkpoint = self._uncommitted
        missed = None
        if checkpoint is not None and checkpoint.end <= committed:
            self._uncommitted = None
            self.covered_until = checkpoint.asked
            missed = self._apply(checkpoint)
        if not self.is_aligning:
            self._buffer.release(committed)
        return missed

    def _apply(self, checkpoint: _Checkpoint) -> tuple[int, int] | None:
        position = checkpoint.probably_stored.position
        if (first := self._first) is not None:
            self._buffer.align(first.probably_stored.position, first.end, position, checkpoint.end)
            self._first = None
            self._aligned_at = checkpoint.asked
            self._is_complete = True
            return None
        self._buffer.forget_doubtful(position)
        missed = self._buffer.forget_messages(checkpoint.surely_stored.position)
        return missed if self.is_complete else None
