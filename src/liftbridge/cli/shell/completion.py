"""`liftbridge completion`: prints a completion script for bash, zsh or fish.

The script is generated from the commands' parsers, so it always covers every action, flag and choice. It runs
`liftbridge` to list the names of streams, servers and contexts. These names are untrusted, so every script
treats them as data and quotes them.
"""

from __future__ import annotations

import argparse
from collections.abc import Iterator, Mapping, Sequence

from liftbridge.cli.commands import SHELLS
from liftbridge.cli.common.parsing import SHORT_ACTIONS, CommandParser
from liftbridge.cli.shell import completion_scripts as scripts
from liftbridge.cli.shell.completion_scripts import CommandCompletionSpec, FlagCompletionSpec

PROGRAM = "liftbridge"

_EPILOG = """to install it:
  bash   liftbridge completion bash > ~/.local/share/bash-completion/completions/liftbridge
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
    return top


def script(
    shell: str,
    parsers: Mapping[str, tuple[argparse.ArgumentParser, str]],
    flags: list[FlagCompletionSpec],
    short: Mapping[str, Sequence[str]],
) -> str:
    """Generate the completion script for one of `SHELLS`.

    `parsers` has the parser and summary of each command, `flags` are the server's flags, and `short` maps
    each alias to its command and action.
    """
    root = CommandCompletionSpec(PROGRAM, "", flags=flags)
    root.actions = [command_of(f"{PROGRAM} {name}", text, parsed) for name, (parsed, text) in parsers.items()]
    text = "start a server; the same as without a command"
    root.actions.append(CommandCompletionSpec(f"{PROGRAM} server", text, flags=flags))
    for name, words in short.items():
        parser, text = parsers[words[0]]
        for word in words[1:]:
            kind = argparse._SubParsersAction
            (actions,) = (action for action in parser._actions if isinstance(action, kind))
            parser = actions.choices[word]
            text = _texts(actions)[word]
        root.actions.append(command_of(f"{PROGRAM} {name}", text, parser))
    makers = {"bash": scripts.bash, "zsh": scripts.zsh, "fish": scripts.fish}
    return makers[shell](list(_walk(root)))


def _walk(command: CommandCompletionSpec) -> Iterator[CommandCompletionSpec]:
    yield command
    for action in command.actions:
        yield from _walk(action)


def command_of(path: str, text: str, parsed: argparse.ArgumentParser) -> CommandCompletionSpec:
    """Describe the actions, flags and arguments that a parser accepts."""
    command = CommandCompletionSpec(path, text)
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
    """Return the help text of each action of a command, by name and by alias."""
    texts = {choice.dest: choice.help or "" for choice in actions._choices_actions}
    return texts | {short: texts[name] for name, short in SHORT_ACTIONS.items() if name in texts}


def _flag(action: argparse.Action) -> FlagCompletionSpec:
    none = action.nargs == 0
    text = (action.help or "").split(";")[0]
    takes = "" if none else _takes(action)
    return FlagCompletionSpec(
        tuple(action.option_strings), text, takes, tuple(map(str, action.choices or ()))
    )


def _takes(action: argparse.Action) -> str:
    kind: str = getattr(action, "completes", "")
    return "choices" if action.choices else kind or "any"
