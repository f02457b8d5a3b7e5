"""Opens connections to NATS servers: nats-py performs the handshake, on a `SocketConnection`.

nats-py implements the handshake: INFO, TLS, user and password, tokens, NKeys and JWT credentials. After it,
the connection is a stream of bytes, which the data path has to read in C, in large pieces, without a task or
an object per message. So nats-py runs only for the handshake, through the bridge to asyncio. Its transport is
replaced by one of ours, and its read loop, pinger and flusher do nothing. `open_connection` returns the
connection, together with the NATS server's INFO.

Invariants:
* When `open_connection` returns or raises, no asyncio task of nats-py is left.
* If TLS is requested, nothing is sent in clear text, in particular no password, even if an attacker on the
  network has removed the server's offer of TLS.
* Bytes that arrived in clear text are never treated as TLS data. If there are any when TLS begins, the
  connection ends.
* nats-py never sees a URL with a password, so its error messages cannot reveal one.
* Every error describes why a server is unusable (`_describe_error`); it is never empty if the cause has a
message.
"""

from __future__ import annotations

import asyncio
import contextlib
import ipaddress
import os
import socket
import ssl
from collections.abc import Callable, Coroutine, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any
from urllib.parse import ParseResult, unquote, urlsplit

import nats.errors
import trio
from nats.aio.client import Client
from nats.aio.transport import Transport

from liftbridge.net.nats import asyncio_bridge
from liftbridge.net.nats.credentials import read_credentials
from liftbridge.net.sockets import ReadCycle, SocketConnection
from liftbridge.util.exception_groups import leaves

MAX_INFO_BYTES = 1 << 20
MAX_ERROR_BYTES = 500
NEXT_SERVER_DELAY = 1.0

_CLOSED = "the server closed the connection during the handshake"
_CLOSED_AFTER_TLS = (
    "the server closed the connection after the TLS handshake; if it wants a client certificate, "
    "set nats.tls.cert and nats.tls.key"
)


class NatsConnectError(Exception):
    """None of the servers could be reached or accepted the login. `failures` has the reason for each."""

    def __init__(self, failures: Sequence[str]) -> None:
        super().__init__("; ".join(failures))
        self.failures = failures


@dataclass(frozen=True)
class NatsCredentials:
    """The credentials and TLS settings for NATS. An empty string means that a value is not set.

    `credentials` is the path of a credentials file (JWT and NKey seed). If nothing is set here, the user and
    password or the token in the server's URL (percent-encoded) are used. With `tls`, only servers that offer
    TLS are used. With `tls_first`, TLS starts before the server's greeting, as `handshake_first` requires.
    """

    user: str = ""
    password: str = field(default="", repr=False)
    token: str = field(default="", repr=False)
    credentials: str = ""
    tls: ssl.SSLContext | None = None
    tls_first: bool = False


@dataclass(frozen=True)
class NatsAddress:
    """A NATS server: its URL, and the name in its certificate if that differs from the host in the URL."""

    url: str
    tls_name: str = ""

    def __str__(self) -> str:
        return without_secrets(self.url)

    @property
    def host_and_port(self) -> tuple[str, int]:
        parts = urlsplit(self.url)
        return parts.hostname or "", parts.port or 4222


@dataclass
class EstablishedConnection:
    """A NATS connection after the handshake.

    `early` is any data that the NATS server sent after the handshake. `wants_login` is whether the first INFO
    required authentication. Later INFO lines are unreliable, because they report authentication as required
    whenever the server has any users.
    """

    stream: SocketConnection
    address: NatsAddress
    early: bytes
    server_info: dict[str, Any]
    wants_login: bool


