"""The role of the leader of a partition: begins and ends a leadership, and handles its failures.

Messages do not pass through this module. `PartitionSink` (`native/wire/partition.pxi`) receives them from
NATS or directly from publish calls (`direct_paths.py`), validates them, adds them to a batch, and encodes
their acks with the offsets that they will get. `BatchCommitter` (`native/wire/commit.pxi`) appends the batch
after each read. Once the batch is synced and replicated, the committer makes it visible to subscribers and
releases the acks. Each leadership has a new sink, so any state about earlier messages must come from the log.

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
import sys
import time
from collections.abc import Callable, Set
from functools import partial

import trio

from liftbridge.broker.datadir.free_space import write_trial
from liftbridge.broker.partition_health import (
    PartitionHealthProblem,
    PartitionProblemCategory,
    PartitionProblemCause,
    log_problem,
)
from liftbridge.broker.partitions.handover.standby import Standby
from liftbridge.broker.partitions.nats.nats_subscriptions import NatsSubscriptions
from liftbridge.broker.partitions.nats.plain_subjects import plain_route, private_subject
from liftbridge.broker.partitions.nats.shared_subscriptions import SHARED_GROUP, SharedSubscriptions
from liftbridge.broker.partitions.replica.mirror_progress import MirrorProgress
from liftbridge.broker.partitions.replica.replica_log import ReplicaLog
from liftbridge.broker.partitions.replica.role import ReplicaRole
from liftbridge.broker.replication.followers import PartitionFollowerTracker
from liftbridge.broker.replication.held_messages import OVERFLOWED
from liftbridge.core.metadata.model import PartitionRecord
from liftbridge.log import BatchBuilder
from liftbridge.native._wire import BatchCommitter, NatsParser, PartitionSink, ProtocolError, StandbyMode
from liftbridge.proto.internal_pb2 import SuspectedGap
from liftbridge.protocol.keys import partition_of_key
from liftbridge.protocol.reasons import Reason

READONLY = "the partition is readonly; SetStreamReadonly makes it writable"
# The task that completes delayed batches stays for this many seconds, because the next batch may need it.
IDLE_TIMER_SECONDS = 1.0
# Health problems from these sources are cleared when the leadership ends.
_LEADER_PROBLEMS = (
    PartitionProblemCategory.SUBSCRIPTION,
    PartitionProblemCategory.MORE_SUBJECTS,
    PartitionProblemCategory.WRITES,
    PartitionProblemCategory.IDS,
    PartitionProblemCategory.MIRROR,
    PartitionProblemCategory.MIRROR_STATE,
    PartitionProblemCategory.VALUES,
)

logger = logging.getLogger("liftbridge.partition")


class LeaderRole(ReplicaRole):
    """The role of a replica that leads its partition, from the start of a leader epoch until it is replaced.

    The constructor raises OSError or LogError, or ValueError if the log already has a newer epoch.

    Attributes:
        mirror: the progress of copying from the source if the stream is a mirror, and otherwise None.
        standby: the replica's standby if the partition receives messages without acks (`standby.py`).
        suspected_gap: is reported with the next such message, or passed on in a transfer.
    """

    __slots__ = (
        "_clock",
        "_committer",
        "_counted",
        "_ids_dropped",
        "_ingest",
        "_intake",
        "_log",
        "_position_at_start",
        "_refused_at_hold",
        "_replica",
        "_sink",
        "_subject",
        "_subscriptions",
        "_timer",
        "mirror",
        "standby",
        "suspected_gap",
    )

    def __init__(self, replica: ReplicaLog) -> None:
        super().__init__()
        services = replica.services
        self._replica, self._log = replica, replica.log
        self._ingest, self._clock = services.ingest, services.clock
        self._committer = BatchCommitter(self, replica)
        self._subscriptions: NatsSubscriptions | None = None
        self._timer: trio.CancelScope | None = None  # its deadline completes the batch
        self._counted = -1  # the message count at the last call of `shrink_buffers`
        self._ids_dropped = self._log.deduplication.dropped
        replica.commit_times.continue_at(self._log.next_offset)  # commit times start at this offset
        self.mirror = None if replica.stream.mirror is None else MirrorProgress(self._log.last_timestamp)
        if len(replica.metadata.replicas) > 1:
            self._start_replication()
        else:
            replica.skip_purged()
        self._sink = self._committer.open_sink()
        self._sink.unawaited_end = self._log.next_offset
        self.standby: Standby | None = None
        self.suspected_gap: SuspectedGap | None = None
        self._position_at_start = 0  # of the standby's buffer
        self._begin_holding()
        self._set_readonly()
        self._subject = replica.stream.partition_subject(replica.metadata.id)
        self._intake = services.paths.add(replica.stream, replica.metadata.id, self._sink, replica.confirm)

    def _start_replication(self) -> None:
        self._replica.begin_epoch()
        self._replica.skip_purged()
        self._committer.followers = self._replica.services.replicator.lead(self._replica)

    @property
    def followers(self) -> PartitionFollowerTracker | None:
        """The replication state of the followers, or None if the partition has a single replica."""
        followers: PartitionFollowerTracker | None = self._committer.followers
        return followers

    @property
    def ended(self) -> bool:
        """Whether this leadership has stopped storing messages."""
        return self._committer.ended

    def followed_at(self, rivals: Set[str]) -> float:
        if self.followers is None:
            return super().followed_at(rivals)
        self.followers.note_followers()
        machine = self.followers.machine
        return min(machine.followed_at(rivals | machine.isr.successors), default=math.inf)

    # -- beginning and ending ----------------------------------------------------------------------------

    async def receive(self, group: str, shared: SharedSubscriptions | None) -> None:
        """Subscribe to the partition's subjects in a NATS queue group, or take over those of the standby.

        Incoming messages are held until `store_held`, because the previous leader's messages may have to be
        stored first. Check `ended` afterwards, since the role may have been replaced in the meantime.
        `shared` is None if the previous leader is in the group.
        """
        if self.ended:
            return
        if shared is None and self.refusals is not None and self.refusals.joinable_group == SHARED_GROUP:
            self.refusals.end()  # they cannot move into the group
        standby = self._recovering_standby
        if standby is not None:
            self._sink.standby, self._sink.holding = standby.buffer, False
            standby.buffer.mode, self._position_at_start = (
                StandbyMode.STANDBY_HOLD_ALL,
                standby.buffer.position,
            )
        if standby is not None and standby.subscriptions is not None:
            self._subscriptions, standby.subscriptions = standby.subscriptions, None
            self._subscriptions.set_sink(self._sink)
            self._replica.adjust(self._subscriptions)
        elif self.refusals is not None and self.refusals.active:
            self._subscriptions, self.refusals = self.refusals, None
            self._subscriptions.set_sink(self._sink)
            self._subscriptions.set_group(group)
            self._replica.adjust(self._subscriptions)
        elif shared is not None:
            self._subscriptions = shared.create(self._replica, self._sink, group)
        else:
            self._subscriptions = self._replica.reception(self._sink, group)
        await self._subscriptions.begin(self._report_refused_subjects)
        self._report_refused_subjects()

    def _report_refused_subjects(self) -> None:
        """Update the partition's health problems from the subjects that NATS refuses.

        The connection keeps retrying them. gRPC publishers depend on the partition's first subject and, with
        `nats-plain`, on its private subject. Without that setting, the private subject is unused.
        """
        if self.ended or self._subscriptions is None:
            return
        stream, refused = self._replica.stream, self._subscriptions.refused
        texts = {subject: f"NATS does not deliver {subject!r}: {why}" for subject, why in refused.items()}
        for subject in stream.zero_subjects:
            texts.pop(subject, None)  # only a warning; see `ReplicaManager.zero_subject_warnings`
        route = plain_route(self._replica.settings.namespace, stream) if texts else None
        private = texts.pop(private_subject(route, self._replica.metadata.id), "") if route else ""
        is_needed = stream.settings.uses_private_subjects
        first = private if is_needed and private else texts.pop(self._subject, "")
        other = next(iter(texts.values()), "") + (f"; {len(texts) - 1} more" if len(texts) > 1 else "")
        problems = self._replica.problems
        problems.set(
            PartitionProblemCategory.SUBSCRIPTION,
            PartitionHealthProblem(PartitionProblemCause.NATS_REFUSED, first) if first else None,
        )
        problems.set(
            PartitionProblemCategory.MORE_SUBJECTS,
            PartitionHealthProblem(PartitionProblemCause.NATS_REFUSED, other, stores=True) if other else None,
        )

    def set_group(self, group: str) -> None:
        """Move the subscriptions to another NATS queue group."""
        if self._subscriptions is not None:
            self.note_nats_outage(has_silent_link=False)
            self._subscriptions.set_group(group)

    async def wait_subscribed(self) -> None:
        """Wait until NATS has processed the subscriptions to the partition's current subjects."""
        if self._subscriptions is not None:
            await self._subscriptions.wait_changed()

    @property
    def receives(self) -> bool:
        """Whether the NATS subscriptions of this leader are active, and it has no outage to recover."""
        return self._subscriptions is not None and self._subscriptions.active and not self._recovering_standby

    def apply_metadata(self, metadata: PartitionRecord) -> None:
        """Apply changed partition metadata. Raises the same errors as the constructor."""
        if self.followers is not None:
            self.followers.apply_metadata(metadata)
        elif len(metadata.replicas) > 1:
            self._start_replication()  # replicas were added
        if not self.ended:
            self._log.deduplication.purge(metadata.purged)
        if not self.ended and self._sink.readonly != metadata.readonly:
            self._committer.append()
            if not self.ended:
                self._set_readonly()

    def _set_readonly(self) -> None:
        self._sink.readonly = self._replica.metadata.readonly
        self._sink.refusal = Reason.READONLY, READONLY

    def complete_batch(self) -> None:
        """Append the batch that waits for more messages, if there is one."""
        self._committer.complete_batch()

    def apply_settings(self) -> None:
        """Apply changed settings, subjects and guarantees of the stream."""
        self._replica.configure_sink(self._sink)
        if self._subscriptions is not None:
            self._replica.adjust(self._subscriptions)
            self._report_refused_subjects()
        if self.followers is not None:
            self.followers.machine.apply_guarantees(self._replica.stream.guarantees)
        # The new settings may require fewer syncs or replicas, so pending acks may be ready to send.
        self.commit_stored()

    def hold(self) -> bool:
        """Hold new messages instead of storing them, for a leadership transfer. Return False if
        that is impossible.

        The messages go to the next leader, or are stored here after `resume`.
        """
        if self.followers is None or not self.receives or self._sink.holding:
            return False
        self._committer.append()
        self._begin_holding()
        return True

    def _begin_holding(self) -> None:
        self._sink.holding, self._refused_at_hold = True, self._sink.counts.messages_refused

    @property
    def refused_before_holding(self) -> int:
        """The sink's count of refused messages, without those for which it has no room while it holds."""
        return self._refused_at_hold if self._sink.holding else self._sink.counts.messages_refused

    def resume(self) -> None:
        """Undo `hold` and store the held messages, unless another server has become the leader."""
        if not self.ended and self._sink.holding:
            self.store_held()

    def store_held(self, before: bytes = b"", *, is_whole: bool = False) -> None:
        """Stop buffering, and store the messages that were buffered during a leadership transfer: first those
        from previous leaders (`before`), then this leader's own.

        `is_whole` says that the previous leader has missed none while it held them. Another message that has
        arrived here among them is then one that it had stored without committing, so that goes first.
        """
        has_overflowed = self._sink.counts.messages_refused > self.refused_before_holding
        self._sink.holding, since = False, self._log.last_timestamp
        if before and (standby := self._recovering_standby) is not None:
            standby.prepare_replay()
            self.note_recovered(before)
            if standby.state.is_complete:  # it may hold older ones, which were never committed
                first = standby.buffer.position_of(self._log.next_offset)
                if first is None:
                    first = self._position_at_start
                elif is_whole:
                    first = max(first, min(self._position_at_start, standby.buffer.newest_match()))
                before = standby.buffer.take(first, sys.maxsize) + before
            self.store_recovered(before)
            before = b""
        self._replay(before + self._sink.take_held())
        if has_overflowed and self.standby is not None and self.stores_messages:
            self.standby.report_gap(max(since, self._replica.stream.creation_ns), self._clock(), OVERFLOWED)

    def _replay(self, held: bytes) -> None:
        """Give messages in the NATS protocol to the sink, and append them."""
        if not held:
            return
        parser, sink = NatsParser(len(held)), self._sink
        parser.attach(1, sink)
        parser.feed(held)
        try:
            while parser.parse(self._clock()):
                self._committer.append()
        except ProtocolError as error:
            logger.warning(
                "%s: the messages that the previous leader held are lost: %s", self._replica, error
            )
        parser.take_touched()
        self._committer.append()
        self._replica.send_refusals(sink)

    async def wait_committed(self) -> None:
        """Wait until all stored messages are committed or the leadership has ended."""
        while not self.ended and self._replica.high_watermark + 1 < self._log.next_offset:
            await self._replica.waiters.wait()

    def stop(self, cause: str, reason: Reason) -> None:
        """Stop storing, and send negative acks for all unacknowledged and all future messages."""
        self._committer.end()
        self._sink.readonly, self._sink.standby = True, None
        self._sink.refusal = reason, cause
        self.store_held()
        self._refuse_waiting(cause)
        super().end()
        self.refusals, self._subscriptions = self._subscriptions, None
        if self.standby is not None and self.refusals is not None:
            self.standby.report_lost_share(trio.current_time() - self.followed_at(frozenset()))

    def hand_over(self, cause: str) -> NatsSubscriptions:
        """Stop storing, and send negative acks for all unacknowledged messages.

        Returns the subscriptions, whose sink can hold new messages for the next leader.
        """
        reception = self._subscriptions
        assert reception is not None, f"{self._replica} receives no messages"
        self._committer.end()
        self._refuse_waiting(cause)
        return reception

    async def finish(self) -> None:
        """Unsubscribe from NATS, and wait until the messages in flight have been stored."""
        if self._subscriptions is not None:
            await self._subscriptions.finish()

    def close(self) -> None:
        """Unsubscribe immediately and store what has arrived, before the log is closed."""
        super().end()
        if self._subscriptions is not None:
            self._subscriptions.end()
        if (
            self.standby is not None
            and (outage := self.standby.outage) is not None
            and self._replica.metadata.paused
        ):
            self.standby.report_gap(
                outage.since, self._clock(), "it was paused before its leader had them all"
            )
        self.store_held()
        self._committer.append()

    def on_closed(self, *, paused: bool) -> None:
        """Commit the remaining messages, after the log has been synced and closed."""
        self._committer.commit(self._log.next_offset)
        if paused:  # if the ISR is too small, some messages are still uncommitted
            self._refuse_waiting("the partition was paused before enough replicas had the message")

    def end(self) -> None:
        """End the leadership immediately. Unlike `stop` and `hand_over`, this sends no negative acks."""
        super().end()
        self._committer.end()
        self._sink.detach_deduplication()
        self._sink.standby = self._sink.on_unawaited = None
        if self.standby is not None and self.standby.subscriptions is None:
            self.standby.reset()
        self.standby = None
        self._replica.services.paths.remove(self._replica.stream, self._replica.metadata.id, self._intake)
        if self._subscriptions is not None:
            self._subscriptions.end()
        if self.followers is not None:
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
        deduplication, problem = self._log.deduplication, None
        deduplication.expire(self._clock())
        if forgotten := deduplication.dropped - self._ids_dropped:
            problem = PartitionHealthProblem(
                PartitionProblemCause.IDS_FORGOTTEN,
                f"the ids of messages need more than streams.dedup.max.bytes, so {forgotten} were forgotten "
                "early: a message that is sent again may be stored twice",
                "raise the limit, or shorten the dedup window of the stream",
                stores=True,
            )
        self._ids_dropped = deduplication.dropped
        self._replica.problems.set(PartitionProblemCategory.IDS, problem)

    # -- messages without acks (`standby_recovery.py`) ---------------------------------------------------

    @property
    def sink(self) -> PartitionSink:
        return self._sink

    @property
    def awaited_in_a_row(self) -> int:
        """How many messages this leader has stored since the last one whose publisher waits for no ack."""
        return self._log.next_offset - self._sink.unawaited_end

    @property
    def _recovering_standby(self) -> Standby | None:
        return None if self.standby is None or self.standby.outage is None else self.standby

    @property
    def _is_holding(self) -> bool:
        buffer = self._sink.standby
        return self._sink.holding or (buffer is not None and buffer.mode == StandbyMode.STANDBY_HOLD_ALL)

    def note_nats_outage(self, *, has_silent_link: bool) -> None:
        """Hold new messages until those that this leader is missing now are recovered."""
        self.complete_batch()
        reason = "its leader had lost the connection to NATS"
        self._interrupt(reason, StandbyMode.STANDBY_HOLD_ALL, has_silent_link=has_silent_link)

    def _interrupt(self, reason: str, mode: StandbyMode, *, has_silent_link: bool = False) -> None:
        if self.standby is not None and self.standby.is_usable and self._subscriptions is not None:
            self.standby.interrupt(reason, mode, has_silent_link=has_silent_link)
            self._sink.standby = self.standby.buffer

    @property
    def can_write(self) -> bool:
        """Whether the disk has space, and the last write has succeeded."""
        space = self._replica.space
        return not self._committer.refused_batches and (space is None or space.problem is None)

    def _note_unwritten(self) -> None:
        """Recover the plain messages of a batch that was not appended, or report them as lost."""
        if self._sink.unawaited_end > self._log.next_offset:
            self._sink.unawaited_end = self._log.next_offset
            self._interrupt("its leader could not write", StandbyMode.STANDBY_HOLD_UNAWAITED)
            if self.standby is not None and not self.standby.is_usable:
                self.standby.note_refusals(self._log.last_timestamp)

    def may_recover(self) -> bool:
        """Return whether an outage can end now. While the disk prevents that, publishers get refusals."""
        connection = self._ingest.connection
        if not self.can_write:
            if self._sink.standby is not None:
                self._sink.standby.mode = StandbyMode.STANDBY_HOLD_UNAWAITED
            return False
        return connection.ready and not (connection.silent or self.ended or self._sink.holding)

    def subscribe_anew(self, standby: Standby) -> None:
        """Replace the subscriptions, and drop the messages that are on their way to the old ones."""
        assert self._subscriptions is not None, f"{self._replica} receives no messages"
        self._subscriptions.end()
        self._subscriptions = standby.create_subscriptions(self._sink)
        self._subscriptions.start(self._report_refused_subjects)

    def note_recovered(self, messages: bytes) -> None:
        """Let messages from another server, which are about to be stored, cancel those of the standby."""
        buffer = self._sink.standby
        assert buffer is not None, f"{self._replica} has no outage"
        self._committer.append()
        mode, buffer.mode, buffer.noted_offset = buffer.mode, StandbyMode.STANDBY_NOTE, self._log.next_offset
        self._replay(messages)
        buffer.mode = mode

    def store_recovered(self, messages: bytes) -> None:
        """Store messages in the NATS protocol, without offering them to the standby."""
        buffer, self._sink.standby = self._sink.standby, None
        self._replay(messages)
        if not self.ended:
            self._sink.standby = buffer

    # -- callbacks of the committer

    def admits(self) -> bool:
        """Return whether the parts of lanes may be stored now, which must not pass held messages."""
        return self.receives and self._ingest.is_reading

    def delay_batch(self, seconds: float) -> None:
        """Append the current batch after `seconds`, so that more messages can join it."""
        if self._timer is None:
            if self.nursery is None:
                self._committer.complete_batch()
                return
            self._timer = trio.CancelScope()
            self.spawn(partial(self._complete_batch_later, self._timer))
        self._timer.deadline = trio.current_time() + seconds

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
            self._committer.complete_batch()

    def refuse_batch(self, problem: PartitionHealthProblem) -> None:
        """Send negative acks for the batch in the sink."""
        self._sink.refusal = Reason.UNKNOWN, str(problem)
        self._discard_batch()
        self._replica.send_refusals(self._sink)
        self._note_unwritten()
        if self.acks_wait:  # the rest of a part may have been waiting only for this batch
            self.commit_stored()

    def note_failed_append(self, error: Exception) -> None:
        """Refuse the batch that could not be written, and report why."""
        replica = self._replica
        replica.report_if_unexpected("append", error)
        if self._log.failed is not None:
            problem = log_problem(f"the log failed: {error}", error, PartitionProblemCause.WRITE_FAILED)
            self._report_unknown(str(problem), self._discard_batch)
            self._note_unwritten()
            replica.take_offline(problem)
            return
        problem = log_problem(
            f"the message cannot be written: {error}", error, PartitionProblemCause.WRITE_FAILED, reads=True
        )
        self.refuse_batch(problem)
        if not self._committer.refused_batches:  # log this once, because the disk may be full for a long time
            text = "%s cannot store messages and refuses them until it can; reading continues: %s"
            logger.error(text, replica, error)
        self._committer.refused_batches += 1
        replica.problems.set(PartitionProblemCategory.WRITES, problem)

    def note_stored_again(self) -> None:
        """Report that writes work again."""
        refused, self._committer.refused_batches = self._committer.refused_batches, 0
        logger.warning("%s stores messages again; %d batches were refused", self._replica, refused)
        self._replica.problems.set(PartitionProblemCategory.WRITES, None)

    async def try_to_write(self) -> None:
        """Probe the disk with a test write, so that recovery is detected even if no messages arrive."""
        try:
            await trio.to_thread.run_sync(write_trial, self._replica.directory)
        except OSError:
            return
        if self._committer.refused_batches:
            self.note_stored_again()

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
        self._committer.append()
        if self.ended or self._is_holding:
            return False
        self.restore(builder, self._log.next_offset)
        return True

    # -- storing messages from a backup or a mirror's source ---------------------------------------------

    async def begin_at(self, offset: int) -> None:
        """Set the start offset of an empty log. Publishes must be rejected meanwhile. Raises
        OSError, LogError."""
        replica = self._replica
        await trio.to_thread.run_sync(self._log.maintenance.begin_at, offset)
        replica.on_messages_changed()
        if self.ended:
            return  # the new leader determines the start offset
        if self.followers is not None:
            replica.begin_epoch()  # the epoch record was deleted with the old segment
            self.followers.begins_anew()
        self._commit_appended()

    def check_key(self, key: bytes) -> None:
        """Raise ValueError if a keyed stream keeps this key in another partition."""
        stream, own = self._replica.stream, self._replica.metadata.id
        if key and stream.refuses_misplaced_keys and partition_of_key(key, len(stream.partitions)) != own:
            raise ValueError("its key belongs to another partition, so the copy cannot be keyed")

    @property
    def stores_messages(self) -> bool:
        """Whether new messages are stored now, and not refused or held for the next leader."""
        return not (self.ended or self._sink.readonly or self._is_holding)

    def append_received(self) -> None:
        """Append the messages that have arrived, so that `restore` can follow in the same step."""
        self._committer.append()

    def restore(self, builder: BatchBuilder, offset: int) -> None:
        """Append messages that no publisher waits for, such as those of a backup. The sink must be empty.

        Arguments:
            builder: messages without gaps between them. Empty afterwards.
            offset: the offset of the first message, or the log's new next offset if `builder` is empty.

        Raises OSError and LogError.
        """
        replica, log, count, size = self._replica, self._log, builder.count, builder.size
        if replica.space is not None and replica.space.problem is not None:
            raise OSError(errno.ENOSPC, str(replica.space.problem))
        replica.active_at = time.monotonic()
        if offset > log.next_offset:
            log.writer.append_gap(offset)
        if count:
            log.writer.append_copies(builder, replica.metadata.leader_epoch)
            builder.reset()
        replica.services.replicator.other_appends += 1
        self._committer.note_appended(count, size)
        self._commit_appended()

    def _commit_appended(self) -> None:
        """Commit the appended records, and make the sink continue numbering messages after them."""
        self._sink.skip_to(self._log.next_offset)
        self.commit_stored()

    # -- committing --------------------------------------------------------------------------------------

    def commit_stored(self) -> None:
        """Commit the messages that the sync policy considers stored, and request a sync of the rest."""
        self._committer.commit_stored()

    def _refuse_waiting(self, cause: str) -> None:
        """Send negative acks for the messages that were accepted but not yet acked."""
        self._report_unknown(cause, self._discard_batch)
        self._report_unknown(cause, self._committer.refuse_waiting)

    def _discard_batch(self) -> None:
        self._sink.refuse(self._clock())

    def _report_unknown(self, cause: str, refuse: Callable[[], None]) -> None:
        """Send the negative acks that `refuse` queues, and report an unknown outcome in them.

        The next leader may have the messages from this log or from NATS, and even a failed disk may turn out
        to have them.
        """
        sink = self._sink
        self._replica.send_refusals(sink)
        before, sink.refusal = sink.refusal, (Reason.OUTCOME_UNKNOWN, cause)
        refuse()
        sink.refusal = before
        if refusals := sink.refusals():
            self._replica.services.acks.enqueue(refusals)

    # -- callbacks of the log ----------------------------------------------------------------------------

    @property
    def acks_wait(self) -> bool:
        """Whether any received messages have not been acked yet."""
        return self._sink.acks_wait

    def synced(self, offset: int) -> None:
        """Commit the messages that were waiting for this sync, and resume reading from NATS."""
        self._committer.synced(offset)
        self._ingest.resume_reads(self)

    def advanced(self) -> None:
        """Commit the messages that the followers have now replicated."""
        self._committer.commit(self._log.next_offset)
