"""Contains unexpected exceptions, so that a bug ends only its own partition, connection or call.

`contained` guards a block, and `retrying` guards a task and runs it again. Both call `report_failure`, which
logs the exception and records it for the status and the metrics. A failure is identified by its `task`, a
constant that becomes a metric label, and by its `subject`, such as a partition.

Invariants:
- Cancellation is never contained.
- Each task and subject has its own backoff, so one partition does not delay the others.
- Only the log has the text of an exception, because it may quote a message.

Tests: tests/util/test_containment.py, tests/virtual/test_virtual_containment.py.
"""

from __future__ import annotations

import logging
import math
import time
from collections import Counter, OrderedDict
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from dataclasses import dataclass, field

import trio

from liftbridge.util.backoff import ExponentialBackoff
from liftbridge.util.exception_groups import leaves

FIRST_RETRY_DELAY = 0.25
MAX_RETRY_DELAY = 10.0
# A failure is over when it has not recurred for this long. One that keeps recurring is logged this often.
QUIET_SECONDS = 60.0
# Operators and the test harness search the log for this text.
FAILURE_TEXT = "has failed unexpectedly"

logger = logging.getLogger("liftbridge.failures")


@dataclass
class Failure:
    """The consecutive failures of one task for one subject. Times are those of `time.monotonic`."""

    name: str
    error_type: str = ""
    count: int = 0
    failed_at: float = -math.inf
    logged_at: float = -math.inf
    retry_at: float = -math.inf
    backoff: ExponentialBackoff = field(
        default_factory=lambda: ExponentialBackoff(FIRST_RETRY_DELAY, MAX_RETRY_DELAY)
    )

    def __str__(self) -> str:
        repeats = f", {self.count} times" if self.count > 1 else ""
        return f"{self.name} {FAILURE_TEXT} with {self.error_type}{repeats}"


class FailureRegistry:
    """The contained failures of a process. `totals` counts them by task since the start."""

    def __init__(self) -> None:
        self.totals: Counter[str] = Counter()
        self._recent: OrderedDict[str, Failure] = OrderedDict()  # ordered by `failed_at`

    def add(self, task: str, subject: object, error: BaseException) -> float:
        """Record and log a failure, and return the seconds until the next attempt."""
        self._forget_ended()
        now = time.monotonic()
        name = _name(task, subject)
        failure = self._recent.setdefault(name, Failure(name))
        self._recent.move_to_end(name)
        self.totals[task] += 1
        error_type = type(leaves(error)[0]).__name__
        is_news = error_type != failure.error_type or now >= failure.logged_at + QUIET_SECONDS
        delay = failure.backoff.next_delay()
        failure.error_type = error_type
        failure.count += 1
        failure.failed_at = now
        failure.retry_at = now + delay
        if is_news:
            failure.logged_at = now
            logger.error("%s", str(failure), exc_info=error)
        return delay

    def current(self) -> list[Failure]:
        """Return the failures that are not over, the latest first."""
        self._forget_ended()
        return list(reversed(self._recent.values()))

    def remaining_backoff(self, task: str, subject: object) -> float:
        failure = self._recent.get(_name(task, subject))
        return 0.0 if failure is None else max(0.0, failure.retry_at - time.monotonic())

    def clear(self) -> None:
        self.totals.clear()
        self._recent.clear()

    def _forget_ended(self) -> None:
        limit = time.monotonic() - QUIET_SECONDS
        while self._recent and next(iter(self._recent.values())).failed_at <= limit:
            self._recent.popitem(last=False)


def _name(task: str, subject: object) -> str:
    return f"the task {task!r}" if subject is None else f"the task {task!r} of {subject}"


# The default serves the whole process, because the poller's callbacks run outside the server's tasks. A
# program that runs several servers sets a registry for each.
FAILURES = ContextVar("failures", default=FailureRegistry())  # noqa: B039


def report_failure(task: str, subject: object, error: BaseException) -> float:
    """Report an unexpected exception that the caller has caught. Returns the seconds until a retry."""
    return FAILURES.get().add(task, subject, error)


def remaining_backoff(task: str, subject: object) -> float:
    """Return the seconds until a failed task may run again, for work that is restarted on demand."""
    return FAILURES.get().remaining_backoff(task, subject)


class contained:  # noqa: N801 (used like a function)
    """A context manager that reports and suppresses the exceptions of its block.

    Attributes:
        failed: whether the block has raised an exception.
        retry_delay: the seconds to wait before the next attempt after a failure.
    """

    __slots__ = ("_subject", "_task", "failed", "retry_delay")

    def __init__(self, task: str, subject: object = None) -> None:
        self._task = task
        self._subject = subject
        self.failed = False
        self.retry_delay = 0.0

    def __enter__(self) -> contained:
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> bool:
        if error is None:
            return False
        # A nursery that fails while it is being cancelled raises both in one group.
        failures = [each for each in leaves(error) if isinstance(each, Exception)]
        if not failures:
            return False
        self.failed = True
        if isinstance(error, Exception):
            self.retry_delay = report_failure(self._task, self._subject, error)
            return True
        report_failure(self._task, self._subject, failures[0])
        raise next(each for each in leaves(error) if not isinstance(each, Exception)) from None


async def retrying(task: str, work: Callable[[], Awaitable[object]], subject: object = None) -> None:
    """Run `work` until it returns, and start it again with backoff after each exception.

    `work` must be able to start over. In particular, a cancel scope can be entered only once.
    """
    while True:
        with contained(task, subject) as attempt:
            await work()
            return
        await trio.sleep(attempt.retry_delay)


async def run_contained(task: str, work: Callable[[], Awaitable[object]], subject: object = None) -> None:
    """Run `work` once. This is for work that cannot start over, or that its users restart on demand."""
    with contained(task, subject):
        await work()
