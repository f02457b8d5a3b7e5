"""Decides whether a partition of a mirror may continue with what its source has now.

An unclean election or a lost disk can cut off the end of the source's log. New messages then get offsets that
the mirror has given to others. So each subscription begins with the last message of the mirror, the anchor.
If the source has the same message there, both logs are the same up to it.

Retention, compaction or a purge may have removed the anchor on either side. Then the mirror continues unless
the source reports an unclean election that no comparison has covered yet. Earlier versions report none.

Invariant: nothing is appended behind the anchor before `confirmed` is true.
"""

from __future__ import annotations

from collections.abc import Sequence

from liftbridge.proto import api_pb2


class DivergedError(Exception):
    """The source has another history than the mirror. The text completes "the source ..."."""


class History:
    """The comparison at the start of one subscription.

    Arguments:
        anchor: the last message of the mirror. None if it has none.
        next_offset: the next offset of the mirror.
        doubtful: whether the source has had an unclean election since the last comparison.

    Attributes:
        confirmed: whether the mirror may continue.
    """

    def __init__(self, anchor: api_pb2.Message | None, next_offset: int, *, doubtful: bool) -> None:
        self.confirmed = next_offset == 0
        self._anchor = anchor
        self._next_offset = next_offset
        self._start = start_of(anchor, next_offset)
        self._doubtful = doubtful

    def check_end(self, source_next: int) -> None:
        """Compare the ends of both logs, before any message. Raises DivergedError.

        Without an unclean election, a shorter log proves nothing: its leader may have been deposed.
        """
        if self._doubtful and not self.confirmed:
            if 0 < source_next < self._next_offset:
                lost = f"{source_next} to {self._next_offset - 1}"
                raise DivergedError(f"has lost the offsets {lost} in an unclean election")
            # Behind an anchor that is not at the end, the source may have other messages than the mirror had.
            if self._anchor is None or self._start + 1 < self._next_offset or source_next == 0:
                self._continue_without_anchor()

    def check_messages(self, messages: Sequence[api_pb2.Message]) -> None:
        """Check messages that have arrived. Raises DivergedError."""
        if self.confirmed or not messages:
            return
        first, anchor = messages[0], self._anchor
        if first.offset < self._start:
            raise DivergedError(f"has lost messages, and gives offset {first.offset} to another one")
        if anchor is None or first.offset > anchor.offset:
            self._continue_without_anchor()
        elif _content(first) != _content(anchor):
            raise DivergedError(f"has lost messages, and has another one at offset {anchor.offset}")
        self.confirmed = True

    def check_gap(self, following: int) -> None:
        """The source has no more messages below an offset. Raises DivergedError."""
        if not self.confirmed and following > self._start:
            self._continue_without_anchor()

    def _continue_without_anchor(self) -> None:
        if self._doubtful:
            raise DivergedError("has had an unclean election, and no message is left to compare both logs")
        self.confirmed = True


def start_of(anchor: api_pb2.Message | None, next_offset: int) -> int:
    """Return the offset at which a subscription to the source begins."""
    return next_offset if anchor is None else anchor.offset


def _content(message: api_pb2.Message) -> tuple[object, ...]:
    return message.timestamp, message.subject, message.key, message.value
