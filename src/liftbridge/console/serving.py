"""The console's process: its listening socket, TLS certificate, login requirement and shutdown.

Invariant: the console refuses to start without a login on an address that other machines can reach.
"""

from __future__ import annotations

import asyncio
import ipaddress
import logging
import os
import secrets
import signal
import socket
import ssl
import sys
import threading
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path

import trio
import uvicorn

from liftbridge.admin.connection import ConnectionTarget
from liftbridge.admin.errors import CommandError, ExitStatus
from liftbridge.console.app import ConsoleSettings, make_app
from liftbridge.console.login import PasswordAuthenticator
from liftbridge.console.poller import ClusterPoller
from liftbridge.net.listening import ALL, open_listeners
from liftbridge.protocol.token_file import TokenFileError
from liftbridge.util.file_watch import FileChangeWatcher
from liftbridge.util.passphrase import PassphraseCallback
from liftbridge.util.reloading_tls import load_pair

DEFAULT_LISTEN = "127.0.0.1:8292"

_logger = logging.getLogger("liftbridge.console")


@dataclass(frozen=True)
class ConsoleOptions:
    """The command-line options of `liftbridge console`."""

    listen: str = DEFAULT_LISTEN
    descriptor: int | None = None
    """A listening socket inherited from the parent process."""
    allow_changes: bool = False
    auth_file: Path | None = None
    user_header: str = ""
    host_names: tuple[str, ...] = ()
    certificate: Path | None = None
    key: Path | None = None
    connection: Callable[[str], Sequence[str]] | None = None
    """Returns the flags with which the displayed command lines reach the cluster at an address."""
    trusts_local_users: bool = False
    """Whether every user of this machine may use the console's credentials."""
    token: str = field(default="", repr=False)
    """The token for the URL, if the parent process has chosen one."""


