"""Escapes CSV text that a spreadsheet would run as a formula.

A spreadsheet may assume a different separator than the file uses. It then ignores the quotes and splits a
cell at a comma, a semicolon, a tab or a line break. Formulas that start after such a split are escaped too.
"""

from __future__ import annotations

import re

# Spreadsheets for East Asian languages also accept the full-width forms of = + - and @.
FORMULA_SIGNS = r"[=+\-@\uff1d\uff0b\uff0d\uff20]"
# For each CSV separator, a pattern that matches every position at which a formula could start.
_FORMULAS = {
    separator: re.compile(
        rf'\A(?=\s*{FORMULA_SIGNS})|(?<=[{cuts}\t\r\n])(?=[ "]*[=\uff1d]|"*{FORMULA_SIGNS})'
    )
    for separator, cuts in ((",", ";"), (";", ";,"))
}
_APOSTROPHES = re.compile(
    rf"""\A'(?=[\s']*{FORMULA_SIGNS})|(?<=[;\t\r\n])'(?=[ "]*[=\uff1d]|"*{FORMULA_SIGNS})"""
)
_NUMBER = re.compile(r"-[0-9]+(\.[0-9]+)?")


def escape_formulas(text: str, separator: str = ",") -> str:
    """Insert an apostrophe wherever a formula could start. Negative numbers are left unchanged."""
    return text if _NUMBER.fullmatch(text) else _FORMULAS[separator].sub("'", text)


def unescape_formulas(text: str) -> str:
    """Remove the apostrophes that `escape_formulas` may have inserted into a file with commas."""
    bare = _APOSTROPHES.sub("", text) if "'" in text else text
    return bare if bare != text and escape_formulas(bare) == text else text
