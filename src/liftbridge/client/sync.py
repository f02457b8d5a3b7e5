"""The synchronous client for scripts, notebooks and threads: the API of `liftbridge.client` without `await`.

    import liftbridge.client.sync

    with liftbridge.client.sync.connect("127.0.0.1:9292") as client:
        client.create_stream("greetings", "hello.world")
        client.publish("greetings", b"Good morning")
        with client.subscribe("greetings", start="earliest") as messages:
            for message in messages:
                print(message.offset, message.value)

Each client runs the async client on an event loop in a background thread.
"""

from liftbridge.client._shared_names import *  # noqa: F403
from liftbridge.client._shared_names import __all__ as _shared
from liftbridge.client._sync.client import (
    Client,
    Cluster,
    Consumer,
    Publisher,
    PublishFuture,
    Subscription,
    connect,
)
from liftbridge.client._sync.queues import Job, Queue
from liftbridge.client.errors import *  # noqa: F403
from liftbridge.client.errors import __all__ as _errors

__all__ = [
    "connect",
    "Client",
    "Publisher",
    "PublishFuture",
    "Subscription",
    "Consumer",
    "Queue",
    "Job",
    "Cluster",
    *_shared,
    *_errors,
]
