"""The pytest plugin of Liftbridge: the fixture `liftbridge`, a real server for tests.

pytest imports this package at each start, in every project that has Liftbridge installed. So it imports
nothing, and lies outside of the package `liftbridge`: coverage measures only what is imported after its own
start.

docs/guides/client.md shows the use. `liftbridge.testing` does the work. Tests:
tests/testing/test_pytest_plugin.py.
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
    """Settings of the server, by the keys of its configuration file. Override it in your conftest.py."""
    return {}


@pytest.fixture(scope="session")
def liftbridge_server(
    tmp_path_factory: pytest.TempPathFactory, liftbridge_config: Mapping[str, Any]
) -> Iterator[Server]:
    """The server of the session; with pytest-xdist each worker has its own."""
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
    """A Liftbridge server without any streams but those of fixtures with a wider scope."""
    from liftbridge.testing import fresh

    with fresh(liftbridge_server, _liftbridge_client) as ready:
        yield ready
