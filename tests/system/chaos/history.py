"""Checks of `chaos.py`: whether the messages, acks and reads seen by clients are consistent.

A history has what was sent, what was acked and where, and what readers got. At the end it is compared with
what the replicas hold. Every value is sent once, or resent with an id or a producer number, so it is stored
at most once. A message without an ack may be lost. An ack counts the same with every ack policy.

Invariants (docs/internals/replication.md has all):
* a message that was acked or was read stays at its offset;
* all readers get the same messages, in order and without gaps;
* a message sent after an ack has a higher offset than the acked one;
* the acked messages of a pipelined publisher are stored in the order in which it sent them;
* all replicas hold the same;
* a message that was definitely refused is not stored;
* `latest` returns nothing older than an ack, or another result of `latest`, from before the call.
"""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Any

SHOWN_BYTES = 40


@dataclass(frozen=True)
class Held:
    """A received message: its value, and a digest of its immutable fields."""

    value: bytes
    digest: int

    def __str__(self) -> str:
        return f"Held(value={self.value[:SHOWN_BYTES]!r}, digest={self.digest})"

    @classmethod
    def of(cls, message: Any) -> Held:
        """Convert a message of the API."""
        return cls(
            message.value, hash((message.key, message.timestamp, tuple(sorted(message.headers.items()))))
        )


class History:
    """The history of one partition, which many threads record concurrently.

    Attributes:
        acked: offsets by value, of messages that were acked.
        read: what readers got, by offset.
        refused: the errors of messages that were definitely refused, by value.
        latest_answers: how many results of `latest` were checked.
    """

    def __init__(self) -> None:
        self.acked: dict[bytes, int] = {}
        self.read: dict[int, Held] = {}
        self.refused: dict[bytes, str] = {}
        self.latest_answers = 0
        self.findings: list[str] = []
        self._behind: dict[bytes, int] = {}  # by value that was sent: the newest offset acked before
        self._newest = -1
        self._latest = -1
        self._lock = threading.Lock()

    def sends(self, value: bytes) -> None:
        """Record that a message with a unique value is about to be sent."""
        with self._lock:
            assert value not in self._behind, "a value is sent once"
            self._behind[value] = self._newest

    def acks(self, value: bytes, offset: int, *, expected: int | None = None) -> None:
        """Record an ack. `expected` is the offset that the publisher required."""
        with self._lock:
            if expected is not None and offset != expected:
                self.findings.append(f"{value!r} was acked at {offset}, and was for {expected} only")
            self.acked[value] = offset
            self._newest = max(self._newest, offset)

    def acks_in_order(self, acks: Sequence[tuple[bytes, int]]) -> None:
        """Record the values and offsets of a pipelined publisher's acks, in the order of sending."""
        for value, offset in acks:
            self.acks(value, offset)
        for (earlier, first), (later, second) in pairwise(acks):
            if second <= first:
                self.fails(f"{later!r} was acked at {second}, and was sent after {earlier!r} at {first}")

    def refuses(self, value: bytes, error: str) -> None:
        """Record that the publisher of a message was told that it is not stored."""
        with self._lock:
            self.refused[value] = error

    @property
    def latest_floor(self) -> int:
        """The oldest offset that a call of `latest` may return if it begins now."""
        return max(self._newest, self._latest)

    def answers_latest(self, floor: int, message: Any | None, source: str) -> None:
        """Record the result of `latest`. `floor` is the `latest_floor` from before the call."""
        offset = -1 if message is None else message.offset
        if message is not None:
            self.reads(offset, message)
        with self._lock:
            self.latest_answers += 1
            self._latest = max(self._latest, offset)
            if offset < floor:
                self.findings.append(f"latest went back from offset {floor} to {offset} ({source})")

    def reads(self, expected: int, message: Any) -> None:
        """Record the message that a reader received, and the offset that it expected."""
        held = Held.of(message)
        with self._lock:
            if message.offset != expected:
                self.findings.append(f"a reader at {expected} got {message.offset}")
            if (before := self.read.setdefault(message.offset, held)) != held:
                self.findings.append(f"offset {message.offset} was {before}, and then {held}")

    def fails(self, text: str) -> None:
        """Record a response that a client must never get."""
        with self._lock:
            self.findings.append(text)

    @property
    def newest(self) -> int:
        """The newest offset that was acked, -1 before the first."""
        return self._newest

    def lacking(self, log: Mapping[int, Held], newest: int | None = None) -> list[bytes]:
        """The values acked, up to an offset if given, that a log does not have where the ack says."""
        last = self._newest if newest is None else newest
        with self._lock:
            acked = list(self.acked.items())
        return [
            value
            for value, offset in acked
            if offset <= last and (offset not in log or log[offset].value != value)
        ]

    def check(self, replicas: Mapping[str, Mapping[int, Held]], leader: str) -> list[str]:
        """Return all violations, given the content of each replica after the cluster has healed."""
        final = replicas.get(leader, {})
        found = [*self.findings, *self._check_acks(final), *self._check_order(final)]
        for offset, held in self.read.items():
            if final.get(offset) != held:
                found.append(f"{held} was read at {offset}, where {final.get(offset)} is")
        if sorted(final) != list(range(len(final))):
            found.append("offsets are missing")
        for server, log in replicas.items():
            found += [
                f"{server} has {log.get(offset)} at {offset}, and {leader} has {final.get(offset)}"
                for offset in sorted({*log, *final})
                if log.get(offset) != final.get(offset)
            ]
        return found

    def _check_acks(self, final: Mapping[int, Held]) -> Iterator[str]:
        for value, offset in self.acked.items():
            if offset not in final or final[offset].value != value:
                yield f"{value!r} was acked at {offset}, where {final.get(offset)} is"

    def _check_order(self, final: Mapping[int, Held]) -> Iterator[str]:
        for value, count in Counter(held.value for held in final.values()).items():
            if count > 1:
                yield f"{value!r} was sent once, and is there {count} times"
        for offset, held in final.items():
            if held.value in self.refused:
                yield f"{held.value!r} is stored at {offset}, but was refused: {self.refused[held.value]}"
            behind = self._behind.get(held.value)
            if behind is None:
                yield f"{held.value!r} was never sent"
            elif offset <= behind:
                yield f"{held.value!r} is at {offset}, and was sent after {behind} was acked"


class Assignments:
    """Which member of a group was served a partition, by the epochs of the group: one member in each.

    Epoch 0 says nothing: every group that is made begins with it, also after all members were lost.
    """

    def __init__(self) -> None:
        self.findings: list[str] = []
        self.served: dict[tuple[int, int], str] = {}
        self._lock = threading.Lock()

    def serves(self, epoch: int, partition: int, member: str) -> None:
        """A member that subscribed with an epoch has got a message."""
        with self._lock:
            other = self.served.setdefault((epoch, partition), member) if epoch else member
            if other != member:
                self.findings.append(f"{other} and {member} both read partition {partition} in epoch {epoch}")
