# The steady state of leaders: sends new batches and high watermarks, and commits what the followers report.
#
# Partitions queue up on their links during a read cycle. At its end, each link sends the batches of all of them in one
# frame. The subclasses in broker/replication/followers.py document the attributes, and handle what may have to wait:
# followers that are catching up, reads from the disk, and errors.
#
# Invariants:
# - A link sends inline only while its task sleeps, so the two never share a turn.
# - A batch that is sent in pieces counts as sent only with its last one, so it can be given up at any time before.
# - An unexpected exception takes only its partition offline.

cdef enum:
    MAX_INLINE_TURNS = 512  # the link's task continues with further partitions, after other tasks have run
    NEEDS_TASK = -2  # in place of a size: only the link's task can send these batches
    NO_WATERMARK_SENT = -2  # lower than the high watermark of an empty log


cdef class PartitionFollowerTrackerBase
cdef class BatchSenderBase


@cython.final
cdef class FetchSession:
    """The latest fetch session of a partition on one link. It is the `fetch_session` of `partition`."""

    cdef readonly PartitionFollowerTrackerBase followers
    cdef readonly BatchSenderBase sender
    cdef readonly LinkedPartition partition
    cdef readonly int64_t number
    cdef int64_t sent_high_watermark, sent_log_start, sent_copied


@cython.final
cdef class SplitBatch:
    """A result of `read_batches` that is being sent in pieces, and where the follower's log ends before it."""

    cdef FetchSession session
    cdef bytes payload
    cdef list described
    cdef int64_t offset, epoch
    cdef int64_t sent  # bytes of `payload`


cdef class LedPartitionRegistryBase:
    """The base of `LedPartitionRegistry`: the links that have something to send in this read cycle."""

    cdef readonly PartitionLeaderLease lease
    cdef ReadCycle read_cycle
    cdef readonly object now
    cdef public int64_t appended_bytes
    cdef readonly dict _awaiting_lease
    cdef dict due

    def __init__(self, PartitionLeaderLease lease, ReadCycle read_cycle, now):
        self.lease = lease
        self.read_cycle = read_cycle
        self.now = now
        self.due = {}
        self._awaiting_lease = {}

    def send_due(self) -> None:
        """Let the links send. They share their reads, because the followers of a partition need the same batches."""
        cdef BatchSenderBase sender
        cdef dict due = self.due, reads = {}
        self.due = {}
        try:
            for sender in list(due):
                if not sender.task_sleeps or (sender.send_ready(reads) is None and not sender.can_send()):
                    del due[sender]
        finally:  # also after an exception, which must not stall the other links
            for sender in due:
                sender.wake_task()

    # -- for the subclass to define

    def check_isr(self, followers):
        """Check soon whether the ISR has to change for a partition's `PartitionFollowerTrackerBase`."""
        raise NotImplementedError


