# Appends the batches of a leader, commits them, and sends their acks. `BatchCommitter.step` has that sequence.
#
# With many partitions, nearly every message is a batch of its own, so this is in C. Everything that is rare, such as
# errors and changes of the leadership, is in `LeaderRole` (broker/partitions/replica/leader_role.py).
#
# Invariants:
# - After `ended` is set, nothing is appended.
# - Only `step` sends positive acks and moves the high watermark of a leader. It sends an ack only when its ack policy
#   and the sync policy are satisfied.
# - Each commit serves or wakes the subscribers that wait for it (`commit_waiters.py`), before it sends the acks.
#
# Uses: bytes, gathering, pending_records, partition, progress

ctypedef object HighestAckableOffsets  # liftbridge.native._replication.HighestAckableOffsets
ctypedef object IngestConnection  # liftbridge.broker.partitions.intake.ingest.IngestConnection
ctypedef object LeaderRole  # liftbridge.broker.partitions.replica.leader_role.LeaderRole
ctypedef object LeaderStateMachine  # liftbridge.core.replication.leader.LeaderStateMachine
ctypedef object NatsIntake  # liftbridge.broker.partitions.intake.nats_intake.NatsIntake
ctypedef object PartitionFollowerTracker  # liftbridge.broker.replication.followers.PartitionFollowerTracker

cdef enum:
    # The maximum size of a partition's pending acks. Beyond it, the leader role pauses reading or sends negative acks.
    # Partitions with too few in-sync replicas share this limit, because their acks may wait indefinitely.
    MAX_PENDING_ACK_BYTES = 33554432

cdef struct CommitLimits:
    int64_t high_watermark
    int64_t leader_end, all_end  # the messages below these offsets may be acked, by ack policy


