"""What a server has to know about a subscriber that reconnects, to tell whether it has missed anything.

The server sends it as text in a response header. A client returns that text unchanged in `readerState`.
"""

from __future__ import annotations

import re
from typing import NamedTuple

STATE_HEADER = "liftbridge-reader-state"
# The response header which says that deletions after the requested offset have been removed. Without a
# `readerState`, the server cannot tell whether that matters to the subscriber.
DELETIONS_REMOVED_HEADER = "liftbridge-deletions-removed"
# The response header with the first offset of a subscription whose requested start is beyond the end of the
# log. The end moves, so a client that repeated its request after a failure could miss messages.
MOVED_START_HEADER = "liftbridge-moved-start"
MAX_EPOCHS = 8

_NUMBERS = re.compile(r"[0-9a-f]{1,32}(\.[0-9a-f]{1,32}){2}((\.[0-9a-f]{1,16}){2}){0,32}")


class ReaderState(NamedTuple):
    """The state of a subscriber when its last call began.

    Attributes:
        clean_at_start: it has no value that a deletion below this offset hides.
        stream_id: the UUID of the stream as a number, or 0 for a mirror, which compares the logs itself.
        unclean_epoch: the partition's last unclean election.
        epochs: the last leader epochs of the log that it was reading, each with its first offset.
    """

    clean_at_start: int
    stream_id: int = 0
    unclean_epoch: int = 0
    epochs: tuple[tuple[int, int], ...] = ()

    def encode(self) -> str:
        epochs = (number for pair in self.epochs for number in pair)
        return ".".join(f"{number:x}" for number in (*self[:3], *epochs))

    @classmethod
    def decode(cls, text: str) -> ReaderState | None:
        """Return the state in a text, or None if the text is invalid."""
        if not _NUMBERS.fullmatch(text):
            return None
        clean, stream_id, unclean_epoch, *rest = (int(each, 16) for each in text.split("."))
        return cls(clean, stream_id, unclean_epoch, tuple(zip(rest[::2], rest[1::2], strict=True)))
