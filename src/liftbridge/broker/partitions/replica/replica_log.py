"""The log of a replica: its offsets, its high watermark, and its syncs.

The task of the replica (`lifecycle.py`) opens and closes the log. The current role (`role.py`) determines
what is appended: messages from NATS on a leader, and the leader's batches on a follower. Callbacks from the
flusher and the replicator arrive here and are forwarded to the role.

Invariant: `high_watermark` < `log.next_offset`. Under the sync policy `always`, also `high_watermark` <
`log.synced_offset`.

Tests: tests/system/server/test_server_publish.py.
"""

from __future__ import annotations

import json
import math
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

import trio

from liftbridge.broker.config.partition_settings import PartitionSettings
from liftbridge.broker.datadir.free_space import DiskSpaceMonitor
from liftbridge.broker.partition_health import PartitionHealthProblem, log_problem
from liftbridge.broker.partitions.intake.acks import NatsAckSender
from liftbridge.broker.partitions.intake.held_messages import HeldMessageBuffer
from liftbridge.broker.partitions.intake.ingest import IngestConnection
from liftbridge.broker.partitions.nats.direct_paths import DirectPublishRegistry
from liftbridge.broker.partitions.nats.nats_ack_streams import NatsAckSubjectLookup
from liftbridge.broker.partitions.nats.writable_subjects import WritableSubjects
from liftbridge.broker.partitions.replica.commit_waiters import CommitWaiters
from liftbridge.broker.partitions.replica.confirmation import LeaderConfirmer
from liftbridge.broker.partitions.replica.problems import PartitionProblems
from liftbridge.broker.partitions.replica.role import ReplicaRole
from liftbridge.broker.replication.repairer import DamagedLogRepairer
from liftbridge.broker.replication.replicator import PartitionReplicator
from liftbridge.broker.time_slices import BurstLogger
from liftbridge.core.metadata.comparison import LogEndPosition
from liftbridge.core.metadata.deletions import may_have_missed
from liftbridge.core.metadata.erasures import ERASED_ID, erased_keys
from liftbridge.core.metadata.model import PartitionRecord, StreamRecord
from liftbridge.core.replication.verdict import (
    LogCondition,
    Verdict,
    condition_of,
    election_position,
    verdict_on,
)
from liftbridge.log import (
    BatchBuilder,
    GroupCommitFlusher,
    Log,
    LogClosedError,
    LogError,
    MasterKeyring,
    SharedLogResources,
)
from liftbridge.log.counting import MessageCount, count_stored
from liftbridge.log.reader import LogReader
from liftbridge.native._wire import AckRouter, PartitionSink, ReceiveCounters, ReplicaLogBase, copy_mark
from liftbridge.protocol.conditions import StatusCondition
from liftbridge.util.containment import report_failure
from liftbridge.util.exception_groups import leaves

if TYPE_CHECKING:
    from liftbridge.native._wire import SinkOwner


class ReplicaDependencies(NamedTuple):
    """The server-wide components that every replica uses.

    Attributes:
        ingest: the connection that delivers messages.
        acks: sends the acks for NATS publishers.
        router: receives the acks for this server's own gRPC calls.
        paths: lets those calls store messages without a round trip through NATS.
        spawn: starts a task that may outlive the partition.
        writable_subjects: the subjects of writable streams. Read-only partitions send no negative acks
            on these subjects.
        answering: determines whether the stream that a publisher expects will ack instead of this one.
        clock: returns ns since the epoch.
    """

    ingest: IngestConnection
    acks: NatsAckSender
    router: AckRouter
    paths: DirectPublishRegistry
    flusher: GroupCommitFlusher
    spawn: Callable[[Callable[[], Awaitable[None]]], None]
    replicator: PartitionReplicator
    repairer: DamagedLogRepairer
    held_messages: HeldMessageBuffer
    writable_subjects: WritableSubjects
    answering: NatsAckSubjectLookup
    confirmer: LeaderConfirmer
    log_resources: SharedLogResources
    role_changes: BurstLogger
    clock: Callable[[], int] = time.time_ns


