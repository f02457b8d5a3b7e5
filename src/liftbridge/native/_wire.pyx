# cython: language_level=3, boundscheck=False, wraparound=False, cdivision=True, initializedcheck=False
"""The C core for protocols: handles each message between a socket and the log.

Python makes one call per socket read. That call parses the NATS protocol, adds the messages to batches, and encodes
their acks. It creates no Python object per message, and releases the GIL during long loops.

The parts are in files of their own, which are included below:

* `NatsParser` has the receive buffer of one NATS connection, and gives each message to the sink of its subscription. It
  returns control lines (PING, -ERR, ...) to Python.
* `PartitionSink` adds the messages of one partition to a `BatchBuilder`, and their acks to an `AckQueue`.
* `AckQueue` keeps encoded acks until they may be sent.
* `Committer` appends those batches and releases the acks. `ReplicaProgress` has the offsets and times that it moves.
* `put_answer` encodes acks for publishers that were written for JetStream.
* `PublishCall` and `AckRouter` convert publish requests to NATS messages, and acks to publish responses.
* `reason_code` gives negative acks their machine-readable reason.
* `Meter` charges such requests to quotas.
* `DirectPath` lets a leader store such requests without NATS, and `CopyQueue` has their copies for NATS.
* `EpollLoop` calls the readers of sockets. `SocketCore` reads and writes one, and `Turn` flushes its `SendBuffer`.
* `RequestReader` reads the HTTP/2 frames of clients, `CallStream` answers, and `data_frames` encodes DATA frames.

Invariants:

- Data from a peer is used only after its bounds were checked.
- Subjects, inboxes and correlation ids from a peer are written to a NATS connection only if they are valid subjects of
  limited length.
- Text that is not UTF-8 is never stored, because clients could not decode the message.

Numbers in comments are field numbers of proto/api.proto. An envelope has the magic B9 0E 43 B4, version 0, header
length, flags, type, and a CRC-32C if flag bit 0 is set.
"""

import os
import time
from mmap import MAP_PRIVATE, mmap
from ssl import SSLWantReadError

cimport cython
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize
from cpython.buffer cimport PyBUF_SIMPLE, PyBuffer_Release, PyObject_GetBuffer
from cpython.ref cimport PyObject
from libc.errno cimport EAGAIN, EINTR, errno
from libc.stdint cimport int64_t, uint8_t, uint32_t, uint64_t
from libc.stdlib cimport calloc, free, malloc, realloc
from libc.string cimport memchr, memcmp, memcpy, memmove, memset, strlen
from posix.time cimport CLOCK_REALTIME, clock_gettime, timespec

from liftbridge._log cimport (
    ATTRIBUTE_IDS, NEW_ID, NO_ID, NUMBER_NEXT, NUMBER_PASSED, NUMBER_UNKNOWN, Appender, BatchBuilder,
    KnownMessages, crc32c_update,
)

cdef enum:
    # The maximum length of a NATS control line. The default limit of nats-server is 4096.
    MAX_CONTROL_LINE = 65536
    # A PUB command with an ack inbox must not exceed the default limit of nats-server for a control line.
    MAX_INBOX = 2048
    MAX_HEADER_NAME = 32767
    MAX_HEADERS = 32767
    # The maximum size of a batch, so that reads can return whole batches.
    BATCH_BYTES = 262144
    # The maximum size of the messages that a partition keeps during a change of its leader.
    MAX_HELD = 16777216
    # The maximum length of the reason in a negative ack.
    MAX_REASON = 1024
    ENVELOPE_HEADER = 8
    ENVELOPE_HEADER_CRC = 12

cdef enum:
    TYPE_PUBLISH = 0
    TYPE_ACK = 1

cdef enum:
    POLICY_LEADER = 0
    POLICY_ALL = 1
    POLICY_NONE = 2

cdef enum:
    ACK_OK = 0
    ACK_UNKNOWN = 1
    ACK_INCORRECT_OFFSET = 2
    ACK_TOO_LARGE = 3
    ACK_ENCRYPTION = 4

cdef enum:
    # Until the year 2262, a timestamp in ns has nine bytes as a varint. So the commit timestamp can be written into an
    # encoded ack.
    TIMESTAMP_BYTES = 9

cdef int64_t MIN_TIMESTAMP = 1 << 56
cdef uint8_t MAGIC[4]
MAGIC[0] = 0xB9
MAGIC[1] = 0x0E
MAGIC[2] = 0x43
MAGIC[3] = 0xB4


class ProtocolError(Exception):
    """The received data is not the NATS protocol. The connection cannot be used any more."""


include "wire/bytes.pxi"
include "wire/turn.pxi"
include "wire/socket.pxi"
include "wire/poll.pxi"
include "wire/reasons.pxi"
include "wire/ttl.pxi"
include "wire/delays.pxi"
include "wire/numbered.pxi"
include "wire/direct.pxi"
include "wire/envelope.pxi"
include "wire/nats_headers.pxi"
include "wire/jetstream.pxi"
include "wire/plain.pxi"
include "wire/partition.pxi"
include "wire/progress.pxi"
include "wire/commit.pxi"
include "wire/nats.pxi"
include "wire/grpc.pxi"
include "wire/jobs.pxi"
include "wire/http2.pxi"
include "wire/stream.pxi"
include "wire/request.pxi"
include "wire/unacked.pxi"
include "wire/quota.pxi"
include "wire/routes.pxi"
include "wire/publish.pxi"
include "wire/acks.pxi"
