"""The HTTP endpoint for monitoring: `/metrics`, `/healthz` and `/readyz`.

It serves HTTP/1.1 with h11. It is meant for a monitoring system on a private network, unless
`endpoint_access.py` requires a token. All requests are read-only. Limits on connections and on the size and
duration of a request protect the server from other clients that can reach it.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Callable

import h11
import trio

from liftbridge.broker.obs.endpoint_access import HttpEndpointAuthorizer
from liftbridge.broker.obs.metrics import collect
from liftbridge.broker.obs.stalls import LoopStallMonitor
from liftbridge.broker.partitions.service import PartitionService
from liftbridge.broker.services import ServiceRegistry
from liftbridge.net.listening import open_listeners
from liftbridge.net.sockets import BROKEN
from liftbridge.util.addresses import address_text
from liftbridge.util.containment import contained, run_contained
from liftbridge.util.prometheus import CONTENT_TYPE, exposition

MAX_CONNECTIONS = 32
MAX_HEAD_BYTES = 16 * 1024
# The timeout for receiving a request, for sending its response, and for an idle connection.
REQUEST_TIMEOUT = 30.0
# The maximum number of unhealthy partitions that `/readyz` lists.
MAX_NAMED = 100

logger = logging.getLogger("liftbridge.http")

HttpResponse = tuple[int, str, bytes]  # status, content type, body


class MonitoringEndpoint:
    """The HTTP endpoint for a server's metrics and health. `broker.app.Server` runs it.

    Arguments:
        url_file: a file to write the URL of `/readyz` to, for the health check of a container.

    Attributes:
        address: the bound address while it runs.
        pages: the request handlers, by path.
    """

    def __init__(self, services: ServiceRegistry, url_file: str | None = None) -> None:
        self._services = services
        self._url_file = url_file
        self._loop = LoopStallMonitor()
        self._connections = 0
        self._access = HttpEndpointAuthorizer(services)
        self.pages: dict[str, Callable[[], HttpResponse]] = {
            "/metrics": self._metrics_page,
            "/healthz": lambda: (200, "text/plain; charset=utf-8", b"alive\n"),
            "/readyz": self._readiness_page,
        }
        self.address = ("", 0)

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Serve until cancelled. Raises OSError if it cannot listen."""
        listen = self._services.config.http.listen
        listeners: list[trio.SocketListener] = []
        if listen is not None:
            listeners = await open_listeners(listen.host, listen.port)
        async with trio.open_nursery() as nursery:
            if listeners:
                self.address = listeners[0].socket.getsockname()[:2]
                logger.info("metrics and health at %s://%s:%d", self._access.scheme, *self.address)
                if self._url_file:
                    await self._write_url(trio.Path(self._url_file))
                nursery.start_soon(trio.serve_listeners, self._serve_contained, listeners)
                nursery.start_soon(run_contained, "monitoring", self._loop.run)
            task_status.started()
            await trio.sleep_forever()

    async def _write_url(self, file: trio.Path) -> None:
        host, port = self.address
        host = {"0.0.0.0": "127.0.0.1", "::": "::1"}.get(host, host)
        address = address_text((host, port))
        try:
            await file.write_text(f"{self._access.scheme}://{address}/readyz\n")
        except OSError as error:
            logger.warning("health checks will fail, because %s cannot be written: %s", file, error.strerror)

    async def _serve_contained(self, stream: trio.SocketStream) -> None:
        with contained("monitoring"):
            await self._serve(stream)

    async def _serve(self, stream: trio.SocketStream) -> None:
        """Serve the requests of one connection. A protocol error closes it."""
        if self._connections >= MAX_CONNECTIONS:
            await trio.aclose_forcefully(stream)
            return
        self._connections += 1
        try:
            async with stream:
                with trio.fail_after(REQUEST_TIMEOUT):
                    secured = await self._access.secure(stream)
                await self._answer_all(secured, _peer(stream))
        except (*BROKEN, trio.TooSlowError, OSError, h11.LocalProtocolError):
            pass
        finally:
            self._connections -= 1

    async def _answer_all(self, stream: trio.abc.Stream, peer: str) -> None:
        connection = h11.Connection(h11.SERVER, max_incomplete_event_size=MAX_HEAD_BYTES)
        while True:
            with trio.move_on_after(REQUEST_TIMEOUT) as time_limit:
                try:
                    request = await _next_request(connection, stream)
                except h11.RemoteProtocolError as error:
                    if connection.our_state in {h11.IDLE, h11.SEND_RESPONSE}:
                        status = error.error_status_hint
                        answer = (status, "text/plain; charset=utf-8", f"{error}\n".encode())
                        await _send(connection, stream, answer, close=True)
                    return
                if request is None:
                    return
                answer = await self._answer(request, peer)
                await _send(connection, stream, answer, head=request.method == b"HEAD")
                if connection.our_state is not h11.DONE or connection.their_state is not h11.DONE:
                    return
                connection.start_next_cycle()
            if time_limit.cancelled_caught:
                return

    async def _answer(self, request: h11.Request, peer: str) -> HttpResponse:
        path = request.target.split(b"?")[0].decode("ascii", "replace")
        page = self.pages.get(path)
        if page is None:
            return 404, "text/plain; charset=utf-8", b"not found; use /metrics, /healthz or /readyz\n"
        if request.method not in {b"GET", b"HEAD"}:
            return 405, "text/plain; charset=utf-8", b"only GET and HEAD\n"
        if path == "/healthz":
            return page()
        if path == "/readyz" and self._access.is_anonymous(request):
            return self._readiness_page(reasons=False)  # a health probe needs only the status
        refusal = await self._access.refusal(request, peer)
        if refusal is not None:
            return refusal[0], "text/plain; charset=utf-8", f"{refusal[1]}\n".encode()
        return page()

    def _metrics_page(self) -> HttpResponse:
        return 200, CONTENT_TYPE, exposition(collect(self._services, self._loop))

    def _readiness_page(self, *, reasons: bool = True) -> HttpResponse:
        unready = self._services.unready()
        status: dict[str, object] = {"ready": not unready}
        if reasons:
            status |= {"reasons": unready, "problems": self._problems()}
        return 503 if unready else 200, "application/json", json.dumps(status).encode() + b"\n"

    def _problems(self) -> list[str]:
        problems = [str(problem) for problem in self._services.lesser_problems()]
        partitions = self._services[PartitionService].replicas if PartitionService in self._services else ()
        sick = [(each, problem) for each in partitions if (problem := each.worst_problem) is not None]
        problems += [f"{partition}: {problem}" for partition, problem in sick[:MAX_NAMED]]
        if len(sick) > MAX_NAMED:
            problems.append(f"and {len(sick) - MAX_NAMED} more partitions")
        return problems


