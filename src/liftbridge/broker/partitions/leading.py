"""The role of the leader of a partition: appends messages to the log, commits them, and sends their acks.

The ingest connection calls `on_messages` after every socket read that brought messages, and so do publish
calls that have added some directly (`direct_paths.py`). The whole batch is appended at once. The flusher
calls back when it is on disk, and followers report how far they are. Then `_commit` releases acks and lets
subscribers read.

`_append` never sees a single message. `PartitionSink` (`native/wire_partition.pxi`) takes the messages from
NATS, refuses some of them, adds the others to the batch, and encodes their acks with the offsets that they
will have. So whatever has to be decided for each message, such as whether it was sent before, belongs there.
The queues of acks need rising offsets. Each leadership has a new sink: what a leader has to know about
earlier messages must be in the log.

If a write fails and the log stays intact, as on a full disk, only that batch is lost. Its publishers get
negative acks with the reason, and subscribers continue to read. If the log itself has failed, the partition
goes offline.

Invariants:
- A leadership that has ended stores nothing and sends no positive acks.
- An ack is sent only when its ack policy and the sync policy are satisfied.
- Only `_commit` sends positive acks and moves the high watermark of a leader.
- Each commit serves or wakes the subscribers that wait for it (`commit_waiters.py`). A busy subscriber checks
  the high watermark before it waits again.

Tests: tests/server/test_server_publish.py.
"""

from __future__ import annotations

import errno
import logging
import time
from collections.abc import Mapping, Sequence

import trio

from liftbridge._wire import NatsParser, PartitionSink, ProtocolError
from liftbridge.broker.datadir.free_space import write_trial
from liftbridge.broker.partition_health import Cause, Problem, Source, log_problem
from liftbridge.broker.partitions.ack_latency import TimedBatch
from liftbridge.broker.partitions.mirror_progress import MirrorProgress
from liftbridge.broker.partitions.reception import Reception
from liftbridge.broker.partitions.replica_log import ReplicaLog
from liftbridge.broker.partitions.role import Role
from liftbridge.broker.replication.followers import Followers
from liftbridge.log import BatchBuilder
from liftbridge.metadata.model import Partition as PartitionModel

# The maximum size of the acks of one partition that wait for the disk. Beyond it, the ingest connection stops
# reading.
MAX_WAITING_ACK_BYTES = 32 << 20
# How reasons end: clients publish again after the first, and report an unknown outcome after the second.
PUBLISH_AGAIN = "; publish again"
MAY_BE_STORED = "; the message may have been stored or not"
READONLY = "the partition is readonly; SetStreamReadonly makes it writable"

logger = logging.getLogger("liftbridge.partition")