class TrioTransport(Transport):
    """A nats-py transport that is called from asyncio and performs its I/O in Trio."""

    def __init__(self, read_cycle: ReadCycle) -> None:
        self._read_cycle = read_cycle
        self.stream: SocketConnection | None = None
        self.buffered = bytearray()
        self._greeted = False
        self._outgoing: list[bytes] = []
        self._timeout = 0.0

    async def connect(self, uri: ParseResult, buffer_size: int, connect_timeout: float) -> None:
        self._timeout = connect_timeout

        async def open_stream() -> None:
            with fail_after(connect_timeout):
                self.stream = await SocketConnection.connect(
                    uri.hostname or "", uri.port or 4222, self._read_cycle
                )

        await asyncio_bridge.BRIDGE.call_trio(open_stream)

    async def connect_tls(
        self, uri: str | ParseResult, ssl_context: ssl.SSLContext, buffer_size: int, connect_timeout: float
    ) -> None:
        if self.buffered:
            # Plaintext that arrived before TLS began could come from an attacker, so fail. The error quotes
            # it, because it may also be the server's reason for closing the connection.
            raise ConnectionError(
                f"the server sent more than its greeting before TLS began: {bytes(self.buffered[:200])!r}"
            )
        hostname = uri if isinstance(uri, str) else uri.hostname

        async def handshake() -> None:
            assert self.stream is not None
            with fail_after(connect_timeout):
                await self.stream.start_tls(ssl_context, hostname or "")

        await asyncio_bridge.BRIDGE.call_trio(handshake)

    def write(self, payload: bytes) -> None:
        self._outgoing.append(bytes(payload))

    def writelines(self, payload: list[bytes]) -> None:
        self._outgoing.extend(payload)

    async def drain(self) -> None:
        async def send() -> None:
            assert self.stream is not None
            self.stream.output.write(b"".join(self._outgoing))
            self._outgoing.clear()

        await asyncio_bridge.BRIDGE.call_trio(send)

    async def read(self, buffer_size: int) -> bytes:
        raise AssertionError(
            "unexpected call of read(): nats-py reads by line during the handshake, and not at all afterwards"
        )

    async def readline(self) -> bytes:
        async def receive() -> None:
            assert self.stream is not None
            while b"\n" not in self.buffered:
                if len(self.buffered) > MAX_INFO_BYTES:
                    raise ConnectionError("the server sent no line end; it does not speak NATS")
                data = b""
                with fail_after(self._timeout), contextlib.suppress(ConnectionError):
                    data = await self.stream.receive()
                if not data:
                    raise ConnectionError(_CLOSED if self.stream.session is None else _CLOSED_AFTER_TLS)
                self.buffered += data

        await asyncio_bridge.BRIDGE.call_trio(receive)
        end = self.buffered.index(b"\n") + 1
        line = bytes(self.buffered[:end])
        del self.buffered[:end]
        if not self._greeted and not line.startswith(b"INFO "):
            raise ConnectionError(f"this is not a NATS server: it sends {line[:200]!r}")
        self._greeted = True
        return line

    async def wait_closed(self) -> None:
        """Do nothing, because `open_connection` manages the stream."""

    def close(self) -> None:
        """Do nothing, because `open_connection` manages the stream."""

    def at_eof(self) -> bool:
        return False

    def __bool__(self) -> bool:
        return self.stream is not None


class NatsHandshakeClient(Client):
    """nats-py's client, reduced to the handshake. With `requires_tls`, it requires TLS."""

    def __init__(self, read_cycle: ReadCycle, *, requires_tls: bool) -> None:
        super().__init__()
        self._read_cycle = read_cycle
        self._requires_tls = requires_tls

    async def _process_info(self, info: Any, initial_connection: bool = False) -> None:
        if not isinstance(info, dict):
            raise nats.errors.Error("the server's INFO is not a JSON object")
        if self._requires_tls and not info.get("tls_required"):
            if not info.get("tls_available"):
                raise nats.errors.Error(
                    "the server offers no TLS, and TLS is configured; nothing was sent to it"
                )
            info["tls_required"] = True  # nats-py starts TLS only if this is set

    async def _select_next_server(self) -> None:
        """Make a single connection attempt. nats-py's version would try twice and then hide the cause
        of the failure."""
        server = self._server_pool[0]
        self._transport = TrioTransport(self._read_cycle)
        await self._transport.connect(server.uri, 0, self.options["connect_timeout"])
        self._current_server = server

    async def _read_loop(self) -> None:
        """Do nothing, because `link.py` reads after the handshake."""

    async def _ping_interval(self) -> None:
        """Do nothing, because `link.py` sends the PINGs."""

    async def _flusher(self) -> None:
        """Do nothing, because `link.py` writes after the handshake."""


@contextlib.contextmanager
def fail_after(seconds: float) -> Iterator[None]:
    """Act like `trio.fail_after`, but raise the asyncio exception that nats-py expects."""
    try:
        with trio.fail_after(seconds):
            yield
    except trio.TooSlowError:
        raise asyncio.TimeoutError("no answer in time") from None


async def open_connection(
    servers: Sequence[NatsAddress],
    name: str,
    credentials: NatsCredentials,
    connect_timeout: float,
    *,
    echo: bool = True,
    read_cycle: ReadCycle | None = None,
) -> EstablishedConnection:
    """Connect to the first of `servers` that answers.

    The servers are tried in order. If one has not responded after NEXT_SERVER_DELAY, the next is tried in
    parallel, because messages are lost while there is no connection.

    Must run inside `asyncio_bridge.BRIDGE.opened()`. `name` is shown in NATS monitoring. `connect_timeout` is
    in seconds and applies to each step of the handshake. With `echo`, the connection receives its own
    publishes. Pass `read_cycle` to share read cycles with other connections. Raises NatsConnectError if no
    server accepts the connection.
    """
    failures: dict[int, str] = {}
    established: list[EstablishedConnection] = []

    async def attempt(number: int, over: trio.Event) -> None:
        server = servers[number]
        try:
            opened = await _open_one(
                server, name, credentials, connect_timeout, echo, read_cycle or ReadCycle()
            )
        except Exception as error:  # if the other side speaks another protocol, nats-py can raise anything
            failures[number] = f"{server}: {_describe_error(error, connect_timeout)}"
        else:
            if established:
                opened.stream.close()
            else:
                established.append(opened)
                attempts.cancel_scope.cancel()
        over.set()

    try:
        async with trio.open_nursery() as attempts:
            for number in range(len(servers)):
                over = trio.Event()
                attempts.start_soon(attempt, number, over)
                with trio.move_on_after(NEXT_SERVER_DELAY):
                    await over.wait()
    except BaseException:
        for opened in established:
            opened.stream.close()
        raise
    if established:
        return established[0]
    raise NatsConnectError([failures[number] for number in sorted(failures)])