cdef class BatchSenderBase:
    """The base of `BatchSender`: sends the batches of all partitions on one link, if that needs no waiting."""

    cdef readonly LinkToFollowerBase link
    cdef readonly LedPartitionRegistryBase _led
    cdef readonly CatchUpWindow window
    cdef readonly dict held_back
    cdef public bint task_sleeps
    cdef dict unsent_watermarks  # the partitions whose new high watermark waits for the next frame
    cdef SplitBatch split  # that of `link.turns.splitter`, or None

    def __init__(self, LinkToFollowerBase link not None, LedPartitionRegistryBase led not None, CatchUpWindow window):
        self.link = link
        self._led = led
        self.window = window
        self.held_back = {}
        self.unsent_watermarks = {}

    def on_fetch(self, LinkedPartition partition, FetchPosition fetch) -> None:
        cdef FetchSession session = partition.fetch_session
        if session is None or fetch.leader_epoch > session.followers.machine.epoch:
            self.on_first_fetch(partition, fetch)
        else:
            session.followers.on_fetch(self, partition, fetch)
        if self.held_back and not self.link.turns.has_backlog and self.is_catch_up_due():
            self.wake_task()

    cpdef send_soon(self):
        """Send the queued partitions, if possible: at the end of the read cycle, or else from the link's task."""
        if self.can_send():
            if self._led.due or self._led.read_cycle.before_end(self._led.send_due):
                self._led.due[self] = None
            else:
                self.wake_task()

    cdef delay_watermark(self, LinkedPartition partition):
        """Send a partition's high watermark with the next batches, or as soon as the poller is idle."""
        self.unsent_watermarks[partition] = None
        if len(self.unsent_watermarks) == 1:
            self._led.read_cycle.when_idle(self.send_watermarks)

    def send_watermarks(self) -> None:
        self.offer_watermarks()
        self.send_soon()

    cdef offer_watermarks(self):
        for partition in self.unsent_watermarks:
            self.link.turns.offer(partition)
        self.unsent_watermarks.clear()

    cpdef bint can_send(self) except -1:
        """Whether a partition is queued, and the link has both credit and room for it."""
        return self.link.turns.is_ready() and not self.link.link_output.queue

    cpdef tuple send_ready(self, dict reads):
        """Serve the queued partitions that need not wait. Returns the turn of the first one that does, or None."""
        cdef tuple turn
        if self.can_send():
            self.offer_watermarks()
        for _ in range(MAX_INLINE_TURNS):
            if not self.can_send():
                break
            turn = self.link.turns.next()
            if not self.take_turn(turn[0], turn[1], reads):
                return turn
        self.link.probe(self._led.now)
        return None

    cdef bint take_turn(self, key, int64_t size, dict reads) except -1:
        """Send about `size` bytes for a partition or for BACKLOG. Returns False if only the task can do so."""
        cdef CreditScheduler turns = self.link.turns
        cdef FetchSession session
        cdef int64_t sent
        if key is backlog_key:
            if self.split is None:
                return False
            turns.sent(key, self.send_piece(size), True)
        elif (session := (<LinkedPartition> key).fetch_session) is None:
            turns.remove(key)
        elif key is turns.splitter:
            sent = self.send_piece(size)
            turns.sent(key, sent, session.followers.has_more(session))
        elif self.link.broker not in session.followers.machine.isr.committed:
            turns.remove(key)
            self.hold_back(key)
        else:
            sent = session.followers.send_at_once(session, size, reads)
            if sent == NEEDS_TASK:
                return False
            turns.sent(key, sent, session.followers.has_more(session))
        return True

    cdef hold_back(self, LinkedPartition partition):
        if self.task_sleeps and not self.held_back:
            self.wake_task()
        self.held_back[partition] = None

    cpdef bint is_splitting(self, FetchSession session) except -1:
        """Whether a batch of this session is being sent in pieces."""
        return self.split is not None and self.split.session is session

    cdef begin_split(self, FetchSession session, FollowerProgress progress, bytes payload, list described):
        """Let later turns send batches in pieces, or let their partition wait if the link is splitting others."""
        if self.split is not None:
            self.link.turns.defer(session.partition)
            return
        self.split = SplitBatch.__new__(SplitBatch)
        self.split.session = session
        self.split.payload = payload
        self.split.described = described
        self.split.offset = progress.sent_offset
        self.split.epoch = progress.sent_epoch
        self.link.turns.splitter = backlog_key if self.link.turns.turn is backlog_key else session.partition
        self.link.turns.offer(self.link.turns.splitter)

    cdef end_split(self):
        self.split = self.link.turns.splitter = None

    cdef int64_t send_piece(self, int64_t size) except -1:
        """Send up to `size` further bytes of the split batch, and return how many."""
        cdef SplitBatch split = self.split
        cdef PartitionFollowerTrackerBase followers = split.session.followers
        cdef FollowerProgress progress = followers.sendable(split.session)
        cdef int64_t start = split.sent
        if progress is None or progress.sent_offset != split.offset or progress.sent_epoch != split.epoch:
            self.end_split()
            return 0
        if start + size < len(split.payload):
            split.sent += size
            return self.link.send_piece(start, split.payload[start:split.sent])
        self.end_split()
        try:
            return followers.send_data(split.session, split.payload[start:], split.described)
        except Exception as error:
            followers.partition.contain("replication", error)
            return 0

    # -- for the subclass to define

    def wake_task(self):
        """Wake the link's task, and clear `task_sleeps`."""
        raise NotImplementedError

    def is_catch_up_due(self):
        """Return whether the partitions in `held_back` may send again."""
        raise NotImplementedError

    def on_first_fetch(self, partition, fetch):
        """Handle a fetch position for which this link has no session in that leader epoch."""
        raise NotImplementedError

    def on_forgotten(self, partition):
        """Handle the end of a partition on this link. `LinkToFollowerBase` calls this."""
        raise NotImplementedError


