"""Decides when a replica that listens on NATS has every message that its log lacks, and which it may drop.

A standby adds the messages that it receives from NATS, and the records of its log, to a buffer in which each
record cancels an identical message (`native/wire/standby.pxi`). At regular intervals, the standby reads
everything that NATS has sent it, and takes a *sample* of the buffer's position. It then asks the leader for a
*checkpoint*: the end of the leader's log, after the leader has also read everything from NATS. Once that
offset is committed, the leader has handled all messages before the sample, except for any that NATS delivered
to the leader later than to the standby.

A standby subscribes while messages are flowing, so its log gets records of messages that it never received.
Such a record could cancel an identical later message, which would then be lost. Two checkpoints *align* the
buffer to prevent that. The standby has received the message of every record after the first checkpoint, so
it repeats the matching with only those records. The second checkpoint tells it which of the remaining
messages are already stored. Servers and NATS may lag more than usual, so the standby waits for messages in
flight after the first checkpoint, and the leader waits for them before the second.

A message is *doubtful* if it may be stored although no record has cancelled it.

| what stays unmatched | is forgotten after | and means |
|---|---|---|
| a doubtful message | `USUAL_SKEW`; at once with the leader's NATS server | its record was ignored |
| another message | `MAX_SKEW` | the leader has missed it, which is a gap |
| a record | `MAX_SKEW` | this standby has missed a message, and aligns again |

Invariants:
- Only a committed checkpoint lets a standby forget an unmatched message, so it forgets none while the leader
  is down.
- Nothing is released during an alignment.
- No clocks of different servers are compared.

Tests: tests/native/test_wire_standby.py.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict, deque
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from liftbridge.native._wire import StandbyBuffer

# The usual upper bound, in seconds, both for a subscription to reach all NATS servers and for the delay
# between the arrivals of a message at two subscribers.
USUAL_SKEW = 0.1
# A message counts as missed if it has not arrived this many seconds after it reached another subscriber.
MAX_SKEW = 5.0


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


class StandbyState:
    """What a standby knows about its buffer. It lasts as long as the subscriptions are uninterrupted.

    Attributes:
        covered_until: when the newest committed checkpoint was requested, or None. The leader has stored what
            it had received until then.
    """

    def __init__(self, buffer: StandbyBuffer) -> None:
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
        """Return whether the response to a request sent at the time `asked` would begin an alignment."""
        has_sample = self._sample_at(asked - USUAL_SKEW) is not _NO_SAMPLE
        return self.is_aligning and self._first is None and has_sample

    def _align_again(self) -> None:
        self._aligned_at = math.inf
        self._first = None
        self._uncommitted = None
        self._samples.clear()

    def _sample_at(self, time: float) -> _Sample:
        return next((sample for sample in reversed(self._samples) if sample.time <= time), _NO_SAMPLE)

    def sample(self, began: float, now: float) -> None:
        """Take a sample. The standby has read everything that NATS had sent it by the time `began`."""
        unheard = self._buffer.forget_records(self._sample_at(began - MAX_SKEW).position)
        if (unheard and self._is_complete) or self._buffer.evicted != self._evicted:
            self._is_complete = False
            self._evicted = self._buffer.evicted
            self._align_again()
        self._samples.append(_Sample(now, self._buffer.position))
        while len(self._samples) > 1 and self._samples[1].time <= began - MAX_SKEW:
            self._samples.popleft()

    def follow(self, epoch: int) -> None:
        """Set the current leader epoch. A change discards the checkpoints, whose offsets may be invalid."""
        if epoch != self._epoch:
            self._epoch = epoch
            self._generation = 0
            self._first = self._uncommitted = None

    def checkpoint(
        self, asked: float, heard: float, end: int, *, same_nats: bool, generation: int = 0
    ) -> None:
        """Record the current leader's response to a checkpoint request sent at the time `asked`.

        Arguments:
            heard: for a first checkpoint, a time by which the standby had received the messages below `end`.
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
        """Handle the commit of the offsets below `committed`: apply a checkpoint and release messages.

        Returns the period in which this standby has received messages that the leader has missed, if any.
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


def without_newer(
    matches: Sequence[tuple[int, int]], recovered: Sequence[tuple[int, bytes]]
) -> Sequence[tuple[int, int]]:
    """Return the `matches` for `interleave`, without those that arrived after the last recovered message.

    Such a message is matched only because it equals an older one that the leader has missed.
    """
    # Another NATS server may deliver in another order, but a message without an equal one is unambiguous.
    fetched = Counter(identity for identity, _ in recovered)
    heard = Counter(identity for identity, _ in matches)
    end = len(matches) if recovered else 0
    while (
        end
        and (digest := matches[end - 1][0]) != recovered[-1][0]
        and (fetched[digest], heard[digest]) != (1, 1)
    ):
        end -= 1
    return matches[:end]


def interleave(
    recovered: Sequence[tuple[int, bytes]],
    matches: Iterable[tuple[int, int]],
    awaited: Iterable[tuple[int, bytes]],
) -> Iterator[bytes]:
    """Yield a standby's messages, and between them the awaited ones, which only the leader holds.

    Arguments:
        recovered: the standby's messages, each after its hash.
        matches: the hashes and the positions of the leader's copies of those. It has missed the others.
        awaited: the positions and the messages. Each goes before the first one that the leader heard later.
    """
    copies = defaultdict[int, list[int]](list)
    for identity, position in matches:
        copies[identity].append(position)
    # What the leader has missed is older than what it holds, so of equal messages it has the last ones.
    positions = [copies[digest].pop() if copies[digest] else -1 for digest, _ in reversed(recovered)]
    waiting = deque(awaited)
    for position, (_, message) in zip(reversed(positions), recovered, strict=True):
        while waiting and waiting[0][0] < position:
            yield waiting.popleft()[1]
        yield message
    yield from (message for _, message in waiting)