class ReplicaLog(ReplicaLogBase):
    """The log and the current role of one replica.

    The state that changes with every batch is in the base class (`native/wire/progress.pxi`).

    Arguments:
        take_offline: is called when the log is unusable.

    Attributes:
        stream, metadata, settings: the current metadata, which `PartitionReplica` keeps up to date.
        space: the disk space monitor. Messages are refused while space is low. None disables the check.
        repaired: waits until a damaged offset is repaired, as `PartitionReplica.repaired` does.
        reader: that of the open log, or None. Commits deliver messages through it.
        role: the current role, which only `PartitionReplica` replaces.
        active_at: the monotonic time of the last message or of the start of the leadership, in seconds.
        received: the times of the first and the latest message that this replica stored as the leader.
        sent: the traffic delivered to subscribers of this replica.
        stored: the traffic stored here as the leader.
        log_version: identifies the content of the log for `frame_cache.py`. It is replaced when existing
            messages are removed or changed.
        sync_times, commit_times: when offsets were synced here, and committed here as the leader.
        erasures_before: how many erasures were complete on all replicas when this log was last empty.
        last_transfer: the leader epochs before and after the last transfer that this replica has seen.
        clean_before: `DeletionAgreement.clean` when this log was last empty.
        recorded: the high watermark that the manifest has, or None if the entry must be rewritten regardless.
        copied: the offset below which NATS is owed no copies (`broker/partitions/copies`). A follower has its
            leader's, which may lie beyond its own log.
        on_commit: called once, at the next commit.
        on_cleanable: called when an append begins a new segment, or the leader's log starts later. The
            cleaner sets it.
        removal_due_ns: while the log of a paused partition is closed, nothing in it has to be removed before
            this time. 0 if that is unknown.
        outdated: whether the log is an old copy that may have erased or deleted messages (`replace_log`).
    """

    # Slots save memory: instances with more than 30 attributes cannot use key-sharing dicts.
    __slots__ = (
        "_hidden_key_bytes",
        "_last_bounds",
        "_last_count",
        "_last_size",
        "_log",
        "_unconfirmed",
        "clean_before",
        "copied",
        "counts",
        "directory",
        "erasures_before",
        "last_transfer",
        "log_version",
        "on_cleanable",
        "outdated",
        "problems",
        "reader",
        "recorded",
        "removal_due_ns",
        "repaired",
        "services",
        "space",
        "take_offline",
    )

    def __init__(
        self,
        take_offline: Callable[[PartitionHealthProblem], None],
        problems: PartitionProblems,
        stream: StreamRecord,
        metadata: PartitionRecord,
        directory: Path,
        settings: PartitionSettings,
        services: ReplicaDependencies,
        *,
        space: DiskSpaceMonitor | None,
        counts: ReceiveCounters,
        waiters: CommitWaiters,
        repaired: Callable[[int, str], Awaitable[bool]],
    ) -> None:
        super().__init__(services.flusher, waiters)
        self.take_offline = take_offline
        self.problems = problems
        self.stream = stream
        self.metadata = metadata
        self.directory = directory
        self.settings = settings
        self.services = services
        self.space = space
        self.counts = counts
        self.repaired = repaired
        self.role = ReplicaRole()
        self.log_version = object()
        self.erasures_before = self.clean_before = 0
        self.last_transfer = 0, 0
        self.outdated = False
        self.copied = 0
        self.removal_due_ns = 0
        self.on_cleanable: Callable[[], None] | None = None
        self.recorded: int | None = self.high_watermark
        self._log: Log | None = None
        self._hidden_key_bytes = 0  # how much of the metadata's `whole_keys` the open log has been given
        self.reader: LogReader | None = None
        self._last_bounds: tuple[int, int] | None = None
        self._last_count: MessageCount | None = None
        self._last_size = 0
        # The callbacks of `confirm`, with their leader epochs. None while no task serves them.
        self._unconfirmed: list[tuple[int, Callable[[bool], object]]] | None = None

    def __str__(self) -> str:
        return f"{self.stream.name}/{self.metadata.id}"

    @property
    def log(self) -> Log:
        """The open log. Raises LogClosedError if there is none."""
        if self._log is None:
            raise LogClosedError(f"{self} has no open log")
        return self._log

    @property
    def is_open(self) -> bool:
        return self._log is not None

    @property
    def start_offset(self) -> int:
        """The first offset that may be read. The log may still have purged messages before it, because it
        removes whole segments only."""
        log = self.log
        return min(max(log.start_offset, self.metadata.purged), log.next_offset)

    @property
    def bounds(self) -> tuple[int, int] | None:
        """The first readable offset and the end offset. A paused partition keeps the values that it had at
        the pause. None if the log has not been opened since the server started."""
        if self._log is not None:
            return self.start_offset, self._log.next_offset
        if self._last_bounds is None:
            return None
        start, next_offset = self._last_bounds
        return min(max(start, self.metadata.purged), next_offset), next_offset

    @property
    def message_count(self) -> MessageCount | None:
        """The number of messages within `bounds`, or None if they are unknown."""
        if self._log is not None:
            return count_stored(self._log, self.start_offset)
        if self._last_count is None or (bounds := self.bounds) is None or bounds == self._last_bounds:
            return self._last_count
        start, next_offset = bounds  # it was purged while it was closed
        return MessageCount(min(self._last_count.messages, next_offset - start), start == next_offset)

    @property
    def size_bytes(self) -> int:
        """The size of the log, or its last size if it is closed. 0 if it has not been opened yet."""
        return self._last_size if self._log is None else self._log.size_bytes

    def _remember_contents(self, source: ReplicaLog) -> None:
        """Keep the offsets and amounts of `source`, to report them while no log is open."""
        self._last_count = source.message_count
        self._last_size = source.size_bytes
        self._last_bounds = source.bounds

    @property
    def newest_offset(self) -> int:
        """The offset of the last message in the log, -1 if it is empty."""
        start, next_offset = self.bounds or (0, 0)
        return -1 if start == next_offset else next_offset - 1

    @property
    def oldest_offset(self) -> int:
        """The offset of the first message in the log, -1 if it is empty."""
        start, next_offset = self.bounds or (0, 0)
        return -1 if start == next_offset else start

    @property
    def written_offset(self) -> int:
        """The offset of the last message that was written, at least to the page cache. -1 for none."""
        return (self.bounds or (0, 0))[1] - 1

    @property
    def synced_offset(self) -> int:
        """The offset of the last message that survives a power failure. -1 before the first."""
        return -1 if self._log is None else self._log.synced_offset - 1

    @property
    def unsynced_bytes(self) -> int:
        """The number of bytes written since the last sync began."""
        return 0 if self._log is None else self._log.writer.unsynced_bytes

    @property
    def position(self) -> LogEndPosition | None:
        """The end of the log, for the election of a leader. None without an open log."""
        if self._log is None:
            return None
        return election_position(self._log, self.high_watermark + 1, self.verdict)

    @property
    def verdict(self) -> Verdict:
        """What the log's condition permits (`verdict.py`). A log that is not open counts as unusable."""
        log = self._log
        broker = self.services.replicator.broker
        if log is None:
            return verdict_on(LogCondition.UNUSABLE, self.metadata, broker, 0)
        entry = log.promised
        is_torn = self.services.log_resources.manifest.is_torn((self.stream.stream_id, self.metadata.id))
        condition = condition_of(log, trusted=entry.trusted or is_torn, torn=is_torn, accepted=entry.accepted)
        return verdict_on(condition, self.metadata, broker, log.last_epoch)

    @property
    def rivals(self) -> set[str]:
        """The other replicas that could be elected, including by an unclean election."""
        metadata = self.metadata
        eligible = (
            metadata.replicas if self.stream.guarantees.unclean_election else (*metadata.isr, *metadata.elr)
        )
        return {*eligible} - {self.services.replicator.broker}

    @property
    def followed_at(self) -> float:
        """The latest time at which all rivals are known to have followed this replica; infinite if it has
        none."""
        return self.role.followed_at(self.rivals)

    async def open_log(self, keyring: MasterKeyring | None, *, create: bool, power_lost: bool) -> None:
        """Open the log, in a thread. Raises the errors of `Log.open`."""
        self._log = await trio.to_thread.run_sync(
            partial(
                Log.open,
                self.directory,
                stream_id=self.stream.stream_id,
                partition=self.metadata.id,
                options=self.settings.log,
                keyring=keyring,
                replicated=len(self.metadata.replicas) > 1,
                create=create,
                power_lost=power_lost,
                shared=self.services.log_resources,
            )
        )
        self.reader = self._log.reader
        self._log.configure(self.settings.log)  # the settings may have changed in the meantime
        self._hidden_key_bytes = 0
        self._log.writer.on_segment_full = self.notify_cleaner
        self.sync_times.continue_at(self._log.next_offset)
        known = max(self.high_watermark + 1, self._log.promised.committed)
        self.high_watermark = min(known, self._log.next_offset) - 1
        self.recorded = None
        self.hide_removed()
        manifest = self.services.log_resources.manifest
        copied = manifest.copied.get((self.stream.stream_id, self.metadata.id), 0)
        if not (copied or self._log.promised.trusted):
            copied = self._log.next_offset  # a damaged manifest must not give subscribers the whole log again
        self.set_copied(min(copied, self._log.next_offset))

    def set_copied(self, offset: int) -> None:
        """Change `copied`. The manifest has it within about a second."""
        self.copied = offset
        self.services.log_resources.manifest.record_copied((self.stream.stream_id, self.metadata.id), offset)

    def record_commit(self, *, is_complete: bool) -> None:
        """Update the log's entry in the manifest. `is_complete` means that it has every committed message."""
        if self._log is None:
            self.recorded = self.high_watermark
            return
        trusted = is_complete or self._log.promised.trusted
        again = self._log.record_commit(self.high_watermark + 1, trusted=trusted)
        self.recorded = None if again or not trusted else self.high_watermark

    def notify_cleaner(self) -> None:
        if self.on_cleanable is not None:
            self.on_cleanable()

    def hide_removed(self) -> None:
        """Hide the messages that the metadata lists as erased or purged, and keep the erased ids known.

        `eraser.py` and `cleaner.py` remove their bytes.
        """
        log = self._log
        erasures = self.metadata.erasures
        if log is None:
            self.removal_due_ns = 0
            return
        new_keys = erased_keys(erasures, known=self._hidden_key_bytes)
        log.hide(tuple(sorted(erasures.offsets)), self.metadata.purged, new_keys)
        self._hidden_key_bytes = len(erasures.whole_keys)
        if erasures.hides_messages:
            ids = sorted(map(ERASED_ID.unpack, erasures.ids))
            log.deduplication.set_erased(
                erased_id for erased_id in ids if erased_id[0] >= self.metadata.purged
            )
            self.on_messages_changed()
            if log.start_offset == log.next_offset:
                self.erasures_before = erasures.forgotten

    @property
    def may_have_missed_deletions(self) -> bool:
        """Whether the log is so old that it may lack deletions which other replicas have since removed."""
        log = self.log
        end = max(self.high_watermark + 1, log.compacted_end, log.start_offset)
        return may_have_missed(self.metadata.deletions, end, self.clean_before)

    def replace_log(self, reason: str) -> None:
        """Go offline, and replace the log with the leader's as soon as another replica is complete."""
        self.outdated = True
        self.take_offline(PartitionHealthProblem(StatusCondition.LOG_DAMAGED, reason, reads=False))

    def apply_settings(self, settings: PartitionSettings) -> None:
        self.settings = settings
        self.removal_due_ns = 0
        if self._log is not None:
            self._log.configure(settings.log)
            self.hide_removed()  # from a new key table

    async def discard_log(self, idle: Callable[[], Awaitable[None]]) -> None:
        """Close a failed log, so that it can be reopened. `idle` must wait until no thread uses the log."""
        if self._log is None:
            return
        await self._flushed(self._log)
        with suppress(OSError, LogError):  # the failure has already been reported
            await trio.to_thread.run_sync(self._log.close)
        await idle()
        self.record_commit(is_complete=False)
        self._remember_contents(self)
        self._log = self.reader = None

    async def close_log(self) -> None:
        """Sync and close the log, if it is open. Raises OSError and LogError."""
        if self._log is not None:
            await trio.to_thread.run_sync(self._log.close)

    def continue_after(self, before: ReplicaLog) -> None:
        """Keep the offsets and message times of the `ReplicaLog` that this one replaces."""
        self.received = before.received
        self._remember_contents(before)

    def release(self) -> None:
        """Release the log of a paused partition. Its offsets stay available."""
        if self._log is not None and not self._log.retention.ends_before(self.metadata.purged):
            self.removal_due_ns = min(
                self._log.retention.due_ns(self.services.clock()),
                self._log.copies.due_ns(self.metadata.purged),
            )
        self._remember_contents(self)
        self._log = self.reader = None

    def on_messages_changed(self) -> None:
        """Invalidate cached frames, after existing messages were removed or replaced."""
        self.log_version = object()

    def truncated(self) -> None:
        """Invalidate cached frames and timings, after a truncation has freed offsets for reuse."""
        self.on_messages_changed()
        for times in (self.sync_times, self.commit_times):
            times.continue_at(self.log.next_offset)

    def fail(self, reason: str, cause: StatusCondition = StatusCondition.WRITE_FAILED) -> None:
        """Take the partition offline until its log is open again."""
        failed = None if self._log is None else self._log.failed
        self.take_offline(log_problem(reason, failed or LogError(reason), cause))

    def report_if_unexpected(self, task: str, error: Exception) -> None:
        """Report an error of the log that is a bug rather than a fault of the disk or the files."""
        if not isinstance(error, OSError | LogError):
            report_failure(task, self, error)

    def contain(self, task: str, error: Exception) -> None:
        """Report an unexpected exception, and reopen the log, because its state in memory is in doubt."""
        report_failure(task, self, error)
        self.fail(f"the task {task!r} has raised {type(leaves(error)[0]).__name__}")

    def skip_purged(self) -> None:
        """Advance the log past all purged, erased and compacted offsets, so that they are not reused.

        This matters only if the log has lost messages. Raises OSError and LogError.
        """
        log = self.log
        end = max(self.metadata.purged, self.metadata.erasures.end, self.metadata.deletions.clean)
        if log.next_offset < end:
            log.writer.append_gap(end)
            self.request_sync(log)

    def begin_epoch(self) -> None:
        """Record the leader epoch in the log. Raises OSError, LogError; ValueError if it has a newer one."""
        log = self.log
        epoch = self.metadata.leader_epoch
        if log.last_epoch != epoch:
            log.writer.begin_epoch(epoch)
            self.request_sync(log)

    # -- receiving messages ------------------------------------------------------------------------------

    def make_sink(self, owner: SinkOwner) -> PartitionSink:
        """Return a sink that calls `on_messages` of its owner."""
        log = self._log
        settings = self.settings
        services = self.services
        if log is not None:
            log.deduplication.truncate(log.next_offset)  # forget ids of messages that were never appended
            log.deduplication.purge(self.metadata.purged)
        sink = PartitionSink(
            owner,
            stream=self.stream.name.encode(),
            base_subject=self.stream.subject.encode(),
            builder=BatchBuilder(),
            next_offset=0 if log is None else log.next_offset,
            last_timestamp=0 if log is None else log.last_timestamp,
            max_message_bytes=settings.max_message_bytes,
            batch_max_messages=settings.batch_max_messages,
            check_offsets=settings.streams.concurrency_control,
            router=services.router,
            counts=self.counts,
            max_ack_bytes=services.acks.connection.max_payload,
            internal=settings.excluded_subjects.encode(),
            deduplication=None if log is None else log.deduplication,
            mark=copy_mark(self.stream.stream_id.bytes, self.metadata.id),
        )
        predecessor = services.paths.deleted_ids.get(self.stream.name)
        if predecessor is not None and predecessor != self.stream.stream_id.bytes:
            sink.classifier.skip_predecessor(predecessor)
        self.configure_sink(sink)
        return sink

    def configure_sink(self, sink: PartitionSink) -> None:
        """Apply the settings that can change while a sink is in use."""
        stream = self.stream
        options = self.settings.log
        sink.checker.check_offsets = self.settings.streams.concurrency_control
        sink.acks.commits_before_acks = stream.settings.is_replicated
        sink.acks.json_name = json.dumps(stream.name).encode() if self.settings.streams.nats_acks else b""
        sink.set_keyed(
            None if self._log is None else self._log.keys,
            partition=self.metadata.id,
            partitions=len(stream.partitions) if stream.refuses_misplaced_keys else 0,
            keyed=options.keyed,
            subjects=[subject.encode() for subject in stream.subjects],
            key_tokens=stream.settings.key_from_subject or 0,
            tombstones=options.compact and options.tombstones,
        )

    def send_refusals(self, sink: PartitionSink) -> None:
        """Send a sink's negative acks, unless another stream or a new leader may store the messages.

        A leader that may have been deposed stays silent, so that publishers get the ack of its successor.
        """
        refusals = sink.acks.refusals()
        if not refusals or (self.metadata.readonly and self._is_stored_by_another_stream()):
            return
        self.confirm(lambda is_leader: self.send_acks(refusals) if is_leader else None)

    def send_acks(self, commands: bytes) -> None:
        """Send encoded acks to NATS publishers."""
        self.services.acks.send(self.stream.name, commands)

    def confirm(self, callback: Callable[[bool], object]) -> None:
        """Check that this replica still leads, and call `callback` with the result, possibly later."""
        if self.followed_at == math.inf:
            callback(True)
            return
        if self._unconfirmed is None:
            self._unconfirmed = []
            self.services.spawn(self._confirm_waiting)
        self._unconfirmed.append((self.metadata.leader_epoch, callback))

    def _is_stored_by_another_stream(self) -> bool:
        subjects = self.stream.partition_subjects(self.metadata.id)
        return any(subject in self.services.writable_subjects for subject in subjects)

    async def _confirm_waiting(self) -> None:
        while waiting := self._unconfirmed:
            self._unconfirmed = []
            is_leader = bool(await self.services.confirmer.confirm([self]))
            for epoch, callback in waiting:
                callback(is_leader and epoch == self.metadata.leader_epoch)
        self._unconfirmed = None

    def shrink_buffers(self) -> None:
        """Free buffers if no message has arrived since the last call. The cleaner calls this regularly."""
        self.role.shrink_buffers()

    # -- syncing -----------------------------------------------------------------------------------------

    def _on_sync_failed(self, error: Exception) -> None:
        """Take the partition offline after a failed fsync. The log is unusable until it is reopened."""
        if not isinstance(error, LogError):
            self.contain("sync", error)
            return
        reason = f"fsync failed, nothing written since can be trusted: {error}"
        self.take_offline(log_problem(reason, error, StatusCondition.WRITE_FAILED))

    async def _flushed(self, log: Log) -> None:
        """Wait until the flusher has completed all requests for a log, after which it makes no
        more callbacks."""
        served = trio.Event()

        def serve(_: object) -> None:
            served.set()

        self.services.flusher.request(log.writer, serve, serve)
        await served.wait()
