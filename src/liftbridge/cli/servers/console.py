"""`liftbridge console`: shows a cluster in the browser, and changes it with `--allow-changes`.

`liftbridge.console` has the console itself.

Tests: tests/console/test_console_serving.py.
"""

from __future__ import annotations

import argparse
import logging
import os
from pathlib import Path

from liftbridge.cli.common.output import Output, note
from liftbridge.cli.common.session import Parser, add_connection, completes, ending, target

# The flags of the connection that the shown command lines repeat.
_VALUES = ("context", "tls_ca", "tls_cert", "tls_key", "token_file")


def parser() -> argparse.ArgumentParser:
    top = Parser(prog="liftbridge console", description="Show a cluster in the browser.")
    top.add_argument(
        "--listen",
        default="127.0.0.1:8292",
        metavar="HOST:PORT",
        help="where to serve it (default: 127.0.0.1:8292)",
    )
    top.add_argument(
        "--allow-changes", action="store_true", help="let it change the cluster and publish messages"
    )
    access = top.add_argument_group("access", "Needed on an address that other machines reach.")
    file = access.add_argument(
        "--auth-file",
        type=Path,
        metavar="FILE",
        help="names and passwords, as `liftbridge token create NAME --password --file FILE` writes them",
    )
    completes(file, "file")
    access.add_argument(
        "--user-header", default="", metavar="NAME", help="header in which a reverse proxy names the user"
    )
    access.add_argument(
        "--host-name",
        action="append",
        default=[],
        metavar="NAME",
        help="a name by which browsers reach it, beside localhost and IP addresses; may be repeated",
    )
    for flag, text in (
        ("--https-cert", "serve HTTPS with this certificate (PEM)"),
        ("--https-key", "its private key"),
    ):
        completes(access.add_argument(flag, type=Path, metavar="FILE", help=text), "file")
    top.add_argument("--listen-fd", type=int, help=argparse.SUPPRESS)
    add_connection(top)
    top.set_defaults(run=_run)
    return top


def _run(options: argparse.Namespace) -> int:
    def serve() -> None:
        from liftbridge.console import serving

        logging.basicConfig(format="%(levelname)s  %(name)s: %(message)s")
        # Beside `liftbridge dev` that says itself how the server is.
        logging.getLogger("liftbridge.console").setLevel("INFO" if options.listen_fd is None else "ERROR")
        chosen = serving.Options(
            listen=options.listen,
            descriptor=options.listen_fd,
            allow_changes=options.allow_changes,
            auth_file=options.auth_file,
            user_header=options.user_header,
            host_names=tuple(options.host_name),
            certificate=options.https_cert,
            key=options.https_key,
            connection=connection_flags(options),
        )

        def started(url: str) -> None:
            if options.listen_fd is not None:
                return
            output = Output(as_json=options.json)
            output.result(f"the console is at {url}", {"url": url})
            if not options.allow_changes:
                note("it shows and changes nothing; --allow-changes lets it change the cluster")

        serving.serve(target(options, os.environ), chosen, started)

    return ending(options, serve, endless=True)


def connection_flags(options: argparse.Namespace) -> tuple[str, ...]:
    """The flags of the connection as they were given, for other commands. One server is enough for them."""
    words = [word for server in (options.server or ())[:1] for word in ("--server", server)]
    for name in _VALUES:
        if getattr(options, name) is not None:
            words += [f"--{name.replace('_', '-')}", getattr(options, name)]
    if options.tls is not None:
        words.append("--tls" if options.tls else "--no-tls")
    return tuple(words)
