"""Fixtures of the tests of links between servers."""

import pytest

from liftbridge.broker.peers import link_limits


@pytest.fixture(autouse=True)
def _long_timeouts(monkeypatch):
    """A stall of the test's process must not fail a connection attempt, a handshake or a request."""
    for name in ("CONNECT_SECONDS", "HANDSHAKE_SECONDS", "LINK_WAIT_TIMEOUT"):
        monkeypatch.setattr(link_limits, name, 8.0)
