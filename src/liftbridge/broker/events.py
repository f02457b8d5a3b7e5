"""The event with which one task wakes the loop of another."""

import trio


class AutoResetEvent:
    """An event that is cleared when `wait` returns. Several `set` calls before that cause only one wakeup."""

    def __init__(self) -> None:
        self.is_set = False
        self._event = trio.Event()

    def set(self) -> None:
        """Wake the waiting task, or let its next `wait` return at once."""
        self.is_set = True
        self._event.set()

    async def wait(self) -> None:
        """Wait for `set`."""
        await self._event.wait()
        self.is_set = False
        self._event = trio.Event()
