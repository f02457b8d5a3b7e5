# cython: language_level=3, boundscheck=False, wraparound=False, cdivision=True, initializedcheck=False
"""The C core for protocols: handles each message between a socket and the log.

Python makes one call per socket read. That call parses the protocol, adds the messages to batches, and encodes their
acks. It creates no Python object per message, and releases the GIL during long loops.

The files in wire/ are compiled as one module, so that the C compiler can inline calls between them. Each .pxi file
lists its dependencies in a `Uses:` comment, and may use only what their .pxd files declare.
tests/layout/test_wire_parts.py checks this.

Invariants:

- Data from a peer is used only after its bounds were checked.
- Subjects, inboxes and correlation ids from a peer are written to a NATS connection only if they are valid subjects of
  limited length.
- Text that is not UTF-8 is never stored, because clients could not decode the message.

The constants that end in _FIELD are generated from proto/api.proto. Messages that share code number their fields alike.
"""

import os
import time
from mmap import MAP_PRIVATE, mmap
from ssl import SSLWantReadError

cimport cython
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize
from cpython.buffer cimport PyBUF_READ, PyBUF_SIMPLE, PyBuffer_Release, PyObject_GetBuffer
from cpython.memoryview cimport PyMemoryView_FromMemory, PyMemoryView_GET_BUFFER
from cpython.ref cimport PyObject
from libc.errno cimport EAGAIN, EINTR, errno
from libc.stdlib cimport calloc, free, malloc, realloc
from libc.string cimport memchr, memcmp, memcpy, memmove, memset, strcmp, strcspn, strlen
from posix.unistd cimport close as close_file, read as read_file, write as write_file

from liftbridge._log cimport NEW_ID, NO_ID, NUMBER_NEXT, NUMBER_PASSED, crc32c_update
from liftbridge._log cimport LINKED_BATCH_BYTES, OFFSET_UNKNOWN, RecordEncoder, partition_of_key

cdef extern from "native/shared/clock.h" nogil:
    int64_t wall_clock()

# Encodings
include "wire/bytes.pxi"
include "wire/grpc.pxi"
include "wire/ttl.pxi"
include "wire/delays.pxi"
include "wire/jobs.pxi"
include "wire/appends.pxi"
include "wire/envelope.pxi"
include "wire/records.pxi"
include "wire/reasons.pxi"
include "wire/nats_headers.pxi"
include "wire/jetstream.pxi"
include "wire/plain.pxi"
include "wire/request.pxi"
# Connections
include "wire/read_cycle.pxi"
include "wire/socket.pxi"
include "wire/poll.pxi"
include "wire/http2.pxi"
include "wire/stream.pxi"
# From NATS to the log
include "wire/copy_marks.pxi"
include "wire/copies.pxi"
include "wire/nats.pxi"
include "wire/incoming.pxi"
include "wire/progress.pxi"
include "wire/counters.pxi"
include "wire/ack_queue.pxi"
include "wire/parts.pxi"
include "wire/pending_parts.pxi"
include "wire/standby.pxi"
include "wire/classifier.pxi"
include "wire/pending_records.pxi"
include "wire/checker.pxi"
include "wire/pending_acks.pxi"
include "wire/partition.pxi"
include "wire/gathering.pxi"
include "wire/commit.pxi"
# Publish calls
include "wire/ack_decoding.pxi"
include "wire/batches.pxi"
include "wire/quota.pxi"
include "wire/publishers.pxi"
include "wire/routes.pxi"
include "wire/checks.pxi"
include "wire/outgoing.pxi"
include "wire/runs.pxi"
include "wire/shares.pxi"
include "wire/lanes.pxi"
include "wire/part_receiver.pxi"
include "wire/responses.pxi"
include "wire/routing.pxi"
include "wire/through_nats.pxi"
include "wire/waits.pxi"
include "wire/publish.pxi"
include "wire/acks.pxi"
include "wire/old_frames.pxi"
