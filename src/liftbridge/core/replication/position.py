"""The position with which a replica takes part in the comparison of logs (`metadata/comparison.py`).

The comparison is sound only if an eligible replica reports at least the position of the last committed
message. A hole at the end of a log breaks this, because it hides the last leader epochs, and an outdated log
then seems more complete.

Invariant: a candidate for an automatic election never reports a position that damage has lowered.
"""

from __future__ import annotations

from liftbridge.core.epochs import hole_before
from liftbridge.core.metadata.comparison import LogEndPosition
from liftbridge.core.metadata.model import PartitionRecord
from liftbridge.core.replication.messages import LogView


def election_position(log: LogView, partition: PartitionRecord, broker: str) -> LogEndPosition | None:
    """Return the position that `broker` reports for its log, or None if it must give up its candidacy."""
    end, damaged = log.next_offset, sum(each.next_offset - each.first_offset for each in log.damage)
    hole_start, hole_epoch = hole_before(log.damage, end)
    candidates = [each for each in partition.replicas if partition.is_candidate(each)]
    if hole_start == end or broker not in candidates or len(partition.replicas) == 1:
        return LogEndPosition(log.last_epoch, end, log.synced_offset, lost=False, damaged=damaged)
    if hole_epoch and candidates == [broker]:
        # There is no candidate to wait for. Any replica that reaches this position with less damage wins.
        return LogEndPosition(hole_epoch, end, log.synced_offset, lost=False, damaged=damaged)
    return None
