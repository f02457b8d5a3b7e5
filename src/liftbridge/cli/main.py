"""The entry point: `liftbridge [flags]` starts a server, and `liftbridge COMMAND` runs a command.

`commands.py` lists the commands, and `liftbridge.admin.errors` defines their exit statuses. This module is
loaded for every command, so it imports as little as possible to keep startup fast.
"""

from __future__ import annotations

import gc
import importlib
import os
import signal
import sys
from contextlib import contextmanager
from typing import TYPE_CHECKING

from liftbridge.cli import COMPLETING
from liftbridge.cli.commands import COMMANDS, SHORT_COMMANDS, module_of
from liftbridge.cli.flags import parse_flags
from liftbridge.util import termination

if TYPE_CHECKING:
    import argparse
    from collections.abc import Callable, Iterator

_COMMANDS_WITH_SIGNAL_HANDLERS = ("dev", "console")


def main() -> int:
    """Run the command line and return the exit status."""
    _open_standard_files()
    try:
        try:
            return _run(sys.argv[1:])
        finally:
            with _reporting_write_errors():
                pass
    except BrokenPipeError:
        _drop_output()
        return 0  # the reader of the output has exited
    finally:
        gc.freeze()  # skip the final garbage collection, since the process is exiting


@contextmanager
def _reporting_write_errors() -> Iterator[None]:
    """Flush standard output after the block, and exit with status 1 if writing fails, as on a full disk."""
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
    """Redirect standard output to /dev/null, so that Python's flush at exit does not fail again."""
    os.dup2(os.open(os.devnull, os.O_WRONLY), 1)


def _open_standard_files() -> None:
    """Open /dev/null on any standard descriptor that the parent process left closed.

    Otherwise a socket could be assigned descriptor 1, and command output would be sent to a server.
    """
    for number, name in enumerate(("stdin", "stdout", "stderr")):
        if getattr(sys, name) is None:
            try:
                os.fstat(number)
            except OSError:
                os.open(os.devnull, os.O_RDWR)  # gets the lowest free descriptor, which is `number`
            mode = "r" if number == 0 else "w"
            setattr(sys, name, open(number, mode, closefd=False))  # noqa: SIM115  # stays open until exit


def _run(arguments: list[str]) -> int:
    if COMPLETING in os.environ:
        from liftbridge.cli.shell.completion import complete_line

        complete_line()
    if arguments and arguments[0] in ("help", "h"):
        arguments = [*arguments[1:2], "--help"]
    if arguments and arguments[0] in SHORT_COMMANDS:
        arguments = [*SHORT_COMMANDS[arguments[0]], *arguments[1:]]
    if arguments and arguments[0] in COMMANDS:
        parser = _parser(arguments[0])
        with _reporting_write_errors():  # parsing may print the help
            options = parser.parse_args(arguments[1:])
        return _run_command(options, arguments[0])
    if arguments and arguments[0] == "server":
        arguments = arguments[1:]
    elif arguments and not arguments[0].startswith("-"):
        from liftbridge.cli.common.parsing import suggestion  # imported late, since only errors need it

        likely = suggestion(arguments[0], [*COMMANDS, "server"])
        meant = f"did you mean {likely}? See" if likely else f"there are {', '.join(COMMANDS)}; see"
        text = f"there is no command {arguments[0]!r}: {meant} `liftbridge --help`"
        print(f"liftbridge: {text}", file=sys.stderr)
        return 2
    with _reporting_write_errors():
        path, overrides = parse_flags(arguments)
    # Garbage collection during imports frees nothing and costs a tenth of the startup time.
    gc.disable()
    from liftbridge.cli.servers.server import run_server

    gc.freeze()
    gc.enable()
    return run_server(path, overrides)


def _run_command(options: argparse.Namespace, command: str) -> int:
    """Run a command, treating SIGTERM and SIGHUP like Ctrl-C."""
    if command not in _COMMANDS_WITH_SIGNAL_HANDLERS:
        termination.interrupt_on(signal.SIGTERM, signal.SIGHUP)
    run: Callable[[argparse.Namespace], int] = options.run
    try:
        status = run(options)
    except KeyboardInterrupt:  # interrupted before the command installed its own handling
        status = 128 + signal.SIGINT
    received = termination.received()
    return 128 + received if received and status == 128 + signal.SIGINT else status


def _parser(command: str) -> argparse.ArgumentParser:
    parser: argparse.ArgumentParser = importlib.import_module(module_of(command)).parser()
    return parser


if __name__ == "__main__":
    sys.exit(main())
