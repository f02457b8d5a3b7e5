"""Messages as JSON for the page: bytes as text or base64, long ones cut, and what a filter lets through."""

from __future__ import annotations

import base64
import re
from dataclasses import dataclass
from functools import cached_property
from typing import TypedDict

from liftbridge.client import Message
from liftbridge.client._subscribe.filters import Filter as ServerFilter
from liftbridge.console.answers import RefusedError
from liftbridge.util.words import ADDED_HEADERS

PREVIEW = 600
"""Bytes of a value, key or header in a list."""


def bytes_document(data: bytes, most: int | None = None) -> dict[str, object]:
    """Bytes as `text` if they are UTF-8, else as `base64`; `cut` when there is more."""
    shown = data if most is None else data[:most]
    cut = len(shown) < len(data)
    found: dict[str, object] = {"size": len(data)}
    if cut:
        found["cut"] = True
    try:
        found["text"] = shown.decode()
    except UnicodeDecodeError as error:
        if cut and error.start >= len(shown) - 3 and error.reason == "unexpected end of data":
            found["text"] = shown[: error.start].decode()
        else:
            found["base64"] = base64.b64encode(shown).decode()
    return found


def message_document(message: Message, most: int | None = None) -> dict[str, object]:
    """A message; with `most` only so many bytes of its parts."""
    headers = [
        {"name": name, "value": bytes_document(value, most)}
        for name, value in sorted(message.headers.items())
        if name not in ADDED_HEADERS
    ]
    return {
        "partition": message.partition,
        "offset": message.offset,
        "time": message.timestamp / 1e6,
        "subject": message.subject,
        "reply": message.reply_subject or None,
        "key": bytes_document(message.key, most) if message.key else None,
        "value": bytes_document(message.value, most),
        "headers": headers,
    }


class InServer(TypedDict, total=False):
    """The filters of `Client.subscribe`."""

    subjects: list[str]
    keys: list[bytes]
    headers: dict[str, bytes | None]


@dataclass(frozen=True)
class Filter:
    """Which messages are wanted; all of what is given has to fit.

    Attributes:
        text: is in the value, in any case of ASCII letters.
        key: is in the key.
        subject: is in the subject; with `*` or `>` a pattern of NATS.
        header: `NAME`, or `NAME=TEXT` for one whose value has the text.
        exact: key, subject and header have to be equal to what is given. Servers can check that, so only the
            messages that fit are read.

    Raises RefusedError if an exact subject is invalid.
    """

    text: str = ""
    key: str = ""
    subject: str = ""
    header: str = ""
    exact: bool = False

    def __post_init__(self) -> None:
        if self.exact and self.subject and (wrong := _refusal_of(self.subject)):
            raise RefusedError(400, wrong, "Write a whole subject, or search for a part of it.")

    @cached_property
    def _is_pattern(self) -> bool:
        return ("*" in self.subject or ">" in self.subject) and not _refusal_of(self.subject)

    def in_server(self) -> InServer:
        """The part that servers check. `lets` checks the rest."""
        found = InServer()
        if self.subject and (self.exact or self._is_pattern):
            found["subjects"] = [self.subject]
        if self.exact and self.key:
            found["keys"] = [self.key.encode()]
        if self.exact and self.header:
            name, sign, value = self.header.partition("=")
            found["headers"] = {name.strip(): value.encode() if sign else None}
        return found

    def lets(self, message: Message) -> bool:
        """Whether a message fits that has passed `in_server`."""
        if self.text and self.text.encode().lower() not in message.value.lower():
            return False
        if self.exact:
            return True
        if self.key and self.key.encode() not in message.key:
            return False
        if not self._is_pattern and self.subject not in message.subject:
            return False
        if self.header:
            name, _, value = self.header.partition("=")
            found = {key.lower(): each for key, each in message.headers.items() if key not in ADDED_HEADERS}
            held = found.get(name.strip().lower())
            return held is not None and value.encode() in held
        return True


def _refusal_of(subject: str) -> str:
    """Why servers refuse a subject as a filter; empty if they do not."""
    try:
        ServerFilter.of([subject])
    except ValueError as error:
        return str(error)
    return ""


@dataclass(frozen=True, order=True)
class Place:
    """Where a message is among those of all partitions: by time, then partition, then offset."""

    time: int
    partition: int
    offset: int

    def __str__(self) -> str:
        return f"{self.time}.{self.partition}.{self.offset}"


_PLACE = re.compile(r"(\d{1,19})\.(\d{1,6})\.(\d{1,19})")


def place_of(text: str) -> Place:
    """Read what `str` has written. Raises RefusedError."""
    found = _PLACE.fullmatch(text)
    if found is None:
        raise RefusedError(400, f"{text[:60]!r} is no place in a stream", "Begin at the newest messages.")
    return Place(*map(int, found.groups()))
