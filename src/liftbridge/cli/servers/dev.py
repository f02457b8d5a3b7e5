"""`liftbridge dev`: runs a local development server, and a NATS server unless one is already running.

With `--nodes` it runs a cluster (see `liftbridge.admin.dev.supervisor`). The first server of the cluster uses
the same directory as a single server, so stored messages are kept when servers are added.
"""

from __future__ import annotations

import argparse
import os
import shutil
import sys
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from liftbridge.admin.dev.settings import (
    CONSOLE_PORT,
    DevServerSettings,
    directory,
    overrides,
    start_console_process,
)
from liftbridge.cli.common.parsing import CommandParser
from liftbridge.cli.common.session import completes

if TYPE_CHECKING:
    from liftbridge.admin.dev.supervisor import SupervisedServer
    from liftbridge.util.launcher import ServerReadyNotification


def parser() -> argparse.ArgumentParser:
    parser = CommandParser(
        prog="liftbridge dev",
        description="Start a local server or cluster together with a NATS server, for development.",
    )
    completes(
        parser.add_argument("--data-dir", "-d", default="./data", help="data directory (default: ./data)"),
        "file",
    )
    parser.add_argument("--port", "-p", type=int, default=9292, help="gRPC port (default: 9292)")
    nats = parser.add_mutually_exclusive_group()
    nats.add_argument(
        "--nats-port",
        type=int,
        default=4222,
        help="NATS port; a NATS server that already listens there is reused (default: 4222)",
    )
    text = "configuration file of the NATS server, which also sets its port"
    completes(nats.add_argument("--embedded-nats-config", metavar="FILE", help=text), "file")
    parser.add_argument("--http-port", type=int, help="port for metrics and health checks (default: none)")
    parser.add_argument(
        "--nodes",
        type=int,
        default=1,
        help="number of servers, on consecutive ports starting at --port (default: 1)",
    )
    parser.add_argument(
        "--console-port", type=int, help="port of the web console (default: 8292, or a free port)"
    )
    parser.add_argument("--without-console", action="store_true", help="do not start the web console")
    parser.add_argument("--member", help=argparse.SUPPRESS)
    parser.add_argument("--level", "-l", default="warn", help="log level (default: warn)")
    parser.set_defaults(run=_run)
    return parser


def _run(options: argparse.Namespace) -> int:
    from liftbridge.admin.dev.nats_probe import running_nats
    from liftbridge.admin.errors import CommandError
    from liftbridge.broker.config import ConfigError, namespace_of
    from liftbridge.broker.foreground import run_in_foreground
    from liftbridge.cli.servers.server import status_of

    if options.member is not None:
        return _run_member(options.member)
    if options.nodes < 1:
        print("liftbridge: --nodes: at least one server is needed", file=sys.stderr)
        return 2
    if directory(options.data_dir, options.nodes + 1).exists():
        there = len(list(Path(options.data_dir).glob("server*"))) + 1
        text = f"{options.data_dir} has {there} servers: start it with --nodes {there}, or give --data-dir"
        print(f"liftbridge: {text}", file=sys.stderr)
        return 1
    try:
        namespace = namespace_of(None, os.environ)
        options.running_nats = (
            None if options.embedded_nats_config else running_nats(options.nats_port, namespace)
        )
    except (CommandError, ConfigError) as error:
        print(f"liftbridge: {error}", file=sys.stderr)
        return 1
    settings = DevServerSettings(
        options.data_dir,
        options.port,
        options.nats_port,
        options.http_port,
        options.nodes,
        options.level,
        options.running_nats,
        options.embedded_nats_config,
    )
    if options.nodes > 1:
        return _run_cluster(options, settings)

    def started(addresses: ServerReadyNotification) -> None:
        _start_console(options, [f"{addresses.host}:{addresses.port}"])
        print(welcome(addresses, options), flush=True)

    flags = overrides(settings)
    return status_of(
        lambda: run_in_foreground(
            None, flags, embedded_host="127.0.0.1", embedded_port=options.nats_port, started=started
        )
    )


