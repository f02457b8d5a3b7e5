"""Builds the shell command lines that findings advise, or that equal the console's actions.

The tests parse them with the parsers of `liftbridge.cli`, which ensures that they are valid commands.
"""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from dataclasses import dataclass

from liftbridge.util.printable import printable

Flags = tuple[tuple[str, str | None], ...]
"""Pairs of a flag and its value, which is None for a switch."""


def flag(name: str, value: object, default: object = "") -> Flags:
    """Return a flag with its value, or nothing if the value is the default."""
    return () if value == default else ((name, str(value)),)


def switch(name: str, on: bool = True) -> Flags:
    """Return a flag without a value, or nothing if `on` is false."""
    return ((name, None),) if on else ()


@dataclass(frozen=True)
class CommandLine:
    """A `liftbridge` command line: an action such as `stream delete`, its positional arguments and flags."""

    action: str
    arguments: tuple[str, ...] = ()
    flags: Flags = ()

    def words(self, connection: Sequence[str] = ()) -> list[str]:
        """Return the words after `liftbridge`. `connection` has the flags that select the cluster."""
        flags = [word for name, value in self.flags for word in _flag(name, value)]
        rest = [*flags, *connection]
        if any(argument.startswith("-") for argument in self.arguments):
            return [*self.action.split(), *rest, "--", *self.arguments]
        return [*self.action.split(), *self.arguments, *rest]

    def line(self, connection: Sequence[str] = ()) -> str:
        """Return the quoted command, which is a single line whatever the arguments contain."""
        return " ".join(["liftbridge", *map(quoted, self.words(connection))])


def _flag(name: str, value: str | None) -> list[str]:
    if value is None:
        return [name]
    return [f"{name}={value}"] if value.startswith("-") else [name, value]


def quoted(word: str) -> str:
    """Quote a word for a shell, using `$'...'` if it contains unprintable characters."""
    if printable(word) == word:
        return shlex.quote(word)
    shown = (
        each
        if printable(each) == each and each not in "\\'"
        else "".join(f"\\x{byte:02x}" for byte in each.encode())
        for each in word
    )
    return f"$'{''.join(shown)}'"
