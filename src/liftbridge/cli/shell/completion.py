"""`liftbridge completion bash|zsh|fish`: prints a completion script for the shell.

The script is generated from the parsers of the commands, so it is always complete. It finds the command in
the typed words, and offers its actions, flags and choices. The program itself provides the names of streams
and contexts. Others have chosen these names, so no shell evaluates them: every script compares them as data
and quotes them.
"""

from __future__ import annotations

import argparse
from collections.abc import Iterator, Mapping, Sequence

from liftbridge.cli.common.parsing import SHORT_ACTIONS, Parser
from liftbridge.cli.flags import SHELLS
from liftbridge.cli.shell import completion_scripts as scripts
from liftbridge.cli.shell.completion_scripts import Command, Flag

PROGRAM = "liftbridge"

_EPILOG = """to install it:
  bash   liftbridge completion bash > ~/.local/share/bash-completion/completions/liftbridge
  zsh    liftbridge completion zsh > "${fpath[1]}/_liftbridge"
  fish   liftbridge completion fish > ~/.config/fish/completions/liftbridge.fish
"""


def parser() -> argparse.ArgumentParser:
    top = Parser(
        prog="liftbridge completion",
        description="Print a script that completes the commands in a shell.",
        epilog=_EPILOG,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    top.add_argument("shell", choices=SHELLS)
    return top


def script(
    shell: str,
    parsers: Mapping[str, tuple[argparse.ArgumentParser, str]],
    flags: list[Flag],
    short: Mapping[str, Sequence[str]],
) -> str:
    """The script for one of `SHELLS`.

    `parsers` are those of the commands, with what they are for; `flags` those of the program itself; `short`
    has short names of commands and their actions.
    """
    root = Command(PROGRAM, "", flags=flags)
    root.actions = [command_of(f"{PROGRAM} {name}", text, parsed) for name, (parsed, text) in parsers.items()]
    text = "start a server; the same as without a command"
    root.actions.append(Command(f"{PROGRAM} server", text, flags=flags))
    for name, words in short.items():
        parser, text = parsers[words[0]]
        for word in words[1:]:
            kind = argparse._SubParsersAction
            (actions,) = (action for action in parser._actions if isinstance(action, kind))
            parser, text = actions.choices[word], _texts(actions)[word]
        root.actions.append(command_of(f"{PROGRAM} {name}", text, parser))
    makers = {"bash": scripts.bash, "zsh": scripts.zsh, "fish": scripts.fish}
    return makers[shell](list(_walk(root)))


def _walk(command: Command) -> Iterator[Command]:
    yield command
    for action in command.actions:
        yield from _walk(action)


def command_of(path: str, text: str, parsed: argparse.ArgumentParser) -> Command:
    """What a parser accepts."""
    command = Command(path, text)
    for action in parsed._actions:
        if isinstance(action, argparse._SubParsersAction):
            texts = _texts(action)
            command.actions = [
                command_of(f"{path} {name}", texts.get(name, ""), inner)
                for name, inner in action.choices.items()
            ]
        elif action.option_strings:
            if action.help is not argparse.SUPPRESS:
                command.flags.append(_flag(action))
        else:
            command.takes.append(_takes(action))
            command.choices += tuple(map(str, action.choices or ()))
    return command


def _texts(actions: argparse._SubParsersAction[argparse.ArgumentParser]) -> dict[str, str]:
    """What the actions of a command are for, by all their names."""
    texts = {choice.dest: choice.help or "" for choice in actions._choices_actions}
    return texts | {short: texts[name] for name, short in SHORT_ACTIONS.items() if name in texts}


def _flag(action: argparse.Action) -> Flag:
    none = action.nargs == 0
    text = (action.help or "").split(";")[0]
    takes = "" if none else _takes(action)
    return Flag(tuple(action.option_strings), text, takes, tuple(map(str, action.choices or ())))


def _takes(action: argparse.Action) -> str:
    kind: str = getattr(action, "completes", "")
    return "choices" if action.choices else kind or "any"
