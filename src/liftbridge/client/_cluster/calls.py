"""The base class and conversion helpers that all method groups of `client.cluster` share."""

from __future__ import annotations

from collections.abc import MutableSequence
from dataclasses import dataclass, fields
from typing import Any, TypeVar

from liftbridge.client._connections.routing import RpcRouter
from liftbridge.client.options import Options
from liftbridge.proto import cluster_pb2
from liftbridge.protocol.names import CLUSTER_SERVICE

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class Problem:
    """A reason why a server or partition is not fully working."""

    cause: str
    """A machine-readable name, such as `disk_full`. Later versions may add names."""
    reason: str
    """A human-readable explanation."""
    advice: str = ""
    """What the operator should do, or empty if the problem resolves itself."""
    stores: bool = False
    """Whether new messages can still be stored despite the problem."""
    reads: bool = False
    """Whether stored messages can still be read."""
    since: int = 0
    """Start of the problem in ns since the epoch; 0 if unknown."""
    broker: str = ""
    """Id of the server that reports the problem."""

    def __str__(self) -> str:
        return f"{self.reason}; {self.advice}" if self.advice else self.reason


def dataclass_of(kind: type[T], message: Any, **translated: Any) -> T:
    """Convert a protobuf message to a dataclass by field name. `translated` overrides individual fields."""
    same = {each.name for each in fields(kind)} - translated.keys()  # type: ignore[arg-type]
    values = {name: getattr(message, name) for name in same}
    lists = {name: tuple(value) for name, value in values.items() if isinstance(value, MutableSequence)}
    return kind(**values | lists | translated)


def problems_of(found: Any) -> tuple[Problem, ...]:
    return tuple(dataclass_of(Problem, problem) for problem in found.problems)


class ClusterMixinBase:
    """The base of the mixins that make up `Cluster`."""

    def __init__(self, router: RpcRouter, options: Options) -> None:
        self._router = router
        self._options = options

    async def _call(self, method: str, request: Any, timeout: float | None) -> Any:
        """Send a request to any server, and decode the response."""
        payload = request.SerializeToString()
        raw = await self._router.call(CLUSTER_SERVICE + method, payload, timeout or self._options.timeout)
        return getattr(cluster_pb2, f"{method}Response").FromString(raw)