cdef class PartitionFollowerTrackerBase:
    """The base of `PartitionFollowerTracker`: the fetch sessions and commits of one partition in one leader epoch."""

    cdef readonly LedPartitionRegistryBase _led
    cdef readonly LeaderStateMachineBase machine
    cdef readonly ReplicaLog partition
    cdef readonly object key
    cdef LogReader reader
    cdef readonly dict _sessions  # by `BatchSenderBase`

    def __init__(
        self, LedPartitionRegistryBase led not None, ReplicaLog partition, LogReader reader, key,
        LeaderStateMachineBase machine not None,
    ):
        self._led = led
        self.partition = partition
        self.key = key
        self.machine = machine
        self.reader = reader
        self._sessions = {}

    def appended(self, int64_t size) -> None:
        """Send newly appended batches of `size` bytes to the followers without waiting for the local sync."""
        self._led.appended_bytes += size
        self.offer()

    cpdef offer(self):
        """Queue the partition on the link to each of its followers."""
        cdef FetchSession session
        for session in self._sessions.values():
            session.sender.link.turns.offer(session.partition)
            session.sender.send_soon()

    cpdef bint has_more(self, FetchSession session) except -1:
        """Whether the log has batches that have yet to be sent in a session."""
        return self.sendable(session) is not None and self.machine.has_more(session.sender.link.broker)

    cdef FollowerProgress sendable(self, FetchSession session):
        cdef FollowerProgress progress = self.machine._verified(session.sender.link.broker)
        return progress if progress is not None and progress.session == session.number else None

    cdef int64_t send_at_once(self, FetchSession session, int64_t size, dict reads) except -1:
        """Send about `size` bytes of batches and return their size, or NEEDS_TASK."""
        cdef FollowerProgress progress = self.sendable(session)
        if progress is None:
            return 0
        place = self, progress.sent_offset, progress.sent_epoch
        try:
            if (read := reads.get(place)) is None or len(read[0]) > size and len(read[1]) > 1:
                read = reads[place] = self.reader.read_batches(progress.sent_offset, progress.sent_epoch, size, True)
            return self.send_batches(session, read[0], read[1])
        except (OSError, LogError):
            return NEEDS_TASK  # the task repeats the read and handles the error
        except Exception as error:
            self.partition.contain("replication", error)
            return 0

    cpdef int64_t send_batches(self, FetchSession session, bytes payload, list described) except -1:
        """Send the result of `read_batches`, and return its size, or 0 if it is left to later turns."""
        cdef FollowerProgress progress
        if len(payload) <= session.sender.link.max_whole:
            return self.send_data(session, payload, described)
        if (progress := self.sendable(session)) is not None and session.partition.fetch_session is session:
            session.sender.begin_split(session, progress, payload, described)
        return 0

    cdef int64_t send_data(self, FetchSession session, bytes payload, list described) except -1:
        """Send a data message, and return the size of `payload`. An empty one is sent if an offset has changed."""
        cdef LinkToFollowerBase link = session.sender.link
        cdef ReplicationDataMessage data = self.machine.data(
            link.broker, session.number, [BatchInfo(*fields) for fields in described]
        )
        if data is None:
            return 0
        if link.sends_copied:
            data.copied = self.partition.copied
        if not described and (data.high_watermark, data.log_start, data.copied) == (
            session.sent_high_watermark, session.sent_log_start, session.sent_copied
        ):
            return 0
        session.sent_copied = data.copied
        session.sent_high_watermark = data.high_watermark
        session.sent_log_start = data.log_start
        return link.send_data(session.partition, data, payload)

    def commit(self) -> HighestAckableOffsets:
        """Advance the high watermark after a local append or sync, and return the highest ackable offsets."""
        cdef int64_t before = self.machine.high_watermark
        cdef double now = self._led.now()
        if self.machine.commit() != before:
            self.delay_watermark()
        if now >= self._led.lease.until:
            # The lease from the controller has expired. Acks are still safe if every replica that could be elected has
            # recently followed this leader, so refresh when each follower was last seen.
            self.record_live_links()
            if self.role().acks_wait:
                self._led._awaiting_lease[self] = None
        return self.machine.acks(self._led.lease, now)

    def round_trip(self) -> float:
        """Return the seconds that a commit needs only for the distance to the farthest in-sync follower."""
        cdef BatchSenderBase sender
        cdef double seconds = 0
        for sender in self._sessions:
            if sender.link.round_trip > seconds and sender.link.broker in self.machine.isr.maximal:
                seconds = sender.link.round_trip
        return seconds

    cdef inline ReplicaRole role(self):
        return self.partition.role

    cdef delay_watermark(self):
        cdef FetchSession session
        for session in self._sessions.values():
            session.sender.delay_watermark(session.partition)

    cpdef on_fetch(self, BatchSenderBase sender, LinkedPartition partition, FetchPosition fetch):
        """Handle a fetch position that has arrived on a link."""
        try:
            self.handle_fetch(sender, partition, fetch)
        except Exception as error:
            self.partition.contain("replication", error)

    cdef handle_fetch(self, BatchSenderBase sender, LinkedPartition partition, FetchPosition fetch):
        cdef int64_t before = self.machine.high_watermark
        cdef double now = self._led.now()
        cdef FetchSession session = self._sessions.get(sender)
        cdef bint begins = session is None or session.number != fetch.session
        cdef LeaderMessage answer = self.machine.handle_fetch(fetch, now)
        if begins:
            self.begin_session(sender, partition, fetch.session)
        elif sender.window.size:
            sender.window.confirm(self.key, fetch.next_offset)
        if begins or not isinstance(answer, FetchAcceptedResponse):
            sender.link.send(partition, answer)
        if isinstance(answer, FetchAcceptedResponse):
            if begins or self.machine.has_more(fetch.broker):
                sender.link.turns.offer(partition)
                sender.send_soon()
            if begins or fetch.broker not in self.machine.isr.committed:
                self._led.check_isr(self)
            self._moved(before, now)

    cdef begin_session(self, BatchSenderBase sender, LinkedPartition partition, int64_t number):
        cdef FetchSession session = FetchSession.__new__(FetchSession)
        self.end_session(sender)
        session.followers = self
        session.sender = sender
        session.partition = partition
        session.number = number
        session.sent_high_watermark = NO_WATERMARK_SENT
        self._sessions[sender] = partition.fetch_session = session

    cpdef FetchSession end_session(self, BatchSenderBase sender):
        """Remove and return the fetch session on a link, or None if there is none."""
        cdef FetchSession session = self._sessions.pop(sender, None)
        if session is not None:
            session.partition.fetch_session = None
            sender.window.forget(self.key)
            if sender.is_splitting(session):
                sender.end_split()
                sender.send_soon()  # other partitions may have waited for it
        return session

    cpdef _moved(self, int64_t before, double now):
        """Propagate the high watermark if it has advanced from `before`, and send any acks that are now due."""
        cdef bint lacks_lease = now >= self._led.lease.until or self in self._led._awaiting_lease
        if self.machine.high_watermark != before:
            self.delay_watermark()
        role = self.role()
        if self.machine.high_watermark > self.partition.high_watermark or (lacks_lease and role.acks_wait):
            role.commit_replicated()

    # -- for the subclass to define

    def record_live_links(self):
        """Tell `machine` until when each follower is known to have followed, according to its link."""
        raise NotImplementedError
