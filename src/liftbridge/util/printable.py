"""Makes untrusted text and URLs safe to show in a log or on a terminal.

`printable` escapes everything that a reader would not see: line breaks and other control characters,
bidirectional marks, and zero-width characters. Text therefore cannot forge a log line, control a terminal, or
pass for other text. `hide_users` masks the credentials in URLs.

Tests: tests/admin/test_admin_values.py, tests/broker/config/test_config_values.py.
"""

from __future__ import annotations

import re
import unicodedata

_QUOTES = tuple("\"'`\u00ab\u2018\u2019\u201a\u201c\u201d\u201e")
_NEXT_URL = re.compile(r"(?<=[\s,])(?=(?:nats|tls)://)")
_USER = re.compile(r"^(\[?(?:\w+://)?).*@", re.DOTALL)
# Characters that Unicode classifies as letters or accents, but that are invisible.
_BLANK = frozenset("\u034f\u115f\u1160\u17b4\u17b5\u3164\uffa0")


def printable(text: str) -> str:
    """Return the text with an escape for each character that cannot be seen."""
    if text.isprintable() and (text.isascii() or _BLANK.isdisjoint(text)):
        return text
    return "".join(
        each if each.isprintable() and each not in _BLANK else each.encode("unicode_escape").decode()
        for each in text
    )


def stray_character(value: str) -> str:
    """Describe a leftover of copying or quoting in a value, as in "begins with a quote", or return ""."""
    if value.startswith(_QUOTES):
        return "begins with a quote"
    if "Cf" in map(unicodedata.category, value[:1] + value[-1:]):
        return "begins or ends with an invisible character"
    return ""


def hide_users(text: str) -> str:
    """Replace the credentials in one or more URLs, which is everything before the last @, with `***`.

    The URLs need not be valid: a password may contain any character, including URL delimiters.
    """
    return "".join(_USER.sub(r"\1***@", url) for url in _NEXT_URL.split(text))
