"""Classification of a handler's exception as a job failure or a graceful shutdown.

Invariant: anything that is not known to be a graceful shutdown is a failure. A job whose failures are not
counted would be redelivered forever.
"""

from __future__ import annotations

import logging

from liftbridge.client._queues.holdings import JobDelivery
from liftbridge.client._util.background import cancels_current_task
from liftbridge.client.errors import JobLostError
from liftbridge.util.exception_groups import leaves

logger = logging.getLogger("liftbridge.client")

CLEANUP_SECONDS = 3.0
"""How long an interrupted handler may clean up. Together with the default grace period, this stays within the
30 seconds after which Kubernetes kills a process."""


def is_shutdown(error: BaseException) -> bool:
    """Return whether an exception is Ctrl-C or a cancellation. Call this in the task that caught it."""
    return all(isinstance(each, KeyboardInterrupt) or cancels_current_task(each) for each in leaves(error))


def reason_of(error: BaseException) -> str:
    """Format an exception as the failure reason that the queue stores."""
    return "; ".join(f"{type(each).__name__}: {_text_of(each)}" for each in leaves(error))


def _text_of(error: BaseException) -> str:
    try:
        return str(error)
    except Exception:  # a broken `__str__` must not keep the failure from being counted
        return "<str() failed>"


def timeout_error(timeout: float) -> TimeoutError:
    return TimeoutError(f"the job took longer than {timeout:g} s (timeout)")


def log_failure(job: JobDelivery, error: BaseException) -> None:
    if not (job.lost and isinstance(error, JobLostError)):  # lost jobs are already logged
        logger.error("%s has failed in delivery %d", job, job.number, exc_info=error)