def serve(target: ConnectionTarget, options: ConsoleOptions, started: Callable[[str], None]) -> None:
    """Run the console until a signal stops it. Raises CommandError if it cannot start.

    `started` is called with the console's URL once browsers can connect.
    """
    place = _listen_address(options)
    login = login_of(options, place)  # check this before accepting connections
    token = token_of(options, target)
    listeners = place.listen() if options.descriptor is None else [socket.socket(fileno=options.descriptor)]
    try:
        secure = options.certificate is not None
        settings = ConsoleSettings(
            allow_changes=options.allow_changes,
            connection=options.connection,
            host_names=options.host_names,
            login=login,
            user_header=options.user_header,
            secure=secure,
            token=token,
        )
        renewal = _certificate_reloader(options)
        config = uvicorn.Config(
            make_app(ClusterPoller(target), settings, None if renewal is None else renewal.run),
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
        logging.getLogger("uvicorn.error").addFilter(_is_not_cancellation)
        for number in (signal.SIGINT, signal.SIGTERM):
            # This handler gets the signals that arrive before uvicorn has installed its own. After shutting
            # down on a signal, uvicorn also raises it again for this handler.
            signal.signal(number, lambda *_: setattr(server, "should_exit", True))
        if options.descriptor is not None:
            threading.Thread(target=_exit_with_parent, args=(server,), daemon=True).start()
        started(url_of(listeners[0], secure=secure) + (f"?token={token}" if token else ""))
        server.run(sockets=listeners)
    finally:
        for listener in listeners:
            listener.close()


def _is_not_cancellation(record: logging.LogRecord) -> bool:
    """Filter out the traceback that uvicorn logs for each long response that it cancels at shutdown."""
    return not (record.exc_info and isinstance(record.exc_info[1], asyncio.CancelledError))


class CertificateReloader:
    """An HTTPS context that reloads its certificate when the files change.

    The constructor raises OSError or ValueError. If the certificate and the key do not match at a reload, the
    old certificate stays in use, because a renewal may write the new certificate before its key.
    """

    def __init__(self, certificate: Path, key: Path | None) -> None:
        self._certificate = certificate
        self._key = key
        self._phrase = PassphraseCallback(key or certificate, None)
        self._files = FileChangeWatcher([certificate] if key is None else [certificate, key])
        self.context = self._loaded()

    def _loaded(self) -> ssl.SSLContext:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        load_pair(context, self._certificate, self._key, self._phrase)
        return context

    async def run(self) -> None:
        """Reload the certificate whenever its files change, until cancelled."""
        while True:
            await self._files.wait_changed()
            self._files.record_states()
            try:
                # Test the files on a throwaway SSLContext first. A failed load would leave the live context
                # with the new certificate but without its key.
                self._loaded()
                load_pair(self.context, self._certificate, self._key, self._phrase)
            except (OSError, ValueError) as error:  # ssl.SSLError is an OSError
                text = "the changed certificate %s cannot be used: %s; the previous certificate stays in use"
                _logger.warning(text, self._certificate, error)
            else:
                _logger.info("the certificate %s was reloaded", self._certificate)


def _certificate_reloader(options: ConsoleOptions) -> CertificateReloader | None:
    if options.certificate is None:
        return None
    try:
        return CertificateReloader(options.certificate, options.key)
    except (OSError, ValueError) as error:  # ssl.SSLError is an OSError
        text = f"--https-cert {options.certificate}: it cannot be used: {error}; give PEM files"
        raise CommandError(text, ExitStatus.USAGE) from error


def _exit_with_parent(server: uvicorn.Server) -> None:
    """Stop the server when standard input closes, which happens when the parent process exits."""
    while os.read(sys.stdin.fileno(), 4096):
        pass
    server.should_exit = True


@dataclass(frozen=True)
class ListenAddress:
    """An address to listen on. An empty host means all interfaces, with IPv4 and IPv6."""

    host: str
    port: int

    @property
    def private(self) -> bool:
        """Whether only this machine can reach the address."""
        return self.host not in ALL and ipaddress.ip_address(self.host.partition("%")[0]).is_loopback

    def listen(self) -> list[socket.socket]:
        """Open the listening sockets. Raises CommandError."""
        try:
            opened = trio.run(open_listeners, self.host, self.port)
            return [socket.socket(fileno=each.socket.detach()) for each in opened]
        except OSError as error:
            text = (
                f"--listen {self.host}:{self.port}: {error.strerror or error}; choose another address or port"
            )
            raise CommandError(text) from error


def parse_listen_address(address: str) -> ListenAddress:
    """Parse `HOST:PORT`, `:PORT` or `PORT`, where port 0 means any free port. Raises CommandError."""
    host, _, port = address.rpartition(":")
    host = host.removeprefix("[").removesuffix("]")
    if not port.isascii() or not port.isdecimal() or int(port) > 65535:
        raise CommandError(
            f"--listen {address!r}: write HOST:PORT, such as {DEFAULT_LISTEN}", ExitStatus.USAGE
        )
    if host in ALL:
        return ListenAddress("", int(port))
    if host == "localhost":
        host = "127.0.0.1"  # choose IPv4, since localhost may resolve to both IPv4 and IPv6 addresses
    try:
        *_, found = socket.getaddrinfo(host, int(port), type=socket.SOCK_STREAM)[0]
    except OSError as error:
        raise CommandError(
            f"--listen {address}: {error.strerror or error}; check the name", ExitStatus.USAGE
        ) from error
    return ListenAddress(str(found[0]), int(port))


def _listen_address(options: ConsoleOptions) -> ListenAddress:
    """Return the address from `--listen`, or that of the inherited socket."""
    if options.descriptor is None:
        return parse_listen_address(options.listen)
    with socket.socket(fileno=os.dup(options.descriptor)) as given:
        return ListenAddress(*given.getsockname()[:2])


def login_of(options: ConsoleOptions, place: ListenAddress) -> PasswordAuthenticator | None:
    """Return the password authenticator, if any. Raises CommandError if a required login is missing."""
    if options.auth_file is not None and options.user_header:
        raise CommandError(
            "--auth-file and --user-header are two ways to log in; choose one", ExitStatus.USAGE
        )
    if options.auth_file is not None:
        try:
            return PasswordAuthenticator(options.auth_file, place.port)
        except TokenFileError as error:
            raise CommandError(f"--auth-file: {error}", ExitStatus.USAGE) from error
    if not options.user_header and not place.private:
        raise CommandError(
            f"others can reach {place.host or 'all interfaces'}, so the console needs a login: `liftbridge "
            "token create NAME --password --file FILE` writes a file for --auth-file. Behind a reverse proxy "
            "that checks users, name its header with --user-header",
            ExitStatus.USAGE,
        )
    return None


def token_of(options: ConsoleOptions, target: ConnectionTarget) -> str:
    """Return the token that keeps other users of this machine from the credentials, if one is needed.

    Raises CommandError if they could get at the credentials by sending the header of a proxy.
    """
    if options.auth_file is not None or options.trusts_local_users or not target.has_credentials:
        return ""
    if options.user_header:
        raise CommandError(
            f"every user of this machine could send the header {options.user_header} and so use the "
            "console's credentials for the cluster; add --trust-local-users if they all may, or use "
            "--auth-file instead of --user-header",
            ExitStatus.USAGE,
        )
    return options.token or secrets.token_urlsafe(32)


def url_of(listener: socket.socket, *, secure: bool = False) -> str:
    """Return the URL at which a browser reaches the console."""
    host, port = listener.getsockname()[:2]
    if ipaddress.ip_address(host.partition("%")[0]).is_unspecified:
        host = socket.gethostname()
    elif ":" in host:
        host = f"[{host}]"
    return f"http{'s' if secure else ''}://{host}:{port}/"
