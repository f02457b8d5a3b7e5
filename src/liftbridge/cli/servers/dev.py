"""`liftbridge dev`: runs one server with its own cluster on this machine only, and a NATS server if none runs
there.

With `--nodes` it runs several (`dev_cluster.py`). The first one uses the same directory as a single server,
so recorded messages stay when servers are added.
"""

from __future__ import annotations

import argparse
import os
import secrets
import sys
from pathlib import Path
from typing import TYPE_CHECKING

from liftbridge.cli.common.parsing import Parser
from liftbridge.cli.servers.dev_servers import (
    console_line,
    directory,
    overrides,
    program,
    start_console,
    whose_nats,
)

if TYPE_CHECKING:
    from liftbridge.broker.app import Addresses


def parser() -> argparse.ArgumentParser:
    # Its flags could be abbreviated in the first release.
    parser = Parser(
        prog="liftbridge dev",
        description="Start a server with a NATS server on this machine, or several, to try things out.",
        allow_abbrev=True,
    )
    parser.add_argument("--data-dir", "-d", default="./data", help="where streams are kept (default: ./data)")
    parser.add_argument("--port", "-p", type=int, default=9292, help="gRPC port (default: 9292)")
    parser.add_argument(
        "--nats-port",
        type=int,
        default=4222,
        help="NATS port; a NATS server that runs there is used (default: 4222)",
    )
    parser.add_argument("--http-port", type=int, help="port of metrics and health (default: none)")
    parser.add_argument(
        "--nodes",
        type=int,
        default=1,
        help="servers of one cluster, on ports from --port on and in directories of their own (default: 1)",
    )
    parser.add_argument(
        "--console-port", type=int, help="port of the console in the browser (default: 8292, or a free one)"
    )
    parser.add_argument("--without-console", action="store_true", help="start no console")
    parser.add_argument("--member", help=argparse.SUPPRESS)
    parser.add_argument("--level", "-l", default="warn", help="log level (default: warn)")
    parser.set_defaults(run=_run)
    return parser


def _run(options: argparse.Namespace) -> int:
    from liftbridge.broker.config import ConfigError, load, namespace_of
    from liftbridge.cli.common.exits import CommandError
    from liftbridge.cli.servers import dev_cluster
    from liftbridge.cli.servers.dev_nats import running_nats
    from liftbridge.cli.servers.server import run_server

    if options.member is not None:
        return dev_cluster.run_member(options.member)
    if options.nodes < 1:
        print("liftbridge: --nodes: at least one server is needed", file=sys.stderr)
        return 2
    if directory(options, options.nodes + 1).exists():
        there = len(list(Path(options.data_dir).glob("server*"))) + 1
        text = f"{options.data_dir} is of {there} servers: start it with --nodes {there}, or give --data-dir"
        print(f"liftbridge: {text}", file=sys.stderr)
        return 1
    try:
        options.running_nats = running_nats(options.nats_port, namespace_of(None, os.environ))
    except (CommandError, ConfigError) as error:
        print(f"liftbridge: {error}", file=sys.stderr)
        return 1
    options.secret = secrets.token_hex(16)  # nothing else is to be taken for one of these servers
    if options.nodes > 1:
        return dev_cluster.run_cluster(options)

    def started(addresses: Addresses) -> None:
        start_console(options, [f"{addresses.grpc_host}:{addresses.grpc_port}"])
        print(welcome(addresses, options), flush=True)

    return run_server(
        lambda: load(None, overrides(options), os.environ),
        embedded_host="127.0.0.1",
        embedded_port=options.nats_port,
        started=started,
    )


def welcome(addresses: Addresses, options: argparse.Namespace) -> str:
    """What is printed when the server is up."""
    from liftbridge.util.printable import hide_users

    server = "" if addresses.grpc_port == 9292 else f" --server {addresses.grpc_host}:{addresses.grpc_port}"
    liftbridge = program()
    return f"""
liftbridge is up
{console_line(options)}    gRPC   {addresses.grpc_host}:{addresses.grpc_port}
    NATS   {hide_users(", ".join(addresses.nats))}{whose_nats(options)}
    data   {options.data_dir}

Try, in another terminal:
    {liftbridge} stream create greetings --subject hello.world{server}
    {liftbridge} publish hello.world 'Good morning'{server}
    {liftbridge} subscribe greetings{server}

Ctrl-C stops the server; what it has recorded stays.
"""
