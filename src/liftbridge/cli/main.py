"""The command `liftbridge`: `liftbridge [flags]` starts a server, and `liftbridge COMMAND` runs a command.

`exits.py` has the exit statuses, and `log_tools.py` those of `liftbridge log`. A command is a module of this
package with a function `parser`, whose `run` executes it; a line in `COMMANDS` of `flags.py` registers it.
Modules are imported when they are needed, because a command that sends one request should not load the code
of the server.
`deferred.py` has what commands import to stay fast.

Tests: tests/system/server/test_server_lifecycle.py, tests/cli/test_cli_startup.py.
"""

from __future__ import annotations

import gc
import importlib
import os
import signal
import sys
from contextlib import contextmanager
from typing import TYPE_CHECKING

from liftbridge.cli.flags import COMMANDS, SHELLS, SHORT_COMMANDS, parse_flags, spellings
from liftbridge.util import termination

if TYPE_CHECKING:
    import argparse
    from collections.abc import Callable, Iterator

_FOLDER = os.path.dirname(__file__)  # noqa: PTH120  # importing pathlib takes a tenth of the time there is
_MODULES = {
    "dev": "servers.dev",
    "console": "servers.console",
    "stream": "streams.stream",
    "publish": "publishing.publish",
    "subscribe": "reading.subscribe",
    "get": "reading.get",
    "explain": "reading.explain",
    "table": "reading.table",
    "cursor": "consumers.cursor",
    "group": "consumers.group",
    "queue": "consumers.queue",
    "backup": "transfer.backup",
    "restore": "transfer.restore",
    "mirror": "transfer.mirror",
    "cluster": "clusters.cluster",
    "top": "streams.top",
    "events": "reading.events",
    "context": "shell.context",
    "token": "servers.token",
    "nats-permissions": "servers.nats_permissions",
    "import": "transfer.importing",
    "log": "logs.log",
    "sim": "servers.sim",
    "cheat": "shell.cheat",
    "completion": "shell.completion",
}
# These handle signals themselves.
_OWN_SIGNALS = ("dev", "console")


def main() -> int:
    """Run the command line; returns the exit status."""
    _open_standard_files()
    try:
        try:
            return _run(sys.argv[1:])
        finally:
            with _printing():
                pass
    except BrokenPipeError:
        _drop_output()
        return 0  # whoever read the output wants no more of it
    finally:
        gc.freeze()  # what goes with the process need not be looked through before


@contextmanager
def _printing() -> Iterator[None]:
    """Say it when something cannot be printed, for example because a disk is full."""
    try:
        yield
        sys.stdout.flush()
    except BrokenPipeError:
        raise
    except OSError as error:
        _drop_output()
        print(f"liftbridge: standard output cannot be written: {error.strerror}", file=sys.stderr)
        raise SystemExit(1) from None


def _drop_output() -> None:
    """Keep Python from trying to write it again at the end."""
    os.dup2(os.open(os.devnull, os.O_WRONLY), 1)


def _open_standard_files() -> None:
    """Open what whoever started this process has closed. Otherwise a connection could get the number of
    standard output, and a server would receive what is meant for a terminal."""
    for number, name in enumerate(("stdin", "stdout", "stderr")):
        if getattr(sys, name) is None:
            try:
                os.fstat(number)
            except OSError:
                os.open(os.devnull, os.O_RDWR)  # gets the lowest free number, which is this one
            mode = "r" if number == 0 else "w"
            setattr(sys, name, open(number, mode, closefd=False))  # noqa: SIM115  # for the process


