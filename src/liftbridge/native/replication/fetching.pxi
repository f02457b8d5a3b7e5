# The steady state of followers: appends the leader's batches, and reports the new position.
#
# `ReplicaFetcher` (broker/replication/fetcher.py) documents the attributes and the invariants. It adds sessions,
# truncation and errors.


cdef class ReplicaFetcherBase:
    """The base of `ReplicaFetcher`: what runs for each message of the leader."""

    cdef readonly PartitionReplicator _server
    cdef readonly ReplicaLog partition
    cdef NatsIntake intake
    cdef readonly Log _log
    cdef LogWriter writer
    cdef DeduplicationState deduplication
    cdef readonly FollowerStateMachineBase machine
    cdef public LinkToLeaderBase link
    cdef public LinkedPartition _linked
    cdef public bint _stopped
    cdef public int64_t _asked_removals_end

    def __init__(
        self, PartitionReplicator server, ReplicaLog partition, NatsIntake intake,
        FollowerStateMachineBase machine not None,
    ):
        self._server = server
        self.partition = partition
        self.intake = intake
        self.machine = machine
        self._log = partition.log
        self.writer = self._log.writer
        self.deduplication = self._log.deduplication

    def receive(self, LeaderMessage message, bytes payload not None) -> None:
        """Handle a message of the leader. An unexpected exception takes only this partition offline."""
        try:
            self._handle(message, payload)
        except Exception as error:
            self.partition.contain("replication", error)

    cpdef _handle(self, LeaderMessage message, bytes payload):
        cdef int64_t leader_start = self.machine.leader_start, copied = self.machine.copied
        action = self.machine.receive(message)
        if isinstance(action, AppendBatchesAction):
            self.append(message, (<AppendBatchesAction> action).count, payload)
        elif action is not NOTHING or not isinstance(message, ReplicationDataMessage):
            self._act(action, message)
        if not self._stopped:
            self.partition.advance(self.machine._high_watermark)
            if self.intake.standby is not None:
                self.intake.committed()
            if self.machine.copied != copied:
                self.partition.set_copied(self.machine.copied)
            if self.machine.leader_start > leader_start:
                self.partition.notify_cleaner()

    cdef append(self, ReplicationDataMessage message, int64_t count, bytes payload):
        try:
            received = parse_batches(message.batches, payload)
        except ValueError as error:
            self._reject(str(error))
            return
        try:
            self.writer.append_batches(received, count)
        except (OSError, LogError) as error:
            self._report_failed_append(error)
            return
        finally:  # after an error, some of the batches may be in the log
            if self.intake.standby is not None and not self._stopped:
                self.intake.appended(received, count)
        self._server.other_appends += 1
        self.machine.on_appended()
        if self.deduplication.unsaved_removals_end > self._asked_removals_end:
            self._copy_producers()
        if not self.partition.acks_need_sync:
            self.report_progress()
        self.partition.request_sync(self._log)

    def synced(self, offset) -> None:
        """Report the end of a sync to the leader."""
        self.report_progress()

    cdef report_progress(self):
        self._send(self.machine.changed_position())

    cpdef _send(self, FetchPosition fetch):
        """Send a fetch position, if there is one and the leader is connected."""
        if fetch is not None and self.link is not None:
            self.link.send(self._linked, fetch)

    # -- for the subclass to define

    def _act(self, action, message):
        """Carry out an action of `machine` other than an append."""
        raise NotImplementedError

    def _reject(self, reason):
        """Handle batches that are invalid, and were not appended."""
        raise NotImplementedError

    def _report_failed_append(self, error):
        """Handle an OSError or LogError of an append, after which some of the batches may be in the log."""
        raise NotImplementedError

    def _copy_producers(self):
        """Ask the leader for the producers of the messages that it has removed."""
        raise NotImplementedError


cdef object parse_batches(tuple batches, bytes payload):
    """Return the `ReceivedBatches` in `payload`. Raises ValueError if they differ from their descriptions."""
    cdef BatchInfo batch = batches[0]
    cdef bint matches
    received = ReceivedBatches(payload, batch.first)
    matches = len(received) == len(batches)
    for number, batch in enumerate(batches):
        matches = matches and received[number] == (batch.first, batch.next_offset, batch.epoch, batch.size)
    if not matches:
        raise ValueError("the batches are not those that were announced in the message header")
    return received
