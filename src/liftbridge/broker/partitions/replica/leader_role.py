"""The role of the leader of a partition: begins and ends a leadership, and handles its failures.

Messages do not pass through this module. `PartitionSink` (`native/wire/partition.pxi`) receives them from
NATS or directly from publish calls (`direct_paths.py`), validates them, adds them to a batch, and encodes
their acks with the offsets that they will get. `BatchCommitter` (`native/wire/commit.pxi`) appends the batch
after a read, unless it waits for more messages. Once the batch is replicated, and synced if the sync policy
requires that, the committer makes it visible to subscribers and releases the acks. Acks with the policy
LEADER usually do not wait for the followers. Each leadership has a new sink, so any state about earlier
messages must come from the log.

If a write fails and the log stays intact, as on a full disk, only that batch is lost. Its publishers get
negative acks with the reason, and subscribers continue to read. If the log itself has failed, the partition
goes offline.

Invariants:
- A leadership that has ended stores nothing and sends no positive acks.
- A negative ack reports an unknown outcome unless no replica can ever have the message.

Tests: tests/system/server/test_server_publish.py.
"""

from __future__ import annotations

import errno
import logging
import math
import time
from collections.abc import Callable, Set
from functools import partial

import trio

from liftbridge._log import CopiedMessages
from liftbridge.broker.datadir.free_space import write_trial
from liftbridge.broker.partition_health import PartitionHealthProblem, PartitionProblemCategory, log_problem
from liftbridge.broker.partitions.intake import intake_events, leader_intake
from liftbridge.broker.partitions.intake.nats_intake import NatsIntake
from liftbridge.broker.partitions.replica.mirror_progress import MirrorProgress
from liftbridge.broker.partitions.replica.replica_log import ReplicaLog
from liftbridge.broker.partitions.replica.role import ReplicaRole
from liftbridge.broker.replication.followers import PartitionFollowerTracker
from liftbridge.core.metadata.model import PartitionRecord
from liftbridge.core.replication.nats_intake import LEADING, IntakeState
from liftbridge.log import BatchBuilder
from liftbridge.native._wire import BatchCommitter
from liftbridge.net.poller import recheck_deadlines
from liftbridge.protocol.conditions import StatusCondition
from liftbridge.protocol.reasons import Reason

READONLY = "the partition is readonly; SetStreamReadonly makes it writable"
# The timer task for delayed batches is kept for this many idle seconds, so that the next batch can reuse it.
IDLE_TIMER_SECONDS = 1.0
# Health problems from these sources are cleared when the leadership ends.
_LEADER_PROBLEMS = (
    PartitionProblemCategory.SUBSCRIPTION,
    PartitionProblemCategory.MORE_SUBJECTS,
    PartitionProblemCategory.WRITES,
    PartitionProblemCategory.IDS,
    PartitionProblemCategory.MIRROR,
    PartitionProblemCategory.MIRROR_STATE,
    PartitionProblemCategory.MIRROR_LAG,
    PartitionProblemCategory.VALUES,
)

logger = logging.getLogger("liftbridge.partition")


