"""One server and one console for the tests that only need names of their own."""

import pytest
from browser import chromium, missing
from console_support import CONFIG, opened, password_entry
from waiting import TIMEOUT

from liftbridge.console import events, login, messages


@pytest.fixture(autouse=True)
def console_constants(monkeypatch):
    """In this process, a slow read is not cut short, and the decoy for unknown users is cheap to hash."""
    monkeypatch.setattr(messages, "READ_TIMEOUT", TIMEOUT)
    monkeypatch.setattr(events, "SEARCH_TIMEOUT", TIMEOUT)
    monkeypatch.setattr(login, "with_password", lambda name, *_: (password_entry(name), ""))


@pytest.fixture(scope="module")
def window():
    """One browser window for all tests of a file, which are skipped without one."""
    if reason := missing():
        pytest.skip(reason)
    with chromium() as browser:
        yield browser.new_context(reduced_motion="reduce")


@pytest.fixture(scope="module")
def shared(tmp_path_factory, deployment):
    """A server with cursors and the activity stream."""
    with deployment(tmp_path_factory.mktemp("shared"), CONFIG) as running:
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
