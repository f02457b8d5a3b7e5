"""Fixtures for the `server` of a test or its module.

This file also makes pytest put its folder on `sys.path`, so that tests in subfolders can import the helpers.
"""

import pytest
from relay import Relay

from liftbridge.client import sync


@pytest.fixture
def plain(server):
    """A synchronous client with the default options, which prepares streams and checks them."""
    with sync.connect(server.address) as connected:
        yield connected


@pytest.fixture
def relay(server):
    with Relay(server.address) as running:
        yield running
