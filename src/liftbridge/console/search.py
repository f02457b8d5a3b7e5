"""Compares the text of a search with names and with the values of messages, for all pages of the console.

Invariant: a search finds what the page shows. It ignores case in every script, the choice between composed
and decomposed accents, and the escapes of JSON.

Tests: tests/console/test_console_search.py.
"""

from __future__ import annotations

import json
import re
import unicodedata

# Adjacent escapes are decoded together, because two of them may stand for one character.
_JSON_ESCAPES = re.compile(r'(?:\\u[0-9a-fA-F]{4}|\\["\\/bfnrt])+')


def _folded(text: str) -> str:
    return unicodedata.normalize("NFC", text.casefold())


class SearchText:
    """A text to look for. An empty one occurs everywhere."""

    def __init__(self, text: str) -> None:
        self._text = _folded(text)
        self._encoded = self._text.encode(errors="replace")
        self._words = self._text.split()

    def occurs_in(self, data: bytes) -> bool:
        """Return whether the text is a part of some bytes, as they are stored or as JSON means them."""
        if self._encoded in data.lower():
            return True
        has_escapes = b"\\" in data
        if data.isascii() and not has_escapes:
            return False
        text = data.decode(errors="replace")
        if has_escapes and self._text in _folded(_JSON_ESCAPES.sub(_unescaped, text)):
            return True
        return self._text in _folded(text)

    def words_occur_in(self, *names: str) -> bool:
        """Return whether each word of the text is a part of one of the names."""
        if not self._words:
            return True
        every = _folded("\n".join(names))
        return all(word in every for word in self._words)


def _unescaped(escapes: re.Match[str]) -> str:
    text: str = json.loads(f'"{escapes[0]}"')
    return text
