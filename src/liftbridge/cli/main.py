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

from liftbridge.cli.commands import COMMANDS, SHELLS, SHORT_COMMANDS, module_of
from liftbridge.cli.flags import parse_flags, spellings
from liftbridge.util import termination

if TYPE_CHECKING:
    import argparse
    from collections.abc import Callable, Iterator

_FOLDER = os.path.dirname(__file__)  # noqa: PTH120  # pathlib is slow to import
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
    if arguments and arguments[0] in ("help", "h"):
        arguments = [*arguments[1:2], "--help"]
    if arguments and arguments[0] in SHORT_COMMANDS:
        arguments = [*SHORT_COMMANDS[arguments[0]], *arguments[1:]]
    if len(arguments) == 2 and arguments[0] == "completion" and arguments[1] in SHELLS:
        return _print_completion(arguments[1])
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
    module = importlib.import_module(module_of(command))
    parser: argparse.ArgumentParser = module.parser()
    if command == "completion":
        parser.set_defaults(run=lambda options: _print_completion(options.shell))
    return parser


def _print_completion(shell: str) -> int:
    script = _cached_completion(shell)
    with _reporting_write_errors():
        print(script, end="")
    return 0


def _cached_completion(shell: str) -> str:
    """Return a shell's completion script, from a cache in `__pycache__` if that is up to date.

    Shells request the script at every start, and generating it imports the parsers of all commands. The first
    line of the cache file is a fingerprint of the sources, so changing a command invalidates it.
    """
    stamp = _source_fingerprint()
    file = os.path.join(_FOLDER, "__pycache__", f"completion.{shell}")  # noqa: PTH118
    try:
        with open(file, encoding="utf-8") as kept:  # noqa: PTH123
            if kept.readline() == stamp:
                return kept.read()
    except (OSError, ValueError):
        pass
    script = _completion(shell)
    if not sys.dont_write_bytecode:
        _write_cache(file, stamp + script)
    return script


def _source_fingerprint() -> str:
    """Return a comment line with the name, size and mtime of each source file that affects completion."""
    found = []
    settings = os.path.join(_FOLDER, os.pardir, "protocol")  # noqa: PTH118
    for folder in (settings, *sorted(path for path, _, _ in os.walk(_FOLDER) if "__pycache__" not in path)):
        with os.scandir(folder) as entries:
            found += sorted((each.name, each.stat()) for each in entries if each.name.endswith(".py"))
    return f"# {[(name, status.st_size, status.st_mtime_ns) for name, status in found]}\n"


def _write_cache(file: str, text: str) -> None:
    """Replace the cache file atomically, since several shells may start at the same time."""
    new = f"{file}.{os.getpid()}"
    try:
        with open(new, "w", encoding="utf-8") as kept:  # noqa: PTH123
            kept.write(text)
        os.replace(new, file)  # noqa: PTH105
    except OSError:
        pass  # the installation may be read-only, and the cache is optional


def _completion(shell: str) -> str:
    """Generate a shell's completion script from the parsers of all commands."""
    from liftbridge.cli.shell.completion import script
    from liftbridge.cli.shell.completion_scripts import FlagCompletionSpec

    parsers = {name: (_parser(name), text) for name, (_, text) in COMMANDS.items()}
    flags = [FlagCompletionSpec(forms, text, "any" if takes else "") for forms, text, takes in spellings()]
    return script(shell, parsers, flags, SHORT_COMMANDS)


if __name__ == "__main__":
    sys.exit(main())
