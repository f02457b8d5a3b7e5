"""The only module that matches the texts of errors, for the original Liftbridge server.

That server sends only a code and a text, from which `reason_in_text` recovers the reason.

Invariants:
- A text is read only if the reason is missing.
- Each phrase contains a space, so a stream name or a subject cannot imitate it.

Tests: tests/protocol/test_reasons.py.
"""

from __future__ import annotations

import re

from liftbridge.protocol.reasons import Reason

# Each row has a reason, the names of the gRPC and PublishAsyncError codes for which it applies, and a phrase.
_PHRASES: tuple[tuple[Reason, tuple[str, ...], str], ...] = (
    (Reason.STREAM_NOT_FOUND, ("NOT_FOUND",), "^no such stream"),
    (Reason.PARTITION_NOT_FOUND, ("NOT_FOUND",), "^no such partition"),
    (Reason.NOT_LEADER, ("FAILED_PRECONDITION",), "^server not partition leader"),
    (Reason.NO_CONTROLLER, ("INTERNAL",), "^no known metadata leader"),
    (Reason.SUBJECT_MISSING, ("INVALID_ARGUMENT",), "^subject is invalid"),
    (Reason.STOP_REACHED, ("RESOURCE_EXHAUSTED",), "^stop offset reached|^stream is empty"),
    (Reason.END_OF_READONLY, ("RESOURCE_EXHAUSTED",), "^end of readonly partition"),
    (Reason.EMPTY_RANGE, ("INVALID_ARGUMENT",), "^stop offset is before"),
    (Reason.READONLY, ("FAILED_PRECONDITION",), "^readonly partition"),
    (Reason.INCORRECT_OFFSET, ("UNKNOWN",), "^incorrect expected offset$"),
    (Reason.MESSAGE_TOO_LARGE, ("RESOURCE_EXHAUSTED",), "message larger than max"),
    (Reason.MESSAGE_TOO_LARGE, ("UNKNOWN", "INTERNAL"), "maximum payload exceeded"),
)


def reason_in_text(code: str, text: str) -> str:
    """Derive the reason of an error from its code and text, falling back to `code` itself.

    `code` is the name of a gRPC status code or of a `PublishAsyncError.Code`.
    """
    for reason, codes, phrase in _PHRASES:
        if code in codes and re.search(phrase, text, re.IGNORECASE):
            return reason.name
    return code


_ADVICE: dict[str, str] = {
    Reason.PUBLISH_AGAIN: "; publish again",
    Reason.OUTCOME_UNKNOWN: "; the message may have been stored or not",
}


def with_advice(reason: str, cause: str) -> str:
    """Return the text for a refused message, with an ending that says whether to publish it again."""
    return cause + _ADVICE.get(reason, "")
