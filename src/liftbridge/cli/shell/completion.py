"""`liftbridge completion`, and the answer to each Tab of the shell. Both come from argcomplete.

The script that the command prints runs `liftbridge` with the variable `COMPLETING` set. argcomplete then
reads the line from the environment, and finds the next words in the parsers of the commands.

Invariant: the names of streams, servers and contexts are untrusted, so the shell never evaluates them.
"""

from __future__ import annotations

import argparse
import importlib
import os
import subprocess
import sys

from liftbridge.cli import COMPLETING
from liftbridge.cli.commands import COMMANDS, SHELLS, SHORT_COMMANDS, module_of
from liftbridge.cli.common.output import CommandOutput
from liftbridge.cli.common.parsing import CommandParser
from liftbridge.cli.common.session import run_local
from liftbridge.cli.flags import spellings

# The commands that list names to complete. The timeout keeps an unreachable server from blocking the shell.
_NAME_COMMANDS = {
    "stream": ("stream", "list", "--timeout", "2"),
    "context": ("context", "list"),
    "broker": ("cluster", "brokers", "--timeout", "2"),
}

_EPILOG = """to install it:
  bash   echo 'eval "$(liftbridge completion bash)"' >> ~/.bashrc
  zsh    liftbridge completion zsh > "${fpath[1]}/_liftbridge"
  fish   liftbridge completion fish > ~/.config/fish/completions/liftbridge.fish
"""


def parser() -> argparse.ArgumentParser:
    top = CommandParser(
        prog="liftbridge completion",
        description="Print a shell completion script.",
        epilog=_EPILOG,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    top.add_argument("shell", choices=SHELLS, help="the shell to generate the script for")
    top.set_defaults(run=_run, json=False)
    return top


def _run(options: argparse.Namespace) -> int:
    from argcomplete.shell_integration import shellcode

    script = shellcode(["liftbridge"], shell=options.shell)
    return run_local(options, lambda: CommandOutput(as_json=False).write(script.encode()))


def complete_line() -> None:
    """Give the shell the words that complete its line, and end the process."""
    import argcomplete

    top = argparse.ArgumentParser(add_help=False)
    commands = top.add_subparsers()
    for each in (top, commands.add_parser("server", help="start a server", add_help=False)):
        for forms, text, takes_value in spellings():
            each.add_argument(*forms, help=text, action="store" if takes_value else "store_true")
    typed = os.environ["COMP_LINE"].split()[1:2]
    for name, (command, *actions) in ({name: (name,) for name in COMMANDS} | SHORT_COMMANDS).items():
        # Importing the parsers of all commands would make each Tab several times slower.
        parents = [_parser_of(command, actions)] if name in typed else []
        text = " ".join([command, *actions]) if actions else COMMANDS[command][1]
        commands.add_parser(name, help=text, parents=parents, add_help=False)
    # argcomplete accepts any function as a completer, although it is annotated with a class.
    argcomplete.autocomplete(top, always_complete_options=False, default_completer=_values)  # type: ignore[arg-type]


def _parser_of(command: str, actions: list[str]) -> argparse.ArgumentParser:
    found: argparse.ArgumentParser = importlib.import_module(module_of(command)).parser()
    for name in actions:
        (choices,) = (each.choices for each in found._actions if isinstance(each, argparse._SubParsersAction))
        found = choices[name]
    return found


def _values(prefix: str, action: argparse.Action, **_: object) -> list[str]:
    """Return the values of an argument, according to what `completes` has declared for it."""
    from argcomplete.completers import FilesCompleter

    kind = getattr(action, "completes", "")
    if kind not in _NAME_COMMANDS:
        return list(FilesCompleter()(prefix)) if kind == "file" else []
    listed = subprocess.run(
        [sys.argv[0], *_NAME_COMMANDS[kind]],
        env={name: value for name, value in os.environ.items() if name != COMPLETING},
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        check=False,
    )
    return [line.partition("\t")[0] for line in listed.stdout.splitlines()]
