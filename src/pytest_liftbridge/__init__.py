"""The pytest plugin that provides the fixture `liftbridge`, a real server for tests.

pytest imports this package at every start, in every project that has Liftbridge installed. It therefore
imports `liftbridge.testing` lazily. It lives outside the package `liftbridge` because coverage measures only
modules that are imported after coverage has started.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, Any

import pytest

if TYPE_CHECKING:
    from liftbridge.client.sync import Client
    from liftbridge.testing import Liftbridge, Server


@pytest.fixture(scope="session")
def liftbridge_config() -> Mapping[str, Any]:
    """Return extra configuration keys for the test server. Override this fixture in your conftest.py."""
    return {}


@pytest.fixture(scope="session")
def liftbridge_server(
    tmp_path_factory: pytest.TempPathFactory, liftbridge_config: Mapping[str, Any]
) -> Iterator[Server]:
    """Run one server for the test session, or one per worker under pytest-xdist."""
    from liftbridge.testing import Server

    with Server(tmp_path_factory.mktemp("liftbridge"), liftbridge_config) as server:
        yield server


@pytest.fixture(scope="session")
def _liftbridge_client(liftbridge_server: Server) -> Iterator[Client]:
    from liftbridge.client.sync import connect

    with connect(liftbridge_server.address) as client:
        yield client


@pytest.fixture
def liftbridge(liftbridge_server: Server, _liftbridge_client: Client) -> Iterator[Liftbridge]:
    """Provide a Liftbridge server with no streams except those of fixtures with a wider scope."""
    from liftbridge.testing import fresh

    with fresh(liftbridge_server, _liftbridge_client) as ready:
        yield ready
