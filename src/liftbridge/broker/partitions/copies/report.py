"""Reports how far the copies for NATS are behind, and which of them were lost."""

from __future__ import annotations

import logging
import time
from collections.abc import Collection, Iterator, Sequence
from typing import NamedTuple

import trio

from liftbridge.broker.partitions.copies.reader import CopyReader
from liftbridge.broker.partitions.replica.replica_log import ReplicaLog
from liftbridge.broker.services import ServerProblem
from liftbridge.core.metadata.nats_gaps import SHOWN_NS
from liftbridge.core.metadata.validation import shown
from liftbridge.net.nats.connection import NatsConnection
from liftbridge.protocol.conditions import StatusCondition
from liftbridge.util.prometheus import MetricFamilies

BEHIND_SECONDS = 10.0
MAX_LISTED = 5

logger = logging.getLogger("liftbridge.nats")


class _Loss(NamedTuple):
    """Offsets of a partition, some or all of which were not copied."""

    partition: str
    offsets: range
    cause: str
    noticed_ns: int

    def __str__(self) -> str:
        return (
            f"NATS subscribers may miss the messages of {self.partition} from offset {self.offsets[0]} to "
            f"{self.offsets[-1]}: {self.cause}"
        )


class CopyReport:
    """The counters and problems of the copier.

    Attributes:
        sent: the copies that NATS has received, including repeats.
        saved, repeated, lost: the offsets that were skipped, are sent again, or could not be sent.
    """

    def __init__(self, readers: Collection[CopyReader], connection: NatsConnection) -> None:
        self.sent = self.saved = self.repeated = self.lost = 0
        self._readers = readers
        self._connection = connection
        self._losses: dict[tuple[str, str], _Loss] = {}  # by partition and cause, the newest last

    def check_overtaken(self, reader: CopyReader) -> None:
        """Pass the messages that retention has removed, and report them if somebody may have listened."""
        is_unheard = (
            reader.unheard_interruptions == self._connection.interruptions and self._connection.is_intact
        )
        if reader.may_owe and not is_unheard and (offsets := reader.overtaken()):
            self.add_loss(reader.replica, offsets, "retention removed them before they were copied")
            reader.advance(offsets.stop)
            reader.confirm(offsets.stop)

    def add_loss(self, replica: ReplicaLog, offsets: range, cause: str) -> None:
        self.lost += len(offsets)
        loss = _Loss(str(replica), offsets, cause, time.time_ns())
        before = self._losses.pop((loss.partition, cause), None)
        if before is not None and before.noticed_ns >= loss.noticed_ns - SHOWN_NS:
            loss = loss._replace(offsets=range(min(before.offsets.start, offsets.start), offsets.stop))
        else:
            logger.warning("%s", loss)
        self._losses[loss.partition, cause] = loss

    def _owing(self) -> list[CopyReader]:
        owing = [reader for reader in self._readers if reader.replica.copied < reader.end and reader.may_owe]
        for reader in owing:
            self.check_overtaken(reader)  # no round does that while NATS is down
        return owing

    def problems(self) -> Iterator[ServerProblem]:
        owing = self._owing()
        if refused := sorted({shown(reader.subject) for reader in owing if reader.is_refused}):
            reason = f"NATS does not permit this server to publish copies to {_listed(refused)}"
            advice = "let its NATS user publish there, or edit the stream with --no-nats-copies"
            yield ServerProblem(StatusCondition.NATS_REFUSED, reason, advice)
        if behind := [reader for reader in owing if not reader.is_refused and _age(reader) >= BEHIND_SECONDS]:
            names = _listed(sorted(str(reader.replica) for reader in behind))
            reason = (
                f"NATS has yet to get the copies of up to {sum(map(_lag, behind))} messages of "
                f"{names}, the oldest for {max(map(_age, behind)):.0f} s"
            )
            advice = "" if self._connection.is_intact else "they are sent when NATS is back"
            yield ServerProblem(StatusCondition.NATS_COPIES_BEHIND, reason, advice)
        oldest = time.time_ns() - SHOWN_NS
        self._losses = {key: loss for key, loss in self._losses.items() if loss.noticed_ns >= oldest}
        losses = list(reversed(self._losses.values()))
        for loss in losses[:MAX_LISTED]:
            yield ServerProblem(StatusCondition.NATS_COPIES_LOST, str(loss))
        if more := len(losses[MAX_LISTED:]):
            reason = f"NATS subscribers may miss messages of {more} more partitions"
            yield ServerProblem(StatusCondition.NATS_COPIES_LOST, reason, "see the log of this server")

    def add_metrics(self, metrics: MetricFamilies) -> None:
        owing = self._owing()
        text = "Committed messages that the copier for NATS has yet to pass."
        metrics.gauge("copies_unconfirmed", text, sum(map(_lag, owing)))
        text = "How long their leader has owed the oldest of them, seconds."
        metrics.gauge("copies_lag_seconds", text, max(map(_age, owing), default=0))
        metrics.counter("copies_sent_total", "Copies that NATS has received.", self.sent)
        text = "Messages that were not copied, because nobody would have received them."
        metrics.counter("copies_saved_total", text, self.saved)
        text = "Messages that were copied again, because NATS or another stream may have missed them."
        metrics.counter("copies_repeated_total", text, self.repeated)
        metrics.counter("copies_lost_total", "Messages that could not be copied, at most.", self.lost)


def _lag(reader: CopyReader) -> int:
    return reader.end - reader.replica.copied


def _age(reader: CopyReader) -> float:
    """Return the seconds for which this leader has owed its oldest copy."""
    led = trio.current_time() - reader.began_at
    if not _lag(reader):
        return 0
    committed_ns = reader.replica.commit_times.time_of(reader.replica.copied)
    return min(max(time.time_ns() - committed_ns, 0) / 1e9, led)


def _listed(names: Sequence[str]) -> str:
    more = len(names[MAX_LISTED:])
    return ", ".join(names[:MAX_LISTED]) + (f" and {more} more" if more else "")
