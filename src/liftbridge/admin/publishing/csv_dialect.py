"""Finds the separator of a CSV file from its first lines.

Invariant: if the rows fit several separators, the file is refused or the choice is reported.

Tests: tests/cli/messages/test_cli_publish_csv.py.
"""

from __future__ import annotations

import re
from collections import Counter
from typing import NamedTuple

SAMPLE_LINES = 100
_SEPARATORS = ",;\t|"
_QUOTED_CELL = re.compile(r'(?<![^,;\t|\r\n])( *)"[^"]*(?:""[^"]*)*("|\Z)')
_DECIMAL_COMMA = re.compile(r"\d,\d")


class Dialect(NamedTuple):
    """The separator of a file, whether a space follows it, and whether another one fits too."""

    separator: str
    spaced: bool = False
    doubtful: bool = False


def separator_value(text: str) -> str:
    """Parse the value of `--separator`. Raises ValueError."""
    separator = "\t" if text == "\\t" else text
    if len(separator) != 1 or separator in '"\r\n':
        raise ValueError(f"{text!r} cannot separate cells: give one character, such as ';', or \\t for a tab")
    return separator


def dialect_of(sample: str, separator: str | None) -> Dialect:
    """Return the dialect of a file that starts with `sample`. Raises ValueError if it is ambiguous."""
    # Quoted text separates nothing. A NUL marks the last row if its quote is still open.
    bare = _QUOTED_CELL.sub(lambda cell: cell[1] + ("x" if cell[2] else "\0"), sample)
    lines = [each for each in re.split(r"[\r\n]", bare) if each.strip(_SEPARATORS + " ")]
    if lines and lines[0].startswith("sep="):  # Excel's note of the separator
        declared = lines.pop(0)[4:5]
        separator = separator or declared
    header, *rows = lines or [bare]
    rows = [row for row in rows if not row.endswith("\0")]
    best, *others = [separator] if separator else _fitting_separators(header, rows)
    if others and (
        header.count(best) == header.count(others[0]) or (best == "," and _DECIMAL_COMMA.search(bare))
    ):
        raise ValueError(f"both {best!r} and {others[0]!r} could separate the cells; choose with --separator")
    return Dialect(best, 0 < header.count(f"{best} ") == header.count(best), bool(others))


def _fitting_separators(header: str, rows: list[str]) -> list[str]:
    """Return the separators that give all rows the width of the header, the most frequent first."""
    if found := sorted((each for each in _SEPARATORS if each in header), key=header.count, reverse=True):
        fitting = [each for each in found if all(row.count(each) == header.count(each) for row in rows)]
        return fitting or found[:1]  # the reader then reports the row that does not fit
    unused = min(_SEPARATORS, key=lambda each: sum(each in row for row in rows))
    for each in _SEPARATORS:
        widths = Counter(row.count(each) for row in rows if each in row)
        if max(widths.values(), default=0) >= max(2, len(rows) / 2):
            raise ValueError(
                f"the first row has one cell, but {each!r} seems to separate the others; remove the title, "
                f"or give --separator {unused!r} if the file has one column"
            )
    return [unused]
