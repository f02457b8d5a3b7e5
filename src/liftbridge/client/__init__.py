"""A typed client for Liftbridge servers, for Trio and asyncio.

    import liftbridge.client

    async with liftbridge.client.connect("127.0.0.1:9292") as client:
        await client.create_stream("greetings", "hello.world")
        await client.publish("greetings", b"Good morning")
        async with client.subscribe("greetings", start="earliest") as messages:
            async for message in messages:
                print(message.offset, message.value)

Import all names from this package. `liftbridge.client.sync` offers the same API without `await`, and
`liftbridge.client.taskiq` is a server for taskiq. `errors`, `options` and `values` define the exceptions, the
settings and the data types. `lowlevel` and `arrow` are for the other packages of Liftbridge, and may change
in any release. The other modules are private:

- `_client`: `Client` and `connect`. `_names` and `_shared_names` list the exported names.
- `_publish`: single publishes, the pipelined `Publisher`, and sequence numbers for safe retries.
- `_subscribe`: subscriptions to one partition or to a whole stream, and `Client.latest`.
- `_groups`: the consumer group member.
- `_queues`: the work queue worker.
- `_tables`: reads the rows of tables from servers.
- `_cluster`: the operator API, `client.cluster`.
- `_streams`: helpers for creating and editing streams, and the requests for one key of a keyed stream.
- `_sync`: the synchronous wrappers and their event loop thread.
- `_tracing`: OpenTelemetry spans.
- `_connections`: the path of every call. `routing` chooses a server and retries, `pool` keeps the
  connections, `connection` and `call` speak gRPC over HTTP/2, and `transport` owns the socket.
- `_util`: background tasks and argument checks.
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
        """Import the API on first use. This speeds up programs that need only a submodule."""
        if name.startswith("__") and name != "__all__":
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        names = import_module("liftbridge.client._names")
        # Importing `_names` adds this package's submodules to `globals()`, and `name` may be one of them.
        value = globals()[name] if name in globals() else getattr(names, name)
        globals()[name] = value
        return value

    def __dir__() -> list[str]:
        return sorted({*__getattr__("__all__"), *globals()})
