"""The names that `liftbridge.client` exports."""

from liftbridge.client._client import Client, connect
from liftbridge.client._cluster.cluster import Cluster
from liftbridge.client._groups.consumer import Consumer
from liftbridge.client._publish.future import PublishFuture
from liftbridge.client._publish.publisher import Publisher
from liftbridge.client._queues.jobs import Job
from liftbridge.client._queues.methods import Queue
from liftbridge.client._shared_names import *  # noqa: F403
from liftbridge.client._shared_names import __all__ as _shared
from liftbridge.client._subscribe.subscription import Subscription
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
