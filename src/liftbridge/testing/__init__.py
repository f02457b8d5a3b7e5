"""A real Liftbridge server for the tests of applications.

The pytest plugin offers it as the fixture `liftbridge`. With other test frameworks, start a `Server` and wrap
each test in `fresh`. See docs/guides/python-client.md.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from liftbridge.testing.server import Server

if TYPE_CHECKING:
    from liftbridge.testing.fixture import AsyncHelpers, Liftbridge, fresh

__all__ = ["AsyncHelpers", "Liftbridge", "Server", "fresh"]


def __getattr__(name: str) -> Any:
    """Import the helpers on first use, so that the client can load while the server is starting."""
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    from liftbridge.testing import fixture

    return getattr(fixture, name)
