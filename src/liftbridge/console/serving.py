"""The process of the console: where it listens, who may reach it, and how it ends.

Invariant: on an address that other machines reach, it does not start without a login.
"""

from __future__ import annotations

import asyncio
import ipaddress
import logging
import os
import signal
import socket
import ssl
import sys
import threading
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path

import trio
import uvicorn

from liftbridge.cli.common.exits import CommandError, Exit
from liftbridge.cli.common.session import Target
from liftbridge.client._connections.tls import PassPhrase
from liftbridge.console.app import Settings, make_app
from liftbridge.console.login import Login
from liftbridge.console.watch import Watch
from liftbridge.net.listening import ALL, open_listeners
from liftbridge.protocol.token_file import TokenFileError
from liftbridge.util.file_watch import FileWatch
from liftbridge.util.pem_files import load_pair

DEFAULT_LISTEN = "127.0.0.1:8292"

_logger = logging.getLogger("liftbridge.console")


@dataclass(frozen=True)
class Options:
    """What the command line of `liftbridge console` says."""

    listen: str = DEFAULT_LISTEN
    descriptor: int | None = None
    """A socket that listens already, from the process that has started this one."""
    allow_changes: bool = False
    auth_file: Path | None = None
    user_header: str = ""
    host_names: tuple[str, ...] = ()
    certificate: Path | None = None
    key: Path | None = None
    connection: tuple[str, ...] = field(default=())
    """The flags that name the cluster, for the command lines that the console shows."""


def serve(target: Target, options: Options, started: Callable[[str], None]) -> None:
    """Run the console until a signal ends it.

    Args:
        target: the cluster.
        options: the command line.
        started: called with the URL when browsers can connect.

    Raises:
        CommandError: it cannot start.
    """
    place = _place(options)
    login = login_of(options, place)  # before anybody can connect
    listeners = place.listen() if options.descriptor is None else [socket.socket(fileno=options.descriptor)]
    try:
        secure = options.certificate is not None
        settings = Settings(
            allow_changes=options.allow_changes,
            connection=options.connection,
            host_names=options.host_names,
            login=login,
            user_header=options.user_header,
            secure=secure,
        )
        renewal = _renewal(options)
        config = uvicorn.Config(
            make_app(Watch(target), settings, None if renewal is None else renewal.run),
            lifespan="on",
            http="h11",
            ws="none",
            log_config=None,
            access_log=False,
            proxy_headers=False,
            server_header=False,
            timeout_graceful_shutdown=1,
        )
        config.load()
        if renewal is not None:
            config.ssl = renewal.context
        server = uvicorn.Server(config)
        logging.getLogger("uvicorn.error").addFilter(_is_no_cancellation)
        for number in (signal.SIGINT, signal.SIGTERM):
            # uvicorn ends at a signal, and sends it once more to whoever handled it before.
            signal.signal(number, lambda *_: None)
        if options.descriptor is not None:
            threading.Thread(target=_end_with_parent, args=(server,), daemon=True).start()
        started(url_of(listeners[0], secure=secure))
        server.run(sockets=listeners)
    finally:
        for listener in listeners:
            listener.close()


def _is_no_cancellation(record: logging.LogRecord) -> bool:
    """uvicorn cancels long answers when it stops, and says so. It would also log a traceback for each."""
    return not (record.exc_info and isinstance(record.exc_info[1], asyncio.CancelledError))


class Renewal:
    """The certificate of HTTPS, which is read again when its files change. Raises OSError and ValueError.

    Files that do not fit together change nothing: a certificate may be there before its key.

    Attributes:
        context: what the server uses.
    """

    def __init__(self, certificate: Path, key: Path | None) -> None:
        self._certificate = certificate
        self._key = key
        self._phrase = PassPhrase(key or certificate, None)
        self._files = FileWatch([certificate] if key is None else [certificate, key])
        self.context = self._loaded()

    def _loaded(self) -> ssl.SSLContext:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        load_pair(context, self._certificate, self._key, self._phrase)
        return context

    async def run(self) -> None:
        """Renew the certificate when its files change, until cancelled."""
        while True:
            await self._files.wait_changed()
            self._files.note_reading()
            try:
                # A context keeps a certificate whose key it has refused, so another one tries them.
                self._loaded()
                load_pair(self.context, self._certificate, self._key, self._phrase)
            except (OSError, ValueError) as error:  # ssl.SSLError is an OSError
                text = "the changed certificate %s cannot be used: %s; the last one stays in use"
                _logger.warning(text, self._certificate, error)
            else:
                _logger.info("the certificate %s was read again", self._certificate)


