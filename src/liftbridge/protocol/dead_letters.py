"""The headers of a dead letter, which are the same for work queues and `liftbridge subscribe --exec`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple, Protocol

from liftbridge.protocol.names import ADDED_HEADERS, DEAD_LETTER_HEADER, DEAD_LETTER_SUFFIX

# Headers that are not copied to the dead letter. The first two would delay its delivery to workers that
# consume the dead-letter stream, and the TTL would make it expire after a restore.
_TIMING_HEADERS = ("liftbridge-deliver-at", "liftbridge-delay", "nats-ttl")
_MAX_DIGITS = 19
EXEC_SUBJECT_PREFIX = "_exec.dead."


def is_exec_dead_letters(name: str, subject: str) -> bool:
    """Return whether a name and a subject are those with which `--exec` creates a dead-letter stream."""
    return name.endswith(DEAD_LETTER_SUFFIX) and subject.startswith(EXEC_SUBJECT_PREFIX)


class StoredMessage(Protocol):
    """A message of the API or of the client."""

    @property
    def stream(self) -> str: ...
    @property
    def partition(self) -> int: ...
    @property
    def offset(self) -> int: ...
    @property
    def subject(self) -> str: ...
    @property
    def timestamp(self) -> int: ...
    @property
    def headers(self) -> Mapping[str, bytes]: ...


def dead_letter_headers(
    message: StoredMessage, writer_id: str, group: str, reason: str, deliveries: int
) -> dict[str, bytes]:
    """Return the headers of a message's dead letter. A queue finds its own letters by `writer_id`."""
    headers = {
        name: value
        for name, value in message.headers.items()
        if name not in ADDED_HEADERS and name.lower() not in _TIMING_HEADERS
    }
    about = {
        "Id": writer_id,
        "Reason": reason,
        "Group": group,
        "Stream": message.stream,
        "Partition": message.partition,
        "Offset": message.offset,
        "Subject": message.subject,
        "Timestamp": message.timestamp,
        "Deliveries": deliveries,
    }
    return headers | {DEAD_LETTER_HEADER + name: str(value).encode() for name, value in about.items()}


def plain_text_refusal(stream: str) -> str:
    return (
        f"stream {stream!r} is encrypted, and {stream + DEAD_LETTER_SUFFIX!r} would store its dead letters "
        "as plain text; copy that stream if you need it, and delete it"
    )


class LetterOrigin(NamedTuple):
    """The message that a dead letter copies. A number is -1 if the letter lacks it."""

    partition: int
    offset: int
    timestamp: int


def origin_of(headers: Mapping[str, bytes]) -> LetterOrigin:
    """Read the headers of a dead letter. They may be anything, because clients can publish such messages."""
    texts = (headers.get(DEAD_LETTER_HEADER + name, b"") for name in ("Partition", "Offset", "Timestamp"))
    return LetterOrigin(*(int(text) if text.isdigit() and len(text) <= _MAX_DIGITS else -1 for text in texts))
