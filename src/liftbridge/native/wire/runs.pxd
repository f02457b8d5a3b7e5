cdef struct RunWriter:
    ByteBuffer body  # of a part
    Py_ssize_t open_run  # the position of the run that the next message may join, or -1
    uint64_t last_number

# Add a request as a message with the number `numbered`. With `allows_gaps`, numbers only have to increase.
cdef int put_request(
    RunWriter* writer, const DecodedRequest* request, const ProducerNumber* numbered, bint allows_gaps,
    StreamRoute route, bytes subject,
) except -1
cdef int put_placeholder(RunWriter* writer, const ProducerNumber* numbered) except -1
# Describe the message of a run whose records begin at `p`. The caller sets its subject, its time and its outcome.
cdef void read_message(
    const PartHeader* header, const uint8_t* inbox, const MessageRun* run, const uint8_t* p, IncomingMessage* message,
    ByteBuffer* headers,
) noexcept
