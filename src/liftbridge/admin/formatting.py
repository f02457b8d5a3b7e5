"""Text and JSON representations shared by the commands and the console."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

from liftbridge.protocol.names import ADDED_HEADERS
from liftbridge.util.formatting import time_as_text as time_as_text
from liftbridge.util.printable import printable

if TYPE_CHECKING:
    from liftbridge.client import Message

plain = printable
"""Escape the unprintable characters in untrusted text."""


def as_json(document: Mapping[str, object]) -> bytes:
    """Encode a JSON object as one line."""
    return json.dumps(document, separators=(", ", ": ")).encode() + b"\n"


def bytes_as_text(data: bytes) -> str:
    """Decode bytes as UTF-8 for display, escaping invalid and unprintable characters."""
    return plain(data.decode(errors="backslashreplace"))


def bytes_as_json(name: str, data: bytes) -> dict[str, str]:
    """Return the JSON field `name` with the decoded text, or `<name>_base64` if `data` is not UTF-8."""
    try:
        return {name: data.decode()}
    except UnicodeDecodeError:
        import base64

        return {f"{name}_base64": base64.b64encode(data).decode()}


def listed(names: Sequence[str]) -> str:
    """Join names for use in a sentence: `a, b and c`."""
    shown = list(map(plain, names)) or ["nobody"]
    return " and ".join(filter(None, (", ".join(shown[:-1]), shown[-1])))


def message_document(message: Message) -> dict[str, object]:
    """Convert a message to the JSON object that `liftbridge publish --input json` accepts."""
    headers = {
        name: bytes_as_json("value", value)
        for name, value in sorted(message.headers.items())
        if name not in ADDED_HEADERS
    }
    document: dict[str, object] = {
        "stream": message.stream,
        "partition": message.partition,
        "offset": message.offset,
        "timestamp": message.timestamp,
        "time": time_as_text(message.timestamp),
        "subject": message.subject,
    }
    if message.reply_subject:
        document["reply"] = message.reply_subject
    if message.key:
        document |= bytes_as_json("key", message.key)
    if message.continued:
        document["continued"] = True
    if headers:
        document["headers"] = {
            name: found["value"] if "value" in found else {"base64": found["value_base64"]}
            for name, found in headers.items()
        }
    return document | bytes_as_json("value", message.value)


def more_subjects(subjects: Sequence[str]) -> dict[str, Sequence[str]]:
    """Return the JSON field `more_subjects` for a stream that records more than one subject."""
    return {"more_subjects": subjects[1:]} if len(subjects) > 1 else {}


def size_text(value: int) -> str:
    """Format a byte count with a binary unit, rounded to one decimal unless it is a whole number of units."""
    for unit, length in (("TiB", 1 << 40), ("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10)):
        if value >= length:
            number = value / length
            return f"{value // length}{unit}" if value % length == 0 else f"{number:.1f}{unit}"
    return f"{value}B"


def rate_text(rate: float) -> str:
    """Format a number of messages per second."""
    if 0 < rate < 0.1:
        return f"{rate:.2f}"
    return f"{rate:.1f}" if 0 < rate < 10 else f"{rate:.0f}"
