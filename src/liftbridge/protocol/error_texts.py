"""Reads reasons and details from error texts, for the answers of servers that send only a text."""

from __future__ import annotations

import re

from liftbridge.protocol.reasons import reason_in_text

__all__ = ["damaged_offsets_in_text", "reason_in_text"]


def damaged_offsets_in_text(text: str) -> tuple[int, int] | None:
    """Return the first and the last unreadable offset that the text of a DATA_LOSS error names."""
    found = re.search(r"with the offsets (\d+) to (\d+)", text)
    return (int(found[1]), int(found[2])) if found else None
