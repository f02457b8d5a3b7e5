"""Runs commands of `liftbridge` in virtual time, from their arguments to their output.

A command has a thread of its own, whose event loop is that of the run (`patches.py`).

Invariant: one command runs at a time, because all share the standard files of the process.
"""

from __future__ import annotations

import argparse
import os
import shlex
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack

from liftbridge.cli.commands import COMMANDS
from liftbridge.cli.main import _parser
from virtual_cluster import threads


def command_names() -> Iterator[str]:
    """Yield the name of each command that the argument parsers know, such as `stream purge`."""

    def below(name: str, parser: argparse.ArgumentParser) -> Iterator[str]:
        groups = [each for each in parser._actions if isinstance(each, argparse._SubParsersAction)]
        if not groups:
            yield name
            return
        names: dict[argparse.ArgumentParser, str] = {}
        for action, inner in groups[0].choices.items():
            names.setdefault(inner, action)  # the others are aliases
        for inner, action in names.items():
            yield from below(f"{name} {action}", inner)

    for command in COMMANDS:
        yield from below(command, _parser(command))


async def run_command(line: str, *addresses: str, expect: int = 0) -> str:
    """Run a command line against these addresses, and return its output. Its exit status must be `expect`."""
    command, *arguments = shlex.split(line)
    flag = "--against" if line.startswith("log verify") else "--server"
    options = _parser(command).parse_args([*arguments, f"{flag}={','.join(addresses)}"])
    with tempfile.TemporaryFile() as output, ExitStack() as stack:
        for descriptor in (1, 2):
            stack.callback(os.close, saved := os.dup(descriptor))
            stack.callback(os.dup2, saved, descriptor)
            os.dup2(output.fileno(), descriptor)
        status = await threads.run_blocking(lambda: options.run(options))
        output.seek(0)
        text = output.read().decode(errors="replace")
    assert status == expect, (
        f"{text}\n`liftbridge {line}` has ended with status {status}: {text[-300:].strip()}"
    )
    return text
