"""What `import liftbridge.client` offers.

Tests: tests/client/test_client_names.py.
"""

from liftbridge.client.client import Client, connect
from liftbridge.client.cluster import Cluster
from liftbridge.client.errors import *  # noqa: F403
from liftbridge.client.errors import __all__ as _errors
from liftbridge.client.groups import Consumer
from liftbridge.client.publish_future import PublishFuture
from liftbridge.client.publishing import Publisher
from liftbridge.client.queues.jobs import Job
from liftbridge.client.queues.methods import Queue
from liftbridge.client.shared_names import *  # noqa: F403
from liftbridge.client.shared_names import __all__ as _shared
from liftbridge.client.subscription import Subscription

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
