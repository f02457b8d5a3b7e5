"""`import liftbridge.client` offers all names, and loads their modules when the first one is used."""

from __future__ import annotations

import pytest
from forked_programs import UNLOAD_CLIENT, program

import liftbridge.client


def run(code):
    """Run code in a process that has no module of the client yet."""
    with program("-c", UNLOAD_CLIENT + code) as running:
        assert running.finish().status == 0


def test_servers_load_only_the_connection():
    run(
        "import sys, liftbridge.client._connections.connection\n"
        "assert 'liftbridge.client._subscribe.subscription' not in sys.modules\n"
        "from liftbridge.client import Subscription, connect\n"
        "assert 'liftbridge.client._subscribe.subscription' in sys.modules"
    )


@pytest.mark.parametrize(
    "code",
    [
        "from liftbridge.client import *; connect, Client, NotFoundError",
        "import liftbridge.client as lc; lc.values.Ack, lc.errors.NotFoundError",
        "import liftbridge.client as lc; assert {'connect', 'NotFoundError', 'errors'} <= set(dir(lc))",
    ],
)
def test_names_and_modules_are_there_without_further_imports(code):
    run(code)


def test_unknown_name_is_an_attribute_error():
    with pytest.raises(AttributeError, match="conect"):
        liftbridge.client.conect  # noqa: B018
    with pytest.raises(ImportError, match="conect"):
        from liftbridge.client import conect  # noqa: F401
