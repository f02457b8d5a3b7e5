"""Resolves which servers a command connects to, and with which credentials.

Flags take precedence over environment variables, which take precedence over the saved context. The default is
a server on this machine. Each setting is resolved separately, with one exception: if a server is given
without a context, the current saved context is ignored entirely, because its credentials are meant for other
servers.
"""

from __future__ import annotations

import argparse
import os
from collections.abc import Iterable, Mapping
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from liftbridge.admin import context_file
from liftbridge.admin.context_file import ConnectionContext
from liftbridge.admin.deferred import lc
from liftbridge.admin.errors import CommandError, ExitStatus, unreadable_file_error
from liftbridge.admin.values import seconds
from liftbridge.protocol.client_variables import (
    DEFAULT_SERVER,
    ENV_PREFIX,
    TOKEN_VARIABLE,
    choose_token,
    expand_path,
    read_variables,
    variable,
)
from liftbridge.util.addresses import split_address

if TYPE_CHECKING:
    import ssl


DEFAULT_TIMEOUT = 10.0
_RETRY_TIMEOUT = 30.0  # also for publishers, because somebody may be waiting for the command


@dataclass(frozen=True)
class ConnectionTarget:
    """The fully resolved addresses, credentials and timeout of a connection."""

    servers: tuple[str, ...]
    tls: ssl.SSLContext | None
    timeout: float
    token: str | Path | None = field(default=None, repr=False)
    """The token, or a token file that is reloaded when it changes."""
    has_certificate: bool = False
    context: str | None = None
    """The name of the saved context that the settings are based on."""

    @property
    def has_credentials(self) -> bool:
        """Whether the connection proves who the client is."""
        return self.token is not None or self.has_certificate

    def connect(self, *, patience: float = 0.0, **settings: Any) -> AbstractAsyncContextManager[lc.Client]:
        """Connect to the servers. `settings` are additional fields of the client's `Options`.

        Without `patience`, each address is tried once. With it, the first connection and each request are
        retried for at least that many seconds.
        """
        settings.setdefault("retry_timeout", _RETRY_TIMEOUT)
        options = lc.Options(timeout=max(self.timeout, patience), ack_timeout=self.timeout, **settings)
        options = replace(options, connect_timeout=min(options.connect_timeout, self.timeout))
        return lc.connect(
            *self.servers, tls=self.tls, token=self.token, options=options, fail_fast=not patience
        )


def check_addresses(servers: Iterable[str]) -> None:
    """Raise ValueError if an address is invalid."""
    for server in servers:
        split_address(server)


def add_flags(
    group: argparse._ArgumentGroup, server: str, text: str, default_timeout: float = DEFAULT_TIMEOUT
) -> list[argparse.Action]:
    """Add the connection flags that a named context can store, and return those that name files.

    `server` is the name of the flag for the server address, and `text` is its help text.
    """
    group.add_argument(server, dest="server", action="append", metavar="HOST:PORT", help=text)
    group.add_argument(
        "--tls",
        action=argparse.BooleanOptionalAction,
        default=None,
        help="use TLS; implied by the other --tls-* flags",
    )
    files = [
        group.add_argument(flag, metavar="FILE", help=purpose)
        for flag, purpose in (
            ("--tls-ca", "CA certificates for verifying the server (default: the system's)"),
            ("--tls-cert", "client certificate"),
            ("--tls-key", "private key of the client certificate"),
            ("--token-file", "file with the client's token; must not be world-readable"),
        )
    ]
    group.add_argument(
        "--timeout",
        type=_timeout,
        metavar="SECONDS",
        help=f"timeout of each request (default: {default_timeout:g})",
    )
    return files


def _timeout(text: str) -> float:
    try:
        return seconds(text)
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from None


def servers_in_flags(options: argparse.Namespace) -> list[str]:
    """Return the addresses of all server flags, each of which may list several. They are not validated."""
    return [item.strip() for given in options.server or () for item in given.split(",")]


