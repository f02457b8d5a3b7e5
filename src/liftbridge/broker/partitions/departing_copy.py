"""The log of a former replica, which stays until the remaining replicas have read the same messages.

The copy takes no part in replication or elections, and only supplies repairs. `removal.py` runs its task.

Invariants:
- Erasures, purges and the leader's retention apply to the copy while it waits.
- What a replica has confirmed counts only until its server restarts.

Tests: tests/virtual/test_virtual_departures.py.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import trio

from liftbridge.broker.cluster.partition_sizes import SMALL_PARTITION_BYTES
from liftbridge.broker.replication.range_transfer import RangeRequestRefusedError
from liftbridge.broker.replication.range_verification import ask_to_verify
from liftbridge.broker.requests import RequestRouter
from liftbridge.core.metadata.brokers import RegisteredBroker
from liftbridge.core.metadata.deletions import may_have_missed
from liftbridge.core.metadata.erasures import erased_keys
from liftbridge.core.metadata.model import NO_ERASURES, ErasedOffsetList, PartitionRecord, StreamRecord
from liftbridge.core.metadata.operation_format import encode_key
from liftbridge.core.offset_ranges import OffsetRanges, joined, named_ranges, overlap, without
from liftbridge.core.replication.verdict import Confirmations, confirmed_by, unconfirmed
from liftbridge.log import DiskBandwidthThrottle, Log, LogClosedError, LogError
from liftbridge.log.erasure import read_completed
from liftbridge.log.errors import LogMissingError
from liftbridge.proto import internal_pb2
from liftbridge.util.quantities import INT64_MAX


class DepartingCopy:
    """A former replica's log, and what the remaining replicas have confirmed. It is a `RangeSource`.

    Attributes:
        held: the offsets that its files may have. That is all of them if the log cannot be opened.
        unconfirmed_reasons: why replicas have not confirmed everything, by server.
        defect: why the copy cannot be opened or cleaned, or "".
        changed: set when the partition's metadata changes.
    """

    matches_leader = False

    def __init__(self, stream: StreamRecord, metadata: PartitionRecord, directory: Path, rate: int) -> None:
        self.stream = stream
        self.metadata = metadata
        self.key = stream.stream_id, metadata.id
        self.directory = directory
        self.since = trio.current_time()
        self.scope = trio.CancelScope()
        self.is_cancelled = False
        self.changed = trio.Event()
        self.held: OffsetRanges = ((0, INT64_MAX),)
        self.confirmations: Confirmations = {}
        self.unconfirmed_reasons: dict[str, str] = {}
        self.defect = ""
        self.high_watermark = -1
        self.erasures_before = 0
        self._log: Log | None = None
        self._leader_start = 0
        self._erased = NO_ERASURES
        self._throttle = DiskBandwidthThrottle(rate)

    def __str__(self) -> str:
        return f"{self.stream.name}/{self.metadata.id}"

    @property
    def replica_log(self) -> DepartingCopy:
        return self

    @property
    def log(self) -> Log:
        if self._log is None:
            raise LogClosedError(f"{self} has no open log")
        return self._log

    @property
    def is_small(self) -> bool:
        log = self._log  # a worker thread may close it
        return log is not None and log.size_bytes <= SMALL_PARTITION_BYTES

    @property
    def may_have_missed_deletions(self) -> bool:
        log = self._log  # a worker thread may close it
        ends = (0,) if log is None else (log.compacted_end, log.start_offset)
        return may_have_missed(self.metadata.deletions, max(self.high_watermark + 1, *ends), 0)

    @property
    def is_outdated(self) -> bool:
        """Whether a repair from this copy could bring back messages that were erased or deleted."""
        return self._log is not None and (
            self.may_have_missed_deletions or self.erasures_before < self.metadata.erasures.forgotten
        )

    def has_erased(self, erasures: ErasedOffsetList) -> bool:
        """Return whether the files are known to have none of these messages."""
        return not erasures.hides_messages or erasures == self._erased

    def cancel(self) -> None:
        """End the copy's task, and leave its files."""
        self.is_cancelled = True
        self.scope.cancel()
        self._throttle.stop()

    # -- files

    def refresh(self, open_log: Callable[[], Log]) -> None:
        """Open the log if necessary, remove what the cluster has removed, and update `held`. Blocks."""
        try:
            if not self.directory.exists():  # an operator has given the copy up
                self.held = ()
                return
            if self._log is None:
                self.erasures_before = read_completed(self.directory)
                self._log = open_log()
                self.held = without([(self._log.start_offset, self._log.next_offset)], self._log.holes)
            self.defect = self._apply_removals(self._log, self.metadata)
        except LogMissingError:
            self.held = ()
        except (OSError, LogError, ValueError) as error:
            self.defect = f"the copy cannot be used: {error}"

    def _apply_removals(self, log: Log, metadata: PartitionRecord) -> str:
        erasures = metadata.erasures
        log.hide(tuple(sorted(erasures.offsets)), metadata.purged, erased_keys(erasures))
        start = min(max(metadata.purged, self._leader_start), log.next_offset)
        if log.retention.ends_before(start):
            log.retention.drop_before(start)
        if not self.has_erased(erasures):
            if log.erasure.erase(erasures.offsets, self._throttle).damaged:
                return "a damaged segment of the copy may still have erased messages"
            self._erased = erasures
            if self.erasures_before >= erasures.forgotten:
                self.erasures_before = erasures.count
        return ""

    def close(self) -> None:
        """Close the log. Blocks."""
        if self._log is not None:
            with suppress(OSError, LogError):  # nothing was appended, so nothing is lost
                self._log.close()
            self._log = None

    # -- the remaining replicas

    def unconfirmed_by(self, witness: RegisteredBroker) -> OffsetRanges:
        return unconfirmed(self.held, self.metadata, self.confirmations, witness)

    async def verify_on(self, witness: RegisteredBroker, requests: RequestRouter, applied: int) -> None:
        """Have a replica read what it has not confirmed yet. A change of the metadata ends this early."""
        place = 0
        try:
            while rest := overlap(self.unconfirmed_by(witness), [(place, INT64_MAX)]):
                question = internal_pb2.VerifyRange(range=self._question(*rest[0]), applied=applied)
                if self._log is not None and not self.is_outdated:
                    question.offered_by = requests.own
                report = await ask_to_verify(requests, witness.id, question)
                before = self.confirmations.get((witness.id, witness.epoch), ())
                added = confirmed_by(report, self.high_watermark + 1)
                self.confirmations[witness.id, witness.epoch] = joined((*before, *added))
                if witness.id == self.metadata.leader:
                    self._leader_start = report.log_start
                place = report.next_offset
                if self.changed.is_set():
                    break
        except RangeRequestRefusedError as error:
            self.unconfirmed_reasons[witness.id] = f"{witness.id} has not read its log ({error})"
            return
        if lacking := overlap(self.unconfirmed_by(witness), [(0, place)]):
            self.unconfirmed_reasons[witness.id] = f"{witness.id} lacks the offsets {named_ranges(lacking)}"
        else:
            self.unconfirmed_reasons.pop(witness.id, None)

    def _question(self, first: int, next_offset: int) -> internal_pb2.ReadRange:
        ends = () if self._log is None else self._log.epoch_ends
        return internal_pb2.ReadRange(
            partition=encode_key(self.key),
            first=first,
            next=next_offset,
            epochs=[{"epoch": epoch, "end": end} for epoch, end in ends if end >= first],
            same_epochs_only=self._log is not None,
            unclean_epoch=self.metadata.unclean_epoch,
        )
