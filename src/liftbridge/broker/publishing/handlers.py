"""Builds the handlers of the publish RPCs, and ends their calls at shutdown.

`broker/api/client_servicer.py` dispatches the RPCs to them.
"""

from __future__ import annotations

from liftbridge.broker.publishing.calls import ClientCalls
from liftbridge.broker.publishing.inline import InlinePublishHandler
from liftbridge.broker.publishing.publishers import PublisherRegistry
from liftbridge.broker.publishing.streaming import StreamingPublishHandler
from liftbridge.broker.publishing.unary import UnaryPublishHandler
from liftbridge.broker.services import ServiceRegistry


class PublishHandlers:
    """The three ways in which a server takes the messages of its clients.

    Attributes:
        streaming: serves `PublishAsync` and `PublishBatches`.
        inline: serves a `Publish` or an `Append` without a task, unless it has to wait.
        unary: serves those that `inline` declines, and `PublishToSubject`.
    """

    def __init__(self, services: ServiceRegistry, publishers: PublisherRegistry) -> None:
        self._calls = ClientCalls(services, publishers)
        self.unary = UnaryPublishHandler(services, self._calls)
        self.inline = InlinePublishHandler(services, self._calls, self.unary)
        self.streaming = StreamingPublishHandler(services, self._calls)

    async def finish(self) -> None:
        """Stop accepting messages on streaming calls, and wait for those calls to finish."""
        self._calls.stop()
        await self.streaming.wait_ended()
