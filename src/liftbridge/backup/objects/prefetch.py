"""Runs requests to object storage ahead of the code that uses their results."""

from __future__ import annotations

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

    def run(item: _Item, result: Future[_Result]) -> None:
        try:
            result.set_result(fetch(item))
        except BaseException as error:  # re-raised in the thread that waits for the result
            result.set_exception(error)

    coming: deque[Future[_Result]] = deque()
    for item in items:
        coming.append(Future())
        # Use daemon threads: a ThreadPoolExecutor would delay the exit after Ctrl-C until its downloads
        # finish.
        threading.Thread(target=run, args=(item, coming[-1]), daemon=True).start()
        if len(coming) > ahead:
            yield coming.popleft().result()
    while coming:
        yield coming.popleft().result()