def _peer(stream: trio.SocketStream) -> str:
    host, port = stream.socket.getpeername()[:2]
    return f"ipv6:[{host}]:{port}" if ":" in host else f"ipv4:{host}:{port}"


async def _next_request(connection: h11.Connection, stream: trio.abc.Stream) -> h11.Request | None:
    """Return the next request, with its body read and ignored; None if the client is gone."""
    request: h11.Request | None = None
    while True:
        event = connection.next_event()
        if event is h11.NEED_DATA:
            connection.receive_data(bytes(await stream.receive_some(MAX_HEAD_BYTES)))
        elif isinstance(event, h11.Request):
            request = event
        elif isinstance(event, h11.EndOfMessage):
            return request
        elif isinstance(event, h11.ConnectionClosed) or event is h11.PAUSED:
            return None


async def _send(
    connection: h11.Connection,
    stream: trio.abc.Stream,
    answer: HttpResponse,
    *,
    head: bool = False,
    close: bool = False,
) -> None:
    status, content_type, body = answer
    headers = [("content-type", content_type), ("content-length", str(len(body)))]
    if status == 401:
        headers.append(("www-authenticate", "Bearer"))
    if close:
        headers.append(("connection", "close"))
    data = connection.send(h11.Response(status_code=status, headers=headers)) or b""
    if body and not head:
        data += connection.send(h11.Data(data=body)) or b""
    data += connection.send(h11.EndOfMessage()) or b""
    await stream.send_all(data)
