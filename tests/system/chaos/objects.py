"""Linearizability checks for operations on a cursor or a stream name.

Each operation has to look as if it had happened at some moment between its call and its answer. One whose
answer was lost may have happened at any time since, or never. `linearizable` looks for an order that
explains all answers; it tries what can be next, and never the same situation twice.

As the search grows with operations whose outcome is unknown, clients go on to a new object when there are
`MOST_UNKNOWN` of them, and after `MOST_OPERATIONS` in any case.
"""

from __future__ import annotations

import itertools
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from math import inf
from typing import Any

MOST_OPERATIONS = 40
MOST_UNKNOWN = 8

Step = Callable[[Any, Any], "tuple[Any, Any]"]
"""What an action answers in a state, and the state after it."""


@dataclass(eq=False)
class Operation:
    """An action with its answer; as long as `end` is infinite the answer is unknown."""

    action: Any
    begin: float
    end: float = inf
    answer: Any = None

    def __str__(self) -> str:
        answer = "?" if self.end == inf else self.answer
        return f"{self.begin:.3f}-{self.end:.3f} {self.action}: {answer}"


def linearizable(operations: Sequence[Operation], initial: Any, step: Step) -> bool:
    """Whether there is an order that explains all answers; `initial` and all states are hashable."""
    known = sum(1 << number for number, each in enumerate(operations) if each.end < inf)
    situations = [(0, initial)]
    seen = set(situations)
    while situations:
        done, state = situations.pop()
        if done & known == known:
            return True
        left = [(number, each) for number, each in enumerate(operations) if not done >> number & 1]
        # What began after another one's answer had come cannot be before that.
        soonest = min(each.end for _, each in left)
        for number, each in left:
            if each.begin > soonest:
                continue
            answer, after = step(state, each.action)
            situation = (done | 1 << number, after)
            if (each.end == inf or answer == each.answer) and situation not in seen:
                seen.add(situation)
                situations.append(situation)
    return False


def cursor(state: int, action: int | None) -> tuple[int | None, int]:
    """A cursor: None fetches it, a number stores that."""
    return (state, state) if action is None else (None, action)


def name(state: bool, action: str) -> tuple[str, bool]:
    """A name of streams: whether there is one. What is neither "create" nor "delete" changes one that is."""
    if action == "create":
        return ("exists" if state else "done"), True
    return ("done", state and action != "delete") if state else ("missing", False)


class Objects:
    """All objects of one kind, used by several clients at once.

    Arguments: what `linearizable` takes.
    """

    def __init__(self, kind: str, initial: Any, step: Step) -> None:
        self.counts: Counter[str] = Counter()
        self._kind = kind
        self._initial = initial
        self._step = step
        self._operations: defaultdict[str, list[Operation]] = defaultdict(list)
        self._numbers = itertools.count(1)
        self._current = self._next()
        self._lock = threading.Lock()

    def begins(self, action: Any) -> tuple[str, Operation]:
        """An operation begins; returns the object that it is for, too."""
        operation = Operation(action, time.monotonic())
        with self._lock:
            operations = self._operations[self._current]
            unknown = sum(each.end == inf for each in operations)
            if len(operations) >= MOST_OPERATIONS or unknown >= MOST_UNKNOWN:
                self._current = self._next()
            self._operations[self._current].append(operation)
            return self._current, operation

    def _next(self) -> str:
        return f"{self._kind}{next(self._numbers)}"

    def ends(self, operation: Operation, answer: Any) -> None:
        """Its answer has come."""
        with self._lock:
            operation.answer, operation.end = answer, time.monotonic()
            self.counts[f"{self._kind}: operations"] += 1

    def fails(self, name: str, operation: Operation) -> None:
        """It has changed nothing, and its answer is lost: as if it had never been."""
        with self._lock:
            self._operations[name].remove(operation)

    def check(self) -> list[str]:
        """The objects whose answers nothing explains, with all that was done to them."""
        return [
            f"no order explains what was done to {which}:\n  " + "\n  ".join(map(str, operations))
            for which, operations in self._operations.items()
            if not linearizable(operations, self._initial, self._step)
        ]
