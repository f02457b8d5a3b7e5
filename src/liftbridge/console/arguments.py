"""Validates the arguments of a console action, which arrive as untrusted JSON."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from datetime import datetime
from functools import partial
from typing import Any, TypeVar

from liftbridge.admin.values import duration, message_headers, purge_limit, size, start_position
from liftbridge.client import StartPosition, Timestamp
from liftbridge.console.responses import ApiError, parse_int
from liftbridge.protocol.stream_settings import SETTINGS, StreamSettingSpec

_T = TypeVar("_T")

OFFERED_SETTINGS = {name: setting for name, setting in SETTINGS.items() if setting.help}
"""The stream settings that users can set in the console."""


class ActionArguments:
    """Typed access to an action's JSON arguments. Each method raises ApiError for an invalid one."""

    def __init__(self, values: Mapping[str, Any]) -> None:
        self.values = values

    def text(self, name: str, default: str | None = None) -> str:
        """Return a string argument, which is required unless it has a default."""
        value = self.values.get(name)
        if value is None or value == "":
            if default is None:
                raise ApiError(400, f"{_label(name)} is missing")
            return default
        if not isinstance(value, str):
            raise ApiError(400, f"{_label(name)} is not a string")
        try:
            value.encode()
        except UnicodeEncodeError:
            raise ApiError(400, f"{_label(name)} is not valid Unicode") from None
        return value

    def integer(
        self, name: str, default: int | None = None, minimum: int = 0, maximum: int = 2**31 - 1
    ) -> int:
        """Return an integer argument, which may also be given as a string."""
        value = self.values.get(name)
        if value is None or value == "":
            if default is None:
                raise ApiError(400, f"{_label(name)} is missing")
            return default
        return parse_int(_label(name), str(value), minimum, maximum)

    def integers(self, name: str) -> tuple[int, ...]:
        """Return a list of integers, which is empty if the argument is missing."""
        values = self.values.get(name) or []
        if not isinstance(values, list):
            raise ApiError(400, f"{_label(name)} is not a list")
        return tuple(parse_int(_label(name), str(value), 0, 2**31 - 1) for value in values)

    def switch(self, name: str) -> bool:
        """Return a boolean argument, which is false if it is missing."""
        value = self.values.get(name, False)
        if not isinstance(value, bool):
            raise ApiError(400, f"{_label(name)} is neither true nor false")
        return value

    def texts(self, name: str) -> dict[str, str]:
        """Return a mapping of names to strings, which is empty if the argument is missing."""
        values = self.values.get(name) or {}
        if not isinstance(values, dict) or not all(isinstance(value, str) for value in values.values()):
            raise ApiError(400, f"{_label(name)} is not an object of strings")
        return dict(values)

    def headers(self, name: str) -> dict[str, bytes]:
        """Return the headers of a message, given as an object or as pairs, which can repeat a name."""
        given = self.values.get(name) or []
        pairs = list(map(list, given.items())) if isinstance(given, dict) else given
        if not isinstance(pairs, list) or not all(
            isinstance(each, list) and len(each) == 2 for each in pairs
        ):
            raise ApiError(400, f"{_label(name)} is not a list of pairs")
        rows = [ActionArguments({"header": header, "value": value}) for header, value in pairs]
        try:
            found = message_headers((row.text("header", ""), row.text("value", "").encode()) for row in rows)
        except ValueError as error:
            raise ApiError(400, str(error)) from None
        if wrong := [header for header in found if "=" in header]:
            raise ApiError(400, f"the header name {wrong[0][:60]!r} contains =", "Give its value separately.")
        return found

    def position(self, name: str) -> StartPosition:
        """Return a stream position, written as on the command line."""
        return _parsed(_label(name), start_position, self.text(name))

    def purge_limit(self, name: str) -> int | datetime | Timestamp:
        """Return the offset or time before which messages will be deleted."""
        return _parsed(_label(name), purge_limit, self.text(name))


def setting(name: str, text: str) -> object:
    """Parse the value of a stream setting. Raises ApiError."""
    about = OFFERED_SETTINGS.get(name)
    words = _label(name)
    if about is None:
        raise ApiError(400, f"streams have no setting {name[:60]!r}")
    if about.kind == "duration":
        return _parsed(words, partial(duration, deletes=about.deletes), text)
    if about.kind == "size":
        return _parsed(words, size, text)
    if about.kind == "number":
        return parse_int(words, text, 0, about.maximum)
    choices = choices_of(about)
    if text not in choices:
        raise ApiError(400, f"{words} is {text[:60]!r}; choose {' or '.join(choices)}")
    return text == "yes" if about.kind == "switch" else text


def choices_of(about: StreamSettingSpec) -> Mapping[str, str]:
    """Return a setting's allowed values with their descriptions; empty if it is not a choice."""
    return {"yes": "yes", "no": "no"} if about.kind == "switch" else about.words


def setting_flag(name: str, text: str) -> tuple[str, str | None]:
    """Return the `liftbridge stream create` flag and value for a setting."""
    flag = name.replace("_", "-")
    if SETTINGS[name].kind == "switch":
        return (f"--{flag}" if text == "yes" else f"--no-{flag}"), None
    return f"--{flag}", text


def _parsed(words: str, parse: Callable[[str], _T], text: str) -> _T:
    try:
        return parse(text)
    except (ValueError, OverflowError) as error:
        raise ApiError(400, f"{words}: {error}") from None


def _label(name: str) -> str:
    return name.replace("_", " ")
