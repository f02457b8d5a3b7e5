# The two ends of a data link, which decode each message in the read cycle that receives it (broker/peers/data.py).
#
# Invariants:
# - Messages are handled in order, and never wait for a partition, so a slow disk delays no heartbeat.
# - A violation of the protocol raises CodecError, and the link must then be closed.

cdef enum:
    # The work that `handle` reports for a record that needs Python, compared with 1 for the others.
    SESSION_WORK = 8


cdef class LinkToLeaderBase:
    """The base of `LinkToLeader`: the follower's end. It passes each message to its partition's `receiver`.

    Arguments:
        window: the credit that the leader begins with, in bytes.
        max_payload: the maximum size of the batches of one message.
    """

    cdef LinkOutput link_output
    cdef FollowerCodec codec
    cdef FlowCreditReturner receipts
    cdef int64_t max_payload
    cdef LeaderUpdate announced  # the message that describes the next one, which is a payload

    def __init__(self, LinkOutput output not None, int64_t window, int64_t max_payload):
        self.link_output = output
        self.max_payload = max_payload
        self.codec = FollowerCodec()
        self.receipts = FlowCreditReturner(window)

    cpdef send(self, LinkedPartition partition, FetchPosition fetch):
        """Send a partition's fetch position, together with the other reports of this read cycle."""
        self.link_output.add_record(self.codec.fetch(partition, fetch))
        self.return_credit()

    def forget(self, LinkedPartition partition not None) -> None:
        """Stop using the link for a partition. Messages that still arrive for it are dropped."""
        self.link_output.add_record(self.codec.forget(partition))

    cpdef return_credit(self):
        """Return the credit for all batches that were appended or dropped."""
        cdef int64_t granted = self.receipts.grant()
        if granted:
            self.link_output.add_record(self.codec.grant(granted))

    def handle(self, bytes message not None) -> int:
        """Handle a message of the leader, and return how much work that was."""
        cdef LeaderUpdate update = self.announced
        cdef LinkedPartition partition
        cdef Py_ssize_t work = 0
        if update is not None:
            self.announced = None
            if len(message) != update.payload:
                raise CodecError(f"received {len(message)} bytes of batches where {update.payload} were announced")
        else:
            update = self.codec.decode(message)
            if update.payload > self.max_payload:
                raise CodecError(f"a leader sends {update.payload} bytes at once, more than {self.max_payload}")
            if update.payload:
                self.announced = update
                return 0
        described = update.messages[-1][1] if update.has_receiver else None
        for partition, item in update.messages:
            work += 1 if isinstance(item, ReplicationDataMessage) else SESSION_WORK
            if partition.is_declared:
                partition.receiver.receive(item, message if item is described else b"")
        if update.clock is not None:
            self.link_output.add_record(self.codec.clock(update.clock))
        if self.receipts.dealt_with(update.payload):
            self.return_credit()
        return work


cdef class LinkToFollowerBase:
    """The base of `LinkToFollower`: the leader's end.

    Attributes:
        broker: the id of the server that hosts the followers.
        receiver: handles the messages of the followers.
        turns: the remaining credit, and the round-robin order in which partitions may send.
        followed_at: the latest time, on this server's Trio clock, at which the other server is known to have been
            following all partitions that it has announced on this link. Initially NEVER.
    """

    cdef readonly str broker
    cdef public FetchReceiver receiver
    cdef readonly CreditScheduler turns
    cdef readonly double followed_at, sent_clock
    cdef LinkOutput link_output
    cdef LeaderCodec codec
    cdef int64_t in_flight  # bytes sent for which the follower has not returned credit yet

    def __init__(self, LinkOutput output not None, str broker not None, int64_t window, int64_t quantum):
        self.link_output = output
        self.broker = broker
        self.codec = LeaderCodec(broker)
        self.turns = CreditScheduler(window, quantum)
        self.followed_at = self.sent_clock = -INFINITY

    cpdef send(self, LinkedPartition partition, LeaderMessage answer):
        """Send the response to a fetch position, unless the follower has forgotten the partition."""
        self.link_output.add_record(self.codec.answer(partition, answer))

    cpdef int64_t send_data(self, LinkedPartition partition, ReplicationDataMessage data, bytes payload) except -1:
        """Send a message with its batches, unless the follower has forgotten the partition.

        Returns the size of the batches that were sent, which the caller must report to `turns`.
        """
        if not partition.is_declared:
            return 0
        self.link_output.add_record(self.codec.data(partition, data))
        if payload:
            self.link_output.add_message(payload)
            self.in_flight += len(payload)
        return len(payload)

    def send_clock(self, double now) -> None:
        """Send a timestamp for the follower to echo."""
        self.sent_clock = now
        self.link_output.add_record(self.codec.clock(now))

    def handle(self, bytes message not None) -> int:
        """Handle a message of the follower, and return how much work that was."""
        cdef FollowerUpdate update = self.codec.decode(message)
        cdef LinkedPartition partition
        cdef Py_ssize_t work = 0
        if update.granted > self.in_flight:
            raise CodecError(f"a follower returns {update.granted} bytes of credit for data that it was never sent")
        self.in_flight -= update.granted
        self.turns.grant(update.granted)
        for partition, fetch in update.fetches:
            work += 1 if fetch is not None and partition.fetch_session is not None else SESSION_WORK
            if fetch is None:
                self.turns.remove(partition)
                self.receiver.on_forgotten(partition)
            elif partition.is_declared:
                self.receiver.on_fetch(partition, fetch)
        # Only now, because the echo says nothing about the partitions that were forgotten before it.
        if update.clock is not None and update.clock > self.followed_at:
            self.followed_at = min(<double> update.clock, self.sent_clock)
        if update.granted:
            self.receiver.send_soon()
        return work
