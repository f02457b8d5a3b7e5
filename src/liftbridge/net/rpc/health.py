"""The service grpc.health.v1.Health, which reports to load balancers whether the API is available.

All services, and the empty name that stands for the whole server, have the same status. Watchers are notified
of a shutdown before their calls end, because a load balancer that only sees a broken call would retry on this
server.
"""

from collections.abc import AsyncIterator, Callable

import trio

from liftbridge.proto import health_grpc, health_pb2
from liftbridge.protocol.reasons import Reason

from .errors import rpc_error
from .reflection import SERVICES
from .request import RpcRequest

Serving = health_pb2.HealthCheckResponse.ServingStatus


class HealthServicer(health_grpc.HealthServicer):
    """The gRPC health service. `is_serving` returns the status; call `notify` when it may have changed."""

    def __init__(self, is_serving: Callable[[], bool] = lambda: True) -> None:
        self._is_serving = is_serving
        self._changed = trio.Event()
        self._watchers: set[object] = set()
        self._unnotified: set[object] = set()  # watchers that have not received the last change
        self._notified = trio.Event()

    def notify(self) -> None:
        """Send the status to the watchers that do not have it yet."""
        self._unnotified = set(self._watchers)
        self._changed.set()
        self._changed = trio.Event()

    async def wait_notified(self) -> None:
        """Wait until all watchers have received the last change. This blocks forever if one is
        not reading."""
        await trio.lowlevel.checkpoint()
        while self._unnotified:
            await self._notified.wait()

    def _set_notified(self, watcher: object) -> None:
        self._unnotified.discard(watcher)
        if not self._unnotified:
            self._notified.set()
            self._notified = trio.Event()

    def _status(self, service: str) -> Serving:
        if service and service not in SERVICES:
            return health_pb2.HealthCheckResponse.SERVICE_UNKNOWN
        if self._is_serving():
            return health_pb2.HealthCheckResponse.SERVING
        return health_pb2.HealthCheckResponse.NOT_SERVING

    async def Check(  # noqa: N802
        self, input_message: health_pb2.HealthCheckRequest, request: RpcRequest
    ) -> health_pb2.HealthCheckResponse:
        """Return the status of one service; NOT_FOUND for an unknown one."""
        status = self._status(input_message.service)
        if status == health_pb2.HealthCheckResponse.SERVICE_UNKNOWN:
            raise rpc_error(Reason.NOT_FOUND, f"unknown service {input_message.service!r}")
        return health_pb2.HealthCheckResponse(status=status)

    async def Watch(  # noqa: N802
        self, input_message: health_pb2.HealthCheckRequest, request: RpcRequest
    ) -> AsyncIterator[health_pb2.HealthCheckResponse]:
        """Send the status of one service now and after each change."""
        last = None
        watcher = object()
        self._watchers.add(watcher)
        try:
            while True:
                changed = self._changed
                status = self._status(input_message.service)
                if status != last:
                    yield health_pb2.HealthCheckResponse(status=status)
                    last = status
                    continue
                self._set_notified(watcher)
                await changed.wait()
        finally:
            self._watchers.discard(watcher)
            self._set_notified(watcher)
