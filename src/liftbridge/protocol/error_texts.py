"""Reads reasons and details from error texts, for the answers of servers that send only a text."""

from __future__ import annotations

import re

from liftbridge.protocol.reasons import Reason, reason_in_text

__all__ = ["damaged_offsets_in_text", "peer_in_text", "reason_in_ack", "reason_in_text", "with_advice"]


def damaged_offsets_in_text(text: str) -> tuple[int, int] | None:
    """Return the first and the last unreadable offset that the text of a DATA_LOSS error names."""
    found = re.search(r"with the offsets (\d+) to (\d+)", text)
    return (int(found[1]), int(found[2])) if found else None


_ADVICE: dict[str, str] = {
    Reason.PUBLISH_AGAIN: "; publish again",
    Reason.OUTCOME_UNKNOWN: "; the message may have been stored or not",
}


def with_advice(reason: str, cause: str) -> str:
    """Return the text for a refused message, with the ending by which older clients recognize its reason."""
    return cause + _ADVICE.get(reason, "")


def reason_in_ack(text: str) -> str:
    """Derive the reason of a negative ack with the error UNKNOWN from its text."""
    if text.startswith(("the message has ", "the header ", "the subject ")):
        return "BAD_REQUEST"
    return reason_in_text("UNKNOWN", text)


def peer_in_text(text: str) -> str:
    """Return the server that the text of a problem with the cause "unreachable" names."""
    return text.partition(" cannot be reached: ")[0]
