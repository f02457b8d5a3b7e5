"""The only module that matches the texts of errors, for peers that know no reasons.

The original Go server and releases up to 0.3.0 send only a code and a text. The functions here recover the
reason or a detail from such a text.

Invariants:
- A text is read only if the reason or the detail is missing.
- Servers keep sending the phrases in the table, because older clients and servers match them.
- Names and other user input cannot affect the derived reason.

Tests: tests/protocol/test_reasons.py.
"""

from __future__ import annotations

import re
from functools import lru_cache

from liftbridge.protocol.reasons import Reason

# The names of the gRPC and PublishAsyncError codes for which a phrase applies.
_NOT_FOUND = ("NOT_FOUND",)
_PRECONDITION = ("FAILED_PRECONDITION",)
_EXHAUSTED = ("RESOURCE_EXHAUSTED",)
_INVALID = ("INVALID_ARGUMENT", "BAD_REQUEST")
_FAILED = ("UNKNOWN", "INTERNAL", "UNAVAILABLE", "DEADLINE_EXCEEDED", "RESOURCE_EXHAUSTED")

# The first matching row wins. Each phrase contains a space, so a stream name or subject cannot imitate it
# even where a server does not quote names.
_PHRASES: tuple[tuple[Reason, tuple[str, ...], str], ...] = (
    (Reason.STREAM_DELETED, _NOT_FOUND, r"^(no such stream: |stream )'' was deleted"),
    (Reason.STREAM_NOT_FOUND, _NOT_FOUND, r"^no such stream|^(no such partition: )?there is no stream"),
    (Reason.PARTITION_NOT_FOUND, _NOT_FOUND, r"^no such partition"),
    (Reason.GROUP_NOT_FOUND, _NOT_FOUND, r"^there is no consumer group"),
    (Reason.QUEUE_NOT_FOUND, _NOT_FOUND, r"^stream '' has no queue"),
    (Reason.SERVER_NOT_FOUND, _NOT_FOUND, r"^no such broker"),
    (Reason.NOT_LEADER, _PRECONDITION, r"^server not partition leader"),
    (Reason.PARTITION_PAUSED, _PRECONDITION, r"^partition \d+ of stream '' is paused"),
    (Reason.NO_CONTROLLER, _FAILED, r"^no known metadata leader"),
    (Reason.SUBJECT_MISSING, _INVALID, r"^the stream needs a NATS subject$"),
    (Reason.NOTHING_TO_CHANGE, _INVALID, r" is to be changed$"),
    (Reason.STOP_REACHED, _EXHAUSTED, r"^the stop position is reached|^stop offset reached"),
    (Reason.STOP_REACHED, _EXHAUSTED, r"^(the partition|stream) is empty|^there is nothing to deliver"),
    (Reason.STOP_REACHED, _EXHAUSTED, r"^beginning of partition"),
    (Reason.END_OF_READONLY, _EXHAUSTED, r"^end of readonly partition"),
    (Reason.EMPTY_RANGE, _INVALID, r"^(the|a reverse) subscription would stop at |^stop offset is before"),
    (Reason.EMPTY_RANGE, ("INTERNAL",), r"^the stop timestamp is before the first message"),
    (
        Reason.READONLY,
        (*_PRECONDITION, "UNKNOWN"),
        r"^(the partition|(partition \d+ of )?stream '') is readonly",
    ),
    (Reason.INCORRECT_OFFSET, ("UNKNOWN",), r"^incorrect expected offset$"),
    (Reason.PRODUCER_FORGOTTEN, _FAILED, r"(^|: )its producer is not known any more"),
    (Reason.EARLIER_MESSAGES_MISSING, _FAILED, r"(^|: )earlier messages of its producer are missing"),
    (Reason.OUTCOME_UNKNOWN, _FAILED, r" may have been stored or not$"),
    (Reason.PUBLISH_AGAIN, _FAILED, r"\bpublish again$"),
    (Reason.MESSAGE_TOO_LARGE, _EXHAUSTED, r"^a request message of \d+ bytes|message larger than max"),
    (
        Reason.MESSAGE_TOO_LARGE,
        (*_INVALID, *_FAILED),
        r"(^|: )(the message (is larger than|takes \d+ bytes with its envelope)|maximum payload exceeded)",
    ),
    (Reason.NATS_UNAVAILABLE, _FAILED, r"\b(connection|connected) to NATS\b"),
)

# Servers quote user input as `repr` does. An apostrophe inside a word does not start a quotation. The closing
# quote may be missing, because long texts are truncated.
_QUOTATION = re.compile(r"""(?<!\w)(?:'(?:[^'\\]|\\.?)*(?:'|$)|"(?:[^"\\]|\\.?)*(?:"|$))""", re.DOTALL)
_MAX_TEXT_LENGTH = 4096


def reason_in_text(code: str, text: str) -> str:
    """Derive the reason of an error from its code and text, falling back to `code` itself.

    `code` is the name of a gRPC status code or of a `PublishAsyncError.Code`.
    """
    return _look_up(code, text[:_MAX_TEXT_LENGTH])


@lru_cache(maxsize=256)  # a full disk rejects many messages with the same text
def _look_up(code: str, text: str) -> str:
    words = _QUOTATION.sub("''", text)
    for reason, codes, phrase in _PHRASES:
        if code in codes and re.search(phrase, words, re.IGNORECASE):
            return reason.name
    return code


def reason_in_ack(text: str) -> str:
    """Derive the reason of a negative ack with the error UNKNOWN from its text."""
    if text.startswith(("the message has ", "the header ", "the subject ")):
        return "BAD_REQUEST"
    return reason_in_text("UNKNOWN", text)


def damaged_offsets_in_text(text: str) -> tuple[int, int] | None:
    """Return the first and the last unreadable offset that the text of a DATA_LOSS error names."""
    match = re.search(r"with the offsets (\d+) to (\d+)", text)
    return (int(match[1]), int(match[2])) if match else None


_ADVICE: dict[str, str] = {
    Reason.PUBLISH_AGAIN: "; publish again",
    Reason.OUTCOME_UNKNOWN: "; the message may have been stored or not",
}


def with_advice(reason: str, cause: str) -> str:
    """Return the text for a refused message, with the ending by which older clients recognize its reason."""
    return cause + _ADVICE.get(reason, "")
