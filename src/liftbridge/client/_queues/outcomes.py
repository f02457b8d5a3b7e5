"""Tells a failure of a job from an orderly shutdown of its worker, and describes failures.

Invariant: whatever is not known to be an orderly shutdown is a failure. A job whose failure is not counted
would be delivered forever.
"""

from __future__ import annotations

import logging
import sys

from liftbridge.client._queues.holdings import Delivery
from liftbridge.client._util.background import cancels_current_task
from liftbridge.client.errors import JobLostError

if sys.version_info < (3, 11):
    from exceptiongroup import BaseExceptionGroup  # a dependency of anyio

logger = logging.getLogger("liftbridge.client")

CLEANUP_SECONDS = 3.0
"""How long an interrupted handler may clean up. With the default grace period, that is within the 30 seconds
after which Kubernetes kills a process."""


def leaves_of(error: BaseException) -> list[BaseException]:
    """The exceptions in a group and in its nested groups, or the exception itself."""
    if isinstance(error, BaseExceptionGroup):
        return [leaf for each in error.exceptions for leaf in leaves_of(each)]
    return [error]


def is_shutdown(error: BaseException) -> bool:
    """Whether an exception is Ctrl-C or a cancellation. Call it in the task or thread that has caught it."""
    return all(isinstance(each, KeyboardInterrupt) or cancels_current_task(each) for each in leaves_of(error))


def reason_of(error: BaseException) -> str:
    """The reason that the queue stores for a failure."""
    return "; ".join(f"{type(each).__name__}: {_text_of(each)}" for each in leaves_of(error))


def _text_of(error: BaseException) -> str:
    try:
        return str(error)
    except Exception:  # a broken `__str__` must not keep the failure from being counted
        return "<str() failed>"


def timeout_error(timeout: float) -> TimeoutError:
    return TimeoutError(f"the job took longer than {timeout:g} s (timeout)")


def log_failure(job: Delivery, error: BaseException) -> None:
    if not (job.lost and isinstance(error, JobLostError)):  # the intake has logged that
        logger.error("%s has failed in delivery %d", job, job.number, exc_info=error)
