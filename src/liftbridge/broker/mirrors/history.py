"""Decides whether the log of a mirror's partition is still consistent with that of its source.

An unclean election or a lost disk can truncate the source's log. New messages then reuse offsets that the
mirror has assigned to other messages. Each subscription therefore starts at the mirror's last message, the
anchor. If the source has the same message at that offset, the logs are identical up to there.

Retention, compaction or a purge may have removed the anchor on either side. The mirror then continues,
unless the source reports an unclean election that no comparison has covered yet.

Invariant: nothing is appended after the anchor until `confirmed` is true.
"""

from __future__ import annotations

from collections.abc import Sequence

from liftbridge.core.placeholders import is_placeholder
from liftbridge.proto import api_pb2


class SourceDivergedError(Exception):
    """The source's log has diverged from the mirror's. The message completes the phrase "the source ..."."""


class LogDivergenceCheck:
    """The comparison of a mirror's log with its source at the start of one subscription.

    `confirmed` becomes true when the mirror may continue.

    Arguments:
        anchor: the last message of the mirror, or None if it has none.
        next_offset: the next offset of the mirror.
        doubtful: whether the source has had an unclean election since the last comparison.
    """

    def __init__(self, anchor: api_pb2.Message | None, next_offset: int, *, doubtful: bool) -> None:
        self.confirmed = next_offset == 0
        self._anchor = anchor
        self._next_offset = next_offset
        self._start = start_of(anchor, next_offset)
        self._doubtful = doubtful

    def check_end(self, source_next: int) -> None:
        """Compare the end offsets of both logs, before any message arrives. Raises SourceDivergedError.

        Without an unclean election, a shorter source log does not prove divergence, because the response may
        come from a deposed leader.
        """
        if self._doubtful and not self.confirmed:
            if 0 < source_next < self._next_offset:
                lost = f"{source_next} to {self._next_offset - 1}"
                raise SourceDivergedError(f"has lost the offsets {lost} in an unclean election")
            # If the mirror's log ends with a gap after its last message, the source may have new messages in
            # that gap, so comparing the last message proves nothing.
            if self._anchor is None or self._start + 1 < self._next_offset or source_next == 0:
                self._continue_without_anchor()

    def check_messages(self, messages: Sequence[api_pb2.Message]) -> None:
        """Compare the first message from the source with the mirror's last one. Raises
        SourceDivergedError."""
        if self.confirmed or not messages:
            return
        first = messages[0]
        anchor = self._anchor
        if first.offset < self._start:
            raise SourceDivergedError(
                f"has lost messages, and has assigned offset {first.offset} to a different message"
            )
        if anchor is None or first.offset > anchor.offset:
            self._continue_without_anchor()
        elif not _is_same(first, anchor):
            raise SourceDivergedError(
                f"has lost messages, and has a different message at offset {anchor.offset}"
            )
        self.confirmed = True

    def check_gap(self, next_offset: int) -> None:
        """Handle a report that the source has no messages up to offset `next_offset`, where it continues.
        Raises SourceDivergedError if the skipped messages were needed to compare the logs."""
        if not self.confirmed and next_offset > self._start:
            self._continue_without_anchor()

    def _continue_without_anchor(self) -> None:
        if self._doubtful:
            raise SourceDivergedError(
                "has had an unclean election, and no message is left to compare both logs"
            )
        self.confirmed = True


def start_of(anchor: api_pb2.Message | None, next_offset: int) -> int:
    """Return the offset at which a subscription to the source begins."""
    return next_offset if anchor is None else anchor.offset


def _is_same(message: api_pb2.Message, anchor: api_pb2.Message) -> bool:
    is_alike = (message.timestamp, message.subject, message.key) == (
        anchor.timestamp,
        anchor.subject,
        anchor.key,
    )
    return is_alike and (message.value == anchor.value or is_placeholder(message))