class Leading(Role):
    """One leadership, from its leader epoch until another role replaces it.

    Raises OSError, LogError, and ValueError if the log has a newer epoch.

    Attributes:
        followers: the other replicas. None without any.
        ended: whether messages are stored no more.
        mirror: how far the leader of a mirror is. None in an ordinary stream.
    """

    __slots__ = (
        "_acks",
        "_batch_waits",
        "_clock",
        "_counted",
        "_data",
        "_ids_dropped",
        "_ingest",
        "_log",
        "_reception",
        "_refused_batches",
        "_sink",
        "_space",
        "_subject",
        "_timed",
        "ended",
        "followers",
        "mirror",
    )

    def __init__(self, data: ReplicaLog) -> None:
        super().__init__()
        services = data.services
        self._data, self._log, self._space = data, data.log, data.space
        self._ingest, self._acks, self._clock = services.ingest, services.acks, services.clock
        self._reception: Reception | None = None
        self._batch_waits = False
        self._refused_batches = 0
        self._timed: TimedBatch | None = None
        self._counted = -1  # messages at the last call of `shrink_buffers`
        self._ids_dropped = self._log.known.dropped
        self.ended = False
        data.commit_times.continue_at(self._log.next_offset)  # an earlier leader may have committed the rest
        self.followers: Followers | None = None
        self.mirror = None if data.stream.mirror is None else MirrorProgress(self._log.last_timestamp)
        if len(data.model.replicas) > 1:
            self._lead_others()
        else:
            data.skip_purged()
        self._sink = data.make_sink(self)
        self._sink.holding = True
        self._set_readonly()
        self._subject = data.stream.partition_subject(data.model.id)
        services.paths.add(data.stream, data.model.id, self._sink)

    def _lead_others(self) -> None:
        self._data.begin_epoch()
        self._data.skip_purged()
        self.followers = self._data.services.replicator.lead(self._data)

    # -- beginning and ending ----------------------------------------------------------------------------

    async def receive(self, group: str) -> None:
        """Subscribe in a queue group. The messages are held until `store_held`, because earlier ones may have
        to be stored first. `ended` says afterwards whether another role has begun meanwhile."""
        refusals = self.refusals
        if refusals is not None and refusals.group != group:
            await refusals.finish()  # in two groups, both would get each message
        if self.ended:
            return
        self._reception = self._data.reception(self._sink, group)
        await self._reception.begin(self._on_subscription_changed)
        if refusals is not None:
            await refusals.finish()  # in one group, each message reaches one of them

    def _on_subscription_changed(self, refused: Mapping[str, str]) -> None:
        """NATS refuses the subscriptions to these subjects or has ended them, for these reasons. The
        connection repeats the requests. Publishers of gRPC need only the first subject."""
        if self.ended:
            return
        texts = {subject: f"NATS does not deliver {subject!r}: {why}" for subject, why in refused.items()}
        for subject in self._data.stream.zero_subjects:
            texts.pop(
                subject, None
            )  # permissions written for earlier versions lack it; the connection logs it
        first = texts.pop(self._subject, "")
        other = next(iter(texts.values()), "") + (f"; {len(texts) - 1} more" if len(texts) > 1 else "")
        problems = self._data.problems
        problems.set(Source.SUBSCRIPTION, Problem(Cause.NATS_REFUSED, first) if first else None)
        problems.set(Source.MORE_SUBJECTS, Problem(Cause.NATS_REFUSED, other, stores=True) if other else None)

    async def wait_subscribed(self) -> None:
        """Wait until NATS knows the current subjects."""
        if self._reception is not None:
            await self._reception.wait_changed()

    @property
    def receives(self) -> bool:
        """Whether NATS delivers messages."""
        return self._reception is not None and self._reception.active

    def apply_metadata(self, model: PartitionModel) -> None:
        """Continue to lead with changed metadata. Raises the errors of the constructor."""
        if self.followers is not None:
            self.followers.metadata(model)
        elif len(model.replicas) > 1:
            self._lead_others()  # replicas were added
        if not self.ended:
            self._log.known.purge(model.purged)
        if not self.ended and self._sink.readonly != model.readonly:
            self._append()
            if not self.ended:
                self._set_readonly()

    def _set_readonly(self) -> None:
        self._sink.readonly = self._data.model.readonly
        self._sink.reason = READONLY if self._sink.readonly else ""

    def apply_settings(self) -> None:
        """Continue with changed settings, subjects and guarantees of the stream."""
        self._sink.check_offsets = self._data.settings.check_offsets
        self._sink.json_name = self._data.json_name
        if self._reception is not None:
            self._data.adjust(self._reception)
        if self.followers is not None:
            self.followers.machine.guarantee(self._data.stream.guarantees)
        # Acks may wait for a sync or for replicas that are not needed any more.
        self.commit_stored()

    def hold(self) -> bool:
        """Store no more messages, because another broker is about to lead. New messages are held for it, or
        until `resume`. Returns whether messages can be held."""
        if self.followers is None or not self.receives or self._sink.holding:
            return False
        self._append()
        self._sink.holding = True
        return True

    def resume(self) -> None:
        """Store messages again if no other broker has become the leader."""
        if not self.ended and self._sink.holding:
            self.store_held()

    def store_held(self, before: bytes = b"") -> None:
        """Store the held messages after those in `before`, which other leaders have held. Store new messages
        directly from here on."""
        sink = self._sink
        sink.holding = False
        held = before + sink.take_held()
        if not held:
            return
        parser = NatsParser(len(held))
        parser.attach(1, sink)
        parser.feed(held)
        try:
            while parser.parse(self._clock()):
                self._append()
        except ProtocolError as error:
            logger.warning("%s: the messages that the previous leader held are lost: %s", self._data, error)
        parser.take_touched()
        self._append()
        self._data.send_refusals(sink)

    async def wait_committed(self) -> None:
        """Wait until all stored messages are committed, or none are stored any more."""
        while not self.ended and self._data.high_watermark + 1 < self._log.next_offset:
            await self._data.waiters.wait()

    def stop(self, reason: str) -> None:
        """Store no more. Refuse the messages that wait for an ack, and all later ones."""
        self.ended = True
        self._sink.readonly = True
        self._sink.reason = reason
        self.store_held()
        self._refuse_waiting(reason)
        super().end()
        self.refusals, self._reception = self._reception, None

    def hand_over(self, reason: str) -> tuple[PartitionSink, Sequence[int], str]:
        """Store no more, and refuse the messages that wait for an ack. Returns the sink, which can hold new
        messages for the next leader, and the ids and the queue group of its subscriptions."""
        reception = self._reception
        assert reception is not None, f"{self._data} receives no messages"
        self.ended = True
        self._refuse_waiting(reason)
        return self._sink, reception.detach(), reception.group

    async def finish(self) -> None:
        """Stop receiving, after the messages on their way were stored."""
        if self._reception is not None:
            await self._reception.finish()

    def close(self) -> None:
        """Stop receiving at once, and store what has arrived. The log is about to be closed."""
        super().end()
        if self._reception is not None:
            self._reception.end()
        self.store_held()
        self._append()

    def closed(self, *, paused: bool) -> None:
        """Commit everything, because the log was synced and closed."""
        self._commit(self._log.next_offset)
        if paused:  # some messages are not committed if too few replicas are in sync
            self._refuse_waiting("the partition was paused before enough replicas had the message")

    def end(self) -> None:
        """End the leadership at once. Only `stop` and `hand_over` answer those who wait for an ack."""
        super().end()
        self.ended = True
        self._sink.leave_known()
        self._data.services.paths.remove(self._data.stream, self._data.model.id, self._sink)
        if self._reception is not None:
            self._reception.end()
        if self.followers is not None:
            self.followers.end()
        self._ingest.resume_reads(self)
        for source in (Source.SUBSCRIPTION, Source.MORE_SUBJECTS, Source.WRITES, Source.IDS, Source.MIRROR):
            self._data.problems.set(source, None)

    def shrink_buffers(self) -> None:
        """Release the memory of buffers if no message has arrived since the last call."""
        received = self._sink.counts.messages_received
        if received == self._counted:
            self._sink.shrink()
        self._counted = received
        self._check_ids()

    def _check_ids(self) -> None:
        """Forget old ids of messages, and report whether newer ones were forgotten since the last call."""
        known, problem = self._log.known, None
        known.expire(self._clock())
        if forgotten := known.dropped - self._ids_dropped:
            problem = Problem(
                Cause.IDS_FORGOTTEN,
                f"the ids of messages need more than streams.dedup.max.bytes, so {forgotten} were forgotten "
                "before their time: a message that is sent again may be stored twice",
                "raise the limit, or shorten the dedup window of the stream",
                stores=True,
            )
        self._ids_dropped = known.dropped
        self._data.problems.set(Source.IDS, problem)

    # -- appending messages ------------------------------------------------------------------------------

    def admits(self) -> bool:
        """Whether publish calls may add messages directly, because NATS would deliver them here now.

        Without its lease, this leader may have been replaced. NATS then delivers to the new one as well.
        """
        services = self._data.services
        return (
            self.receives
            and not self._sink.holding
            and self._ingest.is_reading
            and services.paths.is_only_recorder(self._subject)
            and (self.followers is None or trio.current_time() < services.replicator.lease.until)
        )

    def on_messages(self) -> None:
        """Append the messages in the sink. This is called after each read."""
        data, sink = self._data, self._sink
        data.active_at = time.monotonic()
        if data.settings.batch_max_time and not self._batch_is_full():
            if not self._batch_waits:
                self._batch_waits = True
                data.services.spawn(self._complete_batch)
        else:
            self._append()
        data.send_refusals(sink)

    async def _complete_batch(self) -> None:
        """Wait for `batch_max_time`, then append the batch with all messages that have joined it."""
        await trio.sleep(self._data.settings.batch_max_time / 1e9)
        self._batch_waits = False
        self._append()
        self._data.send_refusals(self._sink)

    def _batch_is_full(self) -> bool:
        builder = self._sink.builder
        return builder.count >= self._data.settings.batch_max_messages or builder.size >= 262144

    def _append(self) -> None:
        """Append the batch in the sink. It is committed according to the sync policy."""
        data, log, sink = self._data, self._log, self._sink
        count, size = sink.builder.count, sink.builder.size
        if self.ended:
            return
        if not count:
            if sink.acks_wait:  # perhaps for messages that are stored already
                self.commit_stored()
            return
        if self._space is not None and self._space.problem is not None:
            self._refuse_batch(self._space.problem)
            return
        data.received.note(sink.builder.max_timestamp)
        try:
            log.writer.append(sink.builder, data.model.leader_epoch)
        except Exception as error:
            self._note_failed_append(error)
            return
        if self._refused_batches:
            self._note_stored_again()
        data.stored.add(count, size, time.monotonic())
        sink.appended(log.next_offset)
        if self.followers is not None:
            self.followers.appended(size)
        if self._space is not None:
            self._space.stored(size)
        if sink.acks_wait:
            self._ingest.acks_awaited = True
            if self._timed is None:
                self._timed = TimedBatch(log.next_offset, data.active_at, not sink.commit_acks.size)
        if data.settings.sync_policy != "always":
            self._commit(log.next_offset)
        data.request_sync(log)
        if sink.leader_acks.size + sink.commit_acks.size > MAX_WAITING_ACK_BYTES:
            self._bound_waiting_acks()

    def _refuse_batch(self, problem: Problem) -> None:
        self._sink.reason = str(problem)
        self._sink.refuse(self._clock())
        self._data.send_refusals(self._sink)

    def _note_failed_append(self, error: Exception) -> None:
        data = self._data
        if self._log.failed is not None:
            problem = log_problem(f"the log failed: {error}", error, Cause.WRITE_FAILED)
            self._refuse_batch(problem)
            data.take_offline(problem)
            return
        problem = log_problem(
            f"the message cannot be written: {error}", error, Cause.WRITE_FAILED, reads=True
        )
        self._refuse_batch(problem)
        if not self._refused_batches:  # log this once, because the disk may be full for a long time
            text = "%s cannot store messages and refuses them until it can; reading continues: %s"
            logger.error(text, data, error)
        self._refused_batches += 1
        data.problems.set(Source.WRITES, problem)

    def _note_stored_again(self) -> None:
        logger.warning("%s stores messages again; %d batches were refused", self._data, self._refused_batches)
        self._refused_batches = 0
        self._data.problems.set(Source.WRITES, None)

    async def try_to_write(self) -> None:
        """Write to the disk as a trial, in case no message arrives that would show whether it works."""
        try:
            await trio.to_thread.run_sync(write_trial, self._data.directory)
        except OSError:
            return
        if self._refused_batches:
            self._note_stored_again()

    def _bound_waiting_acks(self) -> None:
        """Limit the acks that wait. If they wait for the disk, the ingest connection stops reading. If they
        wait because too few replicas are in sync, which may last, they are refused."""
        data, sink = self._data, self._sink
        if len(data.model.isr) < data.model.required_isr(data.stream.guarantees):
            sink.reason = str(data.problems.get(Source.METADATA) or "")
            sink.refuse_uncommitted(self._clock())
            data.send_refusals(sink)
        else:
            self._ingest.pause_reads(self)

    def append_own(self, builder: BatchBuilder) -> bool:
        """Append records of the server itself, after the messages that have arrived. Returns False if this
        leader stores nothing now. Raises OSError and LogError."""
        self._append()
        if self.ended or self._sink.holding:
            return False
        self.restore(builder, self._log.next_offset)
        return True

    # -- storing copies, of a backup or for a mirror -----------------------------------------------------

    async def begin_at(self, offset: int) -> None:
        """Let an empty log begin at an offset, while new messages are refused. Raises OSError, LogError."""
        data = self._data
        await trio.to_thread.run_sync(self._log.maintenance.begin_at, offset)
        data.messages_changed()
        if self.ended:
            return  # another broker leads, and decides
        if self.followers is not None:
            data.begin_epoch()  # its record is gone with the old file
            self.followers.begins_anew()
        self._continue_behind()

    def restore(self, builder: BatchBuilder, offset: int) -> None:
        """Append messages of a backup or of another cluster. New messages have to be refused meanwhile.

        Arguments:
            builder: messages without gaps between them. Empty afterwards.
            offset: the offset of the first one, or of the next message if there is none.

        Raises OSError and LogError.
        """
        data, log, size = self._data, self._log, builder.size
        if self._space is not None and self._space.problem is not None:
            raise OSError(errno.ENOSPC, str(self._space.problem))
        data.active_at = time.monotonic()
        if offset > log.next_offset:
            log.writer.append_gap(offset)
        if builder.count:
            log.writer.append(builder, data.model.leader_epoch)
            data.stored.add(builder.count, size, data.active_at)
            builder.reset()
        if self.followers is not None:
            self.followers.appended(size)
        if self._space is not None:
            self._space.stored(size)
        self._continue_behind()

    def _continue_behind(self) -> None:
        """Commit what was appended, and give new messages the offsets behind it."""
        self._sink.skip_to(self._log.next_offset)
        self.commit_stored()

    # -- committing --------------------------------------------------------------------------------------

    def commit_stored(self) -> None:
        """Commit what this replica has stored according to the sync policy, and have the rest synced."""
        log = self._log
        self._commit(log.synced_offset if self._data.settings.sync_policy == "always" else log.next_offset)
        if log.synced_offset < log.next_offset:
            self._data.request_sync(log)

    def _commit(self, offset: int) -> None:
        """Commit what the replicas allow, after this replica has stored everything below `offset` as durably
        as the sync policy demands."""
        data, followers = self._data, self.followers
        if followers is not None:
            limits = followers.commit()
            self._release(limits.leader + 1, limits.all + 1, followers.high_watermark)
        elif len(data.model.isr) >= data.model.required_isr(data.stream.guarantees):
            self._release(offset, offset, offset - 1)
        else:
            self._release(offset, data.high_watermark + 1, data.high_watermark)

    def _release(self, leader: int, committed: int, high_watermark: int) -> None:
        """Send the acks below these offsets, according to their ack policies, and move the high watermark."""
        sink = self._sink
        self._data.commit_times.note(high_watermark + 1)
        self._data.advance(high_watermark)  # subscribers get their messages before the acks leave
        if sink.acks_wait and (released := sink.release(leader, committed, self._clock())):
            self._acks.enqueue(released)
        timed = self._timed
        if timed is not None and timed.next_offset <= (leader if timed.leader else committed):
            self._ingest.ack_latency.note(timed)
            self._timed = None

    def _refuse_waiting(self, reason: str) -> None:
        """Refuse the messages that have been accepted but not acked. The next leader may commit those in the
        log, so their reason does not ask to publish them again."""
        sink = self._sink
        self._timed = None
        sink.reason = reason
        sink.refuse(self._clock())
        if reason.endswith(PUBLISH_AGAIN):
            sink.reason = reason.removesuffix(PUBLISH_AGAIN) + MAY_BE_STORED
        sink.refuse_waiting(self._clock())
        sink.reason = reason
        self._data.send_refusals(sink)

    # -- callbacks of the log ----------------------------------------------------------------------------

    @property
    def acks_wait(self) -> bool:
        """Whether messages wait for an ack."""
        return self._sink.acks_wait

    def synced(self, offset: int) -> None:
        """Commit what is on disk, if the sync policy demands that."""
        if self._data.settings.sync_policy == "always":
            self._commit(offset)
        self._ingest.resume_reads(self)

    def advanced(self) -> None:
        """Commit what the followers have."""
        self._commit(self._log.next_offset)
