"""What one server of `liftbridge dev` and several have in common: directories, configuration, the console.

Tests: tests/cli/test_cli_dev.py, tests/console/test_console_serving.py.
"""

from __future__ import annotations

import argparse
import shutil
import socket
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

from liftbridge.util.processes import OWN_GROUP

CONSOLE_PORT = 8292


def start_console(options: argparse.Namespace, servers: Sequence[str]) -> None:
    """Start the console, and note its URL for `console_line`. It ends with this process."""
    if options.without_console:
        return
    # Who wants any free port for the server wants none that is taken for the console either.
    port = options.console_port if options.console_port is not None else CONSOLE_PORT if options.port else 0
    options.console, options.console_process = start_beside(servers, port)


def console_line(options: argparse.Namespace) -> str:
    """The line with the address of the console, which is the first thing to open; empty without one."""
    return "" if options.without_console else f"    open   {options.console} in a browser\n"


def directory(options: argparse.Namespace, number: int) -> Path:
    """Where the server of that number keeps its data."""
    first = Path(options.data_dir)
    return first if number == 1 else first / f"server{number}"


def overrides(options: argparse.Namespace, number: int = 1) -> dict[str, object]:
    """The configuration that `liftbridge dev` stands for, of the server of that number."""
    from liftbridge.broker.datadir.identity import STATE_FILE

    first, behind = number == 1, number - 1
    http = {} if options.http_port is None else {"http.listen": f"127.0.0.1:{options.http_port + behind}"}
    place = directory(options, number)
    # One that was there before keeps its name, whatever that is.
    name = {} if (place / STATE_FILE).exists() else {"clustering.server.id": f"server{number}"}
    nats = {} if options.running_nats is None else {"nats.servers": [options.running_nats]}
    return {
        **http,
        **name,
        **nats,
        "nats.embedded": first and not nats,
        "clustering.raft.bootstrap.seed": first,
        "clustering.secret": options.secret,
        # Off in a plain server, as in the original; here everything is to be tried.
        "cursors.stream.partitions": 8,
        "activity.stream.enabled": True,
        "data.dir": str(place),
        "listen": f"127.0.0.1:{options.port and options.port + behind}",
        "logging.level": options.level,
    }


def program() -> str:
    """How to start this program from another terminal in the same directory: as it was started here."""
    name = Path(sys.argv[0])
    if name.name != "liftbridge":
        return f"{sys.executable} -m liftbridge.cli.main"
    on_path = shutil.which("liftbridge")
    return "liftbridge" if on_path and Path(on_path).resolve() == name.resolve() else str(name)


def whose_nats(options: argparse.Namespace) -> str:
    """What is said behind the address of NATS."""
    return "" if options.running_nats is None else ", which was running already"


def start_beside(servers: Sequence[str], port: int = CONSOLE_PORT) -> tuple[str, subprocess.Popen[bytes]]:
    """Start a console that may change these servers; returns its URL and the process, to be kept.

    The socket listens before the process is there. So its address is known at once, and a browser that is
    quick waits a moment. The process ends with this one, however that ends, because its standard input is a
    pipe from here. If the port is in use, the console gets another one.
    """
    with _listener(port) as listener:
        command = [sys.executable, "-m", "liftbridge.cli.main", "console", "--allow-changes"]
        command += [
            "--listen-fd",
            str(listener.fileno()),
            *(word for each in servers for word in ("--server", each)),
        ]
        process = subprocess.Popen(
            command,
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            pass_fds=(listener.fileno(),),
            **OWN_GROUP,  # Ctrl-C is for the server
        )
        return f"http://127.0.0.1:{listener.getsockname()[1]}/", process


def _listener(port: int) -> socket.socket:
    try:
        return socket.create_server(("127.0.0.1", port))
    except OSError:
        return socket.create_server(("127.0.0.1", 0))
