"""Who may read metrics and problems over HTTP, with `http.authz.enabled`.

Clients send the same tokens as in gRPC calls. So the endpoint speaks TLS if the gRPC server does, and listens
on this machine only otherwise. They need the right to the action `Status`, which tells about the same things.

The endpoint has a TLS context of its own, as its clients speak HTTP/1.1. It is made again whenever the gRPC
server has accepted a new certificate.
"""

from __future__ import annotations

import ssl

import h11
import trio

from liftbridge.broker.authz.access import Access
from liftbridge.broker.config import ConfigError
from liftbridge.broker.config.tls import http_ssl_context
from liftbridge.broker.connections.part import Connections
from liftbridge.broker.parts import Parts
from liftbridge.net.rpc import CallContext, RpcFailedError, StatusCode
from liftbridge.protocol.credentials import HEADER

ACTION, RESOURCE = "Status", "*"

_HTTP_STATUS = {
    StatusCode.UNAUTHENTICATED: 401,
    StatusCode.PERMISSION_DENIED: 403,
    StatusCode.RESOURCE_EXHAUSTED: 429,
}


class EndpointAccess:
    """Checks requests and encrypts connections, if this is configured."""

    def __init__(self, parts: Parts) -> None:
        self._parts = parts
        self.enabled = parts.config.http.authz_enabled
        self._tls: ssl.SSLContext | None = None
        self._made_for: ssl.SSLContext | None = None  # the one of the gRPC server at that time

    @property
    def scheme(self) -> str:
        """The scheme of the endpoint's URLs."""
        return "https" if self.enabled and self._parts.config.tls.enabled else "http"

    async def secure(self, stream: trio.SocketStream) -> trio.abc.Stream:
        """Return a connection that is ready for requests. Raises trio.BrokenResourceError."""
        if self.scheme == "http":
            return stream
        encrypted = trio.SSLStream(stream, await self._context(), server_side=True, https_compatible=True)
        await encrypted.do_handshake()
        return encrypted

    async def _context(self) -> ssl.SSLContext:
        current = self._parts[Connections].rpc.ssl_context if Connections in self._parts else None
        if self._tls is None or current is not self._made_for:
            try:
                self._tls = await trio.to_thread.run_sync(http_ssl_context, self._parts.config.tls)
            except ConfigError:
                if self._tls is None:
                    raise trio.BrokenResourceError("there is no certificate") from None
                # The files have changed again. The next reload will report what is wrong with them.
            self._made_for = current
        return self._tls

    async def refusal(self, request: h11.Request, peer: str) -> tuple[int, str] | None:
        """Return the HTTP status and the reason if a client may not read metrics and problems."""
        authorizer = self._parts[Access].authorizer
        if not self.enabled or authorizer is None:
            return None
        given = _token(request)
        metadata = () if given is None else ((HEADER, given),)
        context = CallContext(request.target.decode("ascii", "replace"), peer, metadata=metadata)
        try:
            await authorizer.check(context, ACTION, RESOURCE)
        except RpcFailedError as error:
            return _HTTP_STATUS.get(error.status.status_code, 403), error.status.status_message
        return None

    def is_anonymous(self, request: h11.Request) -> bool:
        """Whether a client that has to identify itself has not tried to."""
        return self.enabled and _token(request) is None


def _token(request: h11.Request) -> str | None:
    return next((value.decode("latin-1") for name, value in request.headers if name == HEADER.encode()), None)
