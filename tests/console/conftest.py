"""One server and one console for the tests that only need names of their own."""

import pytest
from console_support import CONFIG, opened
from harness import Server


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    """A server with cursors and the activity stream."""
    with Server(tmp_path_factory.mktemp("shared"), CONFIG) as running:
        yield running


@pytest.fixture(scope="module")
def stubs(shared):
    """grpcio stubs to it: what the console did is not checked with the client that it uses."""
    return shared.api()


@pytest.fixture(scope="module")
def console(shared):
    """A console that may change the server."""
    with opened(shared.address, allow_changes=True) as running:
        yield running
