"""The parser of all commands: flags stand anywhere, a misspelt one gets a suggestion, and actions have short
names.

argparse gives an optional argument the value None as soon as a flag stands in front of it, so `publish NAME
--key K VALUE` fails. Therefore this parser sorts the command line first: flags with their values, then `--`,
then the rest.

Flags are never abbreviated, unless a parser was released so: an abbreviation in a script breaks with the
next flag that is added.
"""

from __future__ import annotations

import argparse
import os
import re
import sys
from collections.abc import Iterable, Sequence
from functools import cache, partial
from typing import Any, NoReturn

from liftbridge.util.printable import printable

USAGE = 2
"""The exit status for a wrong command line."""

SHORT_ACTIONS = {"list": "ls", "delete": "rm"}
"""Short names that each command with such an action has."""

_NEGATIVE = re.compile(r"-[0-9]+")


class Parser(argparse.ArgumentParser):
    """An ArgumentParser for a command or an action."""

    def __init__(self, *args: Any, **options: Any) -> None:
        options.setdefault("allow_abbrev", False)
        formatter = options.get("formatter_class", argparse.HelpFormatter)
        options["formatter_class"] = partial(formatter, width=_width())
        super().__init__(*args, **options)

    def add_subparsers(self, **options: Any) -> Any:
        """As argparse does; actions get their short names, too."""
        options.setdefault("action", _Actions)
        return super().add_subparsers(**options)

    def parse_known_args(  # type: ignore[override]
        self, args: Sequence[str] | None = None, namespace: argparse.Namespace | None = None
    ) -> tuple[argparse.Namespace, list[str]]:
        """As argparse does, with flags anywhere."""
        given = sys.argv[1:] if args is None else list(args)
        if self._subparsers is None:
            given = self._sorted(given)
        return super().parse_known_args(given, namespace)

    def error(self, message: str) -> NoReturn:
        """Say what is wrong in one line, and end."""
        see = " See" if message.endswith("?") else "; see"
        self.exit(USAGE, f"{self.prog}: {printable(message)}{see} `{self.prog} --help`\n")

    def _sorted(self, given: Sequence[str]) -> list[str]:
        """The flags with their values, `--`, and everything else."""
        flags: list[str] = []
        others: list[str] = []
        words = iter(given)
        for word in words:
            if word == "--":
                others += words
            elif not self._is_flag(word):
                others.append(word)
            elif not self._wants_next(word):
                flags.append(word)
            else:
                value = next(words, None)
                if value is not None and word.startswith("--") and _NEGATIVE.fullmatch(value):
                    flags.append(f"{word}={value}")  # argparse could take it for a flag
                else:
                    flags += [word] if value is None else [word, value]
        return [*flags, "--", *others] if others else flags

    def _is_flag(self, token: str) -> bool:
        """Whether a word is a flag; ends with an error when it can only be a misspelt one."""
        if len(token) < 2 or not token.startswith("-"):
            return False
        if self._actions_of(token):
            return True
        if " " in token or _NEGATIVE.fullmatch(token):
            return False
        name = token.partition("=")[0]
        likely = suggestion(name, self._option_string_actions)
        return self.error(f"there is no flag {name}" + (f"; did you mean {likely}?" if likely else ""))

    def _wants_next(self, token: str) -> bool:
        """Whether the next word is the value of a flag."""
        if token.startswith("--"):
            (action, *_) = self._actions_of(token)
            return action.nargs != 0 and "=" not in token
        for position, letter in enumerate(token[1:], 2):
            found = self._option_string_actions.get(f"-{letter}")
            if found is None or found.nargs != 0:
                return found is not None and position == len(token)
        return False

    def _actions_of(self, token: str) -> list[argparse.Action]:
        """What a word may be: one action, or several for an ambiguous abbreviation."""
        known = self._option_string_actions
        name = token.partition("=")[0]
        if name in known:
            return [known[name]]
        if not name.startswith("--"):
            return [known[name[:2]]] if name[:2] in known else []
        if not self.allow_abbrev:
            return []
        return [action for form, action in known.items() if form.startswith(name)]


@cache
def _width() -> int:
    """The width of the help. argparse finds it with a module that takes long to import, at each flag."""
    columns = os.environ.get("COLUMNS", "")
    if columns.isdecimal() and int(columns):
        return int(columns) - 2
    try:
        return (os.get_terminal_size(1).columns or 80) - 2
    except OSError:
        return 78


class _Actions(argparse._SubParsersAction):  # type: ignore[type-arg]
    def add_parser(self, name: str, **options: Any) -> Any:
        parser = super().add_parser(name, **options)
        if name in SHORT_ACTIONS:
            # Not as an alias of argparse, which would change the list of actions in the help.
            self._name_parser_map.setdefault(SHORT_ACTIONS[name], parser)
        return parser


def suggestion(word: str, known: Iterable[str]) -> str:
    """The known word that is most like this one; empty if none is like it."""
    import difflib  # only a mistake needs it

    found = difflib.get_close_matches(word, known, n=1)
    return found[0] if found else ""
