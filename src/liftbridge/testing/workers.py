"""Running an application's worker in a thread during a test, and stopping it as if by SIGTERM or Ctrl-C."""

from __future__ import annotations

import asyncio
import inspect
import threading
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any

from liftbridge.util.sigterm import SIGTERM
from liftbridge.util.thread_stopping import StopRequest, ThreadStopped, stoppable_by


@contextmanager
def running(main: Callable[[], object], timeout: float) -> Iterator[None]:
    """Run `main` in a thread during the block. See `Liftbridge.worker`."""
    errors: list[BaseException] = []
    stop = StopRequest()

    def run() -> None:
        try:
            with stoppable_by(stop):
                result = main()
            if inspect.iscoroutine(result):
                asyncio.run(_cancel_on_sigterm(result))
        except ThreadStopped:
            pass
        except BaseException as error:  # re-raised in the test's thread
            errors.append(error)

    thread = threading.Thread(target=run, name="worker", daemon=True)
    thread.start()
    try:
        yield
    finally:
        SIGTERM.trigger()
        try:
            stop.waiting_call = True
            thread.join(timeout / 2)  # a busy worker may still finish by itself
            stop.any_call = True
            thread.join(timeout / 2)
        finally:
            SIGTERM.received = False
        # Raise the worker's error even if the block failed, since it is often the root cause.
        if errors:
            raise errors[0]
        if thread.is_alive():
            raise AssertionError(
                f"the worker still runs {timeout:g} s after it was asked to stop; a plain function "
                "can be stopped only in `client.work` or while its own thread calls the synchronous client"
            )


async def _cancel_on_sigterm(main: Coroutine[Any, Any, object]) -> None:
    """Run `main` and cancel it once on SIGTERM, so that `finally` blocks can still await their cleanup."""
    task = asyncio.ensure_future(main)
    received = asyncio.Event()
    sigterm = asyncio.ensure_future(received.wait())
    with SIGTERM.waking(partial(task.get_loop().call_soon_threadsafe, received.set)):
        await asyncio.wait([task, sigterm], return_when=asyncio.FIRST_COMPLETED)
    sigterm.cancel()
    task.cancel()
    with suppress(asyncio.CancelledError):
        await task