def _renewal(options: Options) -> Renewal | None:
    if options.certificate is None:
        return None
    try:
        return Renewal(options.certificate, options.key)
    except (OSError, ValueError) as error:  # ssl.SSLError is an OSError
        text = f"--https-cert {options.certificate}: it cannot be used: {error}; give PEM files"
        raise CommandError(text, Exit.USAGE) from error


def _end_with_parent(server: uvicorn.Server) -> None:
    """Whoever has passed the socket holds the other end of standard input for as long as it lives."""
    while os.read(sys.stdin.fileno(), 4096):
        pass
    server.should_exit = True


@dataclass(frozen=True)
class Place:
    """An address to listen on. An empty host means all interfaces, with IPv4 and IPv6."""

    host: str
    port: int

    @property
    def private(self) -> bool:
        """Whether only this machine can reach it."""
        return self.host not in ALL and ipaddress.ip_address(self.host.partition("%")[0]).is_loopback

    def listen(self) -> list[socket.socket]:
        """Begin to listen. Raises CommandError."""
        try:
            opened = trio.run(open_listeners, self.host, self.port)
            return [socket.socket(fileno=each.socket.detach()) for each in opened]
        except OSError as error:
            text = (
                f"--listen {self.host}:{self.port}: {error.strerror or error}; choose another address or port"
            )
            raise CommandError(text) from error


def place_of(address: str) -> Place:
    """Read `HOST:PORT`, `:PORT` and `PORT`; port 0 is any free one. Raises CommandError."""
    host, _, port = address.rpartition(":")
    host = host.removeprefix("[").removesuffix("]")
    if not port.isascii() or not port.isdecimal() or int(port) > 65535:
        raise CommandError(f"--listen {address!r}: write HOST:PORT, such as {DEFAULT_LISTEN}", Exit.USAGE)
    if host in ALL:
        return Place("", int(port))
    if host == "localhost":
        host = "127.0.0.1"  # it may have two addresses
    try:
        *_, found = socket.getaddrinfo(host, int(port), type=socket.SOCK_STREAM)[0]
    except OSError as error:
        raise CommandError(
            f"--listen {address}: {error.strerror or error}; check the name", Exit.USAGE
        ) from error
    return Place(str(found[0]), int(port))


def _place(options: Options) -> Place:
    """Where the console listens, or will."""
    if options.descriptor is None:
        return place_of(options.listen)
    with socket.socket(fileno=os.dup(options.descriptor)) as given:
        return Place(*given.getsockname()[:2])


def login_of(options: Options, place: Place) -> Login | None:
    """The login that protects the console. Raises CommandError where one is needed and missing."""
    if options.auth_file is not None and options.user_header:
        raise CommandError("--auth-file and --user-header are two ways to log in; choose one", Exit.USAGE)
    if options.auth_file is not None:
        try:
            return Login(options.auth_file, place.port)
        except TokenFileError as error:
            raise CommandError(f"--auth-file: {error}", Exit.USAGE) from error
    if not options.user_header and not place.private:
        raise CommandError(
            f"others can reach {place.host or 'all interfaces'}, so the console needs a login: `liftbridge "
            "token create NAME --password --file FILE` writes a file for --auth-file. Behind a reverse proxy "
            "that checks users, name its header with --user-header",
            Exit.USAGE,
        )
    return None


def url_of(listener: socket.socket, *, secure: bool = False) -> str:
    """Where a browser finds the console."""
    host, port = listener.getsockname()[:2]
    if ipaddress.ip_address(host.partition("%")[0]).is_unspecified:
        host = socket.gethostname()
    elif ":" in host:
        host = f"[{host}]"
    return f"http{'s' if secure else ''}://{host}:{port}/"
