"""The record of the periods in which a partition may have missed messages from NATS.

A gap matters only to a stream that gets messages which nobody will retry, and that may not be known until the
next one arrives. The record therefore keeps unreported gaps in the metadata, where they outlast further
failures. It also tells standbys when their leader has gone on without them.

Invariants:
- Merging is idempotent, so a proposal can be repeated.
- An unreported period leaves the record only when a reported gap contains it.

Tests: tests/core/metadata/test_nats_gaps.py.
"""

from __future__ import annotations

from typing import NamedTuple

from liftbridge.proto import internal_pb2

# How long a gap counts as a health problem after its end. A later one within that time extends it.
SHOWN_NS = 900 * 10**9


class Gap(NamedTuple):
    """A period in ns since the epoch, and why no subscription covers it."""

    since_ns: int
    until_ns: int
    reason: str = ""

    def extended(self, other: Gap | None) -> Gap:
        """Return the shortest period that contains both, with the reason of this one."""
        if other is None:
            return self
        return Gap(min(self.since_ns, other.since_ns), max(self.until_ns, other.until_ns), self.reason)

    def followed_by(self, later: Gap) -> Gap:
        """Return what is shown after both were reported. It hides none that is still recent."""
        is_near = later.since_ns <= self.until_ns + SHOWN_NS and self.since_ns <= later.until_ns + SHOWN_NS
        return later.extended(self) if is_near else later

    def contains(self, other: Gap) -> bool:
        return self.since_ns <= other.since_ns and other.until_ns <= self.until_ns


class GapRecord(NamedTuple):
    """The gaps of one partition.

    Attributes:
        reported: the gap that was reported last, extended over the recent ones before it.
        unreported: one period that contains all others that have yet to be reported. It has no reason.
        skips: increases whenever a leader goes on without messages that a standby may hold.
    """

    reported: Gap | None = None
    unreported: Gap | None = None
    skips: int = 0

    def merged(self, later: GapRecord) -> GapRecord:
        reported = later.reported or self.reported
        if later.reported and self.reported:
            reported = self.reported.followed_by(later.reported)
        unreported = None
        for gap in (self.unreported, later.unreported):
            if gap is not None and not (reported and reported.contains(gap)):
                unreported = gap.extended(unreported)
        return GapRecord(reported, unreported, max(self.skips, later.skips))


NO_GAPS = GapRecord()


def encode_gap(gap: Gap | None) -> internal_pb2.NatsGap | None:
    return None if gap is None else internal_pb2.NatsGap(**gap._asdict())


def decode_gap(message: internal_pb2.NatsGap) -> Gap | None:
    return Gap(message.since_ns, message.until_ns, message.reason) if message.until_ns else None


def encode_gaps(record: GapRecord) -> internal_pb2.NatsGaps | None:
    if record == NO_GAPS:
        return None
    return internal_pb2.NatsGaps(
        reported=encode_gap(record.reported), unreported=encode_gap(record.unreported), skips=record.skips
    )


def decode_gaps(message: internal_pb2.NatsGaps) -> GapRecord:
    record = GapRecord(decode_gap(message.reported), decode_gap(message.unreported), message.skips)
    return NO_GAPS if record == NO_GAPS else record  # most partitions share one object
