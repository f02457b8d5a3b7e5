"""Abbreviations of command-line flags that stay valid when flags are added.

argparse accepts any unambiguous prefix of a flag, so a new flag can break a script that abbreviates an older
one. A command that was released with abbreviations therefore accepts them only for the flags of that release.
"""

from __future__ import annotations

import argparse
from collections.abc import Collection


class FrozenAbbreviationsParser(argparse.ArgumentParser):
    """A base class for parsers, which must pass their arguments through `expand_abbreviation`."""

    _abbreviated: Collection[str] = ()

    def freeze_abbreviations(self, only: Collection[str] | None = None) -> None:
        """Accept abbreviations only of the flags added so far, or of those among them that are in `only`."""
        self._abbreviated = [flag for flag in self._option_string_actions if only is None or flag in only]
        self.allow_abbrev = False

    def expand_abbreviation(self, word: str) -> str:
        """Spell out the flag in `word` if it abbreviates exactly one frozen flag and is no flag itself."""
        name = word.partition("=")[0]
        if not name.startswith("--") or name == "--" or name in self._option_string_actions:
            return word
        matches = [flag for flag in self._abbreviated if flag.startswith(name)]
        return word.replace(name, matches[0], 1) if len(matches) == 1 else word
