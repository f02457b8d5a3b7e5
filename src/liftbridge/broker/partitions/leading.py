"""The role of the leader of a partition: begins and ends a leadership, and handles its failures.

Messages do not pass this module. `PartitionSink` (`native/wire/partition.pxi`) takes them from NATS or from
publish calls (`direct_paths.py`), refuses some, adds the others to a batch, and encodes their acks with the
offsets that they will have. `Committer` (`native/wire/commit.pxi`) appends the batch after each read. When
the flusher and the followers have reported it, the committer lets subscribers read and releases the acks.
Each
leadership has a new sink: what a leader has to know about earlier messages must be in the log.

If a write fails and the log stays intact, as on a full disk, only that batch is lost. Its publishers get
negative acks with the reason, and subscribers continue to read. If the log itself has failed, the partition
goes offline.

Invariant: a leadership that has ended stores nothing and sends no positive acks.

Tests: tests/system/server/test_server_publish.py.
"""

from __future__ import annotations

import errno
import logging
import time
from collections.abc import Mapping, Sequence

import trio

from liftbridge.broker.datadir.free_space import write_trial
from liftbridge.broker.partition_health import Cause, Problem, Source, log_problem
from liftbridge.broker.partitions.mirror_progress import MirrorProgress
from liftbridge.broker.partitions.reception import Reception
from liftbridge.broker.partitions.replica_log import ReplicaLog
from liftbridge.broker.partitions.role import Role
from liftbridge.broker.replication.followers import Followers
from liftbridge.core.metadata.model import Partition as PartitionModel
from liftbridge.log import BatchBuilder
from liftbridge.native._wire import Committer, NatsParser, PartitionSink, ProtocolError

# How reasons end: clients publish again after the first, and report an unknown outcome after the second.
PUBLISH_AGAIN = "; publish again"
MAY_BE_STORED = "; the message may have been stored or not"
READONLY = "the partition is readonly; SetStreamReadonly makes it writable"

logger = logging.getLogger("liftbridge.partition")


