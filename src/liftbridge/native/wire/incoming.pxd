# What a sink has done with a message of a part.
cdef struct DirectOutcome:
    bint allows_gaps  # set by the caller: whether its lane keeps the order, so that its numbers only have to increase
    bint has_own_inbox  # set by the caller: whether its client has chosen an inbox, which gets an ack too
    bint is_queued  # whether the answer has to wait for the batch
    bint needs_commit
    bint is_duplicate
    bint is_stored
    int64_t offset
    int64_t timestamp
    Refusal refusal

# A message on its way into a partition's log. Its headers are in a separate buffer.
cdef struct IncomingMessage:
    const uint8_t* subject
    size_t subject_length
    const uint8_t* reply
    size_t reply_length
    size_t size  # of the NATS payload, without the mark of a copy
    int64_t timestamp
    bint enveloped
    Envelope envelope  # a plain message gets one too
    bint has_conditions
    PublishConditions conditions  # of a JetStream publisher
    DirectOutcome* outcome  # NULL for a message from NATS, which gets an ack instead
    const uint8_t* records  # its unstamped records (records.pxi); NULL for a single message from NATS
    size_t records_length
    # What `MessageClassifier` has found:
    bint is_addressed  # whether it was published to this stream by its name
    bint is_for_another  # whether it was published to another stream on the same subject
    bint is_exclusive  # whether no other stream can check its conditions
    bint is_misplaced  # whether its key belongs to another partition
    bint is_no_ack  # see standby.pxi
    bint may_be_held  # whether a standby may regard it as a no-ack message, even if this server does not
    # The results of the steps of `PartitionSink.store`:
    bint has_new_id
    int64_t offset  # where it would be stored
    Refusal refusal  # the error is ACK_OK while nothing is wrong

# Decode the payload of a message whose subjects are set. With `json`, a plain message expects a JetStream-style ack.
cdef int decode_incoming(
    IncomingMessage* message, const uint8_t* payload, size_t length, bint json, ByteBuffer* headers,
) except -1 nogil
# Give a message without a key the first tokens of its subject as the key.
cdef void take_key_from_subject(IncomingMessage* message, uint32_t tokens) noexcept nogil