def _describe_error(error: BaseException, timeout: float) -> str:
    """Describe why a connection could not be made. `timeout` is in seconds."""
    if (cause := error.__cause__) and (attempts := leaves(cause)) != [cause]:  # one for each address
        return ", ".join(dict.fromkeys(_describe_error(each, timeout) for each in attempts))
    if isinstance(error, socket.gaierror):
        return f"unknown host: {error.strerror}"
    if isinstance(error, ssl.SSLError):
        return f"TLS fails: {error}"
    if isinstance(error, OSError) and error.errno and not error.filename:
        return os.strerror(error.errno)
    if isinstance(error, (asyncio.TimeoutError, TimeoutError)):
        return f"no answer within {timeout:g} s"
    text = (
        str(error)
        .encode()[:MAX_ERROR_BYTES]
        .decode("utf-8", "backslashreplace")
        .strip()
        .removeprefix("nats: ")
    )
    if text.startswith("'") and text.endswith("'"):
        text = text[1:-1]
    if "authorization violation" in text.lower():
        text += "; check the user and password, the token or the credentials file"
    return text or type(error).__name__


async def _open_one(
    server: NatsAddress,
    name: str,
    credentials: NatsCredentials,
    connect_timeout: float,
    echo: bool,
    read_cycle: ReadCycle,
) -> EstablishedConnection:
    requires_tls = credentials.tls is not None or server.url.startswith("tls://")
    client = NatsHandshakeClient(read_cycle, requires_tls=requires_tls and not credentials.tls_first)
    credentials = login(server.url, credentials)
    path = credentials.credentials
    signed = await trio.to_thread.run_sync(read_credentials, path) if path else None

    async def ignore(error: Exception) -> None:
        """Ignore an error, because nats-py also raises it."""

    failed = True
    try:
        connect: Callable[[], Coroutine[Any, Any, None]] = partial(
            client.connect,
            servers=[without_secrets(server.url)],
            name=name,
            allow_reconnect=False,
            max_reconnect_attempts=1,
            reconnect_time_wait=0,
            connect_timeout=connect_timeout,  # type: ignore[arg-type]  # annotated as int, but floats work
            error_cb=ignore,
            user=credentials.user or None,
            password=credentials.password or None,
            token=credentials.token or None,
            user_credentials=signed,
            tls=credentials.tls,
            tls_handshake_first=credentials.tls_first,
            tls_hostname=server.tls_name or None,
            no_echo=not echo,
        )
        await asyncio_bridge.BRIDGE.call_asyncio(connect)
        if not client.is_connected:
            # The PONG for nats-py's PING is still outstanding, and would be mistaken for that of a later
            # PING.
            raise ConnectionError("the server did not answer PING with PONG")
        failed = False
    finally:
        transport = client._transport
        if failed and isinstance(transport, TrioTransport) and transport.stream is not None:
            transport.stream.close()
    assert isinstance(transport, TrioTransport)
    stream = transport.stream
    assert stream is not None, "nats-py connected without a stream"
    return EstablishedConnection(
        stream=stream,
        address=server,
        early=bytes(transport.buffered),
        server_info=dict(client._server_info),
        wants_login=bool(client._server_info.get("auth_required") or client._server_info.get("tls_verify")),
    )


def login(url: str, credentials: NatsCredentials) -> NatsCredentials:
    """Return the credentials for a server: the configured ones, or those in its URL."""
    parts = urlsplit(url)
    if parts.username is None or credentials.user or credentials.token or credentials.credentials:
        return credentials
    if parts.password is None:
        return replace(credentials, token=unquote(parts.username))
    return replace(credentials, user=unquote(parts.username), password=unquote(parts.password))


def discovered_servers(info: Mapping[str, Any], through: NatsAddress) -> list[NatsAddress]:
    """Return the cluster members listed in an INFO from `through`, with the URL scheme and login
    of `through`."""
    urls = info.get("connect_urls")
    parts = urlsplit(through.url)
    user, at, _ = parts.netloc.rpartition("@")
    addresses = []
    for host in urls if isinstance(urls, list) else []:
        url = f"{parts.scheme}://{user}{at}{host}"
        try:
            hostname = urlsplit(url).hostname
        except ValueError:
            continue
        if hostname:
            # Certificates rarely list the IP addresses that NATS servers advertise, so verify them against
            # the host name of `through`.
            tls_name = (through.tls_name or parts.hostname or "") if _is_ip(hostname) else ""
            addresses.append(NatsAddress(url, tls_name))
    return addresses


def _is_ip(host: str) -> bool:
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True


def without_secrets(server: str) -> str:
    """Return a server's URL for the log, without user and password."""
    login_part, _, host = server.rpartition("@")
    scheme, separator, _ = login_part.partition("://")
    return scheme + separator + host if separator else host