def welcome(addresses: ServerReadyNotification, options: argparse.Namespace) -> str:
    """Return the text that is printed once a single server is ready."""
    server = "" if addresses.port == 9292 else f" --server {addresses.host}:{addresses.port}"
    liftbridge = _program()
    return f"""
liftbridge is up
{_console_line(options)}    gRPC   {addresses.host}:{addresses.port}
    NATS   {", ".join(addresses.nats)}{_nats_remark(options)}
    data   {options.data_dir}

Try, in another terminal:
    {liftbridge} stream create greetings --subject hello.world{server}
    {liftbridge} publish hello.world 'Good morning'{server}
    {liftbridge} subscribe greetings{server}

Ctrl-C stops the server; what it has recorded stays.
"""


def _run_cluster(options: argparse.Namespace, settings: DevServerSettings) -> int:
    import trio

    from liftbridge.admin.dev.supervisor import supervise
    from liftbridge.broker.obs import logs
    from liftbridge.cli.servers.server import status_of

    logs.setup(options.level)
    print(f"Starting {options.nodes} servers ...", flush=True)
    log = partial(print, file=sys.stderr, flush=True)
    return status_of(lambda: trio.run(supervise, settings, log, partial(_welcome_cluster, options)))


def _run_member(file: str) -> int:
    """Run one server of a `dev` cluster until the supervisor closes its standard input."""
    import signal
    import threading

    from liftbridge.cli.servers.server import run_server

    def stop_with_parent() -> None:
        sys.stdin.read()
        os.kill(os.getpid(), signal.SIGTERM)

    threading.Thread(target=stop_with_parent, daemon=True).start()
    return run_server(file, {})


def _welcome_cluster(options: argparse.Namespace, members: Sequence[SupervisedServer], nats: str) -> None:
    """Start the console, and print the servers' addresses and some commands to try."""
    from liftbridge.admin.dev.supervisor import RESTART_DELAY

    _start_console(options, [f"127.0.0.1:{member.port}" for member in members])
    liftbridge = _program()
    server = "" if members[0].port == 9292 else f" --server 127.0.0.1:{members[0].port}"
    pids = [member.process.pid for member in members]
    served = "\n".join(
        f"    {member.name}  127.0.0.1:{member.port}  process {pid}"
        for member, pid in zip(members, pids, strict=True)
    )
    print(
        f"""
liftbridge is up, {len(members)} servers of one cluster
{_console_line(options)}{served}
    NATS     {nats}{_nats_remark(options)}
    data     {options.data_dir}

Try, in another terminal:
    {liftbridge} stream create greetings --subject hello.world{server}
    {liftbridge} publish hello.world 'Good morning'{server}
    {liftbridge} subscribe greetings{server}
    {liftbridge} cluster status{server}

Kill one, with `kill -9 {pids[-1]}`: its partitions fail over, and it is back in {RESTART_DELAY:.0f} s.
Ctrl-C stops all of them; what they have recorded stays.
""",
        flush=True,
    )


def _start_console(options: argparse.Namespace, servers: Sequence[str]) -> None:
    """Start the console, which exits with this process, and store its URL in `options.console`."""
    if options.without_console:
        return
    # With --port 0 (any free port), the console also defaults to any free port.
    port = options.console_port if options.console_port is not None else CONSOLE_PORT if options.port else 0
    options.console, options.console_process = start_console_process(servers, port)


def _console_line(options: argparse.Namespace) -> str:
    """Return the line that shows the console's URL, or an empty string if there is no console."""
    return "" if options.without_console else f"    open   {options.console} in a browser\n"


def _program() -> str:
    """Return the command that starts this program from another terminal in the same directory."""
    name = Path(sys.argv[0])
    if name.name != "liftbridge":
        return f"{sys.executable} -m liftbridge.cli.main"
    on_path = shutil.which("liftbridge")
    return "liftbridge" if on_path and Path(on_path).resolve() == name.resolve() else str(name)


def _nats_remark(options: argparse.Namespace) -> str:
    return "" if options.running_nats is None else ", which was running already"
