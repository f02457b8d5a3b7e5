"""Escapes CSV text that a spreadsheet would run as a formula.

A spreadsheet that expects another separator splits a cell at a comma, a semicolon, a tab or a line break,
since quotes protect only the file's own separator. Formulas that would start after such a split are
escaped too.
"""

from __future__ import annotations

import re

# Spreadsheets for East Asian languages also accept the full-width signs.
FORMULA_SIGNS = r"[=+\-@\uff1d\uff0b\uff0d\uff20]"
# Matches each position at which a formula could start, by the file's separator.
_FORMULAS = {
    separator: re.compile(
        rf'\A(?=\s*{FORMULA_SIGNS})|(?<=[{cuts}\t\r\n])(?=[ "]*[=\uff1d]|"*{FORMULA_SIGNS})'
    )
    for separator, cuts in ((",", ";"), (";", ";,"))
}


_NUMBER = re.compile(r"-[0-9]+(\.[0-9]+)?")


def escape_formulas(text: str, separator: str = ",") -> str:
    """Insert an apostrophe wherever a formula could start. Negative numbers are left unchanged."""
    return text if _NUMBER.fullmatch(text) else _FORMULAS[separator].sub("'", text)
