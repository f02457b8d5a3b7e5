"""Decides what follows a failed run of the program of `--exec`. It does no I/O, and time is an argument.

An exit status does not say whether a message is bad or the program's target is down. A message that fails
alone is therefore only a suspect. It is bad if it fails both before and after a run that succeeds.

Invariants:
- No run succeeds during an outage, so one outage never makes a good message bad, whenever it begins or ends.
- After a dead letter, only a success in the same partition counts, since each may have its own target.
- While nothing succeeds, the retries of all partitions share one backoff. They take turns, but do not wait
  long for that of a partition that the member has lost.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import TYPE_CHECKING

from liftbridge.util.backoff import ExponentialBackoff

if TYPE_CHECKING:
    from liftbridge.client import Message

_FIRST_BACKOFF = 0.5  # seconds
_MAX_BACKOFF = 30.0
_FAILURES_OF_DEAD_LETTER = 3
_MAX_PROBES = 32


class Verdict(Enum):
    UNDECIDED = auto()  # retry it
    PROBE = auto()  # try the messages behind it, to learn whether the target works, and then retry it
    BAD = auto()  # say so, and retry it
    DEAD_LETTER = auto()


def judge(failures: int, *, target_worked: bool, dead_letters: bool) -> Verdict:
    """Decide on a message that has just failed alone, for the `failures`-th time.

    `target_worked` says whether a run has succeeded between an earlier failure of the message and this one.
    """
    if target_worked:
        return Verdict.DEAD_LETTER if dead_letters and failures >= _FAILURES_OF_DEAD_LETTER else Verdict.BAD
    # A probe overtakes the suspect, which only a user who asks for dead letters has allowed.
    return Verdict.PROBE if dead_letters and failures > 1 else Verdict.UNDECIDED


def probe_count(failures: int) -> int:
    """Return how many messages behind a suspect to try. A rare long search passes adjacent bad ones."""
    return min(2 * failures, _MAX_PROBES) if failures in (2, 4, 8) or failures % 16 == 0 else 1


def run_size(pending: int, failing: int, *, try_first: bool) -> int:
    """Return how many of a partition's messages the next run gets, if the first `failing` contain a failure.

    A split tries the first message alone, so that it costs one run in an outage. Then it bisects.
    """
    if try_first:
        return 1
    return max(1, failing // 2) if failing else pending


def _new_backoff() -> ExponentialBackoff:
    return ExponentialBackoff(_FIRST_BACKOFF, _MAX_BACKOFF)


@dataclass
class Suspect:
    """A message that has failed alone, and at which its partition waits."""

    message: Message
    successes_before: int  # the number of successful runs before its first failure
    failures: int = 0
    backoff: ExponentialBackoff = field(default_factory=_new_backoff)


@dataclass
class _FailingPartition:
    suspect: Suspect
    follows_dead_letter: bool = False
    handled_probe: Message | None = None
    failed_before_probe: Sequence[Message] = ()


class FailureHistory:
    """The evidence for `judge`, and the times of retries. A partition is forgotten when it advances."""

    def __init__(self, *, dead_letters: bool) -> None:
        self._dead_letters = dead_letters
        self._partitions: dict[int, _FailingPartition] = {}
        self._successes = 0
        self._last_failure_at = 0.0
        self._shared_backoff = _new_backoff()
        self._retry_times: dict[int, float] = {}  # of the partitions that have failed since the last progress

    def is_failing(self, partition: int) -> bool:
        return partition in self._partitions

    def has_progress_since_failure(self, partition: int) -> bool:
        return partition not in self._retry_times

    def was_probed(self, message: Message) -> bool:
        """Whether the program has handled this message as a probe, and no earlier one since."""
        state = self._partitions.get(message.partition)
        return state is not None and state.handled_probe == message

    def time_to_retry(self, message: Message, now: float) -> float:
        """Return the seconds until it is a suspect's turn, or 0 if the message may run now."""
        state = self._partitions.get(message.partition)
        if state is None or state.suspect.message != message:
            return 0.0
        if now - self._last_failure_at > 2 * _MAX_BACKOFF:  # an earlier turn was not taken
            return 0.0
        return max(0.0, self._retry_times.get(message.partition, now) - now)

    def next_delay(self, partition: int) -> float:
        """Return when to read a suspect again. That may precede its turn, which a success brings forward."""
        return self._partitions[partition].suspect.backoff.next_delay()

    def record_failure(self, message: Message, now: float) -> tuple[Verdict, int]:
        """Return the verdict on a message that has failed alone, and how often it has."""
        suspect = Suspect(message, self._successes)
        state = self._partitions.setdefault(message.partition, _FailingPartition(suspect))
        if state.suspect.message == message:
            suspect = state.suspect
        state.suspect = suspect
        suspect.failures += 1
        self._last_failure_at = now
        last_turn = max([now, *self._retry_times.values()])
        self._retry_times[message.partition] = last_turn + self._shared_backoff.next_delay()
        worked = message in state.failed_before_probe or (
            self._successes > suspect.successes_before and not state.follows_dead_letter
        )
        verdict = judge(suspect.failures, target_worked=worked, dead_letters=self._dead_letters)
        return verdict, suspect.failures

    def record_success(self) -> None:
        self._successes += 1
        self._reset_retries()

    def record_probe(self, handled: Message, failed_before: Sequence[Message]) -> None:
        state = self._partitions[handled.partition]
        state.handled_probe = handled
        state.failed_before_probe = failed_before
        self.record_success()

    def record_dead_letter(self, partition: int) -> None:
        self._partitions[partition].follows_dead_letter = True
        self._reset_retries()

    def forget(self, partition: int) -> None:
        """Drop a partition's suspect and probe. A probe that has overtaken a good message thus runs again."""
        self._partitions.pop(partition, None)

    def _reset_retries(self) -> None:
        self._shared_backoff.reset()
        self._retry_times.clear()
