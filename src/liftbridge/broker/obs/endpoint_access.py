"""Authorizes HTTP requests for metrics and problems when `http.authz.enabled` is set.

Clients send the same tokens as in gRPC calls, so the endpoint uses TLS if the gRPC server does, and must
otherwise listen on loopback. Clients need the permission for the RPC `Status`, which reveals similar data.

The endpoint has its own TLS context, because its clients use HTTP/1.1. The context is recreated whenever the
gRPC server has loaded a new certificate.
"""

from __future__ import annotations

import ssl

import h11
import trio

from liftbridge.broker.authz.access import AccessControlService
from liftbridge.broker.config import ConfigError
from liftbridge.broker.config.tls import http_ssl_context
from liftbridge.broker.connections.service import ConnectionService
from liftbridge.broker.services import ServiceRegistry
from liftbridge.net.rpc import CallContext, RpcFailedError, StatusCode
from liftbridge.protocol.credentials import HEADER

_HTTP_STATUS = {
    StatusCode.UNAUTHENTICATED: 401,
    StatusCode.PERMISSION_DENIED: 403,
    StatusCode.RESOURCE_EXHAUSTED: 429,
}


class HttpEndpointAuthorizer:
    """Adds token authorization and TLS to the monitoring endpoint, if they are configured."""

    def __init__(self, services: ServiceRegistry) -> None:
        self._services = services
        self.enabled = services.config.http.authz_enabled
        self._tls: ssl.SSLContext | None = None
        self._made_for: ssl.SSLContext | None = None  # the gRPC server's context when `_tls` was created

    @property
    def scheme(self) -> str:
        """The scheme of the endpoint's URLs."""
        return "https" if self.enabled and self._services.config.tls.enabled else "http"

    async def secure(self, stream: trio.SocketStream) -> trio.abc.Stream:
        """Wrap a connection in TLS if that is configured. Raises trio.BrokenResourceError."""
        if self.scheme == "http":
            return stream
        encrypted = trio.SSLStream(stream, await self._context(), server_side=True, https_compatible=True)
        await encrypted.do_handshake()
        return encrypted

    async def _context(self) -> ssl.SSLContext:
        current = (
            self._services[ConnectionService].rpc.ssl_context if ConnectionService in self._services else None
        )
        if self._tls is None or current is not self._made_for:
            try:
                self._tls = await trio.to_thread.run_sync(http_ssl_context, self._services.config.tls)
            except ConfigError:
                if self._tls is None:
                    raise trio.BrokenResourceError(
                        "there is no certificate loaded for the HTTP endpoint"
                    ) from None
                # Keep the old context. The gRPC server reports the invalid files at its next reload.
            self._made_for = current
        return self._tls

    async def refusal(self, request: h11.Request, peer: str) -> tuple[int, str] | None:
        """Return the HTTP status and the reason if a client may not read metrics and problems."""
        authorizer = self._services[AccessControlService].authorizer
        if not self.enabled or authorizer is None:
            return None
        if not self._services[AccessControlService].knows_stored:
            return 503, "this server is starting, and does not know the cluster's tokens yet"
        given = _token(request)
        metadata = () if given is None else ((HEADER, given),)
        context = CallContext(request.target.decode("ascii", "replace"), peer, metadata=metadata)
        try:
            await authorizer.check_monitoring(context)
        except RpcFailedError as error:
            return _HTTP_STATUS.get(error.status.status_code, 403), error.status.status_message
        return None

    def is_anonymous(self, request: h11.Request) -> bool:
        """Whether authorization is enabled and the request carries no token."""
        return self.enabled and _token(request) is None


def _token(request: h11.Request) -> str | None:
    return next((value.decode("latin-1") for name, value in request.headers if name == HEADER.encode()), None)
