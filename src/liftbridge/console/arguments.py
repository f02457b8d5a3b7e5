"""The arguments of a change, checked: a JSON object that a browser has sent, which may be anything."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, TypeVar

from liftbridge.cli.common.values import duration, size, start_position
from liftbridge.client import StartPosition
from liftbridge.console.answers import RefusedError, whole
from liftbridge.protocol.stream_settings import SETTINGS, Setting

_T = TypeVar("_T")

OFFERED = {name: setting for name, setting in SETTINGS.items() if setting.help}
"""The settings of a stream that can be given."""


class Arguments:
    """Named values. Every method raises RefusedError with the name of what is wrong."""

    def __init__(self, values: Mapping[str, Any]) -> None:
        self._values = values

    def text(self, name: str, default: str | None = None) -> str:
        """A text; without a default it must be given."""
        value = self._values.get(name)
        if value is None or value == "":
            if default is None:
                raise RefusedError(400, f"{_words(name)} is missing")
            return default
        if not isinstance(value, str):
            raise RefusedError(400, f"{_words(name)} is not a text")
        try:
            value.encode()
        except UnicodeEncodeError:
            raise RefusedError(400, f"{_words(name)} is not valid Unicode") from None
        return value

    def whole(self, name: str, default: int | None = None, least: int = 0, most: int = 2**31 - 1) -> int:
        """A whole number, which may be written as text."""
        value = self._values.get(name)
        if value is None or value == "":
            if default is None:
                raise RefusedError(400, f"{_words(name)} is missing")
            return default
        return whole(_words(name), str(value), least, most)

    def wholes(self, name: str) -> tuple[int, ...]:
        """Whole numbers; none if they are missing."""
        values = self._values.get(name) or []
        if not isinstance(values, list):
            raise RefusedError(400, f"{_words(name)} is not a list")
        return tuple(whole(_words(name), str(value), 0, 2**31 - 1) for value in values)

    def switch(self, name: str) -> bool:
        """Yes or no; no if it is missing."""
        value = self._values.get(name, False)
        if not isinstance(value, bool):
            raise RefusedError(400, f"{_words(name)} is neither true nor false")
        return value

    def texts(self, name: str) -> dict[str, str]:
        """Texts by name; none if they are missing."""
        values = self._values.get(name) or {}
        if not isinstance(values, dict) or not all(isinstance(value, str) for value in values.values()):
            raise RefusedError(400, f"{_words(name)} are not texts by name")
        return dict(values)

    def position(self, name: str) -> StartPosition:
        """`earliest`, `latest`, an offset or a time, as in a command line."""
        return _parsed(_words(name), start_position, self.text(name))


def setting(name: str, text: str) -> object:
    """The value of a setting from its text. Raises RefusedError."""
    about, words = OFFERED.get(name), _words(name)
    if about is None:
        raise RefusedError(400, f"streams have no setting {name[:60]!r}")
    if about.kind == "duration":
        return _parsed(words, duration, text)
    if about.kind == "size":
        return _parsed(words, size, text)
    if about.kind == "number":
        return whole(words, text, 0, about.maximum)
    choices = choices_of(about)
    if text not in choices:
        raise RefusedError(400, f"{words} is {text[:60]!r}; choose {' or '.join(choices)}")
    return text == "yes" if about.kind == "switch" else text


def choices_of(about: Setting) -> Mapping[str, str]:
    """The texts that a setting can have, each with its meaning; none if it has other values."""
    return {"yes": "yes", "no": "no"} if about.kind == "switch" else about.words


def setting_flag(name: str, text: str) -> tuple[str, str | None]:
    """The flag of `liftbridge stream create` for a setting."""
    flag = name.replace("_", "-")
    if SETTINGS[name].kind == "switch":
        return (f"--{flag}" if text == "yes" else f"--no-{flag}"), None
    return f"--{flag}", text


def _parsed(words: str, parse: Callable[[str], _T], text: str) -> _T:
    try:
        return parse(text)
    except (ValueError, OverflowError) as error:
        raise RefusedError(400, f"{words}: {error}") from None


def _words(name: str) -> str:
    return name.replace("_", " ")
