"""Truncates the log of a follower, and reports the messages that are lost with that.

The verdict (`judge_truncation` in `core/replication/verdict.py`) says which messages are at stake. Those are
never routine. Either an unclean election has given up committed messages, or they are the tail of a former
leader, which may have acked them with the policy `LEADER`. Any replica with such a tail reports it, because
the former leader may never return. The exception is a tail that a transfer has left behind: the successor has
everything that was acked (`handover.py`), and the publishers of the rest send it again.

Invariants:
- Every truncation that a leader asks for goes through `TruncationReporter.truncate`.
- The messages are set aside, and the warning is logged, before the log gives them up.
- The status and the metrics show a loss for `SHOWN_SECONDS`, or until the server restarts.

Tests: tests/virtual/test_virtual_truncations.py.
"""

from __future__ import annotations

import logging
from collections import Counter, deque
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import trio

from liftbridge.broker.replication.replica import KEPT_ASIDE, ReplicaLog
from liftbridge.broker.services import ServerProblem
from liftbridge.core.replication.follower import ResetLogAction, TruncateLogAction
from liftbridge.core.replication.verdict import TruncationLoss, is_abandoned
from liftbridge.log import KEPT_DAYS
from liftbridge.protocol.conditions import StatusCondition
from liftbridge.protocol.stream_settings import REPLICATED
from liftbridge.util.formatting import counted
from liftbridge.util.prometheus import MetricFamilies

SHOWN_SECONDS = 900.0  # as long as a gap in the messages from NATS
# One failover may truncate thousands of logs. The status lists the worst, and the server's log has all.
MAX_LISTED = 5

logger = logging.getLogger("liftbridge.replication")


@dataclass(frozen=True, slots=True)
class _LostMessages:
    """The messages that one truncation has removed from a log, and the directory that has them now."""

    partition: str
    leader: str
    offset: int
    loss: TruncationLoss
    kept: Path
    time: float
    may_be_acked: bool

    @property
    def problem(self) -> ServerProblem:
        if self.loss.committed:
            why = f"An unclean election has given up {self.loss.committed} of them that were committed"
        elif self.may_be_acked:
            why = "An earlier leader has stored them, and may have acked them"
        else:
            # The metadata does not say since when the stream has been replicated, so this is still reported.
            why = "They were not committed, so none was acked unless the stream has just become replicated"
        return ServerProblem(
            StatusCondition.MESSAGES_TRUNCATED,
            f"{self.partition} has lost {counted(sum(self.loss), 'message')} from offset {self.offset} on, "
            f"which its leader {self.leader} lacks. {why}",
            f"they are kept for up to {KEPT_DAYS} days, and `liftbridge log restore {self.kept} NEW-STREAM` "
            "copies them into a new stream",
        )


class TruncationReporter:
    """Carries out the truncations of all followers on this server, and remembers the recent losses."""

    def __init__(self) -> None:
        self._totals: Counter[str] = Counter()
        self._recent: deque[_LostMessages] = deque()

    async def truncate(
        self, partition: ReplicaLog, leader: str, action: TruncateLogAction | ResetLogAction
    ) -> None:
        """Set aside and remove what `leader` lacks. Shield the call. Raises OSError and LogError."""
        log = partition.log
        cut = log.truncation.truncate if isinstance(action, TruncateLogAction) else log.truncation.begin_at
        text = f"{partition}: truncating the log at offset {action.offset}; it ended at {log.next_offset}"
        kept = await trio.to_thread.run_sync(log.truncation.set_aside, action.offset)
        follows_transfer = partition.last_transfer == (log.last_epoch, partition.metadata.leader_epoch)
        if kept is None or not (action.loss.committed or (action.loss.tail and not follows_transfer)):
            logger.info("%s", text)
            if kept is not None:
                logger.info(KEPT_ASIDE, partition, "the truncated messages", kept)
            await trio.to_thread.run_sync(cut, action.offset)
            return
        # A replica learns of a commit late, so an unclean election may have given up a tail that was acked.
        follows_unclean_election = is_abandoned(log, partition.metadata.unclean_epoch)
        # Until the upgrade is finished, the leader may have run 0.9.0, whose acks did not wait by default.
        acks_waited = (
            partition.stream.guarantees.majority or partition.stream.settings.durability == REPLICATED
        )
        may_be_acked = follows_unclean_election or not acks_waited
        now = trio.current_time()
        lost = _LostMessages(str(partition), leader, action.offset, action.loss, kept, now, may_be_acked)
        logger.log(logging.ERROR if action.loss.committed else logging.WARNING, "%s. %s", text, lost.problem)
        try:
            await trio.to_thread.run_sync(cut, action.offset)
        finally:  # recovery may complete a truncation that has failed, and then nothing else would report it
            self._totals.update(action.loss._asdict())
            self._shown().append(lost)

    def _shown(self) -> deque[_LostMessages]:
        while self._recent and self._recent[0].time < trio.current_time() - SHOWN_SECONDS:
            self._recent.popleft()
        return self._recent

    def problems(self) -> Iterator[ServerProblem]:
        """Yield the recent losses, beginning with those of committed messages."""
        losses = sorted(self._shown(), key=lambda lost: lost.loss, reverse=True)
        yield from (lost.problem for lost in losses[:MAX_LISTED])
        if rest := losses[MAX_LISTED:]:
            messages = counted(sum(sum(lost.loss) for lost in rest), "message")
            text = f"{counted(len(rest), 'further truncation')} removed {messages} that leaders lack"
            yield ServerProblem(StatusCondition.MESSAGES_TRUNCATED, text)

    def add_metrics(self, metrics: MetricFamilies) -> None:
        text = "Messages that replicas have truncated because their leaders lack them."
        totals = metrics.counter("log_truncated_messages_total", text)
        # A server often truncates before its first scrape, so that the counter shows no increase.
        recent = metrics.gauge("log_recently_truncated_messages", "Those of the last 15 minutes.")
        for kind in TruncationLoss._fields:
            totals.add(self._totals[kind], kind=kind)
            recent.add(sum(getattr(lost.loss, kind) for lost in self._shown()), kind=kind)
