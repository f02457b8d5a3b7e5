"""Fixtures of the tests of the metadata log."""

import pytest
import trio


@pytest.fixture
def instant_threads(mock_clock, monkeypatch):
    """Stop Trio's clock while a thread works, so that a slow write to a journal causes no election."""
    run_sync, running = trio.to_thread.run_sync, 0

    async def with_stopped_clock(*arguments, **options):
        nonlocal running
        running += 1
        mock_clock.rate = 0
        try:
            return await run_sync(*arguments, **options)
        finally:
            running -= 1
            if not running:
                mock_clock.rate = 1

    mock_clock.rate = 1
    monkeypatch.setattr(trio.to_thread, "run_sync", with_stopped_clock)
