"""Fixtures of the tests of NATS connections."""

import logging
import sys

import pytest
from nats_connections import Log

from liftbridge.net.nats import asyncio_bridge

BRIDGES = (
    [asyncio_bridge.ThreadedAsyncioBridge]
    if sys.version_info >= (3, 14)
    else [asyncio_bridge.TrioAsyncioBridge, asyncio_bridge.ThreadedAsyncioBridge]
)


@pytest.fixture(params=BRIDGES)
def _each_bridge(request, monkeypatch):
    """The test runs over every bridge that this Python has."""
    monkeypatch.setattr(asyncio_bridge, "BRIDGE", request.param())


@pytest.fixture
def log():
    """Log lines of connections from now on."""
    handler = Log()
    logger = logging.getLogger("liftbridge.nats")
    level = logger.level
    logger.setLevel(logging.DEBUG)
    logger.addHandler(handler)
    yield handler
    logger.removeHandler(handler)
    logger.setLevel(level)
