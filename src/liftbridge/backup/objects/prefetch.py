"""Runs requests to object storage ahead of the code that uses their results."""

from __future__ import annotations

import math
import threading
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future
from typing import TypeVar

PREFETCHED_SUMMARIES = 8

_Item = TypeVar("_Item")
_Result = TypeVar("_Result")


def prefetched(fetch: Callable[[_Item], _Result], items: Iterable[_Item], ahead: int) -> Iterator[_Result]:
    """Like `map`, but with up to `ahead` further calls running in threads."""
    return (result.result() for _, result in started(fetch, items, ahead))


def started(
    fetch: Callable[[_Item], _Result],
    items: Iterable[_Item],
    ahead: int,
    size_of: Callable[[_Item], int] = lambda _: 0,
    ahead_bytes: float = math.inf,
) -> Iterator[tuple[_Item, Future[_Result]]]:
    """Yield each item with its call, while up to `ahead` further ones for about `ahead_bytes` are running."""

    def run(item: _Item, result: Future[_Result]) -> None:
        try:
            result.set_result(fetch(item))
        except BaseException as error:  # re-raised in the thread that waits for the result
            result.set_exception(error)

    coming: deque[tuple[_Item, Future[_Result]]] = deque()
    size = 0
    for item in items:
        coming.append((item, Future()))
        size += size_of(item)
        # Use daemon threads: a ThreadPoolExecutor would delay the exit after Ctrl-C until its downloads
        # finish.
        threading.Thread(target=run, args=coming[-1], daemon=True).start()
        while len(coming) > ahead or size > ahead_bytes:
            size -= size_of(coming[0][0])
            yield coming.popleft()
    while coming:
        yield coming.popleft()
