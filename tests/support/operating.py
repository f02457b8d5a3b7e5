"""What operators ask of servers, in tests: stubs of `liftbridge.cluster.Cluster`."""

from __future__ import annotations

import functools
import itertools
from collections.abc import Sequence
from typing import Any

from calls import TIMEOUT
from harness import Server
from servers import until

from liftbridge.proto import cluster_pb2

_SERVICE = cluster_pb2.DESCRIPTOR.services_by_name["Cluster"]
_NEVER_MS = itertools.count(10**12)  # a different interval each time, and always decades


class Operator:
    """Calls to one server: `operator.DrainBroker(broker="s1")` returns the response."""

    def __init__(self, server: Server, **options: Any) -> None:
        self._server = server
        self._channel = server.api(**options).channel

    def __getattr__(self, name: str) -> Any:
        if name not in _SERVICE.methods_by_name:
            raise AttributeError(name)
        method = _SERVICE.methods_by_name[name]
        call = self._channel.unary_unary(
            f"/{_SERVICE.full_name}/{name}",
            request_serializer=getattr(cluster_pb2, method.input_type.name).SerializeToString,
            response_deserializer=getattr(cluster_pb2, method.output_type.name).FromString,
        )
        request = getattr(cluster_pb2, method.input_type.name)
        return lambda **fields: call(request(**fields), timeout=TIMEOUT)

    def broker(self, name: str) -> Any:
        """What the server says of a server; None when it is not there."""
        return next((broker for broker in self.Status().brokers if broker.id == name), None)

    def wait_still(self) -> None:
        """Wait until no replica moves."""
        until(lambda: not self.Status().moving, alive=self._server.alive)

    def clean(self, stream: str) -> None:
        """Run retention and compaction of a stream now, and wait until they have removed something.

        In tests the cleaner runs only for streams that set a `cleanerInterval`.
        """
        before = self._stored(stream)
        # Any change of settings starts the cleaner.
        interval = cluster_pb2.StreamSettings(cleaner_interval=next(_NEVER_MS))
        self.EditStream(stream=stream, settings=interval)
        until(lambda: self._stored(stream) < before, alive=self._server.alive)

    def _stored(self, stream: str) -> int:
        return sum(sum(each.bytes) for each in self.DescribeStreams(streams=[stream]).streams)


def wait_formed(servers: Sequence[Server]) -> None:
    """Wait until each of three servers knows that all vote, and gets answers from the others.

    A server is ready before it has a vote, and before it has links to others than the controller.
    """

    def is_formed(operator: Operator) -> bool:
        brokers = operator.Status().brokers
        return len(brokers) == len(servers) and all(
            broker.votes and not any(problem.cause == "silent" for problem in broker.problems)
            for broker in brokers
        )

    for operator in map(Operator, servers):
        until(functools.partial(is_formed, operator), alive=lambda: all(each.alive() for each in servers))
