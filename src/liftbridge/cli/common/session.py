"""The common part of all commands that talk to a server: flags, the connection, and the exit.

The address comes from flags, then from the environment, then from a context, and otherwise it is this
machine. Each setting is searched separately, with one exception: if a server is given without a context, the
current context is ignored, because its certificate is for other servers.
"""

from __future__ import annotations

import argparse
import gc
import os
import sys
from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING, TypeAlias

from liftbridge.cli.common import context_file
from liftbridge.cli.common.context_file import Context
from liftbridge.cli.common.deferred import anyio, lc, trio
from liftbridge.cli.common.exits import CommandError, Exit, ended_by, explain, unreadable
from liftbridge.cli.common.output import Output, as_json, plain
from liftbridge.cli.common.parsing import Parser as Parser  # every command takes it from here
from liftbridge.cli.common.values import argument, seconds, whole
from liftbridge.util.user_text import composition_hint

if TYPE_CHECKING:
    import ssl

DEFAULT_SERVER = "127.0.0.1:9292"
DEFAULT_TIMEOUT = 10.0
PREFIX = "LIFTBRIDGE_CLIENT_"
_METADATA_INTERVAL = 5.0  # somebody watches the output of `subscribe --all-partitions`
_YES, _NO = ("1", "true", "yes", "on"), ("0", "false", "no", "off")

Action: TypeAlias = "Callable[[argparse.Namespace, lc.Client, Output], Awaitable[None]]"


def completes(action: argparse.Action, kind: str) -> None:
    """Tell the completion of shells what an argument takes: `file`, `stream`, `context` or `broker`."""
    action.completes = kind  # type: ignore[attr-defined]


def add_json(parser: argparse.ArgumentParser) -> None:
    """The flag that every command has."""
    parser.add_argument("--json", action="store_true", help="print JSON, one object a line")


def add_connection(parser: argparse.ArgumentParser) -> None:
    """The flags of every command that talks to a server."""
    add_json(parser)
    group = parser.add_argument_group("connection")
    completes(group.add_argument("--context", metavar="NAME", help="use this context"), "context")
    add_connection_settings(group)


def add_call(parser: argparse.ArgumentParser, action: Action) -> None:
    """The flags of a command that makes a few calls to a server, and what it does there."""
    add_connection(parser)
    parser.set_defaults(run=lambda options: run(options, action, short=True))


def add_partitions(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--partition",
        "-p",
        type=whole(0),
        action="append",
        default=[],
        metavar="N",
        help="only this one; may be repeated (default: all)",
    )


SERVER_HELP = f"gRPC address of a server; may be repeated (default: {DEFAULT_SERVER})"


def add_connection_settings(
    group: argparse._ArgumentGroup, server: str = "--server", text: str = SERVER_HELP
) -> None:
    """The flags that a context can hold. `server` is the one that names a server, and `text` explains it."""
    group.add_argument(server, dest="server", action="append", metavar="HOST:PORT", help=text)
    group.add_argument(
        "--tls",
        action=argparse.BooleanOptionalAction,
        default=None,
        help="use TLS; implied by the files below",
    )
    for flag, text in (
        ("--tls-ca", "authorities that the server's certificate is verified against (default: the system's)"),
        ("--tls-cert", "certificate of this client"),
        ("--tls-key", "private key of that certificate"),
    ):
        completes(group.add_argument(flag, metavar="FILE", help=text), "file")
    file = group.add_argument(
        "--token-file", metavar="FILE", help="file with the token of this client, which nobody else may read"
    )
    completes(file, "file")
    group.add_argument(
        "--timeout",
        type=argument(seconds),
        metavar="SECONDS",
        help=f"how long a call may take (default: {DEFAULT_TIMEOUT:g})",
    )


@dataclass(frozen=True)
class Target:
    """Where to connect, all said and done."""

    servers: tuple[str, ...]
    tls: ssl.SSLContext | None
    timeout: float
    token: str | Path | None = field(default=None, repr=False)
    """The token, or a file that has it and that is read again when it changes."""


def _check_addresses(servers: Iterable[str]) -> None:
    """Raise ValueError for the first address that is none."""
    if servers:
        from liftbridge.client._connections.connection import split_address

        for server in servers:
            split_address(server)