def from_flags(options: argparse.Namespace) -> ConnectionContext:
    """Return the settings given by the flags of `add_flags`. Raises CommandError."""
    servers = servers_in_flags(options)
    try:
        check_addresses(servers)
    except ValueError as error:
        raise CommandError(f"--server: {error}", ExitStatus.USAGE) from None
    return ConnectionContext(
        tuple(servers),
        options.tls,
        options.tls_ca,
        options.tls_cert,
        options.tls_key,
        options.timeout,
        options.token_file,
    )


def from_environment(environ: Mapping[str, str]) -> ConnectionContext:
    """Return the settings in the LIFTBRIDGE_CLIENT_* variables, ignoring empty ones. Raises CommandError."""
    try:
        found = ConnectionContext(**read_variables(environ)._asdict())
    except ValueError as error:
        raise CommandError(str(error), ExitStatus.USAGE) from None
    timeout = variable(environ, "TIMEOUT")
    try:
        return replace(found, timeout=seconds(timeout) if timeout else None)
    except ValueError as error:
        raise CommandError(f"{ENV_PREFIX}TIMEOUT: {error}", ExitStatus.USAGE) from None


def resolve_target(
    context_name: str | None,
    flags: ConnectionContext,
    environ: Mapping[str, str],
    default_timeout: float = DEFAULT_TIMEOUT,
) -> ConnectionTarget:
    """Merge the flags, the environment and the context. Raises CommandError if a setting is invalid."""
    import ssl  # imported late, since --help does not need it

    name = context_name or environ.get(ENV_PREFIX + "CONTEXT")
    if not (name or flags.servers or environ.get(ENV_PREFIX + "SERVER")):
        name = context_file.load(context_file.path(environ)).current
    chosen = context_file.load(context_file.path(environ)).get(name) if name else ConnectionContext()
    for overrides in (from_environment(environ), flags):
        given = {key: value for key, value in vars(overrides).items() if value not in (None, ())}
        chosen = replace(chosen, **given)
    try:
        check_addresses(chosen.servers)
    except ValueError as error:
        raise CommandError(f"context {name!r}: {error}; save the context again", ExitStatus.USAGE) from None
    files = tuple(expand_path(file) for file in (chosen.ca, chosen.certificate, chosen.key))
    ca, certificate, key = files
    uses_tls = any(files) if chosen.tls is None else chosen.tls
    try:
        tls = lc.tls_context(ca=ca, certificate=certificate, key=key) if uses_tls else None
    except ValueError as error:
        raise CommandError(f"--tls-key: {error}", ExitStatus.USAGE) from error
    except ssl.SSLError as error:
        from liftbridge.util.reloading_tls import describe_tls_error

        text = (
            f"{', '.join(filter(None, files))}: cannot be used for TLS ({describe_tls_error(error)}); "
            "give PEM files, and the certificate's own key"
        )
        raise CommandError(text, ExitStatus.USAGE) from error
    except OSError as error:
        missing = next((file for file in files if file and not os.access(file, os.R_OK)), "a TLS file")
        raise unreadable_file_error(missing, error) from error
    token = _resolve_token(flags, expand_path(chosen.token_file), environ)
    return ConnectionTarget(
        chosen.servers or (DEFAULT_SERVER,),
        tls,
        chosen.timeout or default_timeout,
        token,
        bool(tls and certificate),
        name or None,
    )


def _resolve_token(
    flags: ConnectionContext, file: str | None, environ: Mapping[str, str]
) -> str | Path | None:
    """Return the client's token or token file. Raises CommandError, whose message never contains the token.

    `--token-file` takes precedence over LIFTBRIDGE_CLIENT_TOKEN, which takes precedence over a token file
    named by the environment or the context.
    """
    try:
        return choose_token(None if flags.token_file else environ.get(TOKEN_VARIABLE), file)
    except OSError as error:
        raise unreadable_file_error(str(file), error) from error
    except ValueError as error:
        raise CommandError(str(error), ExitStatus.USAGE) from None
