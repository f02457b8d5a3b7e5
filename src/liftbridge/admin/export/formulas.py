"""Escapes CSV text that a spreadsheet would run as a formula, for the console and for `liftbridge table`.

A spreadsheet may assume a different separator than the file uses. It then ignores the quotes and splits a
cell at a comma, a semicolon, a tab or a line break. Formulas that start after such a split are escaped too.
"""

from __future__ import annotations

import re

# Spreadsheets for East Asian languages also accept the full-width forms of = + - and @.
_SIGNS = r"[=+\-@\uff1d\uff0b\uff0d\uff20]"
# For each CSV separator, a pattern that matches every position at which a formula could start.
_FORMULAS = {
    separator: re.compile(rf'\A(?=\s*{_SIGNS})|(?<=[{cuts}\t\r\n])(?=[ "]*[=\uff1d]|"*{_SIGNS})')
    for separator, cuts in ((",", ";"), (";", ";,"))
}
POSSIBLE_FORMULA = r'(^|[;\t\r\n])[\s\v\x1c-\x1f\x85\pZ"]*[=+\-@\x{ff1d}\x{ff0b}\x{ff0d}\x{ff20}]'
"""Matches any cell that `escape_formulas` might change in a file with commas. The syntax is that of RE2."""
_SIGN_AFTER_COMMA = re.compile(rf'(,[ "]*)({_SIGNS})')
_APOSTROPHES = re.compile(rf"""\A'(?=[\s']*{_SIGNS})|(?<=[;\t\r\n])'(?=[ "]*[=\uff1d]|"*{_SIGNS})""")
_NUMBER = re.compile(r"-[0-9]+(\.[0-9]+)?")


def escape_formulas(text: str, separator: str = ",") -> str:
    """Insert an apostrophe wherever a formula could start. Negative numbers are left unchanged."""
    return text if _NUMBER.fullmatch(text) else _FORMULAS[separator].sub("'", text)


def escape_formulas_in_json(text: str, separator: str) -> str:
    """Use the escapes of JSON for the characters of a JSON object that could start a formula."""
    text = text.replace(";", "\\u003b")
    if separator == ",":
        return text
    return _SIGN_AFTER_COMMA.sub(lambda found: f"{found[1]}\\u{ord(found[2]):04x}", text)


def unescape_formulas(text: str) -> str:
    """Remove the apostrophes that `escape_formulas` may have inserted into a file with commas."""
    bare = _APOSTROPHES.sub("", text) if "'" in text else text
    return bare if bare != text and escape_formulas(bare) == text else text