def _run(arguments: list[str]) -> int:
    if arguments and arguments[0] in ("help", "h"):
        arguments = [*arguments[1:2], "--help"]
    if arguments and arguments[0] in SHORT_COMMANDS:
        arguments = [*SHORT_COMMANDS[arguments[0]], *arguments[1:]]
    if len(arguments) == 2 and arguments[0] == "completion" and arguments[1] in SHELLS:
        return _print_completion(arguments[1])
    if arguments and arguments[0] in COMMANDS:
        parser = _parser(arguments[0])
        with _printing():  # its help
            options = parser.parse_args(arguments[1:])
        return _run_command(options, arguments[0])
    if arguments and arguments[0] == "server":
        arguments = arguments[1:]
    elif arguments and not arguments[0].startswith("-"):
        from liftbridge.cli.common.parsing import suggestion  # only a mistake needs it

        likely = suggestion(arguments[0], [*COMMANDS, "server"])
        meant = f"did you mean {likely}? See" if likely else f"there are {', '.join(COMMANDS)}; see"
        text = f"there is no command {arguments[0]!r}: {meant} `liftbridge --help`"
        print(f"liftbridge: {text}", file=sys.stderr)
        return 2
    with _printing():
        path, overrides = parse_flags(arguments)
    # What is imported stays, and looking through it again and again takes a tenth of the start.
    gc.disable()
    from liftbridge.broker.config import load
    from liftbridge.cli.servers.server import run_server

    gc.freeze()
    gc.enable()
    return run_server(lambda: load(path, overrides, os.environ))


def _run_command(options: argparse.Namespace, command: str) -> int:
    """Run a command. SIGTERM, and the end of its terminal, end it as Ctrl-C does."""
    if command not in _OWN_SIGNALS:
        termination.interrupt_on(signal.SIGTERM, signal.SIGHUP)
    run: Callable[[argparse.Namespace], int] = options.run
    try:
        status = run(options)
    except KeyboardInterrupt:  # while it was starting
        status = 128 + signal.SIGINT
    received = termination.received()
    return 128 + received if received and status == 128 + signal.SIGINT else status


def module_of(command: str) -> str:
    """The name of the module that has a command."""
    return f"liftbridge.cli.{_MODULES[command]}"


def _parser(command: str) -> argparse.ArgumentParser:
    module = importlib.import_module(module_of(command))
    parser: argparse.ArgumentParser = module.parser()
    if command == "completion":
        parser.set_defaults(run=lambda options: _print_completion(options.shell))
    return parser


def _print_completion(shell: str) -> int:
    script = _kept_completion(shell)
    with _printing():
        print(script, end="")
    return 0


def _kept_completion(shell: str) -> str:
    """Return the script for a shell: the one that was kept beside the compiled modules, or a new one.

    Shells ask for it at every start, and making it needs the parsers of all commands. The first line of the
    file describes the sources that it was made of, so a changed command makes it anew.
    """
    stamp = _stamp()
    file = os.path.join(_FOLDER, "__pycache__", f"completion.{shell}")  # noqa: PTH118
    try:
        with open(file, encoding="utf-8") as kept:  # noqa: PTH123
            if kept.readline() == stamp:
                return kept.read()
    except (OSError, ValueError):
        pass
    script = _completion(shell)
    if not sys.dont_write_bytecode:
        _keep(file, stamp + script)
    return script


def _stamp() -> str:
    """What the sources look like, in a line."""
    found = []
    settings = os.path.join(_FOLDER, os.pardir, "protocol")  # noqa: PTH118
    for folder in (settings, *sorted(path for path, _, _ in os.walk(_FOLDER) if "__pycache__" not in path)):
        with os.scandir(folder) as entries:
            found += sorted((each.name, each.stat()) for each in entries if each.name.endswith(".py"))
    return f"# {[(name, status.st_size, status.st_mtime_ns) for name, status in found]}\n"


def _keep(file: str, text: str) -> None:
    """Replace the file in one step, as several shells may start at the same time."""
    new = f"{file}.{os.getpid()}"
    try:
        with open(new, "w", encoding="utf-8") as kept:  # noqa: PTH123
            kept.write(text)
        os.replace(new, file)  # noqa: PTH105
    except OSError:
        pass  # it is not ours to write: nothing is lost but time


def _completion(shell: str) -> str:
    """Make the completion script of a shell, out of the parsers of all commands."""
    from liftbridge.cli.shell.completion import script
    from liftbridge.cli.shell.completion_scripts import Flag

    parsers = {name: (_parser(name), text) for name, text in COMMANDS.items()}
    flags = [Flag(forms, text, "any" if takes else "") for forms, text, takes in spellings()]
    return script(shell, parsers, flags, SHORT_COMMANDS)


if __name__ == "__main__":
    sys.exit(main())
