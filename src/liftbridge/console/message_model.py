"""The console's view of messages: their JSON form, search filters, and their order across partitions."""

from __future__ import annotations

import base64
import re
from collections.abc import Iterable
from dataclasses import asdict, dataclass
from functools import cached_property
from typing import TypedDict

from liftbridge.client import Message
from liftbridge.console.responses import ApiError
from liftbridge.console.search import SearchText
from liftbridge.protocol.coverage import UncoveredPeriod, describe_uncovered
from liftbridge.protocol.filters import SubscriptionFilter
from liftbridge.protocol.names import ADDED_HEADERS

PREVIEW_BYTES = 600
"""The maximum number of bytes of a value, key or header that a message list shows."""


def bytes_document(data: bytes, maximum: int | None = None) -> dict[str, object]:
    """Encode bytes as `text` if they are UTF-8, or else as `base64`. `cut` is set if they were truncated."""
    shown = data if maximum is None else data[:maximum]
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


def message_document(message: Message, maximum: int | None = None) -> dict[str, object]:
    """Convert a message to JSON, truncating its key, value and headers to `maximum` bytes if given."""
    headers = [
        {"name": name, "value": bytes_document(value, maximum)}
        for name, value in sorted(message.headers.items())
        if name not in ADDED_HEADERS
    ]
    return {
        "partition": message.partition,
        "offset": message.offset,
        "time": message.timestamp / 1e6,
        "subject": message.subject,
        "reply": message.reply_subject or None,
        "key": bytes_document(message.key, maximum) if message.key else None,
        "value": bytes_document(message.value, maximum),
        "headers": headers,
    }


class ServerFilterArguments(TypedDict, total=False):
    """The filter arguments of `Client.subscribe`."""

    subjects: list[str]
    keys: list[bytes]
    headers: dict[str, bytes | None]


@dataclass(frozen=True)
class MessageFilter:
    """A message search, all of whose given parts must match. An invalid exact subject raises ApiError.

    Attributes:
        text: a substring of the value, as `search.py` compares them.
        key: a substring of the key.
        subject: a substring of the subject, or a NATS pattern if it contains `*` or `>`.
        header: `NAME`, or `NAME=TEXT` for a header whose value contains the text.
        exact: match the key, subject and header exactly. The server then does this filtering.
    """

    text: str = ""
    key: str = ""
    subject: str = ""
    header: str = ""
    exact: bool = False

    def __post_init__(self) -> None:
        if self.exact and self.subject and (wrong := _subject_error(self.subject)):
            raise ApiError(400, wrong, "Write a whole subject, or search for a part of it.")

    @cached_property
    def _is_pattern(self) -> bool:
        return ("*" in self.subject or ">" in self.subject) and not _subject_error(self.subject)

    @cached_property
    def _text(self) -> SearchText:
        return SearchText(self.text)

    def in_server(self) -> ServerFilterArguments:
        """Return the part of the filter that servers apply. `matches` checks the rest."""
        found = ServerFilterArguments()
        if self.subject and (self.exact or self._is_pattern):
            found["subjects"] = [self.subject]
        if self.exact and self.key:
            found["keys"] = [self.key.encode()]
        if self.exact and self.header:
            name, sign, value = self.header.partition("=")
            found["headers"] = {name.strip(): value.encode() if sign else None}
        return found

    def matches(self, message: Message) -> bool:
        """Return whether a message that has passed the server's filter also matches the local filters."""
        if self.text and not self._text.occurs_in(message.value):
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


def _subject_error(subject: str) -> str:
    """Return why a subject is not a valid filter, or an empty string if it is valid."""
    try:
        SubscriptionFilter.of([subject])
    except ValueError as error:
        return str(error)
    return ""


@dataclass(frozen=True, order=True)
class MessagePosition:
    """A message's position in the merged order of all partitions: by time, then partition, then offset."""

    time: int
    partition: int
    offset: int

    def __str__(self) -> str:
        return f"{self.time}.{self.partition}.{self.offset}"


_POSITION = re.compile(r"(\d{1,19})\.(\d{1,6})\.(\d{1,19})")


def parse_position(text: str) -> MessagePosition:
    """Parse the string form of a `MessagePosition`. Raises ApiError."""
    found = _POSITION.fullmatch(text)
    if found is None:
        raise ApiError(400, f"{text[:60]!r} is not a position in a stream", "Begin at the newest messages.")
    return MessagePosition(*map(int, found.groups()))


def uncovered_documents(periods: Iterable[UncoveredPeriod]) -> list[dict[str, object]]:
    """Return a sentence for the page about each part of a period that may lack messages, with its periods."""
    return [
        {"text": text, "periods": list(map(asdict, described))}
        for text, described in describe_uncovered(periods)
    ]
