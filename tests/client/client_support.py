"""What the tests of the client share: a test is a coroutine that runs on Trio, on asyncio or on both."""

from __future__ import annotations

import asyncio
import functools
from collections.abc import Awaitable, Callable
from typing import Any

import anyio
import pytest
from calls import TIMEOUT
from rounds import soak

both_backends = pytest.mark.parametrize("backend", ["trio", "asyncio"])


def _mainly_on(backend: str) -> Callable[[Any], Any]:
    backends = pytest.mark.parametrize("backend", soak([backend], ["trio", "asyncio"]))
    return lambda test: pytest.mark.soak(backends(test))


# For tests of behaviour that does not depend on the event loop. `make test-long` runs them on both.
on_trio, on_asyncio = _mainly_on("trio"), _mainly_on("asyncio")


def set_options(options: Any, **values: float) -> None:
    """Change the options of a connected client, so that short timeouts apply only to what has to fail."""
    assert values.keys() <= vars(options).keys()
    vars(options).update(values)


def run(backend: str, scenario: Callable[..., Awaitable[Any]], *args: Any) -> Any:
    """Run a scenario to its end; one that hangs fails."""

    async def main() -> Any:
        with anyio.fail_after(TIMEOUT * 2):
            return await scenario(*args)

    # Other tests import trio-asyncio, which puts a loop of its own in the place of the usual one.
    options = {"loop_factory": asyncio.SelectorEventLoop} if backend == "asyncio" else {}
    return anyio.run(main, backend=backend, backend_options=options)


async def in_thread(work: Callable[..., Any], *args: Any, **options: Any) -> Any:
    """Do what blocks, such as starting a server, beside the client."""
    return await anyio.to_thread.run_sync(functools.partial(work, *args, **options))


async def take(messages: Any, count: int) -> list[Any]:
    """The next messages of a subscription."""
    taken: list[Any] = []
    async for message in messages:
        taken.append(message)
        if len(taken) == count:
            break
    return taken
