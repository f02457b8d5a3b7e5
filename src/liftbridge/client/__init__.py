"""A typed client for Liftbridge servers, on Trio and asyncio.

    import liftbridge.client

    async with liftbridge.client.connect("127.0.0.1:9292") as client:
        await client.create_stream("greetings", "hello.world")
        await client.publish("greetings", b"Good morning")
        async with client.subscribe("greetings", start="earliest") as messages:
            async for message in messages:
                print(message.offset, message.value)

docs/guides/client.md shows the rest. The path of a call: `client` has the public methods, `routing` finds the
server and repeats calls that may be repeated, `pool` keeps connections, and a `connection` carries the calls.
`publishing`, `subscription` and `groups` have the objects that live longer than one call. `cluster` is for
operators. `names` has everything that this package offers.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from liftbridge.client._names import *  # noqa: F403
    from liftbridge.client._shared_names import *  # noqa: F403
    from liftbridge.client.errors import *  # noqa: F403
else:

    def __getattr__(name: str) -> Any:
        """Import everything when it is first used. Servers need only `connection`, and start faster."""
        if name.startswith("__") and name != "__all__":
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        names = import_module("liftbridge.client._names")
        # The import also defines the modules of this package.
        found = globals()[name] if name in globals() else getattr(names, name)
        globals()[name] = found
        return found

    def __dir__() -> list[str]:
        return sorted({*__getattr__("__all__"), *globals()})