@cython.final
cdef class BatchCommitter:
    """The data path of a partition leader: it owns the sink, appends its batches, commits them and releases acks.

    `clock` returns ns since the epoch.
    """

    cdef LeaderRole role
    cdef NatsIntake intake
    cdef ReplicaLogBase replica
    cdef LogWriterBase log
    cdef readonly PartitionSink sink
    cdef public PartitionFollowerTracker followers  # the other replicas, or None if there are none
    cdef readonly bint ended  # whether this leader has stopped storing messages
    cdef int64_t blocked_ack_bytes  # its part of `IngestConnection.blocked_ack_bytes`
    cdef public uint64_t refused_batches  # how many batches in a row could not be written
    cdef BatchGatherer gatherer
    cdef bint batch_waits  # whether the role's timer or the next commit will call `append`
    cdef bint has_timer  # whether that is the timer
    cdef DiskSpaceMonitorBase space  # None if the free space does not matter
    cdef IngestConnection ingest
    cdef object clock
    # The metadata objects that were last read, and the values derived from them.
    cdef PartitionRecord metadata
    cdef object stream
    cdef uint64_t epoch
    cdef bint enough_in_sync
    # Ack latency is sampled for one batch at a time, from the socket read that received it until its last ack.
    cdef DurationHistogram ack_latency
    cdef int64_t timed_end  # the offset after the timed batch, or 0 if none is being timed
    cdef double timed_since
    cdef bint timed_commit  # whether the timed batch has acks that wait for the commit

    def __init__(
        self, LeaderRole role, ReplicaLogBase replica not None, NatsIntake intake, *, LogWriterBase log not None,
        DiskSpaceMonitorBase space, IngestConnection ingest, clock,
    ):
        self.role = role
        self.intake = intake
        self.replica = replica
        self.log = log
        self.space = space
        self.ingest = ingest
        self.clock = clock
        self.ack_latency = ingest.ack_latency
        self.gatherer = BatchGatherer()

    def open_sink(self) -> PartitionSink:
        """Create the sink, which continues at the end of the log. Call this before any other method."""
        self.sink = self.replica.make_sink(self)
        return self.sink

    cdef inline int read_metadata(self) except -1:
        """Refresh the values derived from metadata. Metadata is immutable, so comparing identities detects a change."""
        cdef ReplicaLogBase replica = self.replica
        if replica.metadata is not self.metadata or replica.stream is not self.stream:
            self.epoch = replica.metadata.leader_epoch
            self.enough_in_sync = self.role.has_enough_in_sync()
            self.metadata = replica.metadata
            self.stream = replica.stream
        return 0

    def end(self) -> None:
        """Stop storing messages."""
        self.ended = True
        self.count_blocked_acks()

    def admits(self) -> bool:
        """Return whether publish calls may add messages to the sink directly."""
        return not self.ended and self.intake.admits_calls

    def on_messages(self) -> None:
        """Append the messages in the sink, unless the batch waits for more. This is called after each read."""
        cdef PendingRecords records = self.sink.records
        cdef double delay
        self.replica.active_at = time.monotonic()
        self.sink.counts.update_rates(self.replica.active_at)
        try:
            delay = self.replica.batch_seconds or self.gatherer.delay(records.builder.count, self.replica.active_at)
            if records.is_full():
                self.append()
            elif not self.replica.batch_seconds and self.may_wait_for_commit():
                self.batch_waits = True
            elif not delay:
                self.append()
            elif not self.has_timer:
                self.batch_waits = self.has_timer = True
                self.role.delay_batch(delay)
            self.send_refusals()
        except Exception as error:  # the caller reads for many partitions
            self.replica.contain("append", error)
        bytes_clear(&self.sink.headers)

    cdef bint may_wait_for_commit(self) except -1:
        """Return whether the batch should grow until the previous one is committed (gathering.pxi).

        This wait has no deadline. It is therefore only for messages whose acks need that commit too, and that their
        lanes send again if this leader fails.
        """
        cdef PartitionSink sink = self.sink
        self.read_metadata()
        return (
            self.gatherer.keeps_one_in_flight() and self.replica.high_watermark + 1 < self.log.next_offset()
            and self.enough_in_sync and sink.records.builder.count and not sink.records.has_no_ack
            and 0 < sink.acks.parts.waiting == sink.acks.count() and not sink.acks.parts.awaiting_sync
        )

    def complete_batch(self) -> None:
        """Append the batch that waits for more messages, if there is one."""
        if self.batch_waits:
            self.append()
            self.send_refusals()

    cdef inline int send_refusals(self) except -1:
        if self.sink.acks.encoder.refused.length:
            self.replica.send_refusals(self.sink)
        return 0

    cpdef int append(self) except -1:
        """Append the batch in the sink. It is committed according to the sync policy."""
        if self.ended:
            return 0
        self.batch_waits = False
        if self.has_timer:
            self.has_timer = False
            self.role.cancel_delay()
        if self.sink.records.builder.count:
            return self.step(True)
        return self.commit_stored() if self.sink.acks.count() else 0  # for duplicates, and for conflicts

    cpdef int commit(self) except -1:
        """Commit the messages that have become durable enough, such as after the report of a follower."""
        return self.step(False)

    cpdef int commit_stored(self) except -1:
        """Like `commit`, and request a sync if any messages are unsynced."""
        self.step(False)
        if self.log.synced_offset < self.log.next_offset():
            self.replica.request_sync_of(self.log)
        return 0

    def synced(self, offset) -> None:
        """Commit the messages that were waiting for a sync, and resume reading from NATS."""
        if self.replica.acks_need_sync:
            self.step(False)
        if self.ingest.paused_by:
            self.ingest.resume_reads(self.role)

    cdef int step(self, bint appends) except -1:
        """Take the partition's messages as far as they can go now.

        Each event of a leader ends here: a new batch (with `appends`), the end of a sync, and the report of a follower.
        """
        cdef int64_t count = self.sink.records.builder.count if appends else 0, size = self.sink.records.builder.length
        cdef CommitLimits limits
        if appends:
            # 1. Append the batch to the log.
            if not self.write_batch():
                return 0
            # 2. Send it to the followers, and sync it meanwhile. Both report back with another step.
            self.count_appended(count, size)
            self.replica.request_sync_of(self.log)
        if not (appends and self.replica.acks_need_sync):
            # 3. Commit what all in-sync replicas have.
            limits = self.find_limits()
            self.replica.commit_times.record(limits.high_watermark + 1, wall_clock())
            # 4. Deliver it to the readers that wait at the end of the partition.
            self.replica.advance(limits.high_watermark)
            # 5. Ack it.
            self.send_acks(limits)
        # 6. Decide how long the next batch gathers messages.
        if appends:
            self.gatherer.appended(count, self.sink.acks.count(), time.monotonic())
            return self.bound_waiting_acks()
        if self.batch_waits and not self.has_timer and not self.may_wait_for_commit():
            self.complete_batch()
        return 0

    cdef bint write_batch(self) except -1:
        """Write the batch in the sink to the log and return True, or refuse its messages and return False."""
        cdef PartitionSink sink = self.sink
        cdef int64_t end = sink.records.builder.count
        if self.space is not None and self.space.problem is not None:
            self.role.refuse_batch(str(self.space.problem))
            return False
        self.read_metadata()
        self.replica._received.record(sink.records.builder.max_timestamp)
        try:
            end += self.log.append(sink.records.builder, self.epoch)
        except Exception as error:
            self.role.refuse_failed_batch(error)
            return False
        if self.refused_batches:
            self.role.report_writes_restored()
        sink.appended(end)
        if sink.acks.count():
            self.ingest.acks_awaited = True
            self.ingest.batch_count += 1
            self.gatherer.record_batch_number(self.ingest.batch_count)
            if not self.timed_end:
                self.timed_end = end
                self.timed_since = self.replica.active_at
                self.timed_commit = sink.acks.commit.data.length > 0 or len(sink.acks.parts.awaiting_commit) > 0
                self.gatherer.set_round_trip(0 if self.followers is None else self.followers.round_trip())
        return True

    cpdef int count_appended(self, int64_t count, int64_t size) except -1:
        """Count appended messages and bytes in the replica's statistics, and notify the followers."""
        if count:
            self.replica.stored.add(count, size, self.replica.active_at)
        if self.followers is not None:
            self.followers.appended(size)
        if self.space is not None:
            self.space.stored(size)
        return 0

    cdef CommitLimits find_limits(self) except *:
        """Return how far the sync policy and the ISR let the high watermark and the acks advance."""
        cdef int64_t stored, high_watermark
        cdef HighestAckableOffsets ackable
        cdef LeaderStateMachine machine
        if self.followers is not None:
            ackable = self.followers.commit()
            machine = self.followers.machine
            return CommitLimits(machine.high_watermark, <int64_t> ackable.leader + 1, <int64_t> ackable.all + 1)
        self.read_metadata()
        stored = self.log.synced_offset if self.replica.acks_need_sync else self.log.next_offset()
        high_watermark = stored - 1 if self.enough_in_sync else self.replica.high_watermark
        return CommitLimits(high_watermark, stored, high_watermark + 1)

    cdef int send_acks(self, CommitLimits limits) except -1:
        cdef bytes released
        cdef size_t publishers = self.sink.acks.count()
        cdef bint timed
        if publishers:
            released = self.sink.acks.release(limits.leader_end, limits.all_end, self.clock())
            if released:
                self.replica.send_acks(released)
            self.send_refusals()
        self.count_blocked_acks()
        timed = 0 < self.timed_end <= (limits.all_end if self.timed_commit else limits.leader_end)
        if timed:
            self.timed_end = 0
        if self.sink.acks.count() < publishers:
            self.pace_next_batch(publishers, timed)
        return 0

    cdef int bound_waiting_acks(self) except -1:
        if (
            self.count_blocked_acks() > MAX_PENDING_ACK_BYTES
            or self.sink.acks.leader.data.length + self.sink.acks.commit.data.length > MAX_PENDING_ACK_BYTES
        ):
            self.role.bound_waiting_acks(self.enough_in_sync)
            self.count_blocked_acks()
        return 0

    cdef int64_t count_blocked_acks(self) except -1:
        """Update the server's total of the acks that wait for a larger ISR. Return it if this partition has any."""
        cdef int64_t size = 0
        if not (self.enough_in_sync or self.ended):
            size = self.sink.acks.commit.data.length + self.sink.acks.parts.memory()
        if size != self.blocked_ack_bytes:
            self.ingest.blocked_ack_bytes += size - self.blocked_ack_bytes
            self.blocked_ack_bytes = size
        return self.ingest.blocked_ack_bytes if size else 0

    cdef int pace_next_batch(self, size_t publishers, bint is_timed) except -1:
        cdef double delay, now = time.monotonic()
        if is_timed:
            self.ack_latency.record(now - self.timed_since)
            self.gatherer.measured(now - self.timed_since)
        self.gatherer.acked(publishers, now)
        if self.has_timer and not self.replica.batch_seconds:
            delay = self.gatherer.delay(self.sink.records.builder.count, now)
            if delay:
                self.role.delay_batch(delay)
            else:
                self.complete_batch()
        return 0

    def refuse_waiting(self) -> None:
        """Replace all pending acks with negative acks that carry the sink's `refusal`."""
        self.timed_end = 0
        self.sink.refuse_waiting(self.clock())
