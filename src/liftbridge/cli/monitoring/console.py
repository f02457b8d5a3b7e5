"""`liftbridge console`: serves the web console, which `liftbridge.console` implements."""

from __future__ import annotations

import argparse
import logging
import os
from functools import partial
from pathlib import Path

from liftbridge.cli.common.output import CommandOutput, note
from liftbridge.cli.common.parsing import CommandParser
from liftbridge.cli.common.session import add_connection, completes, run_local, target

# Connection options that are repeated in the command lines that the console displays.
_CONNECTION_OPTIONS = ("tls_ca", "tls_cert", "tls_key", "token_file")


def parser() -> argparse.ArgumentParser:
    top = CommandParser(prog="liftbridge console", description="Serve the web console for a cluster.")
    top.add_argument(
        "--listen",
        default="127.0.0.1:8292",
        metavar="HOST:PORT",
        help="address to listen on (default: 127.0.0.1:8292)",
    )
    top.add_argument(
        "--allow-changes", action="store_true", help="allow users to change the cluster and publish messages"
    )
    access = top.add_argument_group(
        "access",
        "A login is required on any address that other machines can reach. Without a login, a console that "
        "has a token or a client certificate for the cluster works only at the URL that it prints.",
    )
    file = access.add_argument(
        "--auth-file",
        type=Path,
        metavar="FILE",
        help="file of user names and passwords, written by `liftbridge token create NAME --password --file "
        "FILE`",
    )
    completes(file, "file")
    access.add_argument(
        "--user-header",
        default="",
        metavar="NAME",
        help="header with the user name from a reverse proxy; with credentials, needs --trust-local-users",
    )
    access.add_argument(
        "--trust-local-users",
        action="store_true",
        help="let every user of this machine use the console's credentials, without the token in its URL",
    )
    access.add_argument(
        "--host-name",
        action="append",
        default=[],
        metavar="NAME",
        help="host name that browsers may use, in addition to localhost and IP addresses; may be repeated",
    )
    for flag, text in (
        ("--https-cert", "serve HTTPS with this certificate (PEM)"),
        ("--https-key", "private key of the HTTPS certificate"),
    ):
        completes(access.add_argument(flag, type=Path, metavar="FILE", help=text), "file")
    top.add_argument("--listen-fd", type=int, help=argparse.SUPPRESS)
    add_connection(top)
    top.set_defaults(run=_run)
    return top


def _run(options: argparse.Namespace) -> int:
    def serve() -> None:
        from liftbridge.admin.dev.settings import CONSOLE_TOKEN_VARIABLE
        from liftbridge.console import serving

        logging.basicConfig(format="%(levelname)s  %(name)s: %(message)s")
        # Under `liftbridge dev` (--listen-fd), the parent process already reports the server's state.
        logging.getLogger("liftbridge.console").setLevel("INFO" if options.listen_fd is None else "ERROR")
        cluster = target(options, os.environ)
        chosen = serving.ConsoleOptions(
            listen=options.listen,
            descriptor=options.listen_fd,
            allow_changes=options.allow_changes,
            auth_file=options.auth_file,
            user_header=options.user_header,
            host_names=tuple(options.host_name),
            certificate=options.https_cert,
            key=options.https_key,
            connection=partial(connection_flags, options, cluster.context),
            trusts_local_users=options.trust_local_users,
            token="" if options.listen_fd is None else os.environ.get(CONSOLE_TOKEN_VARIABLE, ""),
        )

        def started(url: str) -> None:
            if options.listen_fd is not None:
                return
            output = CommandOutput(as_json=options.json)
            output.result(f"the console is at {url}", {"url": url})
            if not options.allow_changes:
                note("the console is read-only; --allow-changes lets it change the cluster")

        serving.serve(cluster, chosen, started)

    return run_local(options, serve, endless=True)


def connection_flags(options: argparse.Namespace, context: str | None, address: str) -> tuple[str, ...]:
    """Return the connection flags to include in the example commands that the web console displays.

    `address` is that of a server that answers. The context is always named, because `--server` would
    otherwise turn off the current one.
    """
    words = ["--server", address, *(("--context", context) if context else ())]
    for name in _CONNECTION_OPTIONS:
        if getattr(options, name) is not None:
            words += [f"--{name.replace('_', '-')}", getattr(options, name)]
    if options.tls is not None:
        words.append("--tls" if options.tls else "--no-tls")
    return tuple(words)
