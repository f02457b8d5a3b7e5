"""Parses JSON input incrementally: one object per line, multi-line objects, or an array of objects.

Each object is returned as soon as it is complete, so an array of any size needs little memory. A syntax error
is reported immediately, unless it may only mean that the rest of the value has not arrived yet.
"""

from __future__ import annotations

import codecs
import json
import re
from typing import Any

_BETWEEN = re.compile(r"\s*")
_BETWEEN_ITEMS = re.compile(r"[\s,]*")
_BEFORE_NAME = re.compile(r"\s*[{,]\s*")
_COLON = re.compile(r"\s*:\s*")
_MAX_TOKEN_LENGTH = 16
"""A parse error within this many characters of the end may just mean that the last token is incomplete."""
_LARGE_VALUE_SIZE = 4 << 20
"""An incomplete value above this size is reparsed only each time it doubles, to keep parsing linear."""


class JsonObject(dict[str, Any]):
    """A parsed object with its source text, because encoding it again would round and reformat numbers."""

    text: str

    def text_of(self, name: str) -> str:
        """Return the source text of a member."""
        decode = json.JSONDecoder().raw_decode
        end = 0
        texts = {}
        while before := _BEFORE_NAME.match(self.text, end):
            member, end = decode(self.text, before.end())
            colon = _COLON.match(self.text, end)
            assert colon is not None, "the text has been parsed before"
            _, end = decode(self.text, colon.end())
            texts[member] = self.text[colon.end() : end]
        return texts[name]


class JsonReader:
    """An incremental parser that extracts JSON values from chunks of UTF-8."""

    def __init__(self) -> None:
        self._decoder = codecs.getincrementaldecoder("utf-8")()
        self._decode = json.JSONDecoder().raw_decode
        self._parts: list[str] = []
        self._size = 0
        self._reparse_size = 0
        self._line = 1
        self._begun = False
        self._in_array = False

    def feed(self, chunk: bytes, *, last: bool) -> list[tuple[int, Any]]:
        """Return the values that `chunk` completes, with their line numbers.

        If the input is invalid, the last item holds a ValueError instead of a value.
        """
        wrong: ValueError | None = None
        try:
            text = self._decoder.decode(chunk, last)
        except UnicodeDecodeError as error:
            text = error.object[: error.start].decode()
            wrong = error
        self._parts.append(text)
        self._size += len(text)
        if self._size < self._reparse_size and not last and wrong is None:
            return []
        return self._values("".join(self._parts), last=last, wrong=wrong)

    def _values(self, text: str, *, last: bool, wrong: ValueError | None) -> list[tuple[int, Any]]:
        found: list[tuple[int, Any]] = []
        position = 0
        while True:
            start = self._skip(text, position)
            self._line += text.count("\n", position, start)
            position = start
            if position == len(text):
                if wrong is None and last and self._in_array:
                    wrong = ValueError("the JSON array has no closing bracket: the input is cut off")
                break
            try:
                value, end = self._decode(text, position)
            except json.JSONDecodeError as error:
                if last or not _may_be_incomplete(text, error):
                    wrong = wrong or ValueError(
                        f"{error.msg}, at {text[error.pos : error.pos + _MAX_TOKEN_LENGTH]!r}"
                    )
                break
            except RecursionError:
                wrong = ValueError("the JSON value is nested too deeply")
                break
            if isinstance(value, dict):
                value = JsonObject(value)
                value.text = text[position:end]
            found.append((self._line, value))
            self._line += text.count("\n", position, end)
            position = end
        if wrong is not None:
            found.append((self._line, wrong))
        rest = text[position:]
        self._parts = [rest]
        self._size = len(rest)
        self._reparse_size = 2 * len(rest) if len(rest) > _LARGE_VALUE_SIZE else 0
        return found

    def _skip(self, text: str, position: int) -> int:
        """Skip whitespace, commas and the brackets of the top-level array, and return the new position."""
        while True:
            found = (_BETWEEN_ITEMS if self._in_array else _BETWEEN).match(text, position)
            assert found is not None, "the pattern also matches an empty string"
            position = found.end()
            if position < len(text) and text[position] == "[" and not self._begun:
                self._in_array = True
            elif position < len(text) and text[position] == "]" and self._in_array:
                self._in_array = False
            else:
                self._begun = self._begun or position < len(text)
                return position
            self._begun = True
            position += 1


def _may_be_incomplete(text: str, error: json.JSONDecodeError) -> bool:
    """Return whether a parse error may only mean that the rest of the value has not arrived yet."""
    if error.msg.startswith("Invalid control character"):
        return False
    rest = text[error.pos :]
    if not rest.strip() or error.msg.startswith("Unterminated string"):
        return True
    return len(rest) < _MAX_TOKEN_LENGTH and "\n" not in rest
