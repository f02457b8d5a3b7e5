"""Polls the source for the end of a partition, while the copier goes on storing messages.

A response takes a round trip, and queues behind the messages on the link. A copier that waited for it would
leave the link idle for that long in every second.

Tests: tests/virtual/test_virtual_far_mirrors.py.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import trio

from liftbridge.broker.mirrors.sources import METADATA_POLL_INTERVAL, SourceStreamMetadata
from liftbridge.util.concurrency import visit_all

_MIN_PAUSE = 0.1  # between polls, if their responses take longer than the interval


class MetadataPoller:
    """The polls during one subscription. `fetch` returns metadata that is no older than a given time.

    Attributes:
        latest: the last response.
        has_failed: whether a poll has failed, after which the work must return.
    """

    def __init__(
        self, fetch: Callable[[float], Awaitable[SourceStreamMetadata]], first: SourceStreamMetadata
    ) -> None:
        self.latest = first
        self.has_failed = False
        self._fetch = fetch
        self._polling = trio.CancelScope()
        self._waiting = trio.CancelScope()

    async def run_beside(self, work: Callable[[], Awaitable[None]]) -> None:
        """Poll until `work` returns. Raises its error, or else that of a poll.

        A poll never cancels the work, which may have stored messages and not yet recorded a gap between them.
        """

        async def work_and_stop() -> None:
            await work()
            self._polling.cancel()

        await visit_all(lambda run: run(), [work_and_stop, self._poll])

    def until_polled(self) -> trio.CancelScope:
        """Return a scope that is cancelled when the next poll has succeeded or failed."""
        self._waiting = trio.CancelScope()
        return self._waiting

    async def _poll(self) -> None:
        with self._polling:
            while True:
                due = self.latest.asked + METADATA_POLL_INTERVAL
                await trio.sleep_until(max(due, trio.current_time() + _MIN_PAUSE))
                try:
                    # Other partitions on the same server share a response.
                    since = max(due, trio.current_time()) - METADATA_POLL_INTERVAL + _MIN_PAUSE
                    self.latest = await self._fetch(since)
                except Exception:
                    self.has_failed = True
                    raise
                finally:
                    self._waiting.cancel()