def from_flags(options: argparse.Namespace) -> Context:
    """The settings in the flags of `add_connection_settings`. Raises CommandError."""
    servers = [item.strip() for given in options.server or () for item in given.split(",")]
    try:
        _check_addresses(servers)
    except ValueError as error:
        raise CommandError(f"--server: {error}", Exit.USAGE) from None
    return Context(
        tuple(servers),
        options.tls,
        options.tls_ca,
        options.tls_cert,
        options.tls_key,
        options.timeout,
        options.token_file,
    )


def from_environment(environ: Mapping[str, str]) -> Context:
    """The settings in the variables LIFTBRIDGE_CLIENT_...; empty ones are not set. Raises CommandError."""
    from liftbridge.util.user_text import unwrapped

    names = ("SERVER", "TLS", "TLS_CA", "TLS_CERT", "TLS_KEY", "TOKEN_FILE", "TIMEOUT")
    value = {name: unwrapped(environ.get(PREFIX + name, "")) or None for name in names}
    tls = (value["TLS"] or "").lower()
    if tls and tls not in (*_YES, *_NO):
        raise CommandError(f"{PREFIX}TLS is {value['TLS']!r}; set it to true or false", Exit.USAGE)
    timeout = value["TIMEOUT"]
    try:
        servers = [item.strip() for item in (value["SERVER"] or "").split(",") if item.strip()]
        _check_addresses(servers)
        return Context(
            tuple(servers),
            tls in _YES if tls else None,
            value["TLS_CA"],
            value["TLS_CERT"],
            value["TLS_KEY"],
            seconds(timeout) if timeout else None,
            value["TOKEN_FILE"],
        )
    except ValueError as error:
        raise CommandError(
            f"environment variables {PREFIX}SERVER, {PREFIX}TIMEOUT: {error}", Exit.USAGE
        ) from None


def chosen_context(options: argparse.Namespace, environ: Mapping[str, str]) -> str | None:
    """The name of the context that a command uses, None for none. Raises CommandError."""
    named: str | None = options.context or environ.get(PREFIX + "CONTEXT")
    if named or options.server or environ.get(PREFIX + "SERVER"):
        return named or None
    return context_file.load(context_file.path(environ)).current


def target(options: argparse.Namespace, environ: Mapping[str, str]) -> Target:
    """Where a command connects to. Raises CommandError when that makes no sense."""
    import ssl  # the help needs none

    name = chosen_context(options, environ)
    chosen = context_file.load(context_file.path(environ)).get(name) if name else Context()
    for over in (from_environment(environ), from_flags(options)):
        given = {key: value for key, value in vars(over).items() if value not in (None, ())}
        chosen = replace(chosen, **given)
    try:
        _check_addresses(chosen.servers)
    except ValueError as error:
        raise CommandError(f"context {name!r}: {error}; save it anew", Exit.USAGE) from None
    files = tuple(_path(file) for file in (chosen.ca, chosen.certificate, chosen.key))
    ca, certificate, key = files
    wanted = any(files) if chosen.tls is None else chosen.tls
    try:
        tls = lc.tls_context(ca=ca, certificate=certificate, key=key) if wanted else None
    except ValueError as error:
        raise CommandError(f"--tls-key: {error}", Exit.USAGE) from error
    except ssl.SSLError as error:
        shown = ", ".join(file for file in files if file)
        reason = (error.reason or "no certificate or key in PEM form").lower().replace("_", " ")
        text = f"{shown}: cannot be used for TLS ({reason}); give PEM files, and the certificate's own key"
        raise CommandError(text, Exit.USAGE) from error
    except OSError as error:
        missing = next((file for file in files if file and not os.access(file, os.R_OK)), "a file of TLS")
        raise unreadable(missing, error) from error
    token = _token(options, _path(chosen.token_file), environ)
    return Target(chosen.servers or (DEFAULT_SERVER,), tls, chosen.timeout or DEFAULT_TIMEOUT, token)


def _token(options: argparse.Namespace, file: str | None, environ: Mapping[str, str]) -> str | Path | None:
    """The token of the client, from the file that a flag names, else from the environment, else from the file
    of the environment or the context. Raises CommandError, without the token."""
    from liftbridge.client._connections.credentials import read_token
    from liftbridge.protocol.credentials import credentials_in

    variable = PREFIX + "TOKEN"
    given = None if options.token_file else environ.get(variable)
    where = variable if given else str(file)
    try:
        if given:
            return credentials_in(os.fsencode(given))
        if file is not None:
            _check_private(Path(file))
            read_token(Path(file))
    except OSError as error:
        raise unreadable(where, error) from error
    except ValueError as error:
        raise CommandError(f"{where}: {error}", Exit.USAGE) from None
    return None if file is None else Path(file)


