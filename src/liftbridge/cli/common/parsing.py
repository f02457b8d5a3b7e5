"""The argument parser of all commands. It accepts flags in any position and suggests fixes for typos.

argparse sets an optional positional argument to None as soon as a flag precedes it, so `publish NAME --key K
VALUE` would fail. This parser therefore reorders the command line first: flags with their values, then `--`,
then the positional arguments.

Flags cannot be abbreviated, because an abbreviation in a script can break when a flag is added.
"""

from __future__ import annotations

import argparse
import os
import re
import sys
from collections.abc import Callable, Iterable, Sequence
from functools import cache, partial
from typing import Any, NoReturn, TypeVar

from liftbridge.cli import COMPLETING
from liftbridge.util.printable import printable

USAGE = 2
"""The exit status for an invalid command line."""

SHORT_ACTIONS = {"list": "ls", "delete": "rm"}
"""Aliases that are added to every command with a `list` or `delete` action."""

_NEGATIVE = re.compile(r"-[0-9]+")
_T = TypeVar("_T")


class CommandParser(argparse.ArgumentParser):
    """An ArgumentParser for a command or an action."""

    def __init__(self, *args: Any, **options: Any) -> None:
        formatter = options.get("formatter_class", argparse.HelpFormatter)
        options["formatter_class"] = partial(formatter, width=_help_width())
        options["allow_abbrev"] = False
        super().__init__(*args, **options)

    def add_subparsers(self, **options: Any) -> Any:
        """Add subcommands, with the aliases in `SHORT_ACTIONS`."""
        options.setdefault("action", _SubcommandsAction)
        return super().add_subparsers(**options)

    def parse_known_args(  # type: ignore[override]
        self, args: Sequence[str] | None = None, namespace: argparse.Namespace | None = None
    ) -> tuple[argparse.Namespace, list[str]]:
        """Parse the arguments, accepting flags before, between and after positional arguments."""
        given = sys.argv[1:] if args is None else list(args)
        # Completion has to see the words in the order in which they were typed.
        if self._subparsers is None and COMPLETING not in os.environ:
            given = self._flags_first(given)
        options, unknown = super().parse_known_args(given, namespace)
        # A command without positional arguments leaves the `--` over, which the user may not have typed.
        return options, unknown[1:] if unknown[:1] == ["--"] else unknown

    def error(self, message: str) -> NoReturn:
        """Print a one-line usage error and exit."""
        see = " See" if message.endswith("?") else "; see"
        self.exit(USAGE, f"{self.prog}: {printable(message)}{see} `{self.prog} --help`\n")

    def _flags_first(self, given: Sequence[str]) -> list[str]:
        """Reorder the arguments: flags with their values, then `--`, then the positional arguments."""
        flags: list[str] = []
        others: list[str] = []
        words = iter(given)
        for word in words:
            if word == "--":
                others += words
            elif not self._is_flag(word):
                others.append(word)
            elif not self._takes_next_word(word):
                flags.append(word)
            else:
                value = next(words, None)
                if value is not None and word.startswith("--") and _NEGATIVE.fullmatch(value):
                    flags.append(f"{word}={value}")  # argparse could mistake the value for a flag
                else:
                    flags += [word] if value is None else [word, value]
        return [*flags, "--", *others] if others else flags

    def _is_flag(self, token: str) -> bool:
        """Return whether `token` is a known flag. Exits with a usage error if it is an unknown flag."""
        if len(token) < 2 or not token.startswith("-"):
            return False
        name = token.partition("=")[0]
        if name in self._option_string_actions or token[:2] in self._option_string_actions:
            return True
        if " " in token or _NEGATIVE.fullmatch(token):
            return False
        likely = suggestion(name, self._option_string_actions)
        return self.error(f"there is no flag {name}" + (f"; did you mean {likely}?" if likely else ""))

    def _takes_next_word(self, token: str) -> bool:
        """Return whether the flag `token` takes the next word as its value."""
        if token.startswith("--"):
            return "=" not in token and self._option_string_actions[token].nargs != 0
        for position, letter in enumerate(token[1:], 2):
            found = self._option_string_actions.get(f"-{letter}")
            if found is None or found.nargs != 0:
                return found is not None and position == len(token)
        return False


@cache
def _help_width() -> int:
    """Return the width of help texts.

    argparse's default would import a slow module and query the terminal again for every flag.
    """
    columns = os.environ.get("COLUMNS", "")
    if columns.isdecimal() and int(columns):
        return int(columns) - 2
    try:
        return (os.get_terminal_size(1).columns or 80) - 2
    except OSError:
        return 78


class _SubcommandsAction(argparse._SubParsersAction):  # type: ignore[type-arg]
    def add_parser(self, name: str, **options: Any) -> Any:
        parser = super().add_parser(name, **options)
        if name in SHORT_ACTIONS:
            # A real argparse alias would also appear in the help's list of actions.
            self._name_parser_map.setdefault(SHORT_ACTIONS[name], parser)
        return parser


def suggestion(word: str, known: Iterable[str]) -> str:
    """Return the word in `known` that is closest to `word`, or an empty string if none is close."""
    import difflib  # imported late, since only errors need it

    found = difflib.get_close_matches(word, known, n=1)
    return found[0] if found else ""


def integer(minimum: int, maximum: int = 2**31 - 1) -> Callable[[str], int]:
    """Return an argparse type for an integer in a range. The default maximum is the API's int32 limit."""

    def parsed(text: str) -> int:
        if not re.fullmatch(r"-?[0-9]{1,19}", text) or not minimum <= int(text) <= maximum:
            raise argparse.ArgumentTypeError(f"{text!r} is not an integer from {minimum} to {maximum}")
        return int(text)

    return parsed


def argument(parse: Callable[[str], _T]) -> Callable[[str], _T]:
    """Wrap `parse` as an argparse type that shows the message of a ValueError, which argparse would hide."""

    def parsed(text: str) -> _T:
        try:
            return parse(text)
        except ValueError as error:
            raise argparse.ArgumentTypeError(str(error)) from None

    return parsed
