"""Fixtures of the tests of the metadata log."""

import math

import pytest
import trio


@pytest.fixture
def instant_threads(mock_clock, monkeypatch):
    """Use virtual time, which stops while a thread works, so that no slow step causes an election."""
    run_sync, running = trio.to_thread.run_sync, 0

    async def with_stopped_clock(*arguments, **options):
        nonlocal running
        running += 1
        mock_clock.autojump_threshold = math.inf
        try:
            return await run_sync(*arguments, **options)
        finally:
            running -= 1
            if not running:
                mock_clock.autojump_threshold = 0

    mock_clock.autojump_threshold = 0
    monkeypatch.setattr(trio.to_thread, "run_sync", with_stopped_clock)
