"""Command lines that do what the console does, ready to be pasted into a shell.

The tests have the parsers of `liftbridge.cli` read them, so they are commands that exist.
"""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from dataclasses import dataclass

from liftbridge.util.printable import printable

Flags = tuple[tuple[str, str | None], ...]
"""Flags with their values; None for a flag without one."""


def flag(name: str, value: object, default: object = "") -> Flags:
    """A flag with a value, unless that is the default."""
    return () if value == default else ((name, str(value)),)


def switch(name: str, on: bool = True) -> Flags:
    """A flag without a value, if it is `on`."""
    return ((name, None),) if on else ()


@dataclass(frozen=True)
class Command:
    """A command of `liftbridge`.

    Attributes:
        action: such as `stream delete`.
        arguments: what stands behind it without a flag.
    """

    action: str
    arguments: tuple[str, ...] = ()
    flags: Flags = ()

    def words(self, connection: Sequence[str] = ()) -> list[str]:
        """The words after `liftbridge`. `connection` are the flags that name the cluster."""
        flags = [word for name, value in self.flags for word in _flag(name, value)]
        rest = [*flags, *connection]
        if any(argument.startswith("-") for argument in self.arguments):
            return [*self.action.split(), *rest, "--", *self.arguments]
        return [*self.action.split(), *self.arguments, *rest]

    def line(self, connection: Sequence[str] = ()) -> str:
        """The command line, on one line whatever the arguments contain."""
        return " ".join(["liftbridge", *map(quoted, self.words(connection))])


def _flag(name: str, value: str | None) -> list[str]:
    if value is None:
        return [name]
    return [f"{name}={value}"] if value.startswith("-") else [name, value]


def quoted(word: str) -> str:
    """A word as a shell reads it back; `$'...'` where a character cannot be seen."""
    if printable(word) == word:
        return shlex.quote(word)
    shown = (
        each
        if printable(each) == each and each not in "\\'"
        else "".join(f"\\x{byte:02x}" for byte in each.encode())
        for each in word
    )
    return f"$'{''.join(shown)}'"