class LeaderRole(Role):
    """One leadership, from its leader epoch until another role replaces it.

    Raises OSError, LogError, and ValueError if the log has a newer epoch.

    Attributes:
        mirror: how far the leader of a mirror is. None in an ordinary stream.
    """

    __slots__ = (
        "_clock",
        "_committer",
        "_counted",
        "_data",
        "_ids_dropped",
        "_ingest",
        "_log",
        "_reception",
        "_sink",
        "_subject",
        "mirror",
    )

    def __init__(self, data: ReplicaLog) -> None:
        super().__init__()
        services = data.services
        self._data, self._log = data, data.log
        self._ingest, self._clock = services.ingest, services.clock
        self._committer = Committer(self, data)
        self._reception: Reception | None = None
        self._counted = -1  # messages at the last call of `shrink_buffers`
        self._ids_dropped = self._log.known.dropped
        data.commit_times.continue_at(self._log.next_offset)  # an earlier leader may have committed the rest
        self.mirror = None if data.stream.mirror is None else MirrorProgress(self._log.last_timestamp)
        if len(data.model.replicas) > 1:
            self._lead_others()
        else:
            data.skip_purged()
        self._sink = self._committer.open_sink()
        self._sink.holding = True
        self._set_readonly()
        self._subject = data.stream.partition_subject(data.model.id)
        services.paths.add(data.stream, data.model.id, self._sink)

    def _lead_others(self) -> None:
        self._data.begin_epoch()
        self._data.skip_purged()
        self._committer.followers = self._data.services.replicator.lead(self._data)

    @property
    def followers(self) -> Followers | None:
        """The other replicas. None without any."""
        followers: Followers | None = self._committer.followers
        return followers

    @property
    def ended(self) -> bool:
        """Whether messages are stored no more."""
        return self._committer.ended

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
            self._committer.append()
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
        self._committer.append()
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
                self._committer.append()
        except ProtocolError as error:
            logger.warning("%s: the messages that the previous leader held are lost: %s", self._data, error)
        parser.take_touched()
        self._committer.append()
        self._data.send_refusals(sink)

    async def wait_committed(self) -> None:
        """Wait until all stored messages are committed, or none are stored any more."""
        while not self.ended and self._data.high_watermark + 1 < self._log.next_offset:
            await self._data.waiters.wait()

    def stop(self, reason: str) -> None:
        """Store no more. Refuse the messages that wait for an ack, and all later ones."""
        self._committer.ended = True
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
        self._committer.ended = True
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
        self._committer.append()

    def closed(self, *, paused: bool) -> None:
        """Commit everything, because the log was synced and closed."""
        self._committer.commit(self._log.next_offset)
        if paused:  # some messages are not committed if too few replicas are in sync
            self._refuse_waiting("the partition was paused before enough replicas had the message")

    def end(self) -> None:
        """End the leadership at once. Only `stop` and `hand_over` answer those who wait for an ack."""
        super().end()
        self._committer.ended = True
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

    # -- calls of the committer --------------------------------------------------------------------------

    def admits(self) -> bool:
        """Whether publish calls may add messages directly, because NATS would deliver them here now.

        Without its lease, this leader may have been replaced. NATS then delivers to the new one as well.
        """
        services, reception = self._data.services, self._reception
        return (
            reception is not None
            and reception.active
            and self._ingest.is_reading
            and services.paths.is_only_recorder(self._subject)
            and (self._committer.followers is None or trio.current_time() < services.replicator.lease.until)
        )

    def delay_batch(self) -> None:
        """Have the batch appended after `batch_max_time`, with all messages that have joined it."""

        async def complete() -> None:
            await trio.sleep(self._data.settings.batch_max_time / 1e9)
            self._committer.complete_batch()

        self.spawn(complete)

    def refuse_batch(self, problem: Problem) -> None:
        """Send negative acks for the batch in the sink."""
        self._sink.reason = str(problem)
        self._sink.refuse(self._clock())
        self._data.send_refusals(self._sink)

    def note_failed_append(self, error: Exception) -> None:
        """Refuse the batch that could not be written, and report why."""
        data = self._data
        if self._log.failed is not None:
            problem = log_problem(f"the log failed: {error}", error, Cause.WRITE_FAILED)
            self.refuse_batch(problem)
            data.take_offline(problem)
            return
        problem = log_problem(
            f"the message cannot be written: {error}", error, Cause.WRITE_FAILED, reads=True
        )
        self.refuse_batch(problem)
        if not self._committer.refused_batches:  # log this once, because the disk may be full for a long time
            text = "%s cannot store messages and refuses them until it can; reading continues: %s"
            logger.error(text, data, error)
        self._committer.refused_batches += 1
        data.problems.set(Source.WRITES, problem)

    def note_stored_again(self) -> None:
        """Report that writes work again."""
        refused, self._committer.refused_batches = self._committer.refused_batches, 0
        logger.warning("%s stores messages again; %d batches were refused", self._data, refused)
        self._data.problems.set(Source.WRITES, None)

    async def try_to_write(self) -> None:
        """Write to the disk as a trial, in case no message arrives that would show whether it works."""
        try:
            await trio.to_thread.run_sync(write_trial, self._data.directory)
        except OSError:
            return
        if self._committer.refused_batches:
            self.note_stored_again()

    def bound_waiting_acks(self, enough_in_sync: bool) -> None:
        """Limit the acks that wait. If they wait for the disk, the ingest connection stops reading. If they
        wait because too few replicas are in sync, which may last, they are refused."""
        data, sink = self._data, self._sink
        if not enough_in_sync:
            sink.reason = str(data.problems.get(Source.METADATA) or "")
            sink.refuse_uncommitted(self._clock())
            data.send_refusals(sink)
        else:
            self._ingest.pause_reads(self)

    def append_own(self, builder: BatchBuilder) -> bool:
        """Append records of the server itself, after the messages that have arrived. Returns False if this
        leader stores nothing now. Raises OSError and LogError."""
        self._committer.append()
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
        data, log, count, size = self._data, self._log, builder.count, builder.size
        if data.space is not None and data.space.problem is not None:
            raise OSError(errno.ENOSPC, str(data.space.problem))
        data.active_at = time.monotonic()
        if offset > log.next_offset:
            log.writer.append_gap(offset)
        if count:
            log.writer.append(builder, data.model.leader_epoch)
            builder.reset()
        self._committer.note_appended(count, size)
        self._continue_behind()

    def _continue_behind(self) -> None:
        """Commit what was appended, and give new messages the offsets behind it."""
        self._sink.skip_to(self._log.next_offset)
        self.commit_stored()

    # -- committing --------------------------------------------------------------------------------------

    def commit_stored(self) -> None:
        """Commit what this replica has stored according to the sync policy, and have the rest synced."""
        self._committer.commit_stored()

    def _refuse_waiting(self, reason: str) -> None:
        """Refuse the messages that have been accepted but not acked. The next leader may commit those in the
        log, so their reason does not ask to publish them again."""
        sink = self._sink
        sink.reason = reason
        sink.refuse(self._clock())
        if reason.endswith(PUBLISH_AGAIN):
            sink.reason = reason.removesuffix(PUBLISH_AGAIN) + MAY_BE_STORED
        self._committer.refuse_waiting()
        sink.reason = reason
        self._data.send_refusals(sink)

    # -- callbacks of the log ----------------------------------------------------------------------------

    @property
    def acks_wait(self) -> bool:
        """Whether messages wait for an ack."""
        return self._sink.acks_wait

    def synced(self, offset: int) -> None:
        """Commit what is on disk, if the sync policy demands that."""
        self._committer.synced(offset)
        self._ingest.resume_reads(self)

    def advanced(self) -> None:
        """Commit what the followers have."""
        self._committer.commit(self._log.next_offset)