def _check_private(path: Path) -> None:
    """Only the owner of a file and their group may read it. Raises OSError, ValueError."""
    if path.stat().st_mode & 0o007:
        raise ValueError(f"everybody on this machine may use it; `chmod 600 {path}` keeps it private")


def _path(file: str | None) -> str | None:
    """A file that a flag, a variable or a context names. Raises CommandError."""
    from liftbridge.util.user_text import path_in

    try:
        return file and str(path_in(file))
    except ValueError as error:
        raise CommandError(f"{file}: {error}", Exit.USAGE) from None


def connect(options: argparse.Namespace, *, outlast: bool = False) -> AbstractAsyncContextManager[lc.Client]:
    """Connect to the servers of a command. `outlast` is as in `run`. Raises CommandError."""
    where = target(options, os.environ)
    settings = lc.Options(
        timeout=where.timeout, ack_timeout=where.timeout, metadata_interval=_METADATA_INTERVAL
    )
    settings = replace(settings, connect_timeout=min(settings.connect_timeout, where.timeout))
    if outlast:
        settings = replace(settings, retry_timeout=float("inf"))
    return lc.connect(*where.servers, tls=where.tls, token=where.token, options=settings, fail_fast=True)


def run(
    options: argparse.Namespace,
    action: Action,
    *,
    endless: bool = False,
    outlast: bool = False,
    short: bool = False,
) -> int:
    """Connect, do it, and end; returns the exit status.

    Args:
        endless: it runs until it is stopped, so Ctrl-C is its regular end.
        outlast: subscriptions wait for servers for as long as it takes.
        short: it makes a few calls and uses neither Trio nor threads. Such an action runs on asyncio, because
            importing Trio would take longer than everything else.
    """

    # What is imported now stays, and looking through it again and again takes a tenth of a short command.
    gc.disable()

    async def connected() -> None:
        async with connect(options, outlast=outlast) as client:
            if not short:
                gc.freeze()
                gc.enable()
            await action(options, client, Output(as_json=options.json))

    start = anyio.run if short else trio.run
    try:
        return ending(options, lambda: start(connected), endless=endless)
    finally:
        gc.enable()


def ending(options: argparse.Namespace, work: Callable[[], None], *, endless: bool = False) -> int:
    """Do the work of a command and turn whatever ends it into an exit status."""
    try:
        work()
    except BaseException as error:
        if ended_by(error, KeyboardInterrupt):
            return Exit.OK if endless else Exit.INTERRUPTED
        if ended_by(error, BrokenPipeError):
            return Exit.OK  # whoever read the output wants no more of it
        reason = explain(error)
        if reason is None:
            raise
        return fail(options, *reason)
    return Exit.OK


def confirm(options: argparse.Namespace, question: str, done: str) -> int | None:
    """Ask a person on a terminal, unless there is --yes. Returns None for yes, else the exit status.

    This comes before there is a connection, which nobody keeps alive while a person thinks.
    """
    if options.yes or options.json or not (sys.stdin.isatty() and sys.stderr.isatty()):
        return None
    sys.stderr.write(f"{question} [y/N] ")
    sys.stderr.flush()
    try:
        answer = sys.stdin.readline()
    except KeyboardInterrupt:
        return Exit.INTERRUPTED
    if answer.strip().lower() in ("y", "yes"):
        return None
    sys.stderr.write(f"Nothing was {done}.\n")
    return Exit.FAILED


def fail(options: argparse.Namespace, status: Exit, text: str) -> int:
    """Say on standard error why a command ends; returns the status."""
    if status is Exit.NOT_FOUND:
        names = (getattr(options, each, "") for each in ("name", "stream", "streams"))
        if (hint := composition_hint(" ".join(map(str, names)))) not in text:
            text += f"; {hint}"
    if options.json:
        sys.stderr.write(as_json({"error": text, "exit": int(status)}).decode())
    else:
        sys.stderr.write(f"liftbridge: {plain(text)}\n")
    return status
