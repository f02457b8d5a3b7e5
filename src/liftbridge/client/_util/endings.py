"""The rule for what an orderly end is, and the work that a client finishes when it ends.

An end is orderly if the program has asked for it and reports no failure: it leaves a block, calls
`sys.exit(0)`, closes a generator or the client, reaches the end of the interpreter, or gets SIGTERM after
`interrupt_on_sigterm`. Other exceptions, other exit statuses, Ctrl-C and cancellation are not orderly.

Invariant: after an orderly end, the messages of publishers, the positions of members and the results of
workers are stored, or the program gets an exception. Where no caller is left, `exit_status.py` takes over.

Tests: tests/client/test_client_orderly_ends.py.
"""

from __future__ import annotations

import signal
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager
from typing import TypeAlias

import anyio

from liftbridge.client._util.background import cancels_current_task, protected
from liftbridge.client.errors import Reason, RpcError
from liftbridge.util import termination
from liftbridge.util.exception_groups import leaves

Finisher: TypeAlias = Callable[[], Awaitable[None]]
"""Stores the remaining work of a block within the client's timeouts, or raises. It may be called again."""


class OrderlyExitError(Exception):
    """Stands in for an orderly exception of another thread, such as SystemExit, that would stop the loop."""


def is_orderly(error: BaseException | None) -> bool:
    """Return whether a block that ends with `error` ends in order. Call this in the task that caught it."""
    return error is None or all(_is_orderly(each) for each in leaves(error))


def _is_orderly(error: BaseException) -> bool:
    if isinstance(error, SystemExit):
        return error.code in (None, 0)
    if isinstance(error, KeyboardInterrupt) or cancels_current_task(error):
        # Event loops turn the signal into a cancellation, which does not name its cause.
        return termination.received() == signal.SIGTERM
    return isinstance(error, GeneratorExit | OrderlyExitError)


@asynccontextmanager
async def finishing_on_exit(finish: Finisher) -> AsyncIterator[None]:
    """Call `finish` if an orderly exception ends the block. An error of `finish` replaces that exception."""
    try:
        yield
    except BaseException as error:
        if is_orderly(error):
            with anyio.CancelScope(shield=True):
                await finish()
        raise


class OpenBlocks:
    """The open publishers, members and workers of one client, whose work is finished before it closes.

    Attributes:
        has_finished: Whether `finish_all` has succeeded.
    """

    def __init__(self) -> None:
        self._publishers: list[Finisher] = []
        self._readers: list[Finisher] = []
        self.has_finished = False
        self._flushed: anyio.Event | None = None  # exists once `finish_all` has begun
        self._has_lost_messages = False

    @contextmanager
    def registered(self, finish: Finisher, *, is_publisher: bool = False) -> Iterator[None]:
        """Let `finish_all` call `finish` during the block."""
        finishers = self._publishers if is_publisher else self._readers
        finishers.append(finish)
        try:
            yield
        finally:
            if finish in finishers:
                finishers.remove(finish)

    async def finish_all(self) -> None:
        """Finish the work of all open blocks, publishers first, and then raise the first error."""
        flushed = self._flushed = anyio.Event()
        is_flushed = False
        try:
            errors = await _finish_together(self._publishers)
            is_flushed = not errors
        finally:
            self._has_lost_messages |= not is_flushed
            flushed.set()
        errors += await _finish_together(self._readers)
        if errors:
            raise errors[0]
        self.has_finished = True

    async def wait_until_positions_may_be_stored(self) -> None:
        """Wait for the publishers if the client is closing. Raises RpcError if they have lost messages.

        What a member has read may be the source of those messages, and then has to be delivered again.
        """
        if self._flushed is not None:
            await self._flushed.wait()
        if self._has_lost_messages:
            raise RpcError.of(Reason.ABORTED, "a publisher has lost messages while the client was closing")

    def forget_all(self) -> None:
        """Give up the open blocks, because the client's connections are closing."""
        self._publishers.clear()
        self._readers.clear()


async def _finish_together(finishers: Sequence[Finisher]) -> list[Exception]:
    """Call the finishers concurrently, and return their errors."""
    errors: list[Exception] = []

    async def finish_one(finish: Finisher) -> None:
        try:
            await finish()
        except Exception as error:  # re-raised when the other blocks have finished
            errors.append(error)

    if finishers:
        async with anyio.create_task_group() as tasks:
            for finish in finishers:
                tasks.start_soon(protected(finish_one), finish)
    return errors