class LeaderRole(ReplicaRole):
    """The role of a replica that leads its partition, from the start of a leader epoch until it is replaced.

    The constructor raises OSError or LogError, or ValueError if the log already has a newer epoch.

    Attributes:
        followers: the replication state of the followers, or None if the partition has a single replica.
        mirror: the progress of copying from the source if the stream is a mirror, and otherwise None.
    """

    __slots__ = (
        "_clock",
        "_counted",
        "_direct_path",
        "_ids_dropped",
        "_ingest",
        "_intake",
        "_log",
        "_owns_followers",
        "_replica",
        "_sink",
        "_timer",
        "committer",
        "followers",
        "mirror",
    )

    def __init__(self, replica: ReplicaLog, intake: NatsIntake) -> None:
        super().__init__()
        self._intake = intake
        self._owns_followers = True
        services = replica.services
        self._replica = replica
        self._log = replica.log
        self._ingest = services.ingest
        self._clock = services.clock
        self.committer = BatchCommitter(
            self,
            replica,
            intake,
            log=self._log.writer,
            space=replica.space,
            ingest=services.ingest,
            clock=services.clock,
        )
        self.followers: PartitionFollowerTracker | None = None
        self.synced = self.committer.synced
        self.commit_replicated = self.committer.commit
        self._timer: trio.CancelScope | None = None  # its deadline completes the batch
        self._counted = -1  # the message count at the last call of `shrink_buffers`
        self._ids_dropped = self._log.deduplication.dropped
        replica.commit_times.continue_at(self._log.next_offset)  # commit times start at this offset
        self.mirror = None if replica.stream.mirror is None else MirrorProgress(self._log.last_timestamp)
        if len(replica.metadata.replicas) > 1:
            self._start_replication()
        else:
            replica.skip_purged()
        self._sink = self.committer.open_sink()
        self._set_readonly()
        self._direct_path = services.paths.add(
            replica.stream, replica.metadata.id, self.committer, replica.confirm
        )

    def _start_replication(self) -> None:
        self._replica.begin_epoch()
        self._replica.skip_purged()
        self.followers = self.committer.followers = self._replica.services.replicator.lead(self._replica)

    @property
    def ended(self) -> bool:
        """Whether this leadership has stopped storing messages."""
        return self.committer.ended

    def followed_at(self, rivals: Set[str]) -> float:
        if self.followers is None:
            return super().followed_at(rivals)
        self.followers.record_live_links()
        machine = self.followers.machine
        return min(machine.followed_at(rivals | machine.isr.successors), default=math.inf)

    # -- beginning and ending ----------------------------------------------------------------------------

    def apply_metadata(self, metadata: PartitionRecord) -> None:
        """Apply changed partition metadata. Raises the same errors as the constructor."""
        if self.followers is not None:
            self.followers.apply_metadata(metadata)
        elif len(metadata.replicas) > 1:
            self._start_replication()  # replicas were added
        if not self.ended:
            self._log.deduplication.purge(metadata.purged)
            self.committer.complete_batch()  # it may be waiting for a commit that cannot happen
        if not self.ended and self._sink.checker.readonly != metadata.readonly:
            self.committer.append()
            if metadata.readonly:
                leader_intake.store_held_now(self._intake)
            if not self.ended:
                self._set_readonly()

    def _set_readonly(self) -> None:
        self._sink.checker.readonly = self._replica.metadata.readonly
        self._sink.checker.refusal = Reason.READONLY, READONLY

    def complete_batch(self) -> None:
        """Append the batch that waits for more messages, if there is one."""
        self.committer.complete_batch()

    def apply_settings(self) -> None:
        """Apply changed settings, subjects and guarantees of the stream."""
        self._replica.configure_sink(self._sink)
        if self.followers is not None:
            self.followers.machine.apply_guarantees(self._replica.stream.guarantees)
        # The new settings may require fewer syncs or replicas, so pending acks may be ready to send.
        self.commit_stored()

    async def wait_committed(self) -> None:
        """Wait until all stored messages are committed or the leadership has ended."""
        while not self.ended and self._replica.high_watermark + 1 < self._log.next_offset:
            await self._replica.waiters.wait()

    def stop(self, cause: str, reason: Reason) -> None:
        """Stop storing, and send negative acks for all unacknowledged and all future messages."""
        self.committer.end()
        self._sink.checker.readonly = True
        self._sink.checker.refusal = reason, cause
        self._intake.refuse_messages(reason, cause)
        self._refuse_waiting(cause)
        super().end()
        self._open_gap_if_deposed()

    def _open_gap_if_deposed(self) -> None:
        """Open a gap if NATS may have sent the load-balance group's messages to this deposed leader."""
        replica = self._replica
        is_replaced = replica.metadata.leader not in ("", replica.services.replicator.broker)
        seconds = trio.current_time() - self.followed_at(frozenset())
        if replica.stream.group and is_replaced and seconds > 0:
            since = int(max(self._clock() - seconds * 1e9, 0))
            self._intake.begin_gap(since, "a deposed leader was still in its load-balance group")

    def hand_over_followers(self) -> PartitionFollowerTracker | None:
        """If followers lack acked messages, let them go on copying after this role has ended.

        The caller has to end the result.
        """
        if self.followers is None or not self.followers.lacking_acked():
            return None
        self.followers.machine.only_send()
        self._owns_followers = False
        return self.followers

    def stop_for_successor(self, cause: str) -> None:
        """Stop storing, and send negative acks for all unacknowledged messages, but not for future ones."""
        self.committer.end()
        self._refuse_waiting(cause)

    def close(self) -> None:
        """Store what has arrived, before the log is closed."""
        super().end()
        self.committer.append()
        intake_events.close(self._intake)

    def on_closed(self, *, paused: bool) -> None:
        """Commit the remaining messages, after the log has been synced and closed."""
        self.committer.commit()
        if paused:  # if the ISR is too small, some messages are still uncommitted
            self._refuse_waiting("the partition was paused before enough replicas had the message")

    def end(self) -> None:
        """End the leadership at once. Unlike `stop` and `stop_for_successor`, it sends no negative acks."""
        super().end()
        self.committer.end()
        self._sink.records.detach_deduplication()
        self._replica.services.paths.remove(
            self._replica.stream, self._replica.metadata.id, self._direct_path
        )
        self._intake.let_pass(False)
        if self._intake.state in LEADING:
            self._intake.unsubscribe()
        if self.followers is not None and self._owns_followers:
            self.followers.end()
        self._ingest.resume_reads(self)
        for source in _LEADER_PROBLEMS:
            self._replica.problems.set(source, None)

    def shrink_buffers(self) -> None:
        """Release the memory of buffers if no message has arrived since the last call."""
        received = self._sink.counts.messages_received
        if received == self._counted:
            self._sink.shrink()
        self._counted = received
        self._check_ids()

    def _check_ids(self) -> None:
        """Expire old message ids, and report a problem if any were evicted early since the last call."""
        deduplication = self._log.deduplication
        problem = None
        deduplication.expire(self._clock())
        if forgotten := deduplication.dropped - self._ids_dropped:
            problem = PartitionHealthProblem(
                StatusCondition.IDS_FORGOTTEN,
                f"the ids of messages need more than streams.dedup.max.bytes, so {forgotten} were forgotten "
                "early: a message that is sent again may be stored twice",
                stores=True,
            )
        self._ids_dropped = deduplication.dropped
        self._replica.problems.set(PartitionProblemCategory.IDS, problem)

    @property
    def write_problem(self) -> str:
        """Why the last write has failed or the disk has no space; empty if this leader can write."""
        space = self._replica.space
        failed = self._replica.problems.get(PartitionProblemCategory.WRITES)
        return str(failed or (space and space.problem) or "")

    # -- callbacks of the committer

    def has_enough_in_sync(self) -> bool:
        """Return whether the ISR is large enough to commit."""
        metadata = self._replica.metadata
        return len(metadata.isr) >= metadata.required_isr(self._replica.stream.guarantees)

    def delay_batch(self, seconds: float) -> None:
        """Append the current batch after `seconds`, so that more messages can join it."""
        if self._timer is None:
            if self.nursery is None:
                self.committer.complete_batch()
                return
            self._timer = trio.CancelScope()
            self.spawn(partial(self._complete_batch_later, self._timer))
        self._timer.deadline = trio.current_time() + seconds
        recheck_deadlines()

    def cancel_delay(self) -> None:
        """Postpone the timer of `delay_batch`, because the batch was appended early."""
        if self._timer is not None:
            self._timer.deadline = trio.current_time() + IDLE_TIMER_SECONDS

    async def _complete_batch_later(self, timer: trio.CancelScope) -> None:
        try:
            with timer:
                await trio.sleep_forever()
        finally:  # a leader that is closing still stores messages
            self._timer = None
            self.committer.complete_batch()

    def refuse_batch(self, cause: str) -> None:
        """Send negative acks for the batch in the sink."""
        self._sink.checker.refusal = Reason.UNKNOWN, cause
        has_no_ack = self._sink.records.has_no_ack
        self._discard_batch()
        self._replica.send_refusals(self._sink)
        if has_no_ack:
            leader_intake.on_write_failed(self._intake)
        if self.acks_wait:  # the rest of a part may have been waiting only for this batch
            self.commit_stored()

    def refuse_failed_batch(self, error: Exception) -> None:
        """Refuse the batch that could not be written, and report why."""
        replica = self._replica
        replica.report_if_unexpected("append", error)
        if self._log.failed is not None:
            problem = log_problem(f"the log failed: {error}", error, StatusCondition.WRITE_FAILED)
            self._report_unknown(str(problem), self._discard_batch)
            replica.take_offline(problem)
            return
        problem = log_problem(
            f"the message cannot be written: {error}", error, StatusCondition.WRITE_FAILED, reads=True
        )
        self.refuse_batch(str(problem))
        if replica.space is not None:
            replica.space.look()  # another program may just have filled the disk
        if not self.committer.refused_batches:  # log this once, because the disk may be full for a long time
            text = "%s cannot store messages and refuses them until it can; reading continues: %s"
            logger.error(text, replica, error)
        self.committer.refused_batches += 1
        replica.problems.set(PartitionProblemCategory.WRITES, problem)

    def report_writes_restored(self) -> None:
        """Report that writes work again."""
        refused = self.committer.refused_batches
        self.committer.refused_batches = 0
        logger.warning("%s stores messages again; %d batches were refused", self._replica, refused)
        self._replica.problems.set(PartitionProblemCategory.WRITES, None)

    async def try_to_write(self) -> None:
        """Probe the disk with a test write, so that recovery is detected even if no messages arrive."""
        try:
            await trio.to_thread.run_sync(write_trial, self._replica.directory)
        except OSError:
            return
        if self.committer.refused_batches:
            self.report_writes_restored()

    def bound_waiting_acks(self, enough_in_sync: bool) -> None:
        """Bound the number of pending acks.

        If the acks are waiting for an fsync, the ingest connection stops reading. If they are waiting because
        the ISR is too small, which can last a long time, the messages get negative acks.
        """
        if not enough_in_sync:
            cause = str(self._replica.problems.get(PartitionProblemCategory.METADATA) or "")
            self._report_unknown(cause, lambda: self._sink.refuse_uncommitted(self._clock()))
        else:
            self._ingest.pause_reads(self)

    def append_own(self, builder: BatchBuilder) -> bool:
        """Append records that the server generated, after the messages that have already arrived.

        Returns False if this leader is not storing messages now. Raises OSError and LogError.
        """
        self.committer.append()
        if self.ended or not self._intake.may_append:
            return False
        self.append_at(builder, self._log.next_offset)
        return True

    # -- storing messages from a backup or a mirror's source ---------------------------------------------

    async def begin_at(self, offset: int) -> None:
        """Set the start offset of an empty log. Publishes must be rejected meanwhile. Raises
        OSError, LogError."""
        replica = self._replica
        await trio.to_thread.run_sync(self._log.truncation.begin_at, offset)
        replica.on_messages_changed()
        replica.set_copied(offset)
        if self.ended:
            return  # the new leader determines the start offset
        if self.followers is not None:
            replica.begin_epoch()  # the epoch record was deleted with the old segment
            self.followers.begins_anew()
        self._commit_appended()

    def check_keys(self, messages: CopiedMessages, first: int) -> None:
        """Raise ValueError if a keyed stream keeps a key, from index `first` on, in another partition."""
        stream = self._replica.stream
        own = self._replica.metadata.id
        if stream.refuses_misplaced_keys and messages.has_misplaced_key(first, own, len(stream.partitions)):
            raise ValueError("its key belongs to another partition, so the copy cannot be keyed")

    @property
    def stores_messages(self) -> bool:
        """Whether all new messages are stored now, and none is refused or held."""
        return self._intake.state is IntakeState.STORING and self.may_append

    @property
    def may_append(self) -> bool:
        """Whether new messages that do not come from NATS are stored now."""
        return self._intake.may_append and not (self.ended or self._sink.checker.readonly)

    def append_received(self) -> None:
        """Append the messages that have arrived, so that `append_at` can follow in the same step."""
        self.committer.append()

    def append_at(self, builder: BatchBuilder, offset: int) -> None:
        """Append messages that no publisher waits for, such as cursors or a backup. The sink must be empty.

        Arguments:
            builder: messages without gaps between them. Empty afterwards.
            offset: the offset of the first message, or the log's new next offset if `builder` is empty.

        Raises OSError and LogError.
        """
        replica = self._replica
        log = self._log
        count = builder.count
        size = builder.size
        if replica.space is not None and replica.space.problem is not None:
            raise OSError(errno.ENOSPC, str(replica.space.problem))
        replica.active_at = time.monotonic()
        if offset > log.next_offset:
            log.writer.append_gap(offset)
        if count:
            log.writer.append_copies(builder, replica.metadata.leader_epoch)
            builder.reset()
        replica.services.replicator.other_appends += 1
        self.committer.count_appended(count, size)
        self._commit_appended()

    def _commit_appended(self) -> None:
        """Commit the appended records, and make the sink continue numbering messages after them."""
        self._sink.records.skip_to(self._log.next_offset)
        self.commit_stored()

    # -- committing --------------------------------------------------------------------------------------

    def commit_stored(self) -> None:
        """Commit the messages that the sync policy considers stored, and request a sync of the rest."""
        self.committer.commit_stored()

    def _refuse_waiting(self, cause: str) -> None:
        """Send negative acks for the messages that were accepted but not yet acked."""
        self._report_unknown(cause, self._discard_batch)
        self._report_unknown(cause, self.committer.refuse_waiting)

    def _discard_batch(self) -> None:
        self._sink.refuse(self._clock())

    def _report_unknown(self, cause: str, refuse: Callable[[], None]) -> None:
        """Send the negative acks that `refuse` queues, and report an unknown outcome in them.

        The next leader may have the messages from this log or from NATS, and even a failed disk may turn out
        to have them.
        """
        sink = self._sink
        self._replica.send_refusals(sink)
        before = sink.checker.refusal
        sink.checker.refusal = (Reason.OUTCOME_UNKNOWN, cause)
        refuse()
        sink.checker.refusal = before
        if refusals := sink.acks.refusals():
            self._replica.send_acks(refusals)

    @property
    def acks_wait(self) -> bool:
        """Whether any received messages have not been acked yet."""
        return bool(self._sink.acks)
