# The two ends of a data link, which decode each message in the read cycle that receives it (broker/peers/data.py).
#
# Invariants:
# - Messages are handled in order, and never wait for a partition, so a slow disk delays no heartbeat.
# - A violation of the protocol raises CodecError, and the link must then be closed.

cdef enum:
    # The work that `handle` reports for a record that needs Python, compared with 1 for the others.
    SESSION_WORK = 8
    # A link that does not fill its window still measures it, with a mark after this many bytes and PROBE_SECONDS.
    PROBE_BYTES = 8192

cdef double PROBE_SECONDS = 0.025


cdef class LinkToLeaderBase:
    """The base of `LinkToLeader`: the follower's end. It passes each message to its partition's `receiver`.

    Arguments:
        max_payload: the maximum size of the batches of one message.
    """

    cdef LinkOutput link_output
    cdef FollowerCodec codec
    cdef int64_t max_payload
    cdef LeaderUpdate announced  # the message that describes the next one, which is a payload
    cdef bytearray pieces  # the beginning of a payload

    def __init__(self, LinkOutput output not None, int64_t max_payload):
        self.link_output = output
        self.max_payload = max_payload
        self.codec = FollowerCodec()
        self.pieces = bytearray()

    cpdef send(self, LinkedPartition partition, FetchPosition fetch):
        """Send a partition's fetch position, together with the other reports of this read cycle."""
        self.link_output.add_record(self.codec.fetch(partition, fetch))

    def forget(self, LinkedPartition partition not None) -> None:
        """Stop using the link for a partition. Messages that still arrive for it are dropped."""
        self.link_output.add_record(self.codec.forget(partition))

    def handle(self, bytes message not None) -> int:
        """Handle a message of the leader, and return how much work that was."""
        cdef LeaderUpdate update = self.announced
        cdef LinkedPartition partition
        cdef Py_ssize_t work = 0
        if update is not None:
            self.announced = None
            if update.piece_start is None and self.pieces and len(message) < update.payload:
                message = b"".join((self.pieces, message))
                self.pieces = bytearray()
            if len(message) != update.payload:
                raise CodecError(f"received {len(message)} bytes of batches where {update.payload} were announced")
            if update.piece_start is not None:
                self.add_piece(update.piece_start, message)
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
        return work

    cdef add_piece(self, int64_t start, bytes piece):
        if not start:
            self.pieces = bytearray()  # the leader may have given up the previous batch
        if start != len(self.pieces) or start + len(piece) > self.max_payload:
            raise CodecError(f"a leader sends a piece of {len(piece)} bytes at {start}, after {len(self.pieces)} bytes")
        self.pieces += piece


cdef class LinkToFollowerBase:
    """The base of `LinkToFollower`: the leader's end.

    Attributes:
        broker: the id of the server that hosts the followers.
        receiver: handles the messages of the followers.
        turns: the remaining credit, and the order in which partitions may send.
        position: the number of bytes of batches that have been sent.
        marked: the `position` at which the clock was last sent. The clock is the mark of the link's window.
        mark_step: the number of bytes after which it is sent again.
        max_whole: larger batches are sent in pieces.
        sends_copied: whether the other server understands `ReplicationDataMessage.copied`.
        round_trip: the seconds that a message and its answer need on the empty link.
        followed_at: the latest time, on this server's Trio clock, at which the other server is known to have been
            following all partitions that it has announced on this link. Initially NEVER.
    """

    cdef readonly str broker
    cdef public BatchSender receiver
    cdef readonly CreditScheduler turns
    cdef readonly double followed_at, sent_clock
    cdef readonly int64_t position, marked
    cdef public int64_t mark_step, max_whole
    cdef public bint sends_copied
    cdef public double round_trip
    cdef LinkOutput link_output
    cdef LeaderCodec codec

    def __init__(self, LinkOutput output not None, str broker not None, int64_t credit, int64_t quantum):
        self.link_output = output
        self.broker = broker
        self.codec = LeaderCodec(broker)
        self.turns = CreditScheduler(credit, quantum)
        self.mark_step = self.max_whole = INT64_MAX
        self.followed_at = self.sent_clock = -INFINITY

    cpdef send(self, LinkedPartition partition, LeaderMessage answer):
        """Send the response to a fetch position, unless the follower has forgotten the partition."""
        self.link_output.add_record(self.codec.answer(partition, answer))

    cpdef int64_t send_data(self, LinkedPartition partition, ReplicationDataMessage data, bytes payload) except -1:
        """Send a message with its batches, unless the follower has forgotten the partition.

        `payload` lacks what `send_piece` has sent. Returns the bytes sent, which the caller must report to `turns`.
        """
        if not partition.is_declared:
            return 0
        self.link_output.add_record(self.codec.data(partition, data))
        if payload:
            self.send_payload(payload)
        return len(payload)

    cpdef int64_t send_piece(self, int64_t start, bytes piece) except -1:
        """Send the bytes from `start` on of batches that `send_data` will complete. Returns as that does."""
        self.link_output.add_record(self.codec.piece(start, len(piece)))
        self.send_payload(piece)
        return len(piece)

    cdef send_payload(self, bytes payload):
        self.link_output.add_message(payload)
        self.position += len(payload)
        if self.position - self.marked >= self.mark_step:
            self.send_mark()

    cdef probe(self, now):
        """Send a mark if there has been none for a while. `now` is the clock, which is read only if necessary."""
        if self.position - self.marked >= PROBE_BYTES and now() >= self.sent_clock + PROBE_SECONDS:
            self.send_mark()

    def send_clock(self, double now, double mark) -> None:
        """Send a timestamp for the follower to echo. `mark` is `now`, or a little more to make it unique."""
        self.sent_clock = now
        self.marked = self.position
        self.link_output.add_record(self.codec.clock(mark))

    def handle(self, bytes message not None) -> int:
        """Handle a message of the follower, and return how much work that was."""
        cdef FollowerUpdate update = self.codec.decode(message)
        cdef LinkedPartition partition
        cdef Py_ssize_t work = 0
        for partition, fetch in update.fetches:
            work += 1 if fetch is not None and partition.fetch_session is not None else SESSION_WORK
            if fetch is None:
                self.turns.remove(partition)
                self.receiver.on_forgotten(partition)
            elif partition.is_declared:
                self.receiver.on_fetch(partition, fetch)
        # Only now, because the echo says nothing about the partitions that were forgotten before it.
        if update.clock is not None:
            if update.clock > self.followed_at:
                self.followed_at = min(<double> update.clock, self.sent_clock)
            self.on_echo(update.clock)
            self.receiver.send_soon()
        return work

    # -- for the subclass to define

    def send_mark(self):
        """Call `send_clock`, and tell the window."""
        raise NotImplementedError

    def on_echo(self, mark):
        """Renew the credit, because the follower has received everything that was sent before `mark`."""
        raise NotImplementedError
