# The interfaces between the .pxi files of _wire.pyx. A .pxi file that no other one uses has no .pxd file.

from libc.stdint cimport int64_t, uint8_t, uint32_t, uint64_t

from liftbridge._log cimport LogAppender, BatchBuilder, DeduplicationState, KeyTable

include "wire/bytes.pxd"
include "wire/grpc.pxd"
include "wire/ttl.pxd"
include "wire/delays.pxd"
include "wire/appends.pxd"
include "wire/envelope.pxd"
include "wire/reasons.pxd"
include "wire/nats_headers.pxd"
include "wire/jetstream.pxd"
include "wire/plain.pxd"
include "wire/request.pxd"
include "wire/read_cycle.pxd"
include "wire/socket.pxd"
include "wire/http2.pxd"
include "wire/stream.pxd"
include "wire/direct.pxd"
include "wire/nats.pxd"
include "wire/incoming.pxd"
include "wire/counters.pxd"
include "wire/ack_queue.pxd"
include "wire/partition.pxd"
include "wire/progress.pxd"
include "wire/gathering.pxd"
include "wire/unacked.pxd"
include "wire/quota.pxd"
include "wire/routes.pxd"
include "wire/publish.pxd"
