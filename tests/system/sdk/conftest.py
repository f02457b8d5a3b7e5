"""Runs each test for each language, and provides a single server with a relay in front of it."""

import pytest
from client_builds import BUILD_SECONDS, DRIVEN_LANGUAGES
from harness import Server
from sdk_drivers import Drivers
from sdk_pipelines import Relays

from liftbridge.client import sync


@pytest.fixture(
    params=[pytest.param(each, marks=pytest.mark.timeout(BUILD_SECONDS)) for each in DRIVEN_LANGUAGES]
)
def language(request):
    return request.param


@pytest.fixture(scope="module")
def languages(request):
    """The languages that `-k` has left in this file, for fixtures that run them together."""
    items = [
        each for each in request.session.items if each.path == request.path and hasattr(each, "callspec")
    ]
    return [
        name
        for name in DRIVEN_LANGUAGES
        if any(each.callspec.params.get("language") == name for each in items)
    ]


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with Server(tmp_path_factory.mktemp("sdk"), {"cursors.stream.partitions": 1}) as running:
        yield running


@pytest.fixture(scope="module")
def api(server):
    return server.api()


@pytest.fixture(scope="module")
def client(server):
    with sync.connect(server.address) as connected:
        yield connected


@pytest.fixture
def relay(server):
    with Relays([server]) as running:
        yield running


@pytest.fixture
def drivers(language, server, tmp_path):
    with Drivers(language, tmp_path, servers=server.address) as started:
        yield started
