"""Text that others have chosen, as it may appear in a log or on a terminal.

Everything that a reader would not see becomes an escape: line breaks and other controls, marks that change
the direction of text, and characters without a width. So no text can forge a line, control a terminal, or
pass for another text.

Tests: tests/cli/test_cli_values.py.
"""

from __future__ import annotations

# Unicode counts them as letters or accents, but nothing is shown for them.
_BLANK = frozenset("\u034f\u115f\u1160\u17b4\u17b5\u3164\uffa0")


def printable(text: str) -> str:
    """Return the text with an escape for each character that cannot be seen."""
    if text.isprintable() and (text.isascii() or _BLANK.isdisjoint(text)):
        return text
    return "".join(
        each if each.isprintable() and each not in _BLANK else each.encode("unicode_escape").decode()
        for each in text
    )
