"""A real server for tests; `pytest_liftbridge` makes it the pytest fixture `liftbridge`.

`server` starts it, `fixture` has what a test uses. docs/guides/client.md shows both.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from liftbridge.testing.server import Server

if TYPE_CHECKING:
    from liftbridge.testing.fixture import AsyncHelpers, Liftbridge, fresh

__all__ = ["AsyncHelpers", "Liftbridge", "Server", "fresh"]


def __getattr__(name: str) -> Any:
    """Import the helpers when they are used. They need the client, which loads while the server starts."""
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    from liftbridge.testing import fixture

    return getattr(fixture, name)
